//! The data of the `memory` driver, which a simulated guest reads and writes directly.

use crate::{Layout, Result, VolumeError};
use blixard_engine_state::{DiskKey, FoundSnapshot, OperationId, SnapshotId};
use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The space that a written block takes.
pub const BLOCK_BYTES: u64 = 64 << 10;

/// A number for each block that was written. Any other block reads as 0.
pub type Blocks = BTreeMap<u64, u64>;

/// The writes between two snapshots.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Layer {
    pub(super) disk_bytes: u64,
    pub(super) blocks: Blocks,
    pub(super) is_damaged: bool,
    /// The saved memory of its snapshot.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) memory: Vec<u8>,
}

impl Layer {
    pub(super) fn new(disk_bytes: u64, blocks: Blocks) -> Layer {
        Layer { disk_bytes, blocks, ..Layer::default() }
    }

    pub(super) fn stored_bytes(&self) -> u64 {
        self.blocks.len() as u64 * BLOCK_BYTES
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemoryVolume {
    pub(super) uses_image: bool,
    pub(super) frozen: BTreeMap<u64, Layer>,
    pub(super) active: Layer,
}

impl MemoryVolume {
    /// The blocks that are not 0, as of a snapshot or now.
    pub fn view(&self, at: Option<SnapshotId>) -> Result<Blocks> {
        at.map(|id| self.snapshot(id)).transpose()?;
        let frozen = self.frozen.range(..=at.map_or(u64::MAX, |id| id.0)).map(|(_, layer)| layer);
        let mut blocks = Blocks::new();
        frozen.chain(at.is_none().then_some(&self.active)).for_each(|layer| blocks.extend(&layer.blocks));
        blocks.retain(|_, value| *value != 0);
        Ok(blocks)
    }

    pub fn write(&mut self, block: u64, value: u64) {
        self.active.blocks.insert(block, value);
    }

    pub fn layout(&self) -> Layout {
        let found = |(id, layer): (&u64, &Layer)| FoundSnapshot {
            id: SnapshotId(*id),
            disk_bytes: layer.disk_bytes,
            stored_bytes: layer.stored_bytes(),
            is_damaged: layer.is_damaged,
        };
        let snapshots = self.frozen.iter().map(found).collect();
        Layout { disk_bytes: self.active.disk_bytes, uses_image: self.uses_image, snapshots }
    }

    /// The stream of a move, for a VM without a disk image.
    pub fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(self).unwrap_or_default()
    }

    pub(super) fn snapshot(&self, id: SnapshotId) -> Result<&Layer> {
        match self.frozen.get(&id.0) {
            None => Err(VolumeError::Missing(format!("the snapshot layer {id} is missing"))),
            Some(layer) if layer.is_damaged => Err(VolumeError::Damaged),
            Some(layer) => Ok(layer),
        }
    }

    /// The layer above a snapshot's.
    pub(super) fn above(&mut self, id: SnapshotId) -> &mut Layer {
        self.frozen.range_mut(id.0.saturating_add(1)..).next().map_or(&mut self.active, |(_, layer)| layer)
    }

    pub(super) fn stored_bytes(&self) -> u64 {
        self.frozen.values().chain([&self.active]).map(Layer::stored_bytes).sum()
    }
}

/// A change that has not been applied yet.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Prepared {
    Revert(SnapshotId, Layer),
    Uploading,
    Uploaded(Option<OperationId>, Layer),
}

/// All that a storage has for one disk.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Slot {
    pub(super) volume: Option<MemoryVolume>,
    pub(super) prepared: Option<Prepared>,
}

impl Slot {
    pub(super) fn volume(&mut self) -> Result<&mut MemoryVolume> {
        self.volume.as_mut().ok_or_else(|| VolumeError::Missing("its disk is gone".to_owned()))
    }

    fn stored_bytes(&self) -> u64 {
        let prepared = match &self.prepared {
            Some(Prepared::Revert(_, layer) | Prepared::Uploaded(_, layer)) => layer.stored_bytes(),
            Some(Prepared::Uploading) | None => 0,
        };
        prepared + self.volume.as_ref().map_or(0, MemoryVolume::stored_bytes)
    }
}

/// The volumes of one node, or the shared ones. Clones share the data.
#[derive(Debug, Clone, Default)]
pub struct MemoryStorage(Arc<Mutex<Contents>>);

#[derive(Debug, Default)]
struct Contents {
    slots: BTreeMap<DiskKey, Slot>,
    aside: Vec<(DiskKey, MemoryVolume)>,
    capacity_bytes: Option<u64>,
}

impl MemoryStorage {
    /// Limits all later growth. None, the default, is no limit.
    pub fn set_capacity(&self, bytes: Option<u64>) {
        self.lock().capacity_bytes = bytes;
    }

    pub fn stored_bytes(&self) -> u64 {
        self.lock().slots.values().map(Slot::stored_bytes).sum()
    }

    pub fn disks(&self) -> Vec<DiskKey> {
        self.lock().slots.iter().filter(|(_, slot)| slot.volume.is_some()).map(|(disk, _)| *disk).collect()
    }

    pub fn get(&self, disk: DiskKey) -> Option<MemoryVolume> {
        self.lock().slots.get(&disk)?.volume.clone()
    }

    /// The volumes that were set aside, oldest first.
    pub fn aside(&self) -> Vec<(DiskKey, MemoryVolume)> {
        self.lock().aside.clone()
    }

    /// A guest's write.
    pub fn write(&self, disk: DiskKey, block: u64, value: u64) -> Result<()> {
        self.update(disk, |slot| slot.volume().map(|volume| volume.write(block, value)))
    }

    pub(super) fn set_aside(&self, disk: DiskKey) {
        let mut contents = self.lock();
        let volume = contents.slots.get_mut(&disk).and_then(|slot| slot.volume.take());
        contents.aside.extend(volume.map(|volume| (disk, volume)));
    }

    /// Changes a slot, unless `change` fails or the result does not fit.
    pub(super) fn update<T>(&self, disk: DiskKey, change: impl FnOnce(&mut Slot) -> Result<T>) -> Result<T> {
        let mut contents = self.lock();
        let mut slot = contents.slots.get(&disk).cloned().unwrap_or_default();
        let bytes_before = slot.stored_bytes();
        let result = change(&mut slot)?;
        let growth = slot.stored_bytes().saturating_sub(bytes_before);
        let is_exceeded = |capacity| contents.slots.values().map(Slot::stored_bytes).sum::<u64>() + growth > capacity;
        if growth > 0 && contents.capacity_bytes.is_some_and(is_exceeded) {
            return Err(VolumeError::NoSpace);
        }
        if slot == Slot::default() {
            contents.slots.remove(&disk);
        } else {
            contents.slots.insert(disk, slot);
        }
        Ok(result)
    }

    fn lock(&self) -> MutexGuard<'_, Contents> {
        self.0.lock()
    }
}
