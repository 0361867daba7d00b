//! `blixard_node_*` and `process_*`: this node's replication, capacity, host and daemon.

use super::families::Families;
use super::{Sample, seconds};
use blixard_engine::local::host_metrics::HostMetrics;
use blixard_engine::storage::archive::{Archive, ArchiveCondition};
use blixard_engine_log::Role;
use blixard_engine_state::{HealthState, Node, NodePart};
use blixard_util::task::TaskCount;
use std::fmt;

pub(super) fn write(sample: &Sample, out: &mut Families<'_>) -> fmt::Result {
    let node = sample.state.nodes.get(sample.server.node());
    identity(sample, node, out)?;
    replication(sample, out)?;
    history(sample, out)?;
    capacity(sample, node, out)?;
    health(sample, node, out)?;
    host(sample, out)?;
    let requests = sample.host.requests.iter().map(|(outcome, count)| ([("outcome", *outcome)], *count));
    out.counters("blixard_node_gateway_requests", "Requests to the names of VMs that this node has taken.", requests)?;
    tasks(&sample.host.tasks, out)?;
    process(&sample.host, out)
}

fn identity(sample: &Sample, node: Option<&Node>, out: &mut Families<'_>) -> fmt::Result {
    let info = node.map(|node| {
        let labels = [
            ("cluster", sample.state.cluster().unwrap_or_default().to_owned()),
            ("node", node.name.clone()),
            ("role", node.role.to_string()),
            ("hypervisor", node.hypervisor.clone()),
            ("version", env!("CARGO_PKG_VERSION").to_owned()),
        ];
        (labels, 1_u64)
    });
    out.gauges("blixard_node_info", "This node's name, role and release. Always 1.", info)?;
    let expiry = sample.server.loaded_identity().map(|identity| identity.expiry());
    let ends = expiry.into_iter().flat_map(|expiry| [("node", expiry.certificate_ms), ("ca", expiry.authority_ms)]);
    out.gauges(
        "blixard_node_certificate_expiry_timestamp_seconds",
        "When the certificate of this node or of its CA expires.",
        ends.map(|(certificate, end_ms)| ([("certificate", certificate)], end_ms / 1_000)),
    )
}

fn replication(sample: &Sample, out: &mut Families<'_>) -> fmt::Result {
    let (health, engine) = (&sample.health, sample.server.engine());
    let is_leader = health.role == Role::Leader;
    out.gauge("blixard_node_quorum", "Whether this node can commit entries.", Some(u64::from(health.quorum)))?;
    out.gauge("blixard_node_leader", "Whether this node is the Raft leader.", Some(u64::from(is_leader)))?;
    out.gauge("blixard_node_raft_term", "The Raft term, which rises with each election.", Some(health.term))?;
    out.gauge("blixard_node_raft_lag_entries", "Raft entries received but not applied.", Some(health.lag))?;
    out.counter("blixard_node_applied_entries", "The number of the last applied entry.", Some(sample.state.seq()))?;
    out.metric(
        "blixard_node_commit_duration_seconds",
        "The time from submitting an entry on this node until it is durable and applied here.",
        &engine.commit_metrics().latency,
    )?;
    out.metric(
        "blixard_node_commit_failures",
        "Entries submitted on this node that did not commit, or whose outcome is unknown.",
        &engine.commit_metrics().failures,
    )?;
    let ahead_ms = if is_leader { Some(0) } else { sample.host.clock_ahead_ms };
    let offset = ahead_ms.map(|ms| ms as f64 / 1e3);
    out.gauge("blixard_node_clock_offset_seconds", "How far this host's clock is ahead of the leader's.", offset)
}

/// A worker has no history database, and so no samples.
fn history(sample: &Sample, out: &mut Families<'_>) -> fmt::Result {
    let status = sample.server.engine().archive().map(Archive::status);
    let status = status.as_ref();
    let is_ok = status.map(|status| u64::from(status.condition == ArchiveCondition::Ok));
    out.gauge("blixard_node_history_ok", "Whether the history database is complete, intact and writable.", is_ok)?;
    let (bytes, pending) = (status.map(|status| status.bytes), status.map(|status| status.pending_bytes));
    out.gauge("blixard_node_history_size_bytes", "The size of the history database on disk.", bytes)?;
    out.gauge("blixard_node_history_pending_bytes", "Records that wait to be written to it.", pending)?;
    let copies = status.map(|status| status.copies_installed);
    out.counter("blixard_node_history_fetches", "Copies of it that were fetched from other nodes.", copies)
}

