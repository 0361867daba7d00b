//! The reports of nodes about named volumes, and the search for a missing one.

use super::settle::store_volume;
use super::{Layer, NamedVolume, VolumeTask, VolumeWork};
use crate::recovery::undo;
use crate::support::message::{ERROR_BYTES_MAX, truncate_message};
use crate::transaction::{Moment, Transaction};
use crate::volume::Search;
use crate::{
    Contents, DiskWriteStatus, EventKind, FoundSnapshot, FoundVolume, NodeId, Reply, SnapshotId, State, VolumeId,
};
use blixard_text::Refusal;
use serde::{Deserialize, Serialize};
use std::fmt;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum VolumeReport {
    /// The node asks to start a write. A refusal forbids it.
    Writing,
    /// The merge or the write has passed its checks.
    Prepared {
        work: u64,
    },
    /// `stored_bytes` is the size of the layer that remains of a merge, or that a fork's copy starts with.
    Done {
        work: u64,
        stored_bytes: u64,
    },
    /// The volume reads as before.
    Failed {
        work: u64,
        reason: String,
    },
    /// The node tries again.
    Stalled {
        work: u64,
        reason: String,
    },
    Taken {
        layer: SnapshotId,
        stored_bytes: u64,
    },
    /// Its files are gone.
    Missing {
        reason: String,
    },
    Searched {
        round: u64,
        found: Option<FoundVolume>,
    },
    /// A kept volume has taken over its old disk, or has handed its files over to its VM. They have these layers.
    Kept {
        work: u64,
        layers: Vec<FoundSnapshot>,
    },
}

pub(crate) fn volume_report(tx: &mut Transaction<'_>, id: VolumeId, report: &VolumeReport) -> Result<Reply, Refusal> {
    use VolumeReport::{Done, Failed, Kept, Missing, Prepared, Searched, Stalled, Taken, Writing};
    let mut volume = tx.state.volumes.existing(id)?;
    let node = tx.cx.node;
    let is_current = match report {
        Prepared { work } | Done { work, .. } | Failed { work, .. } | Stalled { work, .. } | Kept { work, .. } => {
            volume.work.as_ref().is_some_and(|own| own.id == *work) && volume.target().or(volume.node) == Some(node)
        }
        Writing | Taken { .. } | Missing { .. } => volume.node == Some(node),
        Searched { round, found } => volume.contents.record_answer(node, *round, found.as_ref())?,
    };
    if !is_current {
        return Err(Refusal::stale(format!("volume '{}' has other work or another node by now", volume.name)));
    }
    match (volume.heir(), report) {
        (Some(vm), Kept { layers, .. }) => return undo::handed_over(tx, &volume, vm, layers),
        (Some(vm), Failed { reason, .. } | Missing { reason }) => undo::hand_over_failed(tx, vm, reason),
        _ => {}
    }
    let event = match report {
        Writing => {
            tx.state.check_volume_replaceable(&volume)?;
            volume.begin(VolumeTask::Write, tx.cx.seq);
            volume.failed_write = None;
            volume.error = None;
            Some(EventKind::DiskWrite(DiskWriteStatus::Writing))
        }
        Prepared { .. } => {
            match &mut volume.work {
                Some(VolumeWork { task: VolumeTask::Merge { is_prepared, .. }, .. }) => *is_prepared = true,
                Some(VolumeWork { operation: Some(_), is_irreversible, .. }) => *is_irreversible = true,
                Some(_) | None => {}
            }
            None
        }
        Done { stored_bytes, .. } => volume.work_done(*stored_bytes, tx.cx.seq),
        Kept { layers, .. } => {
            FoundSnapshot::check_all(layers)?;
            let event = volume.work_done(0, tx.cx.seq);
            volume.layers = layers.iter().map(|found| volume.found_layer(found, &[])).collect();
            event
        }
        Failed { reason, .. } => {
            if volume.task() == Some(&VolumeTask::Write) && tx.rules().records_failed_volume_writes() {
                volume.failed_write = Some(truncate_message(reason, ERROR_BYTES_MAX));
            }
            Some(volume.work_failed(reason))
        }
        Stalled { reason, .. } => Some(volume.record_error(reason)),
        Taken { layer, stored_bytes } => {
            let taken = volume.layers.iter_mut().filter(|own| own.id == *layer);
            taken.for_each(|taken| taken.stored_bytes = Some(*stored_bytes));
            None
        }
        Missing { reason } => Some(volume.mark_missing(reason, tx.moment())),
        Searched { .. } => None,
    };
    store_volume(tx, volume, event);
    Ok(Reply::Done)
}

/// Follows a node that has come up or gone down: its answers no longer count, and its failed merges are tried again.
pub(crate) fn node_changed(tx: &mut Transaction<'_>, node: NodeId) {
    for old in tx.state.volumes.clone().iter() {
        let mut volume = old.clone();
        volume.contents.forget_answer(node);
        volume.layers.iter_mut().for_each(|layer| layer.is_stuck &= old.node != Some(node));
        tx.cx.unsettled_volumes.insert(volume.id);
        if volume != *old || volume.contents.search().is_some() {
            store_volume(tx, volume, None);
        }
    }
}

