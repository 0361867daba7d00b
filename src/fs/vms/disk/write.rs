//! Writing `vms/ID/disk`: the data replaces the disk when the file is closed.

use crate::core::handles::{OpenContext, not_open_for, submit};
use crate::core::table::RequestContext;
use crate::forward;
use blixard_engine::local::vm_disks::DiskUpload;
use blixard_engine_state::operation::check_replaceable;
use blixard_engine_state::{Command, Conditions, DiskWriteStatus, VmId, VmVerb};
use blixard_engine_volumes::dir::qcow2::{HEADER_BYTES, Header, check_upload_header};
use blixard_fs_tree::{Completion, Handle, OpenMode, gone};
use blixard_text::Refusal;
use blixard_util::task::TaskKind;
use bytes::Bytes;
use std::sync::Arc;
use tokio::sync::Mutex;

static OUTCOME: TaskKind = TaskKind::new("disk-write-outcome");

/// Maximum size of one write to another node: well within a 9P message.
const CHUNK_BYTES_MAX: usize = 64 << 10;

struct DiskWriter {
    open: OpenContext,
    progress: Arc<Mutex<UploadProgress>>,
}

enum UploadProgress {
    /// No data has been written. A close now changes nothing.
    Opened,
    Writing {
        sink: UploadSink,
        bytes: u64,
    },
    /// The upload has ended. Nothing may be appended after a gap.
    Failed(Refusal),
}

/// Where the data goes. Dropping it ends the upload.
enum UploadSink {
    Local(DiskUpload),
    Forwarded(Arc<dyn Handle>),
}

/// Opens the file for writing.
pub(super) fn open(request: &RequestContext<'_>, mode: OpenMode) -> Arc<dyn Handle> {
    // The mode bits allow the open, so the refusal is for the write.
    let progress = match mode.append {
        true => UploadProgress::Failed(Refusal::invalid("invalid append: a disk is replaced as a whole; use > or cp")),
        false => UploadProgress::Opened,
    };
    Arc::new(DiskWriter { open: OpenContext::of(request), progress: Arc::new(Mutex::new(progress)) })
}

impl UploadSink {
    /// Starts an upload on the node that has the disk. `first` is the first data.
    async fn open(open: &OpenContext, first: &[u8]) -> Result<UploadSink, Refusal> {
        let id = VmId(open.object);
        // Another node may have forwarded this write right after it changed the VM.
        open.server.engine().sync().await?;
        let vm = open.server.state().vms.get(id).cloned().ok_or_else(gone)?;
        check_replaceable(&open.server.state(), &vm)?;
        // Most bad input can be refused here, where the writer sees the error. It is checked again at the close.
        if first.len() >= HEADER_BYTES {
            check_upload_header(Header::parse(first), vm.spec.disk_bytes.unwrap_or_default())?;
        }
        if vm.disk_node().is_none() {
            let place_disk = Command::Vm { vm: id, verb: VmVerb::PlaceDisk, conditions: Conditions::default() };
            submit(open, vec![(1, place_disk)]).await?;
        }
        let mode = OpenMode { write: true, ..OpenMode::default() };
        let forwarded = forward::open_disk(&open.request(&open.server.state()), mode)?;
        match (forwarded, open.server.host().disks()) {
            (Some(file), _) => Ok(UploadSink::Forwarded(file)),
            (None, Some(disks)) => disks.start_write(id).await.map(UploadSink::Local),
            (None, None) => Err(Refusal::fault("this node stores no disks")),
        }
    }

    /// Fills a hole that the writer skipped, as cp does with a sparse file. The node limits the total length.
    async fn write_zeros(&self, mut count: u64) -> Result<(), Refusal> {
        static ZEROS: [u8; CHUNK_BYTES_MAX] = [0; CHUNK_BYTES_MAX];
        while count > 0 {
            let chunk = Bytes::from_static(&ZEROS).slice(..count.min(CHUNK_BYTES_MAX as u64) as usize);
            count -= chunk.len() as u64;
            self.write(chunk).await?;
        }
        Ok(())
    }

    async fn write(&self, mut data: Bytes) -> Result<(), Refusal> {
        let file = match self {
            UploadSink::Local(upload) => return upload.write(data).await,
            UploadSink::Forwarded(file) => file,
        };
        while !data.is_empty() {
            match file.write(0, data.split_to(data.len().min(CHUNK_BYTES_MAX))) {
                Completion::Now(written) => written?,
                Completion::Later(writing) => writing.await?,
            };
        }
        Ok(())
    }
}

async fn append(
    open: &OpenContext,
    progress: UploadProgress,
    offset: u64,
    data: Bytes,
) -> Result<UploadProgress, Refusal> {
    let (sink, bytes) = match progress {
        UploadProgress::Failed(refusal) => return Err(refusal),
        UploadProgress::Opened => (None, 0),
        UploadProgress::Writing { sink, bytes } => (Some(sink), bytes),
    };
    // Frontends that treat the file as a stream always pass offset 0.
    let start = if offset == 0 { bytes } else { offset };
    if start < bytes || start > 0 && sink.is_none() {
        return Err(Refusal::invalid("invalid offset: a disk is written in order, from its first byte"));
    }
    let end = start.saturating_add(data.len() as u64);
    let sink = match sink {
        Some(sink) => sink,
        None => UploadSink::open(open, &data).await?,
    };
    sink.write_zeros(start - bytes).await?;
    sink.write(data).await?;
    if bytes == 0 {
        OUTCOME.spawn(record_outcome(open.clone())).detach();
    }
    Ok(UploadProgress::Writing { sink, bytes: end })
}

/// Puts a failure into the writer's `err` on this node. It ends with the write, and a VM has one write at a time.
async fn record_outcome(open: OpenContext) {
    let mut changes = open.server.engine().changes();
    if open.server.engine().sync().await.is_err() {
        return;
    }
    loop {
        changes.borrow_and_update();
        let write = open.server.state().vms.get(VmId(open.object)).and_then(|vm| vm.operations.disk_write().clone());
        match write {
            Some(write) if write.status == DiskWriteStatus::Failed => {
                let message = format!("the disk of vm {} was not replaced: {}", open.object, write.error);
                return open.server.record_error_for(&open.caller, &Refusal::invalid(message));
            }
            Some(write) if write.status == DiskWriteStatus::Writing && changes.changed().await.is_ok() => {}
            _ => return,
        }
    }
}

impl Handle for DiskWriter {
    fn read(&self, _offset: u64, _count: usize) -> Completion<Bytes> {
        Completion::Now(Err(not_open_for("reading")))
    }

    fn write(&self, offset: u64, data: Bytes) -> Completion<usize> {
        if data.is_empty() {
            return Completion::Now(Ok(0));
        }
        let (open, progress, length) = (self.open.clone(), self.progress.clone(), data.len());
        Completion::Later(Box::pin(async move {
            let mut progress = progress.lock().await;
            // If this future is dropped, an unknown part of the data has been sent.
            let cancelled =
                UploadProgress::Failed(Refusal::again("interrupted: a write was cancelled; copy the disk again"));
            let appended = append(&open, std::mem::replace(&mut *progress, cancelled), offset, data).await;
            let written = appended.as_ref().map(|_| length).map_err(Refusal::clone);
            *progress = appended.unwrap_or_else(UploadProgress::Failed);
            open.record_error(written)
        }))
    }
}
