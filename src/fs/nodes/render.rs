//! Renders a node's `status`, `spec`, `json` and its row in `list`.

use super::{health, local_status, node};
use crate::core::json;
use crate::core::table::RequestContext;
use crate::core::views::{build, keyword, non_empty, owned, word_list};
use blixard_api::view;
use blixard_engine_state::{Lease, Node, NodeScheduleState};
use blixard_text::{Refusal, attrs::quote, columns::Table, comma_list, kv::KeyValues, percent, size, time::rfc3339};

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

/// The replicated state of the node, without `local`.
fn view(request: &RequestContext<'_>, node: &Node) -> view::Node {
    let state = request.state;
    let allocated = state.scheduler.allocated(node.id);
    let problems = node.problems.iter().map(|problem| {
        build!(view::Problem {
            part: problem.part.to_string(),
            state: keyword(problem.state),
            reason: problem.reason.to_string(),
        })
    });
    build!(view::Node {
        id: node.id.0,
        name: node.name.clone(),
        state: health::liveness(request, node).into(),
        health: keyword(health::of_node(request, node)),
        version: node.version,
        role: keyword(node.role),
        raft_id: node.raft.0,
        address: node.address.clone(),
        release: node.release.clone(),
        entry_format: node.entry_format,
        lease_ms: node.lease.length_ms,
        schedule: keyword(node.schedule),
        vms: state.vms.count_on(node.id) as u64,
        moving: node.moving.map(|vm| vm.0),
        migrating_out: state.vms.migrating_from(node.id).map(|vm| vm.id.0).collect(),
        migrating_in: state.vms.migrating_to(node.id).map(|vm| vm.id.0).collect(),
        hypervisor: node.hypervisor.clone(),
        arch: node.arch.clone(),
        machine_types: node.platform.machine_types.to_vec(),
        cpu_models: node.platform.cpu_models.to_vec(),
        shared_storage: owned(node.platform.shared_storage.as_deref()),
        memory: node.memory_bytes,
        memory_promised: allocated.memory_bytes,
        cpus: node.cpus,
        vcpus_promised: allocated.cpus,
        vcpus_max: node.vcpus_max,
        disk: node.disk_bytes,
        disk_promised: allocated.disk_bytes,
        spec: build!(view::NodeSpec {
            labels: node.labels.to_vec(),
            memory_ratio: node.ratios.memory_percent,
            cpu_ratio: node.ratios.cpus_percent,
            disk_ratio: node.ratios.disk_percent,
        }),
        problems: problems.collect(),
        changed: rfc3339(node.changed.millis()),
    })
}

pub(crate) fn json(request: &RequestContext<'_>) -> Result<String, Refusal> {
    let mut view = view(request, node(request)?);
    // The agent reports its host as lines, whose keys vary.
    let local = local_status(request, KeyValues::new()).print();
    if !local.is_empty() {
        view.local = Some(blixard_api::lines::parse(&local).map_err(|error| Refusal::fault(error.to_string()))?);
    }
    Ok(json::print(&view))
}

