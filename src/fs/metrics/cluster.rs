//! `blixard_cluster_*`: figures from the replicated state, which every node reports alike.

use super::families::Families;
use super::{Sample, seconds};
use blixard_engine_state::hook::Hook;
use blixard_engine_state::{ActualState, HealthState, JobState, Plan, State};
use blixard_ipam::Pool;
use blixard_risks::RISKS;
use std::collections::BTreeMap;
use std::fmt;

pub(super) fn write(sample: &Sample, out: &mut Families<'_>) -> fmt::Result {
    nodes(&sample.state, out)?;
    objects(&sample.state, out)?;
    health(&sample.state, out)?;
    queues(&sample.state, sample.now_ms, out)?;
    pools(&sample.state, out)?;
    storage(&sample.state, out)?;
    backups(&sample.state, out)?;
    risks(sample, out)?;
    exposure(&sample.state, sample.now_ms, out)?;
    hooks(&sample.state, sample.now_ms, out)
}

fn nodes(state: &State, out: &mut Families<'_>) -> fmt::Result {
    let up = state.nodes.iter().map(|node| ([("node", node.name.as_str())], u64::from(node.is_live())));
    out.gauges("blixard_cluster_node_up", "Whether the node is up and its lease has not expired.", up)?;
    out.gauge("blixard_cluster_voters", "Nodes that vote in Raft.", Some(state.nodes.voters().count()))?;
    let voters_up = state.nodes.voters().filter(|node| node.is_live()).count();
    out.gauge("blixard_cluster_voters_up", "Voters that are up.", Some(voters_up))
}

fn objects(state: &State, out: &mut Families<'_>) -> fmt::Result {
    let vms = ActualState::ALL.iter().map(|each| ([("state", each.to_string())], state.vms.count_in(*each)));
    out.gauges("blixard_cluster_vms", "VMs by state.", vms)?;
    let unknown = Some(state.count_on_lost_nodes());
    out.gauge("blixard_cluster_vms_on_lost_nodes", "VMs that were active when their node was lost.", unknown)?;
    let jobs = JobState::ALL.iter().map(|each| ([("state", each.to_string())], state.jobs.count_in(*each)));
    out.gauges("blixard_cluster_jobs", "Jobs by state, including finished jobs that are still kept.", jobs)?;
    out.gauge("blixard_cluster_images", "Images.", Some(state.images.iter().len()))
}

fn health(state: &State, out: &mut Families<'_>) -> fmt::Result {
    let states = || HealthState::ALL.iter().map(|health| ([("health", health.to_string())], *health));
    let count_nodes = |health| state.nodes.iter().filter(|node| state.node_health(node) == health).count();
    let nodes = states().map(|(labels, health)| (labels, count_nodes(health)));
    out.gauges("blixard_cluster_nodes_by_health", "Nodes by the health of their worst part.", nodes)?;
    let vms = states().map(|(labels, health)| (labels, state.vms.count_in_health(health)));
    out.gauges("blixard_cluster_vms_by_health", "VMs that have checks, by health.", vms)
}

fn risks(sample: &Sample, out: &mut Families<'_>) -> fmt::Result {
    let mut counts = BTreeMap::from_iter(RISKS.iter().map(|risk| (risk.name, 0_u64)));
    let counted = crate::risks::for_each(&sample.server, &sample.state, |finding| {
        *counts.entry(finding.name).or_default() += u64::from(!finding.is_accepted);
    });
    counted.map_err(|_no_survey| fmt::Error)?;
    let series = counts.into_iter().map(|(name, count)| ([("name", name)], count));
    out.gauges("blixard_cluster_risks", "Objects that have the risk, unless it is accepted for them.", series)
}

fn queues(state: &State, now_ms: u64, out: &mut Families<'_>) -> fmt::Result {
    let queues = || state.queues.after(0).map(|(_, record)| ([("queue", &*record.name)], &*record.name));
    let waiting = queues().map(|(labels, name)| (labels, state.queues.counts(name).0));
    out.gauges("blixard_cluster_queue_waiting_jobs", "Jobs that are ready and wait in the queue.", waiting)?;
    let running = queues().map(|(labels, name)| (labels, state.queues.counts(name).1));
    out.gauges("blixard_cluster_queue_running_jobs", "Jobs of the queue that are assigned or running.", running)?;
    let dead = queues().map(|(labels, name)| (labels, state.jobs.count_dead_letters(name)));
    out.gauges("blixard_cluster_queue_dead_jobs", "Jobs of the queue that failed despite retries.", dead)?;
    let paused = queues().map(|(labels, name)| (labels, u64::from(state.queues.is_paused(name))));
    out.gauges("blixard_cluster_queue_paused", "Whether the queue is paused.", paused)?;
    let wait_ms =
        |name: &str| state.queues.waiting_since_ms(&state.jobs, name).map_or(0, |since| now_ms.saturating_sub(since));
    let wait = queues().map(|(labels, name)| (labels, seconds(wait_ms(name))));
    out.gauges("blixard_cluster_queue_wait_seconds", "How long the queue's first job has waited; 0 if none.", wait)
}

fn pools(state: &State, out: &mut Families<'_>) -> fmt::Result {
    // An IPv6 pool may have more addresses than a u64 can count.
    let mut family = |name: &str, help: &str, count: fn(&Pool) -> f64| {
        out.gauges(name, help, state.ipam.pools().map(|pool| ([("pool", pool.name())], count(pool))))
    };
    family(
        "blixard_cluster_pool_addresses",
        "Addresses of the pool, less those that are reserved or in use by hosts.",
        |pool| pool.leasable() as f64,
    )?;
    family("blixard_cluster_pool_leased_addresses", "Addresses that VMs hold.", |pool| pool.leases().len() as f64)?;
    family("blixard_cluster_pool_quarantined_addresses", "Released addresses that are not reused yet.", |pool| {
        pool.quarantined() as f64
    })
}

