//! The `memory` driver, for simulated VMs: a volume is a chain of layers that hold one number per block.

mod change;
mod storage;

pub use storage::{BLOCK_BYTES, Blocks, MemoryStorage, MemoryVolume};

use crate::directory::{PARTIAL, UPLOAD, read_small};
use crate::transfer::{Decoder, Summary};
use crate::{
    Access, Change, ChunkSet, Chunks, Data, LABEL_FILE, LiveDisk, Origin, Progress, Reader, Result, SnapshotReader,
    Taken, Transfer, UploadParts, VolumeDriver, VolumeError, VolumeRef,
};
use async_trait::async_trait;
use blixard_engine_host::files::remove_if_exists;
use blixard_engine_host::upload::UploadPart;
use blixard_engine_hypervisor::{BlockSource, Instance, Qcow2Chain};
use blixard_engine_state::{DiskFormat, OperationId, SnapshotId};
use blixard_text::{Code, Refusal};
use futures::TryStreamExt;
use rustix::fs::{MemfdFlags, memfd_create};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::time::Duration;
use storage::{Layer, Prepared, Slot};

/// The file of a [`MemoryDriver::Saved`] volume.
const SAVED: &str = "disk.json";
/// The largest encoded volume.
const ENCODED_BYTES_MAX: usize = 4 << 20;

#[derive(Debug, Clone)]
pub enum MemoryDriver {
    /// For the simulator. Preparing a change and each half of a merge take `delay`, so that faults can strike between.
    Resident { local: MemoryStorage, shared: MemoryStorage, delay: Duration },
    /// For simulated nodes, whose volumes must outlast the daemon: each is saved in its directory.
    Saved,
}

impl MemoryDriver {
    fn storage(&self, volume: &VolumeRef) -> Option<&MemoryStorage> {
        let MemoryDriver::Resident { local, shared, .. } = self else { return None };
        Some(if volume.is_in_shared_directory() { shared } else { local })
    }

    async fn update<T: Send + 'static>(
        &self,
        volume: &VolumeRef,
        change: impl FnOnce(&mut Slot) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        match self.storage(volume) {
            Some(storage) => storage.update(volume.key(), change),
            None => volume.io(|volume| update_saved(volume, change)).await,
        }
    }

    async fn get(&self, volume: &VolumeRef) -> Result<MemoryVolume> {
        self.update(volume, |slot| slot.volume().cloned()).await
    }

    async fn edit(&self, volume: &VolumeRef, edit: impl FnOnce(&mut Slot) + Send + 'static) -> Result<()> {
        let change = |slot: &mut Slot| {
            edit(slot);
            Ok(())
        };
        self.update(volume, change).await
    }

    async fn pause(&self) {
        if let MemoryDriver::Resident { delay, .. } = self
            && !delay.is_zero()
        {
            tokio::time::sleep(*delay).await;
        }
    }
}

fn update_saved<T>(volume: &VolumeRef, change: impl FnOnce(&mut Slot) -> Result<T>) -> Result<T> {
    let directory = volume.directory();
    let mut before = Slot {
        volume: decode(&read_small(&directory.join(SAVED))?)?,
        prepared: decode(&read_small(&directory.join(UPLOAD))?).unwrap_or(Some(Prepared::Uploading)),
    };
    // Older releases kept only the marker and the label of a simulated volume.
    if before.volume.is_none() && volume.marker().exists() && directory.join(LABEL_FILE).exists() {
        before.volume = Some(MemoryVolume::default());
    }
    let mut slot = before.clone();
    let result = change(&mut slot)?;
    if slot != before {
        save(volume, SAVED, slot.volume)?;
        save(volume, UPLOAD, slot.prepared)?;
    }
    Ok(result)
}

/// It is not synced: no guest has written it.
fn save(volume: &VolumeRef, name: &str, value: Option<impl Serialize>) -> Result<()> {
    let path = volume.directory().join(name);
    let Some(value) = value else { return Ok(remove_if_exists(&path)?) };
    volume.create_directory()?;
    let partial = path.with_file_name(PARTIAL);
    blixard_util::disk_reserve::write(&partial, serde_json::to_vec(&value).map_err(io::Error::from)?)?;
    Ok(std::fs::rename(partial, path)?)
}

fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<Option<T>> {
    Ok((!bytes.is_empty()).then(|| serde_json::from_slice(bytes)).transpose().map_err(io::Error::from)?)
}