pub(super) fn status(request: &RequestContext<'_>) -> Result<String, Refusal> {
    let node = node(request)?;
    let view = view(request, node);
    let mut text = KeyValues::new()
        .line("id", view.id)
        .line("name", view.name)
        .line("state", view.state)
        .line("health", view.health)
        .line("version", view.version)
        .line("role", view.role)
        .line("raft-id", view.raft_id)
        .optional_line("address", non_empty(&view.address))
        .optional_line("release", non_empty(&view.release))
        .line("entry-format", view.entry_format)
        .line("lease", lease_text(node))
        .line("schedule", view.schedule)
        .line("vms", view.vms)
        .optional_line("moving", vm_paths(view.moving.as_slice()))
        .optional_line("migrating-out", vm_paths(&view.migrating_out))
        .optional_line("migrating-in", vm_paths(&view.migrating_in))
        .optional_line("labels", comma_list::print_any(&view.spec.labels))
        .optional_line("arch", non_empty(&view.arch))
        .optional_line("cpu-models", word_list(&view.cpu_models))
        .optional_line("shared-storage", view.shared_storage)
        .line("memory", size::print(view.memory))
        .line("memory-ratio", percent::print(view.spec.memory_ratio))
        .line("memory-promised", size::print(view.memory_promised))
        .line("cpus", view.cpus)
        .optional_line("cpu-ratio", view.spec.cpu_ratio.map(percent::print))
        .line("vcpus-promised", view.vcpus_promised)
        .optional_line("vcpus-max", view.vcpus_max)
        .optional_line("disk", Some(view.disk).filter(|bytes| *bytes > 0).map(size::print))
        .line("disk-ratio", percent::print(view.spec.disk_ratio))
        .line("disk-promised", size::print(view.disk_promised))
        .line("changed", view.changed);
    for (vm, target) in request.state.drained_hostdev_vms(node) {
        // The others have a line `stays`.
        if let Ok(target) = target {
            let reason = "it has a hostdev and cannot migrate live";
            text = text
                .line("restarts", format!("vms/{}: {reason}, so it is stopped and started on {}", vm.id, target.name));
        }
    }
    // A node that is down may have none of the problems that it last reported.
    for problem in node.problems.iter().filter(|_| node.is_live()) {
        text = text.line("problem", format!("{}: {}", problem.part, problem.reason));
    }
    for (vm, reason) in request.state.drain_blockers(node) {
        // The line starts with the number, which scripts read.
        let name = request.state.vms.get(vm).and_then(|vm| vm.name.as_deref());
        let name = name.map(|name| format!(" (VM {name})")).unwrap_or_default();
        text = text.line("stays", format!("vms/{vm}: {reason}{name}"));
    }
    if let Some(image) = request.state.image_to_hand_over(node.id) {
        let successor = request.state.image_handover_target(image).and_then(|id| request.state.nodes.get(id));
        let successor = successor.map_or("another node", |node| &node.name);
        let reason = format!("{successor} must fetch it first; if it cannot, cordon it so that another node does");
        text = text.line("stays", format!("images/{}: {reason}", image.name));
    }
    if let Some(job) = request.state.jobs.input_to_hand_over(&request.state.nodes, node.id) {
        text = text.line("stays", format!("jobs/{job}: another node must fetch its input first"));
    }
    let jobs = request.state.jobs.count_on(node.id);
    if jobs > 0 && matches!(node.schedule, NodeScheduleState::Draining | NodeScheduleState::Leaving) {
        text = text.line("stays", format!("jobs, {jobs} of them: waiting for them to end"));
    }
    Ok(local_status(request, text).print())
}

fn vm_paths(vms: &[u64]) -> Option<String> {
    word_list(&Vec::from_iter(vms.iter().map(|id| format!("vms/{id}"))))
}

fn lease_text(node: &Node) -> String {
    match node.lease.counter {
        0 => "none".to_owned(),
        _ if node.lease.expired => "expired".to_owned(),
        _ => Lease::print_length(node.lease.length_ms),
    }
}

pub(super) fn list(request: &RequestContext<'_>) -> Result<String, Refusal> {
    let mut table = Table::new(&[
        "name",
        "id",
        "state",
        "schedule",
        "role",
        "vms",
        "hypervisor",
        "memory",
        "promised",
        "cpus",
        "health",
    ]);
    for node in request.state.nodes.iter() {
        let view = view(request, node);
        table.row([
            view.name,
            view.id.to_string(),
            view.state.to_string(),
            view.schedule.to_string(),
            view.role.to_string(),
            view.vms.to_string(),
            view.hypervisor,
            size::print(view.memory),
            size::print(view.memory_promised),
            view.cpus.to_string(),
            view.health.to_string(),
        ]);
    }
    Ok(table.print())
}
