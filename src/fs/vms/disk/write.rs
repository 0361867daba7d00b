//! Writing `vms/ID/disk`: the data replaces the disk when the file is closed.

use crate::engine::host::disks::qcow2::{HEADER_BYTES, Header, check_upload_header};
use crate::engine::local::vm_disks::DiskUpload;
use crate::engine::state::{Command, Conditions, DiskWriteStatus, VmId, VmVerb};
use crate::fs::core::handles::{Open, not_for, submit};
use crate::fs::core::table::Asked;
use crate::fs::core::tree::{Answer, Handle, OpenMode, gone};
use crate::fs::forward;
use crate::text::Refusal;
use bytes::Bytes;
use std::sync::Arc;
use tokio::sync::Mutex;

/// The most data in one write to another node, in bytes: well within a 9P message.
const PIECE_BYTES_MAX: usize = 64 << 10;

struct DiskWriter {
    open: Open,
    progress: Arc<Mutex<Progress>>,
}

enum Progress {
    /// No data has been written. A close now changes nothing.
    Opened,
    Writing {
        sink: Sink,
        bytes: u64,
    },
    /// The upload has ended. Nothing may be appended after a gap.
    Failed(Refusal),
}

/// Where the data goes. Dropping it ends the upload.
enum Sink {
    Local(DiskUpload),
    Forwarded(Arc<dyn Handle>),
}

/// Opens the file for writing.
pub(super) fn open(asked: &Asked<'_>, how: OpenMode) -> Arc<dyn Handle> {
    // The mode bits allow the open, so the refusal is for the write.
    let progress = match how.append {
        true => Progress::Failed(Refusal::invalid("invalid append: a disk is replaced as a whole; use > or cp")),
        false => Progress::Opened,
    };
    Arc::new(DiskWriter { open: Open::of(asked), progress: Arc::new(Mutex::new(progress)) })
}

impl Sink {
    /// Starts an upload on the node that has the disk. `first` is the first data.
    async fn open(open: &Open, first: &[u8]) -> Result<Sink, Refusal> {
        let id = VmId(open.object);
        // Another node may have forwarded this write right after it changed the VM.
        open.server.engine().sync().await?;
        let vm = open.server.state().vm(id).cloned().ok_or_else(gone)?;
        vm.check_disk_writable()?;
        // Most bad input can be refused here, where the writer sees the error. It is checked again at the close.
        if first.len() >= HEADER_BYTES {
            check_upload_header(Header::parse(first), vm.spec.disk_bytes.unwrap_or_default())?;
        }
        if vm.disk_at().is_none() {
            let place = Command::Vm { vm: id, verb: VmVerb::PlaceDisk, conditions: Conditions::default() };
            submit(open, vec![(1, place)]).await?;
        }
        let how = OpenMode { write: true, ..OpenMode::default() };
        let elsewhere = forward::of_disk(&open.asked(&open.server.state()), how)?;
        match (elsewhere, open.server.host().disks()) {
            (Some(file), _) => Ok(Sink::Forwarded(file)),
            (None, Some(disks)) => disks.begin_write(id).await.map(Sink::Local),
            (None, None) => Err(Refusal::fault("this node stores no disks")),
        }
    }

    /// Fills a hole that the writer seeked over, as cp does with a sparse file. The node limits the total length.
    async fn write_zeros(&self, mut count: u64) -> Result<(), Refusal> {
        static ZEROS: [u8; PIECE_BYTES_MAX] = [0; PIECE_BYTES_MAX];
        while count > 0 {
            let piece = Bytes::from_static(&ZEROS).slice(..count.min(PIECE_BYTES_MAX as u64) as usize);
            count -= piece.len() as u64;
            self.write(piece).await?;
        }
        Ok(())
    }

    async fn write(&self, mut data: Bytes) -> Result<(), Refusal> {
        let file = match self {
            Sink::Local(upload) => return upload.write(data).await,
            Sink::Forwarded(file) => file,
        };
        while !data.is_empty() {
            match file.write(0, data.split_to(data.len().min(PIECE_BYTES_MAX))) {
                Answer::Now(written) => written?,
                Answer::Later(writing) => writing.await?,
            };
        }
        Ok(())
    }
}

async fn append(open: &Open, progress: Progress, offset: u64, data: Bytes) -> Result<Progress, Refusal> {
    let (sink, bytes) = match progress {
        Progress::Failed(refusal) => return Err(refusal),
        Progress::Opened => (None, 0),
        Progress::Writing { sink, bytes } => (Some(sink), bytes),
    };
    // Frontends that treat the file as a stream always pass offset 0.
    let start = if offset == 0 { bytes } else { offset };
    if start < bytes || start > 0 && sink.is_none() {
        return Err(Refusal::invalid("invalid offset: a disk is written in order, from its first byte"));
    }
    let end = start.saturating_add(data.len() as u64);
    let sink = match sink {
        Some(sink) => sink,
        None => Sink::open(open, &data).await?,
    };
    sink.write_zeros(start - bytes).await?;
    sink.write(data).await?;
    if bytes == 0 {
        tokio::spawn(note_outcome(open.clone()));
    }
    Ok(Progress::Writing { sink, bytes: end })
}

/// Puts a failure into the writer's `err` on this node. It ends with the write, and a VM has one write at a time.
async fn note_outcome(open: Open) {
    let mut changes = open.server.engine().changes();
    if open.server.engine().sync().await.is_err() {
        return;
    }
    loop {
        changes.borrow_and_update();
        let write = open.server.state().vm(VmId(open.object)).and_then(|vm| vm.disk_write.clone());
        match write {
            Some(write) if write.status == DiskWriteStatus::Failed => {
                let message = format!("the disk of vm {} was not replaced: {}", open.object, write.error);
                return open.server.note_for(&open.who, &Refusal::invalid(message));
            }
            Some(write) if write.status == DiskWriteStatus::Writing && changes.changed().await.is_ok() => {}
            _ => return,
        }
    }
}

impl Handle for DiskWriter {
    fn read(&self, _offset: u64, _count: usize) -> Answer<Bytes> {
        Answer::Now(Err(not_for("reading")))
    }

    fn write(&self, offset: u64, data: Bytes) -> Answer<usize> {
        if data.is_empty() {
            return Answer::Now(Ok(0));
        }
        let (open, progress, length) = (self.open.clone(), self.progress.clone(), data.len());
        Answer::Later(Box::pin(async move {
            let mut progress = progress.lock().await;
            // If this future is dropped, an unknown part of the data has been sent.
            let cancelled = Progress::Failed(Refusal::again("interrupted: a write was cancelled; copy the disk again"));
            let appended = append(&open, std::mem::replace(&mut *progress, cancelled), offset, data).await;
            let written = appended.as_ref().map(|_| length).map_err(Refusal::clone);
            *progress = appended.unwrap_or_else(Progress::Failed);
            open.noted(written)
        }))
    }
}
