//! Renders a VM as text: `status`, `spec`, `why`, `json` and its row in `list`.

use super::{devices, migration, warning};
use crate::core::listing::{Listing, ListingFormat};
use crate::core::table::RequestContext;
use blixard_engine_state::Guest;
use blixard_engine_state::vm::HEALTH_RESTARTS_MAX;
use blixard_engine_state::vm::spec::Mount;
use blixard_engine_state::{HealthCheck, Snapshot, State, Subject, Vm, VmId, VmSpec};
use blixard_fs_tree::gone;
use blixard_text::{Refusal, duration, kv::KeyValues, size, time::rfc3339};
use serde_json::{Value, json};
use std::borrow::Cow;
use std::sync::Arc;

/// The VM that the request refers to.
pub(crate) fn vm<'a>(request: &'a RequestContext<'_>) -> Result<&'a Vm, Refusal> {
    request.state.vms.get(VmId(request.object)).map(AsRef::as_ref).ok_or_else(gone)
}

/// The VM and the snapshot that a request for a file in `snapshots/NAME` refers to.
pub(super) fn snapshot<'a>(request: &'a RequestContext<'_>) -> Result<(&'a Vm, &'a Snapshot), Refusal> {
    let vm = vm(request)?;
    Ok((vm, numbered_snapshot(&vm.volume.snapshots, request.member).ok_or_else(gone)?))
}

pub(super) fn numbered_snapshot(snapshots: &[Snapshot], number: u64) -> Option<&Snapshot> {
    snapshots.iter().find(|snapshot| u64::from(snapshot.number) == number)
}

/// The spec as a reader sees it. `env=` and the commands of checks are for those who may run commands in the guest.
pub(super) fn visible_spec(vm: &Vm, sees_commands: bool) -> Cow<'_, VmSpec> {
    let mut spec = Cow::Borrowed(&*vm.spec);
    if sees_commands {
        return spec;
    }
    if spec.checks.iter().any(|check| matches!(check, HealthCheck::Exec { .. })) {
        spec.to_mut().checks = vm.spec.checks.iter().map(HealthCheck::redacted).collect();
    }
    if !spec.service.env.is_empty() {
        spec.to_mut().service.env.clear();
    }
    spec
}

/// That of the image that `set image=` has chosen in this spec.
fn system_sha256<'a>(state: &'a State, vm: &Vm, spec: &VmSpec) -> Option<&'a str> {
    Some(&state.images.named(vm.system_image(spec)?)?.sha256)
}

fn image_sha256<'a>(state: &'a State, vm: &'a Vm) -> Option<&'a str> {
    system_sha256(state, vm, vm.effective_spec()).or(Some(&vm.boot.as_ref()?.sha256))
}

/// With the names of their volumes, which in a copy of a VM are not the serials.
fn mounts(state: &State, vm: &Vm) -> Vec<Mount> {
    let mut mounts = vm.effective_spec().service.mounts.clone();
    for mount in &mut mounts {
        let mut plugs = vm.plugs.iter().filter(|plug| plug.name() == mount.volume);
        if let Some(volume) = plugs.find_map(|plug| state.volumes.get(plug.volume()?)) {
            mount.volume = volume.name.to_string();
        }
    }
    mounts
}

fn children(state: &State, vm: &Vm) -> Option<Vec<String>> {
    let paths = Vec::from_iter(state.families.children(Guest::Vm(vm.id)).map(|child| child.to_string()));
    (!paths.is_empty()).then_some(paths)
}

fn node_name<'a>(state: &'a State, vm: &Vm) -> Option<&'a str> {
    vm.node.and_then(|id| state.nodes.get(id)).map(|n| n.name.as_str())
}

/// The source node of a disk move in progress.
fn disk_from<'a>(state: &'a State, vm: &Vm) -> Option<&'a str> {
    vm.operations.disk_move().and_then(|disk| state.nodes.get(disk.from)).map(|node| node.name.as_str())
}

fn disk_write_error(vm: &Vm) -> Option<Arc<str>> {
    vm.operations.disk_write().map(|write| write.error).filter(|error| !error.is_empty())
}

