//! A VM as text: `status`, `spec`, `json`, a line of `list`.

use crate::engine::state::{State, Vm, VmId, VmSpec};
use crate::fs::core::listing::{Form, Listing};
use crate::fs::core::table::Asked;
use crate::text::{Refusal, duration, kv::KeyValues, size, time::rfc3339};
use serde_json::{Value, json};

/// The VM that is asked for.
pub(crate) fn vm<'a>(asked: &'a Asked<'_>) -> Result<&'a Vm, Refusal> {
    asked.state.vm(VmId(asked.object)).map(AsRef::as_ref).ok_or_else(crate::fs::core::tree::gone)
}

fn node_name<'a>(state: &'a State, vm: &Vm) -> Option<&'a str> {
    vm.node.and_then(|id| state.node(id)).map(|n| n.name.as_str())
}

/// The node that has its disk, if that is on its way.
fn disk_from<'a>(state: &'a State, vm: &Vm) -> Option<&'a str> {
    vm.disk_move.and_then(|disk| state.node(disk.from)).map(|node| node.name.as_str())
}

/// What was set since it began to run, and counts from its next start.
fn next_start(vm: &Vm) -> Option<String> {
    let (now, next) = (vm.runs_with(), &vm.spec);
    let changes = [
        (now.image != next.image).then(|| format!("image={}", next.image)),
        (now.cpus != next.cpus).then(|| format!("cpus={}", next.cpus)),
        (now.memory_bytes != next.memory_bytes).then(|| format!("memory={}", size::print(next.memory_bytes))),
        (now.disk_bytes != next.disk_bytes)
            .then(|| format!("disk={}", size::print(next.disk_bytes.unwrap_or_default()))),
        (now.ha != next.ha).then(|| format!("ha={}", next.ha)),
        next.firmware.filter(|_| now.firmware != next.firmware).map(|firmware| format!("firmware={firmware}")),
        (now.cdrom != next.cdrom).then(|| format!("cdrom={}", next.cdrom.as_deref().unwrap_or_default())),
    ];
    let changes: Vec<String> = changes.into_iter().flatten().collect();
    (!changes.is_empty()).then(|| changes.join(" "))
}

fn disk_write_error(vm: &Vm) -> Option<&str> {
    vm.disk_write.as_ref().map(|write| &*write.error).filter(|error| !error.is_empty())
}

fn published(spec: &VmSpec) -> Vec<String> {
    spec.publish.iter().map(ToString::to_string).collect()
}

pub(crate) fn status(asked: &Asked<'_>) -> Result<String, Refusal> {
    let vm = vm(asked)?;
    let now = vm.runs_with();
    let guest = if vm.guest_ready { "ready" } else { "silent" };
    let text = KeyValues::new()
        .line("id", vm.id)
        .maybe("name", vm.name.as_deref())
        .line("state", vm.actual)
        .line("desired", vm.desired)
        .maybe("node", node_name(asked.state, vm))
        .maybe("moving-to", vm.reserved.and_then(|id| asked.state.node(id)).map(|node| node.name.as_str()))
        .maybe("disk-from", disk_from(asked.state, vm))
        .maybe("disk-trouble", vm.disk_trouble.as_deref())
        .maybe("disk-write", vm.disk_write.as_ref().map(|write| write.status))
        .maybe("disk-write-error", disk_write_error(vm))
        .maybe("why", vm.why.as_deref())
        .maybe("pid", vm.pid)
        .maybe("ip", vm.ip)
        .maybe("started", vm.started.map(|at| rfc3339(at.millis())))
        .maybe("guest", vm.active().then_some(guest))
        .maybe("cloud-init", vm.cloud_init_shown().map(|report| report.status))
        .maybe("cloud-init-errors", vm.cloud_init_shown().map(|report| &report.errors).filter(|text| !text.is_empty()))
        .line("generation", vm.generation)
        .line("version", vm.version)
        .line("image", &now.image)
        .maybe("image-sha256", vm.boot.as_ref().map(|image| &image.sha256))
        .maybe("firmware", now.firmware)
        .maybe("cdrom", now.cdrom.as_deref())
        .line("cpus", now.cpus)
        .line("memory", size::print(now.memory_bytes))
        .maybe("next-start", next_start(vm))
        .maybe("disk", now.disk_bytes.map(size::print))
        .line("pool", vm.spec.pool())
        .maybe("publish", Some(published(&vm.spec).join(" ")).filter(|ports| !ports.is_empty()))
        .line("restart", vm.spec.restart)
        .line("grace", duration::print(vm.spec.grace_ms))
        .line("ha", now.ha)
        .line("owner", &vm.owner)
        .line("created", rfc3339(vm.created.millis()))
        .line("changed", rfc3339(vm.changed.millis()))
        .maybe("failures", Some(vm.failures).filter(|n| *n > 0))
        .maybe("retry", vm.retry_at_ms.map(rfc3339))
        .maybe("error", vm.error.as_deref());
    Ok(text.print())
}

