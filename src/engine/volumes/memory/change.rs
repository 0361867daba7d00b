//! The steps of the `memory` driver's changes. They take space and can fail where those of the `dir` driver do.

use super::storage::{Blocks, Layer, MemoryVolume, Prepared, Slot};
use crate::{Change, Progress, Result, VolumeError};
use blixard_engine_state::SnapshotId;

pub(super) fn prepare(slot: &mut Slot, change: Change) -> Result<()> {
    slot.prepared = match change {
        Change::Snapshot(_) | Change::Remove { .. } => slot.volume().map(|_| None)?,
        Change::Revert(id) => Some(Prepared::Revert(id, reverted(slot.volume()?, id)?)),
        Change::Replace { .. } => Some(Prepared::Uploading),
    };
    Ok(())
}

/// The active layer that makes the volume read like a snapshot.
fn reverted(volume: &MemoryVolume, id: SnapshotId) -> Result<Layer> {
    let wanted = volume.view(Some(id))?;
    let changed = volume.frozen.range(id.0..).skip(1).flat_map(|(_, layer)| layer.blocks.keys());
    let blocks = changed.map(|block| (*block, wanted.get(block).copied().unwrap_or_default()));
    Ok(Layer::new(volume.active.disk_bytes, blocks.collect()))
}

pub(super) fn apply(slot: &mut Slot, change: Change) -> Result<Progress> {
    match (change, slot.prepared.take()) {
        (Change::Snapshot(id), _) => {
            let MemoryVolume { frozen, active, .. } = slot.volume()?;
            let empty = Layer::new(active.disk_bytes, Blocks::new());
            return Ok(Progress::done(
                frozen.entry(id.0).or_insert_with(|| std::mem::replace(active, empty)).stored_bytes(),
            ));
        }
        (Change::Remove { id, may_damage }, _) => {
            let volume = slot.volume()?;
            let Some(lower) = volume.frozen.get_mut(&id.0) else {
                return Ok(Progress::done(volume.above(id).stored_bytes()));
            };
            lower.is_damaged |= may_damage;
            return Ok(Progress::Copying);
        }
        // A repetition computes the same layer, and takes no space.
        (Change::Revert(id), _) => slot.volume()?.active = reverted(slot.volume()?, id)?,
        (Change::Replace { id, .. }, Some(Prepared::Uploaded(uploaded, active))) if uploaded.or(id) == id => {
            slot.volume = Some(MemoryVolume { active, ..MemoryVolume::default() });
        }
        (Change::Replace { .. }, None) if slot.volume.is_some() => {}
        (Change::Replace { .. }, _) => return Err(VolumeError::upload_interrupted()),
    }
    Ok(Progress::done(0))
}

/// Copies the layer above a damaged snapshot into it.
pub(super) fn copy_down(volume: &mut MemoryVolume, id: SnapshotId) {
    let upper = volume.above(id).blocks.clone();
    if let Some(lower) = volume.frozen.get_mut(&id.0).filter(|lower| lower.is_damaged) {
        lower.blocks.extend(upper);
    }
}

/// Makes one layer of a snapshot's and the one above it.
pub(super) fn join(volume: &mut MemoryVolume, id: SnapshotId) {
    for (block, value) in volume.frozen.remove(&id.0).unwrap_or_default().blocks {
        volume.above(id).blocks.entry(block).or_insert(value);
    }
}