async fn uploaded_blocks(mut data: UploadParts<'_>) -> Result<Blocks> {
    let mut length = 0;
    let mut start = Vec::new();
    while let Some(part) = data.try_next().await? {
        let chunk = match part {
            UploadPart::Data(chunk) => chunk,
            UploadPart::Check(verdict) => {
                let _unheard = verdict.send(Ok(()));
                continue;
            }
        };
        length += chunk.len() as u64;
        if length <= ENCODED_BYTES_MAX as u64 {
            start.extend_from_slice(&chunk);
        }
    }
    match serde_json::from_slice::<MemoryVolume>(&start) {
        Ok(volume) => volume.view(None),
        Err(_) => Ok(Blocks::from([(0, length)])),
    }
}

#[async_trait]
impl VolumeDriver for MemoryDriver {
    async fn inspect(&self, volume: &VolumeRef) -> Result<Data> {
        let layout = self.update(volume, |slot| Ok(slot.volume.as_ref().map(MemoryVolume::layout))).await?;
        Ok(layout.map_or(Data::Absent, Data::Whole))
    }

    async fn verify(&self, volume: &VolumeRef) -> Result<()> {
        self.get(volume).await.map(drop)
    }

    async fn adopt(&self, volume: &VolumeRef, _taken: Vec<SnapshotId>) -> Result<()> {
        volume.io(VolumeRef::create_directory).await
    }

    async fn create(&self, volume: &VolumeRef, from: Origin<'_>) -> Result<()> {
        let (uses_image, active) = match from {
            Origin::Image { bytes } => {
                let uses_image = volume.image.as_ref().is_some_and(|(image, _)| image.format != DiskFormat::Iso);
                (uses_image, Layer::new(bytes, Blocks::new()))
            }
            Origin::Former(source) => {
                self.pause().await;
                let taken_over = MemoryVolume { uses_image: false, ..self.get(source).await? };
                return self.edit(volume, |slot| slot.volume = slot.volume.take().or(Some(taken_over))).await;
            }
            Origin::ImageCopy => (false, Layer::default()),
            Origin::Snapshot(source, id) => {
                self.pause().await;
                let source = self.get(source).await?;
                (
                    source.uses_image && volume.image.is_some(),
                    Layer::new(source.snapshot(id)?.disk_bytes, source.view(Some(id))?),
                )
            }
        };
        let created = MemoryVolume { uses_image, active, ..MemoryVolume::default() };
        self.edit(volume, |slot| slot.volume = slot.volume.take().or(Some(created))).await
    }

    async fn fork(&self, volume: &VolumeRef, source: &VolumeRef, id: SnapshotId) -> Result<u64> {
        self.create(volume, Origin::Snapshot(source, id)).await?;
        if volume.is_shared() {
            return Ok(0);
        }
        self.apply(volume, Change::Snapshot(id), None).await?;
        Ok(self.get(volume).await?.stored_bytes().max(1))
    }

    async fn activate(&self, volume: &VolumeRef, access: Access) -> Result<BlockSource> {
        let grow = move |slot: &mut Slot| {
            let active = &mut slot.volume()?.active;
            if let Access::Exclusive { bytes } = access {
                active.disk_bytes = active.disk_bytes.max(bytes);
            }
            Ok(())
        };
        self.update(volume, grow).await?;
        Ok(BlockSource::Qcow2(Qcow2Chain { active: volume.directory().join(SAVED), ..Qcow2Chain::default() }))
    }

    async fn prepare(&self, volume: &VolumeRef, change: Change) -> Result<()> {
        self.update(volume, move |slot| change::prepare(slot, change)).await?;
        self.pause().await;
        Ok(())
    }

    /// An encoded volume keeps its blocks. Of any other data, block 0 gets the number of bytes.
    async fn upload(
        &self,
        volume: &VolumeRef,
        id: Option<OperationId>,
        bytes: u64,
        data: UploadParts<'_>,
    ) -> Result<()> {
        let uploaded = Prepared::Uploaded(id, Layer::new(bytes, uploaded_blocks(data).await?));
        self.edit(volume, |slot| slot.prepared = Some(uploaded)).await
    }

    async fn apply(&self, volume: &VolumeRef, change: Change, _live: Option<LiveDisk<'_>>) -> Result<Progress> {
        if matches!(change, Change::Replace { keeps_old: true, .. })
            && self.update(volume, |slot| Ok(matches!(slot.prepared, Some(Prepared::Uploaded(..))))).await?
        {
            self.set_aside(volume).await?;
        }
        self.update(volume, move |slot| change::apply(slot, change)).await
    }