fn machine_type(vm: &Vm) -> Option<&str> {
    vm.run.hardware.as_ref().map(|hardware| hardware.machine_type.as_str())
}

/// The model that the guest has, or else the one that is set for its next start.
fn cpu_model(vm: &Vm) -> Option<&str> {
    let running = vm.run.hardware.as_ref().filter(|_| vm.is_active());
    running.map(|hardware| hardware.cpu_model.as_str()).or(vm.effective_spec().cpu_model.as_deref())
}

fn storage(vm: &Vm) -> Option<&'static str> {
    vm.volume.shared_storage.is_some().then_some("shared")
}

fn storage_name(vm: &Vm) -> Option<&str> {
    vm.spec.disk_bytes.map(|_| blixard_engine_state::storage::name_of(vm.volume.shared_storage.as_deref()))
}

fn saved_memory(vm: &Vm) -> Option<u64> {
    vm.resume.as_ref().map(|resume| resume.memory.bytes())
}

fn next_snapshot(state: &State, vm: &Vm) -> Option<String> {
    let wall = state.clocks.wall();
    Some(rfc3339(wall.wall_ms(vm.next_snapshot_ms(wall)?)))
}

fn last_backup(vm: &Vm) -> Option<String> {
    vm.backups.first().map(|_| vm.last_backup_ms().map_or("never".to_owned(), rfc3339))
}

fn word_list(items: &[impl ToString]) -> Option<String> {
    let words: Vec<String> = items.iter().map(ToString::to_string).collect();
    (!words.is_empty()).then(|| words.join(" "))
}

fn comma_list(words: &[String]) -> Option<String> {
    (!words.is_empty()).then(|| words.join(","))
}

fn ssh_keys(vm: &Vm) -> Option<String> {
    vm.ssh_key_changes.as_ref().map(|changes| changes.status())
}

fn operation_ids(vm: &Vm) -> Vec<u64> {
    vm.operations.iter().filter_map(|operation| Some(operation.id?.0)).collect()
}

/// What `on-unhealthy=restart` is doing about an unhealthy VM.
pub(super) fn health_action(vm: &Vm) -> Option<String> {
    if vm.is_left_unhealthy() {
        return Some(format!("left alone after {HEALTH_RESTARTS_MAX} restarts in a row; repair it, or restart it"));
    }
    vm.needs_health_restart().then(|| "restart pending".to_owned())
}

