//! Nodes: the state machine's record of each host in the cluster.

pub(super) mod apply;
pub(crate) mod clock;
pub mod forced_quorum;
pub(super) mod health;
pub(super) mod invariants;
pub(super) mod lease;
pub mod membership;
pub(super) mod platform;
pub(super) mod table;
pub(super) mod upgrade;
pub mod votes;

use super::rules::RULES_POSITIONAL;
use super::{
    AdapterOffers, Event, History, Lease, NodeId, NodeProblem, NodeRole, Platform, RaftId, State, Subject, VmId,
};
use crate::support::keyword_enum::words;
use blixard_util::added;
use blixard_util::clock::HybridTime;
use serde::{Deserialize, Serialize};
use std::ops::RangeInclusive;
use std::sync::Arc;

/// The hypervisor name of a node that cannot run VMs.
pub const NO_HYPERVISOR: &str = "none";

/// The longest boot_id. A UUID in text takes 36 bytes.
pub const HOST_BOOT_BYTES_MAX: usize = 64;

pub const ARCH_BYTES_MAX: usize = 32;
/// The allowed overcommit ratios.
pub const RATIO_PERCENT: RangeInclusive<u32> = 10..=10_000;

words!(
    /// Whether a node accepts new VMs and jobs.
    #[derive(Default)]
    NodeScheduleState: "schedule" {
        #[default]
        Open = "open",
        /// Accepts none; existing VMs stay.
        Cordoned = "cordoned",
        /// Accepts none; existing VMs are being moved away.
        Draining = "draining",
        /// The drain has finished and the node is empty.
        Drained = "drained",
        /// Draining, and will then be removed from the cluster.
        Leaving = "leaving",
    }
);

impl NodeScheduleState {
    /// True while its VMs are being moved away.
    fn is_draining(self) -> bool {
        matches!(self, NodeScheduleState::Draining | NodeScheduleState::Leaving)
    }
}

/// Why a node accepts no new VMs or jobs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Unschedulable {
    Down,
    Lost,
    Schedule(NodeScheduleState),
}

impl std::fmt::Display for Unschedulable {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Unschedulable::Down => f.write_str("down"),
            Unschedulable::Lost => f.write_str("lost"),
            Unschedulable::Schedule(schedule) => schedule.fmt(f),
        }
    }
}

/// Overcommit ratios: the percentage of each of a node's resources that may be allocated to guests.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct OvercommitRatios {
    /// Within [`RATIO_PERCENT`].
    pub memory_percent: u32,
    /// vCPUs relative to host CPUs. None means no limit other than the node's configured one.
    pub cpus_percent: Option<u32>,
    /// Disks are thin-provisioned: they occupy only the space that has been written.
    pub disk_percent: u32,
}

impl Default for OvercommitRatios {
    fn default() -> OvercommitRatios {
        OvercommitRatios { memory_percent: 100, cpus_percent: None, disk_percent: 100 }
    }
}

/// Changes to a node made by `set`; None keeps a value.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeChanges {
    /// Sorted and unique.
    pub labels: Option<Vec<String>>,
    pub memory_percent: Option<u32>,
    /// 0 removes the ratio.
    pub cpus_percent: Option<u32>,
    pub disk_percent: Option<u32>,
}

/// What a forced quorum has done to another member.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Exclusion {
    /// It was a voter, and may have gone on with the old log. Its certificate is refused. Its record stays until it is
    /// forgotten, so that its VMs can be recovered.
    Dropped,
    /// It is a learner with the old log, and must rejoin with an empty store.
    MustRejoin,
}

/// A host in the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Node {
    pub id: NodeId,
    /// Unique among nodes.
    pub name: String,
    /// Whether its daemon is up, as last reported.
    pub up: bool,
    /// The run of the daemon ([`crate::EntryId::boot`]) that last reported `NodeUp`.
    #[serde(rename = "up_start")]
    pub up_run: u64,
    /// The host's boot_id, from its last `NodeUp`; empty before the first.
    pub host_boot: String,
    /// `qemu`, `simulated`, or [`NO_HYPERVISOR`].
    pub hypervisor: String,
    /// Memory available to guests.
    pub memory_bytes: u64,
    /// The host's CPUs.
    pub cpus: u32,
    /// Limit on the total vCPUs of its guests; None means that they share the host's CPUs without limit.
    pub vcpus_max: Option<u32>,
    /// Its architecture, such as `x86_64`.
    pub arch: String,
    /// Space available for guests' disks; 0 if not reported.
    pub disk_bytes: u64,
    /// The labels that a VM's `labels=` is matched against, sorted and unique.
    pub labels: Vec<String>,
    pub ratios: OvercommitRatios,
    /// Its job adapters.
    pub offers: AdapterOffers,
    /// Whether it accepts new VMs and jobs.
    pub schedule: NodeScheduleState,
    /// The VM that its drain is currently moving with a stop and a start.
    pub moving: Option<VmId>,
    /// Its desired role in Raft.
    pub role: NodeRole,
    pub raft: RaftId,
    /// The hash of its join token's secret. Kept until the node is first up, so that it can retry a join whose reply
    /// was lost.
    pub joined_with: Option<[u8; 32]>,
    /// Where other nodes reach it, as `HOST!PORT`; empty if they cannot.
    pub address: String,
    /// The newest entry format that it supports.
    pub entry_format: u8,
    /// Its blixard version.
    pub release: String,
    pub lease: Lease,
    /// Incremented by every change.
    pub version: u64,
    pub changed: HybridTime,
    /// The entry that last changed it.
    pub changed_seq: u64,
    pub history: History,
    /// Its degraded and unhealthy parts, as last reported; see [`State::node_health`].
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    pub problems: Vec<NodeProblem>,
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    pub platform: Arc<Platform>,
    /// The cluster time of its lease's last renewal; 0 under older rules.
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    pub renewed_ms: u64,
    /// Its host is shutting down. It accepts no work, but stays up until its VMs with `ha=restore` are saved.
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    pub is_shutting_down: bool,
    /// Set if another node has made itself the only voter.
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    pub exclusion: Option<Exclusion>,
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    pub last_drain: Arc<LastDrain>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LastDrain {
    /// The VMs that the node had when the drain began.
    pub(crate) vms: Arc<[VmId]>,
    /// During a return, how many of them have had their turn.
    pub(crate) turns: Option<usize>,
}

