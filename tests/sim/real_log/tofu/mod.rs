//! The `--tofu` scenario: OpenTofu clients and the archive, added to the members on the real log.

mod archive;
mod backend;
mod clients;
mod oracle;

pub use archive::{ArchiveDisk, SimGate, start_archive};
pub use backend::{Backend, create_workspace};
pub use clients::Clients;

use crate::world::World;
use backend::Inbox;
use oracle::Oracle;
use parking_lot::{Mutex, MutexGuard};
use std::sync::Arc;

/// The part of a cluster that exists only in this scenario.
pub struct Tofu {
    /// By host.
    pub archives: Vec<ArchiveDisk>,
    /// By host: the inbox of its newest daemon.
    inboxes: Mutex<Vec<Option<Inbox>>>,
    oracle: Mutex<Oracle>,
}

impl Tofu {
    pub fn new(world: &Arc<World>) -> Tofu {
        Tofu {
            archives: (0..world.nodes).map(|_| ArchiveDisk::default()).collect(),
            inboxes: Mutex::new(vec![None; world.nodes]),
            oracle: Mutex::new(Oracle::new(world)),
        }
    }

    pub fn oracle(&self) -> MutexGuard<'_, Oracle> {
        self.oracle.lock()
    }
}