pub(crate) fn state(asked: &Asked<'_>) -> Result<String, Refusal> {
    Ok(format!("{}\n", vm(asked)?.actual))
}

/// It changes with the nodes, and not with the VM.
pub(crate) fn why(asked: &Asked<'_>) -> Result<String, Refusal> {
    Ok(asked.state.explain(vm(asked)?))
}

pub(crate) fn spec(asked: &Asked<'_>) -> Result<String, Refusal> {
    Ok(format!("{}\n", vm(asked)?.spec))
}

fn machine(now: &VmSpec) -> Value {
    json!({ "image": now.image, "cpus": now.cpus, "memory": now.memory_bytes, "ha": now.ha.to_string() })
}

fn json_of(state: &State, vm: &Vm) -> Value {
    let constraints = &vm.spec.constraints;
    json!({
        "id": vm.id.0,
        "name": vm.name,
        "state": vm.actual.to_string(),
        "desired": vm.desired.to_string(),
        "node": node_name(state, vm),
        "moving_to": vm.reserved.and_then(|id| state.node(id)).map(|node| node.name.as_str()),
        "disk_from": disk_from(state, vm),
        "disk_trouble": vm.disk_trouble.as_deref(),
        "disk_write": vm.disk_write.as_ref().map(|write| write.status.to_string()),
        "disk_write_error": disk_write_error(vm),
        "why": vm.why.as_deref(),
        "pid": vm.pid,
        "ip": vm.ip,
        "started": vm.started.map(|at| rfc3339(at.millis())),
        "guest_ready": vm.guest_ready,
        "cloud_init": vm.cloud_init_shown().map(|report| report.status.to_string()),
        "image_sha256": vm.boot.as_ref().map(|image| &image.sha256),
        "machine": vm.active().then(|| machine(vm.runs_with())),
        "generation": vm.generation,
        "version": vm.version,
        "spec": {
            "image": vm.spec.image,
            "cpus": vm.spec.cpus,
            "memory": vm.spec.memory_bytes,
            "disk": vm.spec.disk_bytes,
            "pool": vm.spec.pool(),
            "ip": vm.spec.ip,
            "restart": vm.spec.restart.to_string(),
            "grace_ms": vm.spec.grace_ms,
            "ha": vm.spec.ha.to_string(),
            "node": constraints.node,
            "arch": constraints.arch,
            "labels": constraints.labels,
            "affinity": constraints.affinity,
            "anti_affinity": constraints.anti_affinity,
            "place": vm.spec.place.to_string(),
            "priority": vm.spec.priority,
            "firmware": vm.spec.firmware.map(|firmware| firmware.to_string()),
            "cdrom": vm.spec.cdrom,
            "ssh_keys": vm.spec.ssh_keys,
            "publish": published(&vm.spec),
        },
        "owner": vm.owner,
        "created": rfc3339(vm.created.millis()),
        "changed": rfc3339(vm.changed.millis()),
        "failures": vm.failures,
        "retry": vm.retry_at_ms.map(rfc3339),
        "error": vm.error.as_deref(),
    })
}

pub(crate) fn json(asked: &Asked<'_>) -> Result<String, Refusal> {
    Ok(format!("{}\n", json_of(asked.state, vm(asked)?)))
}

pub(crate) static ALL_JSON: Listing = Listing {
    count: |state| state.vms().len(),
    form: Form::Json(|state, after| Box::new(state.vms_after(VmId(after)).map(|vm| (vm.id.0, json_of(state, vm))))),
};

pub(crate) static LIST: Listing = Listing {
    count: |state| state.vms().len(),
    form: Form::Columns(&["id", "name", "state", "node", "ip", "created"], |state, after| {
        Box::new(state.vms_after(VmId(after)).map(|vm| (vm.id.0, row(state, vm))))
    }),
};

fn row(state: &State, vm: &Vm) -> Vec<String> {
    vec![
        vm.id.to_string(),
        vm.name.as_deref().unwrap_or_default().to_owned(),
        vm.actual.to_string(),
        node_name(state, vm).unwrap_or_default().to_owned(),
        vm.ip.map(|ip| ip.to_string()).unwrap_or_default(),
        rfc3339(vm.created.millis()),
    ]
}
