//! Writing `vms/ID/disk` or `volumes/NAME/data`: the data replaces the disk when the file is closed.

use crate::core::commit::{self, End, Offsets, Progress, Sink, WriteError};
use crate::core::handles::{OpenContext, submit};
use crate::core::table::RequestContext;
use crate::core::truncations::{Holes, TruncationWatch};
use crate::forward;
use blixard_api::document::CONFIRM_OFFSET;
use blixard_engine::local::vm_disks::{DiskUpload, UploadPart};
use blixard_engine_state::operation::check_replaceable;
use blixard_engine_state::volume::named::VolumeState;
use blixard_engine_state::{Command, Conditions, DiskKey, DiskWriteStatus, EventKind, State, VmId, VmVerb};
use blixard_engine_volumes::dir::qcow2::{HEADER_BYTES, Header, check_upload_header};
use blixard_fs_tree::{ABORT_OFFSET, Handle, OpenMode, gone};
use blixard_text::Refusal;
use blixard_util::task::TaskKind;
use bytes::Bytes;
use std::sync::Arc;
use tokio::sync::oneshot;

static OUTCOME: TaskKind = TaskKind::new("disk-write-outcome");

/// Maximum size of one write to another node: well within a 9P message.
const CHUNK_BYTES_MAX: usize = 64 << 10;

struct DiskSink {
    open: OpenContext,
    disk: DiskKey,
    is_append: bool,
    /// None until the first write. A close before that changes nothing.
    upload: Option<Upload>,
}

/// Dropping it aborts the upload.
struct Upload {
    target: Arc<Target>,
    written_bytes: u64,
    truncations: TruncationWatch,
    /// Takes the length of the hole at the end.
    finish: oneshot::Sender<u64>,
}

/// Where the data goes. Dropping it ends the upload.
enum Target {
    Local(DiskUpload),
    Forwarded(Arc<dyn Handle>),
}

/// Opens the file for writing.
pub(super) fn open(request: &RequestContext<'_>, disk: DiskKey, mode: OpenMode) -> Arc<dyn Handle> {
    let sink = DiskSink { open: OpenContext::of(request), disk, is_append: mode.append, upload: None };
    commit::open(OpenContext::of(request), sink, commit::write_only)
}

impl Sink for DiskSink {
    const OFFSETS: Offsets = Offsets::Sparse("disk");

    async fn write(&mut self, offset: u64, data: Bytes) -> Result<Progress, WriteError> {
        // The mode bits allow the open, so the refusal is for the write.
        if self.is_append {
            return Err(Refusal::invalid("invalid append: a disk is replaced as a whole; use > or cp").into());
        }
        let mut upload = match self.upload.take() {
            Some(upload) if offset >= upload.written_bytes => upload,
            None if offset == 0 => Upload::start(&self.open, self.disk, &data).await?,
            // A confirmation has filled the hole, or was cancelled.
            _ => return Err(Refusal::invalid(format!("invalid offset {offset}: write a disk in order")).into()),
        };
        upload.target.write_zeros(offset.saturating_sub(upload.written_bytes)).await?;
        upload.written_bytes = offset.saturating_add(data.len() as u64);
        upload.target.write(data).await?;
        upload.truncations.record_write(upload.written_bytes);
        if offset == 0 {
            OUTCOME.spawn(record_outcome(self.open.clone(), self.disk)).detach();
        }
        self.upload = Some(upload);
        Ok(Progress::Accepted)
    }

    async fn confirm(&mut self) -> Result<(), Refusal> {
        let Some(mut upload) = self.upload.take() else { return Ok(()) };
        let hole_bytes = upload.truncations.hole_bytes();
        let filled = upload.target.write_zeros(hole_bytes).await;
        upload.written_bytes += hole_bytes;
        upload.truncations.record_write(upload.written_bytes);
        let target = self.upload.insert(upload).target.clone();
        filled?;
        match &*target {
            Target::Local(upload) => self.open.record_error(upload.check(UploadPart::Check).await),
            Target::Forwarded(file) => {
                let confirmed = file.write(CONFIRM_OFFSET, Bytes::new()).resolve().await;
                // The writer's next read of `wait` on this node must find the write.
                self.open.server.engine().sync().await?;
                confirmed.map(drop)
            }
        }
    }

    fn cancelled(&self) -> Option<Refusal> {
        Some(Refusal::again("interrupted: a write was cancelled; copy the disk again"))
    }

    fn discard(&mut self) {
        self.upload = None;
    }

    fn close(&mut self, end: End) -> Result<(), Refusal> {
        let (Some(upload), End::Closed { .. }) = (self.upload.take(), end) else { return Ok(()) };
        upload.finish.send(upload.truncations.hole_bytes()).map_err(|_| commit::not_saved("disk"))
    }
}

impl Upload {
    async fn start(open: &OpenContext, disk: DiskKey, first: &[u8]) -> Result<Upload, Refusal> {
        let target = Arc::new(Target::open(open, disk, first).await?);
        let (finish, finished) = oneshot::channel();
        OUTCOME.spawn(target.clone().end(finished)).detach();
        let truncations = open.server.truncations().watch(&open.caller, open.file, Holes::Allowed);
        Ok(Upload { target, written_bytes: 0, truncations, finish })
    }
}

