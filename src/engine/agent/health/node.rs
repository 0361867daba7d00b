//! The health of this node: judges each of its parts, such as the disk and the clock, and reports changes.

use super::network::NetworkChecks;
use super::{HealthOptions, clock};
use crate::gateway::Gateway;
use crate::lease::clock_offset::ClockOffset;
use crate::volumes::Volumes;
use blixard_engine::storage::blobs;
use blixard_engine::{Engine, report};
use blixard_engine_host::stats;
use blixard_engine_log::DISK_RESERVE_BYTES;
use blixard_engine_state::{Command, HealthState, NodeId, NodePart, NodeProblem};
use blixard_util::blocking;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// No event reports a change of free memory or disk space.
const SCAN_INTERVAL: Duration = Duration::from_secs(5);
/// The consecutive scans that must find an improvement, so that a value near its limit does not fill the log.
const RECOVERY_SCANS: u32 = 3;
/// Memory is low below this percentage of the host's, and below this amount.
const MEMORY_LOW: (u64, u64) = (5, 1 << 30);
/// Below these the OOM killer is imminent.
const MEMORY_CRITICAL: (u64, u64) = (1, 256 << 20);

/// The state of a part that is not healthy, and the reason.
type Finding = Option<(HealthState, String)>;

pub(super) struct NodeParts {
    pub(super) engine: Engine,
    pub(super) node: NodeId,
    pub(super) data_dir: PathBuf,
    pub(super) volumes: Arc<Volumes>,
    pub(super) gateway: Arc<Gateway>,
    pub(super) network: Arc<NetworkChecks>,
    pub(super) clock_offset: watch::Receiver<Option<ClockOffset>>,
    /// False for a witness, which is meant to have none.
    pub(super) lacks_hypervisor: bool,
    pub(super) has_guest_uids: bool,
}

pub(super) async fn run(parts: Arc<NodeParts>, options: HealthOptions) -> Result<(), String> {
    let mut better_scans: u32 = 0;
    let mut is_first_scan = true;
    let mut network = parts.network.problems.subscribe();
    loop {
        clock::report_changes(&parts.engine, parts.node).await;
        let (scanned, options) = (parts.clone(), options.clone());
        let storage = scan_shared_storage(&parts).await;
        let problems = blocking::run(move || scan(&scanned, &options, &storage)).await?;
        let is_due = {
            let state = parts.engine.state();
            let reported = state.nodes.get(parts.node).map_or(&[][..], |node| node.problems.as_slice());
            better_scans = if has_worse(reported, &problems) { better_scans.saturating_add(1) } else { 0 };
            // The problems of the daemon's previous run are replaced at once.
            let is_outdated = std::mem::take(&mut is_first_scan) && problems != reported;
            let has_changed = has_worse(&problems, reported) || has_other_network_problem(&problems, reported);
            is_outdated || has_changed || better_scans >= RECOVERY_SCANS
        };
        if is_due {
            better_scans = 0;
            if let Err(refusal) = report(&parts.engine, &[Command::NodeHealth { problems }]).await {
                blixard_util::warn!(%refusal, "cannot report this node's health");
            }
        }
        let _timed_out = tokio::time::timeout(SCAN_INTERVAL, network.changed()).await;
    }
}

/// This part has no value that hovers near a limit, and `launch` prints its reason, so every change counts at once.
fn has_other_network_problem(problems: &[NodeProblem], reported: &[NodeProblem]) -> bool {
    let is_network = |problem: &&NodeProblem| problem.part == NodePart::Network;
    problems.iter().find(is_network).map(NodeProblem::bounded) != reported.iter().find(is_network).cloned()
}

/// True if any part is worse in `problems` than in `others`.
fn has_worse(problems: &[NodeProblem], others: &[NodeProblem]) -> bool {
    let is_matched = |one: &NodeProblem| others.iter().any(|other| other.part == one.part && other.state >= one.state);
    !problems.iter().all(is_matched)
}

fn scan(parts: &NodeParts, options: &HealthOptions, storage: &Finding) -> Vec<NodeProblem> {
    let judge = |part: &NodePart| {
        let (state, reason) = match part {
            NodePart::Disk => return disk_problem(parts, storage),
            NodePart::Memory => stats::of_host().ok().and_then(|host| memory(host.available_bytes, host.memory_bytes)),
            NodePart::Clock => {
                let offset = *parts.clock_offset.borrow();
                clock::problem(&parts.engine)
                    .or_else(|| offset?.warning())
                    .map(|warning| (HealthState::Degraded, warning))
            }
            // Such a node still votes and runs process jobs.
            NodePart::Hypervisor => parts
                .lacks_hypervisor
                .then(|| (HealthState::Degraded, "this node cannot run VMs; see `missing` in its status".to_owned())),
            NodePart::Certificate => (options.certificate)(),
            NodePart::History => scan_archive(parts),
            NodePart::Gateway => scan_gateway(parts),
            NodePart::Network => scan_network(parts),
        }?;
        Some(NodeProblem::new(*part, state, &reason))
    };
    NodePart::ALL.iter().filter_map(judge).collect()
}