impl Node {
    /// A node that has never been up.
    pub(super) fn new(id: NodeId, name: &str, now: HybridTime, seq: u64) -> Node {
        Node {
            id,
            name: name.to_owned(),
            up: false,
            up_run: 0,
            host_boot: String::new(),
            hypervisor: String::new(),
            memory_bytes: 0,
            cpus: 0,
            vcpus_max: None,
            arch: String::new(),
            disk_bytes: 0,
            labels: Vec::new(),
            offers: AdapterOffers::default(),
            ratios: OvercommitRatios::default(),
            schedule: NodeScheduleState::Open,
            moving: None,
            role: NodeRole::Voter,
            raft: RaftId(id.0),
            joined_with: None,
            address: String::new(),
            // Not this release's format: replaying a log must give the same state in every release.
            entry_format: RULES_POSITIONAL,
            release: String::new(),
            lease: Lease::default(),
            version: 1,
            changed: now,
            changed_seq: seq,
            history: History::default(),
            problems: Vec::new(),
            platform: Arc::default(),
            renewed_ms: 0,
            is_shutting_down: false,
            exclusion: None,
            last_drain: Arc::default(),
        }
    }

    pub fn is_dropped(&self) -> bool {
        self.exclusion == Some(Exclusion::Dropped)
    }

    /// True if the node is up and its lease has not expired.
    pub fn is_live(&self) -> bool {
        self.up && !self.lease.expired
    }

    /// Succeeds if the node accepts new VMs and jobs.
    pub(super) fn check_schedulable(&self) -> Result<(), Unschedulable> {
        match self.schedule {
            _ if self.lease.expired => Err(Unschedulable::Lost),
            _ if !self.up || self.is_shutting_down => Err(Unschedulable::Down),
            NodeScheduleState::Open => Ok(()),
            schedule => Err(Unschedulable::Schedule(schedule)),
        }
    }

    /// The memory that may be allocated, in bytes.
    pub fn memory_for_guests(&self) -> u64 {
        scale_percent(self.memory_bytes, self.ratios.memory_percent)
    }

    /// The vCPUs that may be allocated; None means no limit.
    pub fn vcpus_for_guests(&self) -> Option<u64> {
        let by_ratio = self.ratios.cpus_percent.map(|ratio| scale_percent(u64::from(self.cpus), ratio));
        by_ratio.into_iter().chain(self.vcpus_max.map(u64::from)).min()
    }

    /// The CPUs that may be allocated to jobs: the host's, scaled by the CPU ratio if one is set.
    pub fn cpus_for_jobs(&self) -> u64 {
        scale_percent(u64::from(self.cpus), self.ratios.cpus_percent.unwrap_or(100))
    }

    /// The disk space that may be allocated, in bytes; None if the node has not reported any.
    pub fn disk_for_guests(&self) -> Option<u64> {
        Some(self.disk_bytes).filter(|bytes| *bytes > 0).map(|bytes| scale_percent(bytes, self.ratios.disk_percent))
    }

    /// The same for its shared storage.
    pub fn shared_disk_for_guests(&self) -> Option<u64> {
        self.platform.shared_bytes.map(|bytes| scale_percent(bytes, self.ratios.disk_percent))
    }

    /// Its most recent events, oldest first; at most [`crate::HISTORY_MAX`].
    pub fn events(&self) -> impl Iterator<Item = Event> {
        let subject = Subject::Node(self.id, self.name.as_str().into());
        self.history.iter().map(move |(seq, at, kind)| Event { seq, at, subject: subject.clone(), kind })
    }
}

fn scale_percent(value: u64, ratio_percent: u32) -> u64 {
    u64::try_from(u128::from(value) * u128::from(ratio_percent) / 100).unwrap_or(u64::MAX)
}

impl State {
    /// True if the node has no VMs, no jobs, no outgoing disk copies and no incoming migrations or recoveries.
    pub(super) fn is_node_empty(&self, id: NodeId) -> bool {
        self.vms.on_node(id).next().is_none()
            && self.vms.outgoing_disks(id).next().is_none()
            && self.vms.migrating_to(id).next().is_none()
            && self.recovering_to(id).is_empty()
            && self.volumes.on_node(id).next().is_none()
            && self.jobs.on_node(id).next().is_none()
    }
}