fn hooks(state: &State, now_ms: u64, out: &mut Families<'_>) -> fmt::Result {
    let labels = |hook: &Hook| [("hook", hook.id.to_string()), ("name", hook.name.clone().unwrap_or_default())];
    let series = |value: fn(&Hook) -> u64| state.hooks.iter().map(move |hook| (labels(hook), value(hook)));
    let backlog = series(|hook| hook.backlog() as u64);
    out.gauges("blixard_cluster_hook_backlog_messages", "Messages that wait for delivery.", backlog)?;
    let oldest_ms = |hook: &Hook| hook.spool.get(hook.spool.cursor() + 1).map_or(now_ms, |first| first.at.millis());
    let wait = state.hooks.iter().map(|hook| (labels(hook), seconds(now_ms.saturating_sub(oldest_ms(hook)))));
    out.gauges("blixard_cluster_hook_wait_seconds", "The age of the oldest undelivered message; 0 if none.", wait)?;
    let dead = series(|hook| hook.dead_count() as u64);
    out.gauges("blixard_cluster_hook_dead_messages", "Messages in the hook's dead list.", dead)?;
    out.gauges("blixard_cluster_hook_paused", "Whether the hook is paused.", series(|hook| hook.paused.into()))?;
    let delivered = series(|hook| hook.spool.delivered());
    out.counters("blixard_cluster_hook_delivered_messages", "Messages that the receiver accepted.", delivered)?;
    let dropped = series(|hook| hook.spool.dropped());
    out.counters("blixard_cluster_hook_dropped_messages", "Messages lost to an overflow or a purge.", dropped)
}

fn storage(state: &State, out: &mut Families<'_>) -> fmt::Result {
    let all = || state.storages.iter().map(|ceph| ([("storage", &*ceph.name)], ceph));
    let healthy = all().map(|(labels, ceph)| (labels, u64::from(ceph.health(state) == HealthState::Healthy)));
    out.gauges("blixard_cluster_storage_healthy", "Whether every live node can use the Ceph storage.", healthy)?;
    let used = all().filter_map(|(labels, ceph)| Some((labels, ceph.usage?.used_bytes)));
    out.gauges("blixard_cluster_storage_used_bytes", "The data in its pool, before replication.", used)?;
    let free = all().filter_map(|(labels, ceph)| Some((labels, ceph.usage?.free_bytes)));
    out.gauges("blixard_cluster_storage_free_bytes", "The data that its pool can still take.", free)
}

fn backups(state: &State, out: &mut Families<'_>) -> fmt::Result {
    let mut family = |name: &str, help: &str, value: fn(&Plan) -> u64| {
        out.gauges(name, help, state.plans.iter().map(|plan| ([("plan", &*plan.name)], value(plan))))
    };
    family("blixard_cluster_backup_failed", "Whether the plan's last backup or verification has failed.", |plan| {
        plan.has_failed().into()
    })?;
    family("blixard_cluster_backup_overdue", "Whether its backup is overdue.", |plan| plan.is_overdue().into())?;
    family("blixard_cluster_backup_paused", "Whether it is paused.", |plan| plan.is_paused.into())?;
    family(
        "blixard_cluster_backup_success_timestamp_seconds",
        "When its last successful backup ended; 0 if none.",
        |plan| plan.backup.last_success_ms.unwrap_or_default() / 1_000,
    )
}

/// These are not `blixard_vm_*` series, because they matter most when the VM's node cannot report.
fn exposure(state: &State, now_ms: u64, out: &mut Families<'_>) -> fmt::Result {
    let mut unprotected = 0_u64;
    let mut rows = Vec::new();
    for vm in state.vms.iter() {
        let Some(exposure) = state.exposure(vm, now_ms) else { continue };
        unprotected += u64::from(exposure.loss_ms.is_none());
        // Every node reports these series, so the VMs that nobody means to protect are only counted.
        if vm.recovery.is_in_plan() || vm.spec.max_loss_ms.is_some() {
            let labels = [("vm", vm.id.to_string()), ("name", vm.name.as_deref().unwrap_or_default().to_owned())];
            rows.push((labels, exposure, vm.spec.max_loss_ms));
        }
    }
    out.gauge("blixard_cluster_vms_unprotected", "VMs that would lose everything with their host.", Some(unprotected))?;
    let losses = rows.iter().filter_map(|(labels, exposure, _)| Some((labels.clone(), seconds(exposure.loss_ms?))));
    out.gauges("blixard_cluster_vm_would_lose_seconds", "The writes that it would lose with its host.", losses)?;
    let unsaved = rows.iter().map(|(labels, exposure, _)| {
        (labels.clone(), exposure.unsaved_volumes.len() + usize::from(exposure.is_first_disk_unsaved))
    });
    out.gauges("blixard_cluster_vm_unsaved_disks", "Its local disks without a backup on another node.", unsaved)?;
    let limits = rows.iter().filter_map(|(labels, _, limit_ms)| Some((labels.clone(), seconds((*limit_ms)?))));
    out.gauges("blixard_cluster_vm_max_loss_seconds", "Its max-loss=.", limits)
}