pub(crate) fn status(request: &RequestContext<'_>) -> Result<String, Refusal> {
    let vm = vm(request)?;
    let current = vm.effective_spec();
    let guest = if vm.run.guest_ready { "ready" } else { "silent" };
    // They may quote the user data.
    let messages = vm.cloud_init_shown().filter(|_| request.reader().sees_data_in(vm));
    let text = KeyValues::new()
        .line("id", vm.id)
        .optional_line("name", vm.name.as_deref())
        .line("state", vm.state_name())
        .line("desired", vm.desired)
        .optional_line("uncommitted", vm.is_uncommitted().then_some("yes"))
        .optional_line("node", node_name(request.state, vm))
        .optional_line("node-lost", request.state.is_on_lost_node(vm).then_some("yes"))
        .optional_line(
            "moving-to",
            vm.operations.reserved().and_then(|id| request.state.nodes.get(id)).map(|node| node.name.as_str()),
        );
    let text = migration::add_status_lines(text, request.state, vm)
        .optional_line("disk-from", disk_from(request.state, vm))
        .optional_line("disk-trouble", vm.operations.disk_copy_error())
        .optional_line("disk-write", vm.operations.disk_write().as_ref().map(|write| write.status))
        .optional_line("disk-write-error", disk_write_error(vm))
        .optional_line("disk-job", vm.disk_job_text())
        .optional_line("disk-job-error", vm.operations.last.disk_job_error.as_deref())
        .optional_line("disk-missing", vm.volume.is_lost().then_some("yes"))
        .optional_line("operations", word_list(&operation_ids(vm)))
        .optional_line("why", vm.placement_reason.as_deref())
        .optional_line("pid", vm.run.pid)
        .optional_line("ip", vm.ip)
        .line("mac", vm.mac())
        .optional_line("started", vm.run.started.map(|at| rfc3339(at.millis())))
        .optional_line("guest", vm.is_active().then_some(guest))
        .optional_line("service", vm.service_state())
        .optional_line("health", vm.health())
        .optional_line("health-action", health_action(vm))
        .optional_line("cloud-init", vm.cloud_init_shown().map(|report| report.status))
        .optional_line("cloud-init-errors", messages.map(|report| &report.errors).filter(|text| !text.is_empty()))
        .optional_line("cloud-init-warnings", messages.map(|report| &report.warnings).filter(|text| !text.is_empty()))
        .optional_line("tree", vm.spec.tree)
        .optional_line("parent", request.state.families.parent(Guest::Vm(vm.id)))
        .optional_line("children", children(request.state, vm).map(|paths| paths.join(" ")))
        .line("generation", vm.generation)
        .line("version", vm.version)
        .line("image", &current.image)
        .optional_line("image-sha256", image_sha256(request.state, vm))
        .optional_line("first-image", vm.first_image.as_deref())
        .optional_line("mounts", word_list(&mounts(request.state, vm)))
        .optional_line("after", comma_list(&vm.spec.service.after))
        .optional_line("firmware", current.firmware)
        .optional_line("cdrom", current.cdrom.as_deref())
        .line("hardware", current.hardware.unwrap_or_default())
        .optional_line("machine-type", machine_type(vm))
        .optional_line("cpu-model", cpu_model(vm))
        .line("cpus", current.cpus)
        .line("memory", size::print(current.memory_bytes))
        .optional_line("next-start", current.pending_changes(&vm.spec, request.state.rules()))
        .optional_line("disk", current.disk_bytes.map(size::print))
        .optional_line("storage", storage(vm))
        .optional_line("storage-name", storage_name(vm))
        .optional_line("last-backup", last_backup(vm))
        .optional_line("backup-error", vm.backup_error())
        .optional_line("snapshots", Some(vm.volume.snapshots.len()).filter(|count| *count > 0))
        .optional_line("next-snapshot", next_snapshot(request.state, vm))
        .line("pool", vm.spec.pool())
        .optional_line("publish", word_list(&vm.spec.publish))
        .optional_line("allow", word_list(&vm.spec.allow))
        .optional_line("egress", word_list(&vm.spec.egress))
        .optional_line("url", request.state.url(vm))
        .optional_line("public", vm.spec.serving.is_public().then_some("yes"))
        .optional_line("idle", vm.spec.serving.sleeps_after_ms().map(duration::print));
    let text = devices::add_status_lines(text, request.state, vm)
        .line("restart", vm.spec.restart)
        .line("grace", duration::print(vm.spec.grace_ms))
        .line("ha", current.ha)
        .optional_line("protect", vm.spec.is_protected().then_some("yes"))
        .optional_line("expires", vm.expires_at_ms.map(rfc3339))
        .optional_line("expire-volumes", vm.spec.expires_volumes().then_some("yes"))
        .optional_line("saved-memory", saved_memory(vm).map(size::print))
        .line("owner", &vm.owner)
        .optional_line("users", comma_list(&vm.spec.users))
        .optional_line("tags", comma_list(&vm.spec.tags))
        .optional_line("note", vm.spec.note.as_deref())
        .optional_line("set", request.state.set_of(&Subject::Vm(vm.id)))
        .optional_line("ssh-keys", ssh_keys(vm))
        .line("created", rfc3339(vm.created.millis()))
        .line("changed", rfc3339(vm.changed.millis()))
        .optional_line("failures", Some(vm.retries.failures).filter(|n| *n > 0))
        .optional_line("retry", vm.retries.due_ms.map(rfc3339))
        .optional_line("warning", warning::of(request.state, vm))
        .optional_line("error", vm.error.as_deref());
    Ok(text.print())
}

pub(crate) fn state(request: &RequestContext<'_>) -> Result<String, Refusal> {
    Ok(format!("{}\n", vm(request)?.state_name()))
}

/// The `why` file. Its text can change with the nodes while the VM does not.
pub(crate) fn why(request: &RequestContext<'_>) -> Result<String, Refusal> {
    Ok(request.state.explain_vm(vm(request)?))
}

