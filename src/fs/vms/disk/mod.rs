//! `vms/ID/disk`: the disk of a stopped VM as a qcow2 file. Users who may control the VM read a self-contained file and
//! can write one back. The node that the VM moves to reads the transfer form.

pub(super) mod snapshot;
pub(crate) mod write;

use crate::access::privacy::is_node;
use crate::core::handles::{OpenContext, not_open_for};
use crate::core::table::RequestContext;
use crate::forward;
use blixard_engine::ChunkReader;
use blixard_engine_state::{DiskId, Vm, VmId};
use blixard_fs_tree::{Completion, Handle, OpenMode, StreamRequest, gone};
use blixard_text::{Code, Refusal};
use bytes::Bytes;
use std::sync::Arc;
use tokio::sync::Mutex;

struct DiskReadHandle {
    open: OpenContext,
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
}

impl DiskVersion {
    /// Fails if the disk may be being written.
    fn of(vm: &Vm) -> Result<DiskVersion, Refusal> {
        let generation = Some(vm.generation).filter(|_| vm.operations.disk_move().is_none());
        if generation.is_some() && vm.is_active() {
            let (id, actual) = (vm.id, vm.actual);
            return Err(Refusal::busy(format!(
                "vm {id} is {actual} and its disk is busy: stop the vm before reading it"
            )));
        }
        if vm.is_disk_being_written() {
            return Err(Refusal::busy(format!(
                "vm {} is busy: its disk is being written; wait for the write to finish",
                vm.id
            )));
        }
        Ok(DiskVersion { disk: vm.volume.id, generation })
    }
}

pub(crate) fn open(request: &RequestContext<'_>, mode: OpenMode) -> Result<Arc<dyn Handle>, Refusal> {
    if mode.write {
        return Ok(write::open(request, mode));
    }
    let forwarded = forward::open_disk(request, mode)?;
    Ok(Arc::new(DiskReadHandle { open: OpenContext::of(request), forwarded, reading: Arc::default() }))
}

/// An upper bound on the file's size. The exact size is known only after the disk has been merged with its image.
fn size_bound(vm: &Vm) -> u64 {
    /// qcow2's tables take far less than 1/N of the data, beyond a fixed part.
    const TABLES_RATIO: u64 = 256;
    const TABLES_BYTES_MIN: u64 = 1 << 20;
    let bytes = vm.spec.disk_bytes.filter(|_| vm.disk_node().is_some());
    bytes.map_or(0, |bytes| bytes + bytes / TABLES_RATIO + TABLES_BYTES_MIN)
}

async fn reader(open: &OpenContext, id: VmId) -> Result<Option<ChunkReader>, Refusal> {
    match open.server.host().disks() {
        Some(disks) if !is_node(&open.caller) => disks.export(id).await,
        Some(disks) => disks.read_for_move(id).await,
        None => Ok(None),
    }
}

async fn read(
    open: &OpenContext,
    reading: &mut Option<DiskRead>,
    request: StreamRequest,
    count: usize,
) -> Result<Bytes, Refusal> {
    let id = VmId(open.object);
    let current_version = || DiskVersion::of(open.server.state().vms.get(id).ok_or_else(gone)?);
    let version = current_version()?;
    let reading = match reading {
        Some(reading) => reading,
        none => none.insert(DiskRead { reader: reader(open, id).await?, version }),
    };
    let bytes = read_export(reading.reader.as_mut(), request, count).await?;
    // Compare with the version at the first read, because read-ahead data may be that old.
    if current_version()? != reading.version {
        return Err(Refusal::again(
            "interrupted: the vm was started during the read, so the data is incomplete; read it again",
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
            let bound = self.open.server.state().vms.get(VmId(self.open.object)).map(|vm| size_bound(vm));
            return Completion::Now(bound.map(StreamRequest::size_reply).ok_or_else(gone));
        }
        if let Some(forwarded) = &self.forwarded {
            return forwarded.read(offset, count);
        }
        let (open, reading) = (self.open.clone(), self.reading.clone());
        Completion::Later(Box::pin(async move {
            let mut reading = reading.lock().await;
            let read = read(&open, &mut reading, request, count).await;
            open.record_read_error(request, read)
        }))
    }

    fn write(&self, _offset: u64, _data: Bytes) -> Completion<usize> {
        Completion::Now(Err(not_open_for("writing")))
    }
}