/// An operator has declared the node and all its data permanently gone.
pub(crate) fn node_forgotten(tx: &mut Transaction<'_>, node: NodeId, name: &str) {
    for mut volume in Vec::from_iter(tx.state.volumes.on_node(node).cloned()) {
        let mut event = None;
        if volume.target() == Some(node) {
            volume.work = None;
        } else if volume.is_local() {
            event =
                Some(volume.mark_missing(&format!("it was on node '{name}', which is permanently gone"), tx.moment()));
        } else {
            volume.node = None;
        }
        store_volume(tx, volume, event);
    }
}

impl NamedVolume {
    fn work_done(&mut self, stored_bytes: u64, seq: u64) -> Option<EventKind> {
        let work = self.work.take()?;
        self.error = None;
        match work.task {
            VolumeTask::Create(_) if self.contents == Contents::Blank => None,
            // It ends with the volume's removal instead.
            VolumeTask::HandOver(_) => None,
            VolumeTask::Create(_) => {
                self.contents = Contents::Present;
                if let Some(forked) = self.layers.first_mut() {
                    forked.stored_bytes = Some(stored_bytes);
                }
                Some(EventKind::Ready)
            }
            VolumeTask::Move { to } => {
                self.node = Some(to);
                self.copy.copy = work.id;
                self.found_as = None;
                Some(EventKind::DiskMoved)
            }
            VolumeTask::Write => {
                self.contents = Contents::Present;
                self.layers.clear();
                self.written_seq = seq;
                Some(EventKind::DiskWrite(DiskWriteStatus::Done))
            }
            VolumeTask::Merge { layer: merged, .. } => {
                self.layers.retain(|layer| layer.id != merged);
                self.layers.iter_mut().find(|layer| layer.id > merged)?.stored_bytes = Some(stored_bytes);
                None
            }
        }
    }

    pub(super) fn work_failed(&mut self, reason: &str) -> EventKind {
        let message = format!("{} it failed: {reason}", self.state());
        if self.source().is_some() {
            self.layers.clear();
        }
        if let Some(VolumeTask::Merge { layer: failed, .. }) = self.work.take().map(|work| work.task) {
            self.layers.iter_mut().for_each(|layer| layer.is_stuck |= layer.id == failed);
        }
        self.record_error(&message)
    }

    fn record_error(&mut self, message: &str) -> EventKind {
        self.error = Some(truncate_message(message, ERROR_BYTES_MAX));
        EventKind::trouble(message)
    }

    pub(crate) fn mark_missing(&mut self, reason: &str, at: Moment) -> EventKind {
        self.node = None;
        self.work = None;
        // The empty files that a restore has yet to replace must not pass for the volume.
        match self.contents {
            Contents::Blank => {}
            Contents::Missing(_) => self.contents.repeat_search(at.seq),
            _ => self.contents = Search::begin(self.found_as.take().unwrap_or(self.copy), false, at.seq),
        }
        self.copy = self.copy.successor(at.now);
        self.record_error(reason)
    }

    /// Adopts the newest copy once all live nodes have answered.
    pub(super) fn conclude_search(&mut self, state: &State, at: Moment) -> Option<EventKind> {
        let search = self.contents.search().filter(|search| !search.is_open(state))?.clone();
        let (node, found) = search.newest(state).filter(|(_, found)| search.is_current(found))?;
        self.layers = found.snapshots.iter().map(|snapshot| self.found_layer(snapshot, &found.layers)).collect();
        self.contents = Contents::Present;
        self.node = Some(node.id);
        self.copy = self.copy.max(found.id.unwrap_or_default()).successor(at.now);
        self.found_as = found.id;
        self.settings.bytes = self.settings.bytes.max(found.disk_bytes);
        self.error = None;
        Some(EventKind::DiskFound(node.name.as_str().into()))
    }

    /// Only the volume's own records show whether another VM has used it since the cluster's backup.
    fn found_layer(&self, found: &FoundSnapshot, records: &[Layer]) -> Layer {
        let recorded = records.iter().find(|layer| layer.id == found.id);
        let known = self.layers.iter().find(|layer| layer.id == found.id).or(recorded).cloned();
        let layer = known.unwrap_or_else(|| Layer::new(found.id, self.vm, self.name.clone(), found.disk_bytes));
        Layer {
            stored_bytes: Some(found.stored_bytes),
            vm: layer.vm.filter(|_| !found.is_damaged),
            was_detached: layer.was_detached
                || layer.vm != self.vm
                || recorded.is_none_or(|record| record.was_detached),
            ..layer
        }
    }
}

/// The report in the audit trail.
impl fmt::Display for VolumeReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            VolumeReport::Writing => f.write_str("writing"),
            VolumeReport::Prepared { work } => write!(f, "prepared work={work}"),
            VolumeReport::Done { work, .. } => write!(f, "done work={work}"),
            VolumeReport::Failed { work, .. } => write!(f, "failed work={work}"),
            VolumeReport::Stalled { work, .. } => write!(f, "stalled work={work}"),
            VolumeReport::Taken { layer, .. } => write!(f, "taken layer={layer}"),
            VolumeReport::Kept { work, .. } => write!(f, "kept work={work}"),
            VolumeReport::Missing { .. } => f.write_str("missing"),
            VolumeReport::Searched { found, .. } => f.write_str(if found.is_some() { "found" } else { "not-found" }),
        }
    }
}