pub(crate) fn spec(request: &RequestContext<'_>) -> Result<String, Refusal> {
    let vm = vm(request)?;
    Ok(format!("{}\n", visible_spec(vm, request.reader().sees_data_in(vm))))
}

fn running_spec_json(current: &VmSpec) -> Value {
    let VmSpec { image, cpus, memory_bytes, ha, .. } = current;
    json!({ "image": image, "cpus": cpus, "memory": memory_bytes, "ha": ha.to_string() })
}

fn json_of(state: &State, vm: &Vm, sees_commands: bool) -> Value {
    let mut json = json!({
        "id": vm.id.0,
        "name": vm.name,
        "state": vm.state_name(),
        "desired": vm.desired.to_string(),
        "node": node_name(state, vm),
        "moving_to": vm.operations.reserved().and_then(|id| state.nodes.get(id)).map(|node| node.name.as_str()),
        "disk_from": disk_from(state, vm),
        "disk_trouble": vm.operations.disk_copy_error(),
        "disk_write": vm.operations.disk_write().as_ref().map(|write| write.status.to_string()),
        "disk_write_error": disk_write_error(vm),
        "why": vm.placement_reason.as_deref(),
        "pid": vm.run.pid,
        "ip": vm.ip,
        "url": state.url(vm),
        "falling_asleep": vm.is_falling_asleep(),
        "waking": vm.is_waking(),
        "mac": vm.mac().to_string(),
        "started": vm.run.started.map(|at| rfc3339(at.millis())),
        "guest_ready": vm.run.guest_ready,
        "cloud_init": vm.cloud_init_shown().map(|report| report.status.to_string()),
        "image_sha256": image_sha256(state, vm),
        "machine": vm.is_active().then(|| running_spec_json(vm.effective_spec())),
        "generation": vm.generation,
        "version": vm.version,
        "owner": vm.owner,
        "created": rfc3339(vm.created.millis()),
        "changed": rfc3339(vm.changed.millis()),
        "failures": vm.retries.failures,
        "retry": vm.retries.due_ms.map(rfc3339),
        "error": vm.error.as_deref(),
    });
    // `json!` would copy the whole object.
    if let Some(object) = json.as_object_mut() {
        object.insert("spec".to_owned(), visible_spec(vm, sees_commands).to_json());
        object.insert("health".to_owned(), vm.health().map(|health| health.to_string()).into());
        object.extend(optional_entries(state, vm));
        object.extend(vm.is_uncommitted().then(|| ("uncommitted".to_owned(), true.into())));
    }
    json
}

/// The keys that a VM's `json` has only if there is something to show.
fn optional_entries(state: &State, vm: &Vm) -> impl Iterator<Item = (String, Value)> {
    let snapshots =
        (!vm.volume.snapshots.is_empty()).then(|| vm.volume.snapshots.iter().map(snapshot_json).collect::<Value>());
    let entries = [
        ("identity", Some(vm.identity().to_string().into())),
        ("node_lost", state.is_on_lost_node(vm).then_some(true.into())),
        ("parent", state.families.parent(Guest::Vm(vm.id)).map(|parent| parent.to_string().into())),
        ("children", children(state, vm).map(Value::from)),
        ("container", vm.is_container().then_some(true.into())),
        ("service", vm.service_state().map(Value::from)),
        ("first_image", vm.first_image.as_deref().map(Value::from)),
        ("next_image_sha256", system_sha256(state, vm, &vm.spec).map(Value::from)),
        ("instance_id", vm.boot.is_some().then(|| vm.instance_id(state).into())),
        ("disk_missing", vm.volume.is_lost().then_some(true.into())),
        ("operations", Some(operation_ids(vm)).filter(|ids| !ids.is_empty()).map(Value::from)),
        ("expires", vm.expires_at_ms.map(rfc3339).map(Value::from)),
        ("saved_memory", saved_memory(vm).map(Value::from)),
        ("snapshots", snapshots),
        ("next_snapshot", next_snapshot(state, vm).map(Value::from)),
        ("disk_job", vm.disk_job_text().map(Value::from)),
        ("disk_job_error", vm.operations.last.disk_job_error.as_deref().map(Value::from)),
        ("machine_type", machine_type(vm).map(Value::from)),
        ("cpu_model", cpu_model(vm).map(Value::from)),
        ("storage", storage(vm).map(Value::from)),
        ("storage_name", storage_name(vm).map(Value::from)),
        ("last_backup", last_backup(vm).map(Value::from)),
        ("backup_error", vm.backup_error().map(Value::from)),
        ("set", state.set_of(&Subject::Vm(vm.id)).map(Value::from)),
        ("ssh_keys", ssh_keys(vm).map(Value::from)),
        (
            "next_start",
            vm.run
                .started_spec
                .as_ref()
                .and_then(|_| vm.effective_spec().pending_changes(&vm.spec, state.rules()))
                .map(Value::from),
        ),
    ];
    let entries = entries.into_iter().chain(migration::json_entries(state, vm)).chain(devices::json_entries(state, vm));
    entries.filter_map(|(key, value)| Some((key.to_owned(), value?)))
}

