//! The rules number: which commands, attributes and decisions the cluster may use.
//!
//! Each node announces the highest number that it supports as its entry format. The entry that makes the last node
//! support a higher number raises the cluster's, and it never falls. A command names the number that it needs
//! (`Command::since`). A decision that changes between releases tests [`State::rules`], so that an old log replays
//! to the decisions that were made when it was written.

use super::{Event, EventKind, State};

/// The rules of the first release, and the last ones with positional encodings.
pub const RULES_POSITIONAL: u8 = 16;
/// Named encodings, disk images, cloud-init, published ports and pool services.
pub const RULES_DISK_IMAGES: u8 = 17;
/// Job input in the content store, parking of jobs that no node suits, and unbounded leases.
pub const RULES_STORED_INPUT: u8 = 18;
/// Privacy, secrets, quotas, pool isolation and VM firewalls.
pub const RULES_SHARING: u8 = 19;
/// Health checks, node health, webhooks and tokens.
pub const RULES_MONITORING: u8 = 20;
/// The history database, eviction of ended jobs, and OpenTofu states.
pub const RULES_HISTORY: u8 = 21;
/// Snapshots and clones of VMs, and pools that span the cluster or use a host's bridge.
pub const RULES_SNAPSHOTS: u8 = 22;
/// Live migration, CPU models and shared storage.
pub const RULES_MIGRATION: u8 = 23;
/// Volumes that can be missing, numbered operations, stored devices, `protect=`, shared VMs and spec files.
pub const RULES_VOLUMES: u8 = 24;
/// `volume=`, `expire-volumes=`, `hardware=2`, reports of clocks, more schedules and retention rules for plans, and
/// protection, operations, shared layers and lasting identities for named volumes.
pub const RULES_VOLUME_LIFECYCLE: u8 = 25;
/// Calls, `stop wake=yes`, `delete force=yes`, changes for the next boot of a sleeping VM, `file=`, updates of images,
/// trial restores, and reports of guests' file systems.
pub const RULES_CALLS: u8 = 26;
/// Arrays with input or `running-max=`, `retry dependents=yes`, and the output of a job's earlier attempts.
pub const RULES_SWEEPS: u8 = 27;

/// True if one of the events is a raise of the rules.
pub fn has_rules_raise(events: &[Event]) -> bool {
    events.iter().any(|event| matches!(event.kind, EventKind::RulesRaised(_)))
}

impl State {
    /// The rules in force.
    pub fn rules(&self) -> u8 {
        self.rules.unwrap_or(RULES_POSITIONAL)
    }
}
