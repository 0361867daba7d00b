//! `vms/ID/disk` and `volumes/NAME/data`: a disk that no guest uses, as a qcow2 file. Users who may control it read a
//! self-contained file and can write one back. The node that it moves to reads the transfer form.

pub(super) mod snapshot;
pub(crate) mod write;

use crate::access::privacy::is_node;
use crate::core::handles::{OpenContext, not_open_for};
use crate::core::table::RequestContext;
use crate::forward;
use blixard_engine::ChunkReader;
use blixard_engine_state::{DiskId, DiskKey, State, Vm};
use blixard_fs_tree::{Completion, Handle, OpenMode, StreamRequest, gone};
use blixard_text::{Code, Refusal, message};
use bytes::Bytes;
use std::sync::Arc;
use tokio::sync::Mutex;

struct DiskReadHandle {
    open: OpenContext,
    disk: DiskKey,
    /// The file on another node, if the disk is there.
    forwarded: Option<Arc<dyn Handle>>,
    /// Created at the first read, so that an open alone costs nothing.
    reading: Arc<Mutex<Option<DiskRead>>>,
}

struct DiskRead {
    /// `None` if the VM has no disk yet.
    reader: Option<ChunkReader>,
    version: DiskVersion,
}

/// Identifies the disk's contents, which can change only when the VM runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct DiskVersion {
    disk: DiskId,
    /// `None` while the disk is being moved to the VM's node: no generation can start without it.
    generation: Option<u64>,
    /// Counts the other changes that a named volume may have had.
    version: u64,
}

impl DiskVersion {
    /// Fails if the disk may be being written.
    fn of(state: &State, disk: DiskKey, is_for_move: bool) -> Result<DiskVersion, Refusal> {
        let volume = match disk {
            DiskKey::Root(id) => return DiskVersion::of_root(state.vms.get(id).ok_or_else(gone)?),
            DiskKey::Named(id) => state.volumes.get(id).ok_or_else(gone)?,
        };
        if is_for_move {
            return Ok(DiskVersion {
                disk: volume.copy,
                generation: None,
                version: volume.work.as_ref().map_or(0, |work| work.id),
            });
        }
        volume.check_usable().and(volume.check_idle()).and(state.check_volume_unused(volume))?;
        let generation = volume.vm.and_then(|vm| state.vms.get(vm)).map(|vm| vm.power.generation());
        Ok(DiskVersion { disk: volume.copy, generation, version: volume.version })
    }

    fn of_root(vm: &Vm) -> Result<DiskVersion, Refusal> {
        let generation = Some(vm.power.generation()).filter(|_| vm.operations.disk_move().is_none());
        if generation.is_some() && vm.power.is_active() {
            let (id, actual) = (vm.id, vm.power.actual());
            return Err(Refusal::busy(message!(
                "vm ",
                id,
                " is {actual} and its disk is busy: stop the vm before reading it"
            )));
        }
        if vm.operations.is_disk_being_written() {
            return Err(Refusal::busy(message!(
                "vm ",
                vm.id,
                " is busy: its disk is being written; wait for the write to finish"
            )));
        }
        Ok(DiskVersion { disk: vm.volume.id(), generation, version: 0 })
    }
}

pub(crate) fn open(request: &RequestContext<'_>, disk: DiskKey, mode: OpenMode) -> Result<Arc<dyn Handle>, Refusal> {
    if mode.write {
        return Ok(write::open(request, disk, mode));
    }
    let forwarded = forward::open_disk(request, disk, mode)?;
    Ok(Arc::new(DiskReadHandle { open: OpenContext::of(request), disk, forwarded, reading: Arc::default() }))
}

/// An upper bound on the file's size. The exact size is known only after the disk has been merged with its image.
fn size_bound(state: &State, disk: DiskKey) -> Option<u64> {
    /// qcow2's tables take far less than 1/N of the data, beyond a fixed part.
    const TABLES_RATIO: u64 = 256;
    const TABLES_BYTES_MIN: u64 = 1 << 20;
    let bytes = match disk {
        DiskKey::Root(id) => state.vms.get(id).map(|vm| vm.disk_node().and(vm.spec.disk_bytes))?,
        DiskKey::Named(id) => Some(state.volumes.get(id)?.settings.bytes),
    };
    Some(bytes.map_or(0, |bytes| bytes + bytes / TABLES_RATIO + TABLES_BYTES_MIN))
}

async fn reader(open: &OpenContext, disk: DiskKey) -> Result<Option<ChunkReader>, Refusal> {
    match open.server.host().disks() {
        Some(disks) if !is_node(&open.caller) => disks.export(disk).await,
        Some(disks) => disks.read_for_move(disk).await,
        None => Ok(None),
    }
}

async fn read(
    open: &OpenContext,
    disk: DiskKey,
    reading: &mut Option<DiskRead>,
    request: StreamRequest,
    count: usize,
) -> Result<Bytes, Refusal> {
    let current_version = || DiskVersion::of(&open.server.state(), disk, is_node(&open.caller));
    let version = current_version()?;
    let reading = match reading {
        Some(reading) => reading,
        none => none.insert(DiskRead { reader: reader(open, disk).await?, version }),
    };
    let bytes = read_export(reading.reader.as_mut(), request, count).await?;
    // Compare with the version at the first read, because read-ahead data may be that old.
    if current_version()? != reading.version {
        return Err(Refusal::again(
            "interrupted: the disk was used or changed during the read, so the data is incomplete; read it again",
        ));
    }
    Ok(bytes)
}

/// Answers a read from an export. A disk that has none reads as empty.
async fn read_export(reader: Option<&mut ChunkReader>, request: StreamRequest, count: usize) -> Result<Bytes, Refusal> {
    match reader {
        Some(reader) if request == StreamRequest::Size => {
            let unknown = || Refusal::new(Code::Unsupported, "not supported: the size of this disk is unknown");
            reader.length().map(StreamRequest::size_reply).ok_or_else(unknown)
        }
        None if request == StreamRequest::Size => Ok(StreamRequest::size_reply(0)),
        Some(reader) => reader.read(count).await.map_err(Refusal::again),
        None => Ok(Bytes::new()),
    }
}

impl Handle for DiskReadHandle {
    fn read(&self, offset: u64, count: usize) -> Completion<Bytes> {
        let request = StreamRequest::decode(offset);
        if request == StreamRequest::SizeEstimate {
            let bound = size_bound(&self.open.server.state(), self.disk);
            return Completion::Now(bound.map(StreamRequest::size_reply).ok_or_else(gone));
        }
        if let Some(forwarded) = &self.forwarded {
            return forwarded.read(offset, count);
        }
        let disk = self.disk;
        let (open, reading) = (self.open.clone(), self.reading.clone());
        Completion::Later(Box::pin(async move {
            let mut reading = reading.lock().await;
            let read = read(&open, disk, &mut reading, request, count).await;
            open.record_read_error(request, read)
        }))
    }

    fn write(&self, _offset: u64, _data: Bytes) -> Completion<usize> {
        Completion::Now(Err(not_open_for("writing")))
    }
}