fn snapshot_json(snapshot: &Snapshot) -> Value {
    json!({
        "name": snapshot.name,
        "state": snapshot.phase.to_string(),
        "created": rfc3339(snapshot.created.millis()),
        "origin": snapshot.origin.to_string(),
        "frozen": snapshot.was_frozen,
        "disk": snapshot.disk_bytes,
        "stored": snapshot.stored_bytes,
        "id": snapshot.id.0,
        "memory": snapshot.memory.as_ref().map(|memory| memory.bytes()),
    })
}

pub(crate) fn json(request: &RequestContext<'_>) -> Result<String, Refusal> {
    let vm = vm(request)?;
    let sees_data = request.reader().sees_data_in(vm);
    let mut json = json_of(request.state, vm, sees_data);
    let report = vm.cloud_init_shown().filter(|_| sees_data);
    let messages = [
        ("warning", warning::of(request.state, vm)),
        ("cloud_init_errors", report.map(|report| report.errors.to_string())),
        ("cloud_init_warnings", report.map(|report| report.warnings.to_string())),
    ];
    if let Some(object) = json.as_object_mut() {
        let entry =
            |(key, text): (&str, Option<String>)| Some((key.to_owned(), text.filter(|text| !text.is_empty())?.into()));
        object.extend(messages.into_iter().filter_map(entry));
    }
    Ok(format!("{json}\n"))
}

/// All users share this text, so it has no commands of checks.
pub(crate) static ALL_JSON: Listing = Listing {
    count: |state| state.vms.iter().len(),
    format: ListingFormat::Json(|state, reader, after| {
        Box::new(
            state
                .vms
                .after(VmId(after))
                .filter(move |vm| reader.sees(state, vm.id))
                .map(|vm| (vm.id.0, json_of(state, vm, false))),
        )
    }),
};

pub(crate) static LIST: Listing = Listing {
    count: |state| state.vms.iter().len(),
    format: ListingFormat::Columns(
        &["id", "name", "state", "node", "ip", "created", "health", "owner", "tags", "users", "service", "node-lost"],
        |state, reader, after| {
            Box::new(
                state
                    .vms
                    .after(VmId(after))
                    .filter(move |vm| reader.sees(state, vm.id))
                    .map(|vm| (vm.id.0, row(state, vm))),
            )
        },
    ),
};

fn row(state: &State, vm: &Vm) -> Vec<String> {
    vec![
        vm.id.to_string(),
        vm.name.as_deref().unwrap_or_default().to_owned(),
        vm.state_name(),
        node_name(state, vm).unwrap_or_default().to_owned(),
        vm.ip.map(|ip| ip.to_string()).unwrap_or_default(),
        rfc3339(vm.created.millis()),
        vm.health().map(|health| health.to_string()).unwrap_or_default(),
        vm.owner.to_string(),
        vm.spec.tags.join(","),
        vm.spec.users.join(","),
        vm.service_state().unwrap_or_default().to_owned(),
        if state.is_on_lost_node(vm) { "yes".to_owned() } else { String::new() },
    ]
}