impl Target {
    /// Starts an upload on the node that has the disk. `first` is the first data.
    async fn open(open: &OpenContext, disk: DiskKey, first: &[u8]) -> Result<Target, Refusal> {
        // Another node may have forwarded this write right after it changed the VM.
        open.server.engine().sync().await?;
        let (bytes, unplaced) = admit(&open.server.state(), disk)?;
        // Most bad input can be refused here, where the writer sees the error. It is checked again at the close.
        if first.len() >= HEADER_BYTES {
            check_upload_header(Header::parse(first), bytes)?;
        }
        if let Some(vm) = unplaced {
            let place_disk = Command::Vm { vm, verb: VmVerb::PlaceDisk, conditions: Conditions::default() };
            submit(open, vec![(1, place_disk)]).await?;
        }
        let mode = OpenMode { write: true, ..OpenMode::default() };
        let forwarded = forward::open_disk(&open.request(&open.server.state()), disk, mode)?;
        match (forwarded, open.server.host().disks()) {
            (Some(file), _) => Ok(Target::Forwarded(file)),
            (None, Some(disks)) => disks.start_write(disk).await.map(Target::Local),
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
            Target::Local(upload) => return upload.write(UploadPart::Data(data)).await,
            Target::Forwarded(file) => file,
        };
        while !data.is_empty() {
            file.write(0, data.split_to(data.len().min(CHUNK_BYTES_MAX))).resolve().await?;
        }
        Ok(())
    }

    /// Does the part of the close that has to wait.
    async fn end(self: Arc<Self>, finished: oneshot::Receiver<u64>) {
        let is_whole = match finished.await {
            Ok(hole) => self.write_zeros(hole).await.is_ok(),
            Err(_aborted) => false,
        };
        match &*self {
            Target::Local(upload) if is_whole => upload.finish(),
            // This fails if the connection is lost, which aborts the upload too.
            Target::Forwarded(file) if !is_whole => drop(file.write(ABORT_OFFSET, Bytes::new()).resolve().await),
            Target::Local(_) | Target::Forwarded(_) => {}
        }
    }
}

/// The size of a disk that may be written, and its VM if that has to get a node first.
fn admit(state: &State, disk: DiskKey) -> Result<(u64, Option<VmId>), Refusal> {
    match disk {
        DiskKey::Root(id) => {
            let vm = state.vms.get(id).ok_or_else(gone)?;
            check_replaceable(state, vm)?;
            Ok((vm.spec.disk_bytes.unwrap_or_default(), vm.disk_node().is_none().then_some(id)))
        }
        DiskKey::Named(id) => {
            let volume = state.volumes.existing(id)?;
            state.check_volume_replaceable(&volume).map(|()| (volume.settings.bytes, None))
        }
    }
}

/// Whether the disk is being written, or why its last write has failed.
fn is_being_written(state: &State, disk: DiskKey) -> Result<bool, String> {
    match disk {
        DiskKey::Root(id) => match state.vms.get(id).and_then(|vm| vm.operations.disk_write()) {
            Some(write) if write.status == DiskWriteStatus::Failed => {
                Err(format!("the disk of vm {id} was not replaced: {}", write.error))
            }
            write => Ok(write.is_some_and(|write| write.status == DiskWriteStatus::Writing)),
        },
        DiskKey::Named(id) => match state.volumes.get(id).map(|volume| (volume.state(), &volume.name, &volume.error)) {
            Some((VolumeState::Writing, ..)) => Ok(true),
            Some((_, name, Some(error))) => Err(format!("volume '{name}' was not replaced: {error}")),
            _ => Ok(false),
        },
    }
}

/// Fails while a failed write is the last thing that has happened to the disk. Its close may have reported nothing.
pub(crate) fn check_last_write(state: &State, disk: DiskKey) -> Result<(), Refusal> {
    let has_just_failed = match disk {
        DiskKey::Root(id) => state.vms.get(id).is_some_and(|vm| {
            vm.operations.failed_write().is_some()
                && matches!(vm.history.iter().last(), Some((_, _, EventKind::DiskWrite(DiskWriteStatus::Failed))))
        }),
        // Later work on the volume clears its `error`.
        DiskKey::Named(id) => state.volumes.get(id).is_some_and(|volume| volume.failed_write.is_some()),
    };
    if has_just_failed { is_being_written(state, disk).map(drop).map_err(Refusal::fault) } else { Ok(()) }
}

/// Puts a failure into the writer's `err` on this node. It ends with the write, and a disk has one write at a time.
async fn record_outcome(open: OpenContext, disk: DiskKey) {
    let mut changes = open.server.engine().changes();
    if open.server.engine().sync().await.is_err() {
        return;
    }
    loop {
        changes.borrow_and_update();
        let is_running = is_being_written(&open.server.state(), disk);
        match is_running {
            Err(message) => return open.record_unreturned(Refusal::invalid(message)),
            Ok(true) if changes.changed().await.is_ok() => {}
            Ok(_) => return,
        }
    }
}
