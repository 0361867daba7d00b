//! Decides what becomes of the data in a disk's place. Pure.
//!
//! Data is deleted only if the log says that this very copy was deleted, was replaced or was never completed.

#[cfg(test)]
mod tests;

use super::ownership::is_own;
use blixard_engine_state::{Contents, Disk, MovePhase, NodeId};
use blixard_engine_volumes::{Label, Labelled};
use blixard_util::mutants::{Mutant, injected};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Fate {
    Keep,
    /// It leaves the place, and stays for an operator.
    SetAside,
    Delete,
}

/// Why a node looks at a place. A copy that may stay for a later search must still make way for a new one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Occasion {
    /// The disk may have been deleted, or have left.
    Sweep,
    /// A guest starts with the disk, which is created if it is absent.
    Start,
    /// The disk gets its first contents.
    Create,
    /// An upload replaces the disk. `is_all_known` is false if the old data has parts that the log does not list.
    Replace { is_all_known: bool },
    /// This copy arrives from another node.
    Receive(Label),
    /// A move to another storage fills the place, or has left it unused.
    MoveStorage,
    /// A kept volume has taken over the data of this disk, which a recovery has replaced.
    HandOver,
}

/// What the log says about a place.
#[derive(Debug, Clone)]
pub(super) struct Logged {
    pub(super) disk: Option<Disk>,
    /// The log has a tombstone for the data that was found.
    pub(super) was_deleted: bool,
    /// A kept volume has yet to take over the data, which a recovery has replaced elsewhere.
    pub(super) is_awaited: bool,
    /// The place is named only by a number, which a VM may get again.
    pub(super) is_reusable: bool,
    /// No VM has had that number yet.
    pub(super) is_future: bool,
    pub(super) seq: u64,
}

/// What a node finds in a place.
#[derive(Debug, Clone, Copy)]
pub(super) struct Found {
    pub(super) label: Labelled,
    pub(super) has_data: bool,
    pub(super) is_shared: bool,
}

pub(super) fn fate(log: &Logged, node: NodeId, found: Found, occasion: Occasion) -> Fate {
    if log.is_awaited && occasion != Occasion::HandOver {
        // It has the only copy of the writes since the backup.
        return if injected(Mutant::RecoveryOldDeleted) { Fate::Delete } else { Fate::Keep };
    }
    let Some(disk) = &log.disk else {
        // Work on a disk that has just been deleted leaves it to the sweep.
        return if occasion == Occasion::Sweep { without_record(log, found) } else { Fate::Keep };
    };
    let is_own = is_own(disk, found.label);
    match occasion {
        Occasion::Sweep if !found.is_shared => sweep_local(log, disk, node, found),
        Occasion::Sweep if disk.deleter == Some(node) => delete_if(is_own),
        Occasion::Sweep => Fate::Keep,
        // Nothing says that an unlabelled disk is an earlier attempt.
        Occasion::Create if found.label == Labelled::No && !found.is_shared => Fate::SetAside,
        Occasion::Start | Occasion::Create if is_own => Fate::Keep,
        Occasion::Start | Occasion::Create => Fate::SetAside,
        Occasion::Replace { is_all_known } => delete_if(is_own && is_all_known),
        // The transfer is stale, and this copy may be the only one.
        Occasion::Receive(_) if !is_elsewhere(disk, node) => Fate::Keep,
        Occasion::Receive(incoming) => {
            let is_earlier_attempt = found.label == Labelled::As(incoming);
            delete_if(is_earlier_attempt || is_obsolete(log, disk, node, found.label))
        }
        Occasion::MoveStorage => in_storage_move(disk, node, found),
        Occasion::HandOver if log.is_awaited && is_own => Fate::Delete,
        Occasion::HandOver => Fate::Keep,
    }
}

fn without_record(log: &Logged, found: Found) -> Fate {
    if log.was_deleted {
        return Fate::Delete;
    }
    if !log.is_reusable {
        // It is in nobody's way, and a restore of the cluster may bring its record back.
        return Fate::Keep;
    }
    if log.is_future && !found.has_data {
        return Fate::Keep;
    }
    // Data must not wait for a future VM with this number.
    Fate::SetAside
}

fn sweep_local(log: &Logged, disk: &Disk, node: NodeId, found: Found) -> Fate {
    let mutant = if disk.key.is_root() { Mutant::DiskLeft } else { Mutant::VolumeLeft };
    if injected(mutant) && disk.node == Some(node) && disk.expected_on.last() != Some(&node) {
        return Fate::Delete;
    }
    let is_obsolete = is_obsolete(log, disk, node, found.label);
    if disk.deleter == Some(node) {
        return delete_if(is_obsolete);
    }
    if disk.expected_on.contains(&node) {
        return Fate::Keep;
    }
    let is_local = disk.bytes.is_some() && disk.storage.is_none();
    if disk.node.is_none() && disk.bytes.is_some() && (is_local || found.has_data) {
        // The disk is missing, and this copy may be it.
        return Fate::Keep;
    }
    if is_obsolete {
        return Fate::Delete;
    }
    if matches!(found.label, Labelled::As(label) if label.is_incoming && label.disk.copy > log.seq) {
        // The log has lost this transfer. The copy must not come to look abandoned as the log grows.
        return Fate::SetAside;
    }
    if found.has_data && (is_local || !log.is_reusable) {
        // A later search may need it.
        return Fate::Keep;
    }
    Fate::SetAside
}

/// The place is the move's target until the switch, and its source afterwards.
fn in_storage_move(disk: &Disk, node: NodeId, found: Found) -> Fate {
    let Some(moving) = &disk.storage_move else { return Fate::Keep };
    let is_its_copy = found.label == Labelled::As(Label::of(disk).for_copy(moving.copy));
    match moving.phase {
        MovePhase::Copying => delete_if(is_its_copy),
        MovePhase::Failed(_) if is_its_copy => Fate::Delete,
        // After a failover, a local source is on the former node.
        MovePhase::Switched if found.is_shared || moving.node == node => Fate::Delete,
        MovePhase::Failed(_) | MovePhase::Switched => Fate::Keep,
    }
}

/// True if the log says that the local copy with this label was deleted or replaced, or was never completed.
fn is_obsolete(log: &Logged, disk: &Disk, node: NodeId, label: Labelled) -> bool {
    let is_deleted = disk.deleter.is_some() && disk.storage.is_none();
    let is_deleted_here = is_deleted && disk.node == Some(node);
    let label = match label {
        Labelled::As(label) => label,
        // A search has adopted it, and nothing has used it since.
        Labelled::No => return is_deleted_here && disk.contents == Contents::Present,
        Labelled::Malformed => return false,
    };
    if label.vm_created != disk.created || disk.bytes.is_none() {
        // It belongs to another VM with this number, or to a disk that the log has lost.
        return log.was_deleted;
    }
    if label.is_incoming && label.disk.since == disk.id.since_after_recovery() {
        // A recovery has filled it from a backup, and has not switched to it.
        return label.disk.copy <= log.seq && disk.node != Some(node);
    }
    if label.disk.since != disk.id.since {
        return is_deleted_here && Some(label.disk) == disk.found_as;
    }
    is_deleted || is_elsewhere(disk, node) && label.is_superseded(disk.id, log.seq)
}

fn is_elsewhere(disk: &Disk, node: NodeId) -> bool {
    disk.node.is_some_and(|holder| holder != node)
}

/// For data that has to leave its place.
fn delete_if(is_allowed: bool) -> Fate {
    if is_allowed { Fate::Delete } else { Fate::SetAside }
}