/// A part has one problem, and that of the data directory matters more than that of the shared storage.
fn disk_problem(parts: &NodeParts, storage: &Finding) -> Option<NodeProblem> {
    if let Some((state, reason)) = scan_disk(parts) {
        return Some(NodeProblem::new(NodePart::Disk, state, &reason));
    }
    let (state, reason) = storage.as_ref()?;
    Some(NodeProblem { on_shared_storage: true, ..NodeProblem::new(NodePart::Disk, *state, reason) })
}

fn scan_gateway(parts: &NodeParts) -> Finding {
    Some((HealthState::Degraded, parts.gateway.warning()?))
}

/// The node still takes VMs, because many need no network, and its administrator may mend it at any moment.
fn scan_network(parts: &NodeParts) -> Finding {
    Some((HealthState::Degraded, parts.network.problems.borrow().clone()?))
}

fn scan_disk(parts: &NodeParts) -> Finding {
    if let Some(reason) = parts.engine.disk_full_reason() {
        return Some((HealthState::Unhealthy, reason));
    }
    match rustix::fs::statvfs(&parts.data_dir) {
        Ok(stat) => disk(stat.f_bavail.saturating_mul(stat.f_frsize)),
        Err(error) => Some((HealthState::Unhealthy, format!("the data directory is not accessible: {error}"))),
    }
}

/// A node without its shared storage still votes and runs other guests, so it is only degraded.
async fn scan_shared_storage(parts: &NodeParts) -> Finding {
    let usable = parts.volumes.shared_storage.as_ref()?.check_usable(parts.has_guest_uids).await;
    Some((HealthState::Degraded, usable.err()?.to_string()))
}

/// A node without its archive still votes and runs guests, so it is only degraded.
fn scan_archive(parts: &NodeParts) -> Finding {
    Some((HealthState::Degraded, parts.engine.archive()?.status().condition.fault()?))
}

/// The limits are those at which the daemon refuses work, as in `blixard doctor`.
fn disk(free_bytes: u64) -> Finding {
    let below = |limit: u64, state: HealthState, refused: &str| {
        (free_bytes < limit).then(|| (state, format!("less than {} MiB are free; {refused} are refused", limit >> 20)))
    };
    below(DISK_RESERVE_BYTES, HealthState::Unhealthy, "writes")
        .or_else(|| below(blobs::RESERVE_BYTES, HealthState::Degraded, "imports"))
}

fn memory(available_bytes: u64, total_bytes: u64) -> Finding {
    let below = |(percent, bytes_max): (u64, u64), state: HealthState| {
        let limit = (total_bytes / 100 * percent).min(bytes_max);
        (available_bytes < limit).then(|| (state, format!("less than {} MiB are available", limit >> 20)))
    };
    below(MEMORY_CRITICAL, HealthState::Unhealthy).or_else(|| below(MEMORY_LOW, HealthState::Degraded))
}

#[cfg(test)]
mod tests {
    use super::*;
    use HealthState::{Degraded, Healthy, Unhealthy};

    fn state(finding: Finding) -> HealthState {
        finding.map_or(Healthy, |(state, _)| state)
    }

    #[test]
    fn disk_and_memory_are_judged_by_their_limits() {
        let expected = [Unhealthy, Degraded, Degraded, Healthy];
        assert_eq!([127, 128, 511, 512].map(|mib| state(disk(mib << 20))), expected);
        assert_eq!([39, 40, 199, 200].map(|mib| state(memory(mib << 20, 4_000 << 20))), expected);
        assert_eq!([255, 256, 1_023, 1_024].map(|mib| state(memory(mib << 20, 1 << 40))), expected);
    }

    #[test]
    fn only_a_change_of_state_is_a_difference() {
        let disk = |state, reason: &str| [NodeProblem::new(NodePart::Disk, state, reason)];
        assert!(!has_worse(&disk(Degraded, "a"), &disk(Degraded, "b")));
        assert!(has_worse(&disk(Unhealthy, "a"), &disk(Degraded, "a")) && has_worse(&disk(Degraded, "a"), &[]));
        assert!(!has_worse(&disk(Degraded, "a"), &disk(Unhealthy, "a")) && !has_worse(&[], &disk(Degraded, "a")));
    }
}
