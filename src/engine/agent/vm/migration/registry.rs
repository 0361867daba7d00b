//! The migrations that this node's actors are working on, and the delivery of incoming connections to them.

use super::wire::{ChannelKind, FRAME_TIMEOUT, Header};
use blixard_engine_hypervisor::Channel;
use blixard_engine_state::vm::device::ATTACHED_VOLUMES_MAX;
use blixard_engine_state::{Migration, NodeId, VmId};
use std::collections::BTreeMap;
use tokio::sync::{mpsc, watch};

/// One for each [`ChannelKind`].
const CHANNELS_MAX: usize = 4 + 2 * ATTACHED_VOLUMES_MAX;

/// An entry outlives an actor that fails, so that its successor knows of the unfinished migration.
#[derive(Default)]
pub(crate) struct Migrations(watch::Sender<BTreeMap<VmId, Attempt>>);

struct Attempt {
    migration: Migration,
    channels: mpsc::Sender<(ChannelKind, Channel)>,
}

/// The target's connections, which may arrive in any order.
pub(crate) struct Inbox {
    arrivals: mpsc::Receiver<(ChannelKind, Channel)>,
    early: Vec<(ChannelKind, Channel)>,
}

impl Migrations {
    pub(crate) fn begin(&self, vm: VmId, migration: Migration) -> Inbox {
        let (channels, arrivals) = mpsc::channel(CHANNELS_MAX);
        self.0.send_modify(|attempts| drop(attempts.insert(vm, Attempt { migration, channels })));
        Inbox { arrivals, early: Vec::new() }
    }

    /// The id of the VM's migration that was begun and not ended.
    pub(crate) fn unfinished(&self, vm: VmId) -> Option<u64> {
        self.0.borrow().get(&vm).map(|attempt| attempt.migration.id)
    }

    pub(crate) fn end(&self, vm: VmId) {
        self.0.send_if_modified(|attempts| attempts.remove(&vm).is_some());
    }

    /// Waits for the actor, because the target may have applied the migration's entry before this node.
    pub(super) async fn deliver(&self, from: NodeId, header: Header, channel: Channel) -> Result<(), String> {
        let unknown = || format!("this node is not sending vm {} to node {from}", header.vm);
        let is_wanted =
            |attempt: &Attempt| (attempt.migration.id, attempt.migration.target) == (header.migration, from);
        let mut attempts = self.0.subscribe();
        let begun = attempts.wait_for(|attempts| attempts.get(&header.vm).is_some_and(is_wanted));
        let Ok(Ok(attempts)) = tokio::time::timeout(FRAME_TIMEOUT, begun).await else { return Err(unknown()) };
        let attempt = attempts.get(&header.vm).ok_or_else(unknown)?;
        attempt.channels.try_send((header.kind, channel)).map_err(|_closed| unknown())
    }
}

impl Inbox {
    pub(super) async fn take(&mut self, wanted: ChannelKind) -> Result<Channel, String> {
        loop {
            if let Some(index) = self.early.iter().position(|(kind, _)| *kind == wanted) {
                return Ok(self.early.swap_remove(index).1);
            }
            let arrival = self.arrivals.recv().await.filter(|_| self.early.len() < CHANNELS_MAX);
            self.early.push(arrival.ok_or("the target opened too many connections")?);
        }
    }
}
