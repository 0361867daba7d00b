//! Renders a node's `spec` and `json`.

use super::{liveness, local_status, node};
use crate::core::json::Types;
use crate::core::table::RequestContext;
use blixard_text::kv::KeyValues;
use blixard_text::{Refusal, attrs::quote, percent, time::rfc3339};
use serde_json::json;

/// One line of attributes.
pub(crate) fn spec(request: &RequestContext<'_>) -> Result<String, Refusal> {
    let node = node(request)?;
    let percent = |percent: u32| percent::print(percent);
    let mut words = vec![format!("labels={}", quote(&node.labels.join(",")))];
    words.push(format!("memory-ratio={}", percent(node.ratios.memory_percent)));
    words.extend(node.ratios.cpus_percent.map(|cpus| format!("cpu-ratio={}", percent(cpus))));
    words.push(format!("disk-ratio={}", percent(node.ratios.disk_percent)));
    Ok(format!("{}\n", words.join(" ")))
}

/// Sizes are in bytes, ratios in percent.
pub(crate) fn json(request: &RequestContext<'_>) -> Result<String, Refusal> {
    let node = node(request)?;
    let allocated = request.state.scheduler.allocated(node.id);
    let problems = node.problems.iter().map(|problem| json!({"part": problem.part.to_string(), "state": problem.state.to_string(), "reason": problem.reason}));
    let local = local_status(request, KeyValues::new()).print();
    let types =
        Types { numbers: "raft-term raft-lag history-bytes", flags: "quorum", repeated: "warning", ..Types::default() };
    let object = json!({
        "id": node.id.0,
        "name": node.name,
        "state": liveness(node),
        "health": request.state.node_health(node).to_string(),
        "version": node.version,
        "role": node.role.to_string(),
        "raft_id": node.raft.0,
        "address": node.address,
        "release": node.release,
        "entry_format": node.entry_format,
        "lease_ms": node.lease.length_ms,
        "schedule": node.schedule.to_string(),
        "vms": request.state.vms.count_on(node.id),
        "moving": node.moving.map(|vm| vm.0),
        "migrating_out": request.state.vms.migrating_from(node.id).map(|vm| vm.id.0).collect::<Vec<_>>(),
        "migrating_in": request.state.vms.migrating_to(node.id).map(|vm| vm.id.0).collect::<Vec<_>>(),
        "hypervisor": node.hypervisor,
        "arch": node.arch,
        "machine_types": node.platform.machine_types,
        "cpu_models": node.platform.cpu_models,
        "shared_storage": node.platform.shared_storage.as_deref(),
        "memory": node.memory_bytes,
        "memory_promised": allocated.memory_bytes,
        "cpus": node.cpus,
        "vcpus_promised": allocated.cpus,
        "vcpus_max": node.vcpus_max,
        "disk": node.disk_bytes,
        "disk_promised": allocated.disk_bytes,
        "spec": {
            "labels": node.labels,
            "memory_ratio": node.ratios.memory_percent,
            "cpu_ratio": node.ratios.cpus_percent,
            "disk_ratio": node.ratios.disk_percent,
        },
        "problems": Vec::from_iter(problems),
        "local": (!local.is_empty()).then(|| types.convert(&local)),
        "changed": rfc3339(node.changed.millis()),
    });
    Ok(format!("{object}\n"))
}
