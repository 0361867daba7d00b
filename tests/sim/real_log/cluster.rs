//! State shared by the members of a run on the real log.

use super::daemon::LOG_DIR;
use super::disk::SimDisk;
use super::oracle::Oracle;
use super::tofu::Tofu;
use super::transport::Packets;
use crate::world::World;
use blixard::engine::log::raft::{Disk, REJOIN_MARKER};
use parking_lot::{Mutex, MutexGuard};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

/// The place in Raft's membership that a host should have.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WantedRole {
    /// It has not been started.
    Spare,
    Learner,
    Voter,
    /// Its daemon keeps running, and must not disturb the others.
    Removed,
}

pub struct Cluster {
    pub world: Arc<World>,
    pub disks: Vec<SimDisk>,
    /// The first node has created the cluster and registered all hosts. Until then it is standalone.
    pub is_bootstrapped: AtomicBool,
    /// Only in the `--tofu` scenario.
    pub tofu: Option<Arc<Tofu>>,
    roles: Mutex<Vec<WantedRole>>,
    packets: Mutex<Packets>,
    oracle: Mutex<Oracle>,
}

pub fn raft_id(host: usize) -> u64 {
    host as u64 + 1
}

pub fn host_of(raft_id: u64) -> usize {
    raft_id as usize - 1
}

impl Cluster {
    pub fn new(world: &Arc<World>, with_tofu: bool) -> Cluster {
        let role = |host| if host < world.members { WantedRole::Voter } else { WantedRole::Spare };
        Cluster {
            world: world.clone(),
            disks: (0..world.nodes).map(|host| SimDisk::new(world, host)).collect(),
            is_bootstrapped: AtomicBool::new(false),
            tofu: with_tofu.then(|| Arc::new(Tofu::new(world))),
            roles: Mutex::new((0..world.nodes).map(role).collect()),
            packets: Mutex::default(),
            oracle: Mutex::new(Oracle::new(world)),
        }
    }

    pub fn role(&self, host: usize) -> WantedRole {
        self.roles.lock()[host]
    }

    pub fn set_role(&self, host: usize, role: WantedRole) {
        self.roles.lock()[host] = role;
    }

    /// The hosts that should have one of these roles.
    pub fn hosts_with(&self, roles: &[WantedRole]) -> Vec<usize> {
        (0..self.world.nodes).filter(|host| roles.contains(&self.role(*host))).collect()
    }

    pub fn packets(&self) -> MutexGuard<'_, Packets> {
        self.packets.lock()
    }

    pub fn oracle(&self) -> MutexGuard<'_, Oracle> {
        self.oracle.lock()
    }

    pub fn must_rejoin(&self, host: usize) -> bool {
        self.disks[host].exists(&Path::new(LOG_DIR).join(REJOIN_MARKER))
    }

    /// Reports a violation on a host, unless it has halted or given up its store: its log then fails.
    pub fn violation_on(&self, host: usize, description: std::fmt::Arguments<'_>) {
        if !self.disks[host].is_halted() && !self.must_rejoin(host) {
            self.world.violation(format!("node {} {description}", host + 1));
        }
    }
}
