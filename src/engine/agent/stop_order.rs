//! The order in which this host's guests power off when it shuts down: the reverse of `after=`.
//!
//! `DATA/stop-order` has a copy, because the host may shut down while its daemon is stopped or has no quorum.

use blixard_engine_host::files::remove_if_exists;
use blixard_engine_state::{NodeId, State, VmId};
use blixard_util::atomic_file;
use std::collections::BTreeSet;
use std::io;
use std::path::Path;

const FILE: &str = "stop-order";

/// Pairs of a VM and a dependent, which stops before it.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct StopOrder(BTreeSet<(VmId, VmId)>);

impl StopOrder {
    pub(crate) fn of(state: &State, node: NodeId) -> StopOrder {
        StopOrder(state.dependencies_on(node))
    }

    /// Most nodes have no such file. Without a readable one, all guests power off at once.
    pub(crate) fn read(data_dir: &Path) -> StopOrder {
        let text = std::fs::read(data_dir.join(FILE)).unwrap_or_default();
        StopOrder(serde_json::from_slice(&text).unwrap_or_default())
    }

    /// Replaces the file atomically. A power failure ends the guests too, so it is not synced.
    pub(crate) fn write(&self, data_dir: &Path) -> io::Result<()> {
        let file = data_dir.join(FILE);
        if self.0.is_empty() {
            return remove_if_exists(&file);
        }
        atomic_file::replace_unsynced(&file, 0o600, &serde_json::to_vec(&self.0)?)
    }

    pub(crate) fn dependents_of(&self, vm: VmId) -> Vec<VmId> {
        self.0.range((vm, VmId(0))..=(vm, VmId(u64::MAX))).map(|(_, dependent)| *dependent).collect()
    }
}