fn capacity(sample: &Sample, node: Option<&Node>, out: &mut Families<'_>) -> fmt::Result {
    let (state, id) = (&sample.state, sample.server.node());
    let allocated = state.scheduler.allocated(id);
    out.gauge("blixard_node_vms", "VMs that run on this node.", Some(sample.host.vms.len()))?;
    out.gauge("blixard_node_jobs", "Jobs that are assigned to this node or run on it.", Some(state.jobs.count_on(id)))?;
    out.gauge("blixard_node_cpus", "The host's CPUs.", node.map(|node| node.cpus))?;
    out.gauge("blixard_node_allocated_cpus", "Virtual CPUs that are allocated.", Some(allocated.cpus))?;
    let (memory, disk) = (node.map(Node::memory_for_guests), node.and_then(Node::disk_for_guests));
    out.gauge("blixard_node_memory_allocatable_bytes", "Memory that the scheduler may allocate.", memory)?;
    out.gauge("blixard_node_memory_allocated_bytes", "Memory that is allocated.", Some(allocated.memory_bytes))?;
    out.gauge("blixard_node_disk_allocatable_bytes", "Disk space that the scheduler may allocate.", disk)?;
    out.gauge("blixard_node_disk_allocated_bytes", "Disk space that is allocated.", Some(allocated.disk_bytes))
}

fn health(sample: &Sample, node: Option<&Node>, out: &mut Families<'_>) -> fmt::Result {
    let node = node.filter(|node| sample.state.node_health(node) != HealthState::Unknown);
    let parts = NodePart::ALL.iter().map(|part| {
        let health = node.map_or(HealthState::Unknown, |node| {
            let problem = node.problems.iter().find(|problem| problem.part == *part);
            problem.map_or(HealthState::Healthy, |problem| problem.state)
        });
        ([("part", part.to_string()), ("health", health.to_string())], 1_u64)
    });
    out.gauges("blixard_node_health", "The current health of each part of this node. Always 1.", parts)
}

fn host(sample: &Sample, out: &mut Families<'_>) -> fmt::Result {
    let (host, disk) = (sample.host.host.as_ref(), sample.host.data_disk);
    out.gauge("blixard_node_memory_size_bytes", "The host's memory.", host.map(|host| host.memory_bytes))?;
    let available = host.map(|host| host.available_bytes);
    out.gauge("blixard_node_memory_available_bytes", "The host's available memory.", available)?;
    let (size, available) = (disk.map(|disk| disk.size_bytes), disk.map(|disk| disk.available_bytes));
    out.gauge("blixard_node_disk_size_bytes", "The size of the file system of the data directory.", size)?;
    out.gauge("blixard_node_disk_available_bytes", "The available space on that file system.", available)?;
    let is_full = u64::from(sample.server.engine().disk_full_reason().is_some());
    out.gauge("blixard_node_disk_full", "Whether this node rejects writes for lack of space.", Some(is_full))?;
    out.gauge("blixard_node_leftovers", "Host resources that could not be released.", Some(sample.host.leftovers))?;
    out.gauge("blixard_node_scrape_errors", "Measurements that failed in this scrape.", Some(sample.host.errors))
}

fn tasks(tasks: &[TaskCount], out: &mut Families<'_>) -> fmt::Result {
    let series = |count: fn(&TaskCount) -> u64| tasks.iter().map(move |task| ([("task", &task.kind)], count(task)));
    out.gauges("blixard_node_tasks", "The daemon's tasks, by kind.", series(|task| task.live))?;
    out.counters("blixard_node_task_restarts", "Restarts of tasks by the supervisor.", series(|task| task.restarts))?;
    out.counters("blixard_node_task_failures", "Panics, errors and early exits of tasks.", series(|task| task.failures))
}

/// The names that all of Prometheus's client libraries use.
fn process(host: &HostMetrics, out: &mut Families<'_>) -> fmt::Result {
    let daemon = host.daemon;
    let cpu = daemon.map(|daemon| daemon.process.cpu.as_secs_f64());
    out.counter("process_cpu_seconds", "The daemon's user and system CPU time.", cpu)?;
    let resident = daemon.map(|daemon| daemon.process.resident_bytes);
    out.gauge("process_resident_memory_bytes", "The daemon's resident memory.", resident)?;
    out.gauge("process_threads", "The daemon's threads.", daemon.map(|daemon| daemon.threads))?;
    out.gauge("process_open_fds", "The daemon's open file descriptors.", daemon.map(|daemon| daemon.descriptors))?;
    let limit = daemon.and_then(|daemon| daemon.descriptors_max);
    out.gauge("process_max_fds", "The daemon's limit on file descriptors.", limit)?;
    let started = daemon.map(|daemon| seconds(daemon.started_ms));
    out.gauge("process_start_time_seconds", "When the daemon's process started.", started)
}
