//! The node: a machine of the cluster, as the state machine knows it.

pub mod membership;
pub mod votes;

use super::apply::Transaction;
use super::event::{Event, EventKind, Subject};
use super::keyword_enum::words;
use super::rules::RULES_POSITIONAL;
use super::{AdapterOffers, History, Lease, NodeId, NodeRole, RaftId, Reply, Vm, VmId};
use crate::text::{Refusal, name};
use crate::util::clock::HybridTime;
use serde::{Deserialize, Serialize};
use std::ops::RangeInclusive;

/// The hypervisor of a node on which no VM can run.
pub const NO_HYPERVISOR: &str = "none";

/// The longest boot_id, in bytes: a UUID in text is 36.
pub const HOST_BOOT_BYTES_MAX: usize = 64;

/// The longest name of an architecture, in bytes.
pub const ARCH_BYTES_MAX: usize = 32;
/// Overcommitment, in hundredths of what there is.
pub const RATIO_PERCENT: RangeInclusive<u32> = 10..=10_000;

words!(
    /// Does a node take VMs?
    #[derive(Default)]
    NodeScheduleState: "schedule" {
        /// It does.
        #[default]
        Open = "open",
        /// It takes no more, and those that are there stay.
        Cordoned = "cordoned",
        /// It takes no more, and those that are there are moved away.
        Draining = "draining",
        /// It was drained, and is empty.
        Drained = "drained",
        /// It is drained, and then no member any more.
        Leaving = "leaving",
    }
);

/// Why a node takes no VMs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Unschedulable {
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

/// How much of what a node has is promised to guests, in hundredths.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct OvercommitRatios {
    /// Of memory, within [`RATIO_PERCENT`].
    pub memory_percent: u32,
    /// Virtual CPUs of a host's CPUs; None: as many as they like, or as the node's configuration says.
    pub cpus_percent: Option<u32>,
    /// Of the space for disks, which take what is written to them.
    pub disk_percent: u32,
}

impl Default for OvercommitRatios {
    fn default() -> OvercommitRatios {
        OvercommitRatios { memory_percent: 100, cpus_percent: None, disk_percent: 100 }
    }
}

/// What `set` changes of a node; None: as it was.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeChanges {
    /// Sorted, each once.
    pub labels: Option<Vec<String>>,
    /// See [`OvercommitRatios::memory_percent`].
    pub memory_percent: Option<u32>,
    /// See [`OvercommitRatios::cpus_percent`].
    pub cpus_percent: Option<u32>,
    /// See [`OvercommitRatios::disk_percent`].
    pub disk_percent: Option<u32>,
}

/// A machine of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Node {
    /// Its number.
    pub id: NodeId,
    /// Its name, unique among nodes.
    pub name: String,
    /// Is its process up, as far as it has said?
    pub up: bool,
    /// Which of the node's starts was up last: the first part of its entries' numbers.
    #[serde(rename = "up_start")]
    pub up_run: u64,
    /// The host's boot_id, from its last `NodeUp`; empty before the first.
    pub host_boot: String,
    /// `qemu`, `simulated`, or [`NO_HYPERVISOR`].
    pub hypervisor: String,
    /// Memory that guests may have there, in bytes.
    pub memory_bytes: u64,
    /// CPUs of the host.
    pub cpus: u32,
    /// Virtual CPUs that all guests there may have together; None: as many as they like, they share the host's.
    pub vcpus_max: Option<u32>,
    /// Its architecture, as `x86_64`.
    pub arch: String,
    /// Space for guests' disks, in bytes; 0: it has not said.
    pub disk_bytes: u64,
    /// What VMs may ask for in `labels=`: sorted, each once.
    pub labels: Vec<String>,
    /// How much of it is promised.
    pub ratios: OvercommitRatios,
    /// What it can run jobs with.
    pub offers: AdapterOffers,
    /// Does it take VMs and jobs?
    pub schedule: NodeScheduleState,
    /// The VM that a drain moves now.
    pub moving: Option<VmId>,
    /// What it is to be in Raft.
    pub role: NodeRole,
    /// Its identity there.
    pub raft: RaftId,
    /// The hash of the secret with which it joined, until it has been up: what it was told may have been lost on the way.
    pub joined_with: Option<[u8; 32]>,
    /// Where other nodes reach it, as `HOST!PORT`; empty: nobody does.
    pub address: String,
    /// The highest format of entries that it knows.
    pub entry_format: u8,
    /// The version of its blixard.
    pub release: String,
    /// By which it says that it is there.
    pub lease: Lease,
    /// Counts the changes of this object.
    pub version: u64,
    /// When it last changed.
    pub changed: HybridTime,
    /// The entry that last changed it.
    pub changed_seq: u64,
    /// Its last events.
    pub history: History,
}

