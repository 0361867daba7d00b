//! The additions of `--migration` to the cluster scenario: guests that write, their transfer between hosts, and the
//! clients, faults and checks for it.

pub mod callers;
pub mod client;
pub mod connections;
pub mod faults;
pub mod guest;
pub mod hostdev_client;
pub mod settle;
pub mod snapshots;
pub mod transfer;
pub mod updates;
pub mod volume_client;
pub mod volumes;

use crate::random::Random;
use blixard::engine::state::{NodeScheduleState, State, Vm};
use serde::{Deserialize, Serialize};
use std::fmt;

/// The machine type of every host.
pub const MACHINE_TYPE: &str = "simulated-1";

/// The variant of the scenario that a seed runs.
#[derive(Debug, Clone, Copy)]
pub struct MigrationConfig {
    /// `--volumes`.
    pub has_volumes: bool,
    pub has_shared_storage: bool,
    /// Jobs compete with migrations for capacity, but make a run much slower.
    pub has_jobs: bool,
    /// The second host has a CPU of its own, so a drain has to stop its VMs.
    has_mixed_cpus: bool,
    /// The chance of a fault at each step of a migration.
    fault_percent: u64,
}

impl MigrationConfig {
    pub fn new(random: &mut Random, has_volumes: bool) -> MigrationConfig {
        MigrationConfig {
            has_volumes,
            has_shared_storage: random.percent(35),
            has_jobs: random.percent(15) && !has_volumes,
            has_mixed_cpus: random.percent(15),
            fault_percent: random.between(2, 12),
        }
    }

    pub fn cpu_model(self, host: usize) -> String {
        if self.has_mixed_cpus && host == 1 { "host-b" } else { "host-a" }.to_owned()
    }
}

/// The migrations that the log has decided.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub struct MigrationCounts {
    failed: u64,
    pub completed: u64,
    /// This and the following are subsets of the completed ones.
    local_disk: u64,
    shared_disk: u64,
    fenced: u64,
    drained: u64,
}

impl MigrationCounts {
    /// Counts the decision in one entry's change to a VM, if there is one.
    pub fn record(&mut self, before: &State, old: &Vm, new: &Vm) {
        let Some(migration) =
            old.operations.migration().filter(|migration| !new.operations.is_in_migration(migration.id))
        else {
            return;
        };
        if new.power.run().migration_epoch != migration.id {
            self.failed += 1;
            return;
        }
        let source = old.power.node().and_then(|id| before.nodes.get(id)).map(|node| node.schedule);
        self.completed += 1;
        self.local_disk += u64::from(new.has_local_disk());
        self.shared_disk += u64::from(new.volume.is_shared());
        self.fenced += u64::from(new.power.run().fenced);
        self.drained += u64::from(matches!(source, Some(NodeScheduleState::Draining | NodeScheduleState::Leaving)));
    }

    pub fn add(&mut self, more: MigrationCounts) {
        self.failed += more.failed;
        self.completed += more.completed;
        self.local_disk += more.local_disk;
        self.shared_disk += more.shared_disk;
        self.fenced += more.fenced;
        self.drained += more.drained;
    }
}

impl fmt::Display for MigrationCounts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let MigrationCounts { failed, completed, local_disk, shared_disk, fenced, drained } = self;
        write!(
            f,
            "{failed} failed or cancelled, {completed} completed: {local_disk} with a local disk, {shared_disk} with a \
             shared disk, {fenced} with a fence, {drained} from a draining node"
        )
    }
}