    async fn take_snapshot(
        &self,
        disks: &[(&VolumeRef, &str)],
        id: SnapshotId,
        _: Option<&dyn Instance>,
    ) -> Result<Taken> {
        let mut taken = Taken::default();
        for (volume, _) in disks {
            if let Progress::Done { stored_bytes, .. } = self.apply(volume, Change::Snapshot(id), None).await? {
                taken.stored_bytes.push(stored_bytes);
            }
        }
        Ok(taken)
    }

    async fn copy(&self, volume: &VolumeRef, change: Change, _live: Option<LiveDisk<'_>>) -> Result<()> {
        let Change::Remove { id, .. } = change else { return Ok(()) };
        for step in [change::copy_down, change::join] {
            self.pause().await;
            self.update(volume, move |slot| slot.volume().map(|volume| step(volume, id))).await?;
        }
        Ok(())
    }

    async fn discard(&self, volume: &VolumeRef) -> Result<()> {
        self.edit(volume, |slot| slot.prepared = None).await
    }

    async fn export(&self, _volume: &VolumeRef, _at: Option<SnapshotId>) -> Result<Option<(Reader, u64)>> {
        Ok(None)
    }

    async fn read(&self, _volume: &VolumeRef, _at: Option<SnapshotId>) -> Result<Box<dyn SnapshotReader>> {
        Err(Refusal::new(Code::Unsupported, "not supported: the disk of a simulated VM holds no data").into())
    }

    async fn changes(&self, volume: &VolumeRef, base: SnapshotId, at: Option<SnapshotId>) -> Result<Option<ChunkSet>> {
        let stored = self.get(volume).await?;
        let old = stored.view(Some(base))?;
        let new = stored.view(at)?;
        let mut changes = ChunkSet::default();
        for block in old.keys().chain(new.keys()).filter(|block| old.get(block) != new.get(block)) {
            changes.add(block * BLOCK_BYTES..(block + 1) * BLOCK_BYTES);
        }
        Ok(Some(changes))
    }

    async fn store_memory(&self, volume: &VolumeRef, id: SnapshotId, data: Chunks<'_>) -> Result<()> {
        let memory = data.map_ok(Vec::from).try_concat().await?;
        self.pause().await;
        let store = move |slot: &mut Slot| {
            let layer = slot.volume()?.frozen.get_mut(&id.0);
            layer.ok_or_else(|| VolumeError::invalid("the snapshot has not been taken"))?.memory = memory;
            Ok(())
        };
        self.update(volume, store).await
    }

    async fn open_memory(&self, volume: &VolumeRef, id: SnapshotId) -> Result<File> {
        let file = File::from(memfd_create("memory", MemfdFlags::CLOEXEC).map_err(io::Error::from)?);
        file.write_all_at(&self.get(volume).await?.snapshot(id)?.memory, 0)?;
        Ok(file)
    }

    async fn send(&self, volume: &VolumeRef, transfer: Transfer) -> Result<Reader> {
        let mut sent = self.get(volume).await?;
        let disk_bytes = sent.active.disk_bytes;
        let summary = Summary { stored_bytes: sent.stored_bytes(), disk_bytes, uses_image: sent.uses_image };
        if transfer == Transfer::Migration {
            sent.active.blocks.clear();
        }
        let companions = volume.io(move |volume| transfer.encode_companions(volume)).await?;
        Ok(Box::new(io::Cursor::new([summary.encode(transfer), companions, sent.encode()].concat())))
    }

    async fn receive(
        &self,
        volume: &VolumeRef,
        how: Transfer,
        _damaged: &[SnapshotId],
        data: Chunks<'_>,
    ) -> Result<()> {
        let mut decoder = Decoder::new(data);
        decoder.summary(how).await?;
        decoder.store_companions(volume, how).await?;
        let received = decode(decoder.peek(ENCODED_BYTES_MAX).await?)?.unwrap_or_default();
        self.edit(volume, |slot| slot.volume = Some(received)).await
    }

    async fn set_aside(&self, volume: &VolumeRef) -> Result<()> {
        if let Some(storage) = self.storage(volume) {
            storage.set_aside(volume.key());
        }
        volume.io(VolumeRef::move_files_aside).await
    }

    async fn delete(&self, volume: &VolumeRef) -> Result<()> {
        self.edit(volume, |slot| *slot = Slot::default()).await?;
        volume.io(VolumeRef::delete_files).await
    }
}