impl Node {
    /// One that has never been up.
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
        }
    }

    /// Is it there, as far as anybody knows?
    pub fn is_live(&self) -> bool {
        self.up && !self.lease.expired
    }

    /// Does it take VMs, and if not, why?
    pub(super) fn check_schedulable(&self) -> Result<(), Unschedulable> {
        match self.schedule {
            _ if self.lease.expired => Err(Unschedulable::Lost),
            _ if !self.up => Err(Unschedulable::Down),
            NodeScheduleState::Open => Ok(()),
            schedule => Err(Unschedulable::Schedule(schedule)),
        }
    }

    /// Memory that may be promised, in bytes.
    pub fn memory_for_guests(&self) -> u64 {
        scale_percent(self.memory_bytes, self.ratios.memory_percent)
    }

    /// Virtual CPUs that may be promised; None: no limit.
    pub fn vcpus_for_guests(&self) -> Option<u64> {
        let by_ratio = self.ratios.cpus_percent.map(|ratio| scale_percent(u64::from(self.cpus), ratio));
        by_ratio.into_iter().chain(self.vcpus_max.map(u64::from)).min()
    }

    /// CPUs that jobs may have together: those of the host, unless it is said how far they are promised.
    pub fn cpus_for_jobs(&self) -> u64 {
        scale_percent(u64::from(self.cpus), self.ratios.cpus_percent.unwrap_or(100))
    }

    /// Space for disks that may be promised, in bytes; None: it has not said what it has.
    pub fn disk_for_guests(&self) -> Option<u64> {
        Some(self.disk_bytes).filter(|bytes| *bytes > 0).map(|bytes| scale_percent(bytes, self.ratios.disk_percent))
    }

    /// Its last events, oldest first, at most [`super::HISTORY_MAX`].
    pub fn events(&self) -> impl Iterator<Item = Event> {
        let subject = Subject::Node(self.id, self.name.as_str().into());
        self.history.iter().map(move |(seq, at, kind)| Event { seq, at, subject: subject.clone(), kind })
    }
}

fn scale_percent(value: u64, ratio_percent: u32) -> u64 {
    u64::try_from(u128::from(value) * u128::from(ratio_percent) / 100).unwrap_or(u64::MAX)
}

/// What a node says when it comes up.
pub(super) struct NodeUpArgs<'c> {
    pub(super) host_boot: &'c str,
    pub(super) hypervisor: &'c str,
    pub(super) memory_bytes: u64,
    pub(super) cpus: u32,
    pub(super) vcpus_max: Option<u32>,
    pub(super) arch: &'c str,
    pub(super) disk_bytes: u64,
}

impl Transaction<'_> {
    pub(super) fn node_up(&mut self, report: &NodeUpArgs<'_>) -> Result<Reply, Refusal> {
        if report.host_boot.is_empty() || report.host_boot.len() > HOST_BOOT_BYTES_MAX {
            return Err(Refusal::invalid(format!("invalid boot_id: it has 1 to {HOST_BOOT_BYTES_MAX} bytes")));
        }
        name::check(report.hypervisor)?;
        if report.arch.len() > ARCH_BYTES_MAX {
            return Err(Refusal::invalid(format!("invalid architecture: it has at most {ARCH_BYTES_MAX} bytes")));
        }
        let (mut earlier_boot, run) = (String::new(), self.boot);
        let reply = self.change_node(EventKind::Up, |node| {
            (node.up, node.up_run, node.joined_with) = (true, run, None);
            earlier_boot = std::mem::replace(&mut node.host_boot, report.host_boot.to_owned());
            report.hypervisor.clone_into(&mut node.hypervisor);
            (node.memory_bytes, node.cpus) = (report.memory_bytes, report.cpus);
            (node.vcpus_max, node.disk_bytes) = (report.vcpus_max, report.disk_bytes);
            report.arch.clone_into(&mut node.arch);
        })?;
        if !earlier_boot.is_empty() && earlier_boot != report.host_boot {
            self.change_vms_on(self.node, Vm::host_gone)?;
            self.mark_jobs_lost(self.node, "its host was started anew while it ran");
        }
        Ok(reply)
    }

    pub(super) fn node_down(&mut self) -> Result<Reply, Refusal> {
        // Its lease may go on for a while, and says no more that there is an agent.
        self.change_node(EventKind::Down, |node| (node.up, node.up_run) = (false, 0))
    }

    pub(super) fn change_node(&mut self, kind: EventKind, change: impl FnOnce(&mut Node)) -> Result<Reply, Refusal> {
        self.change_node_by_id(self.node, kind, change)
    }
}
