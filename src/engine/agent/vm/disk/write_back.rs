//! Atomic replacement of a stopped VM's disk with an uploaded qcow2 file.
//!
//! The upload file is created before the write is reported. It disappears when it is renamed to the disk, or after the
//! failure is reported. After a crash, its presence therefore shows the outcome.

use super::{DISK, claim, current, layers, open};
use crate::AgentShared;
use crate::vm::directory::DiskDir;
use crate::vm::resources::Resource;
use blixard_engine::local::upload::{self, UploadReceiver};
use blixard_engine::local::vm_disks::DiskUpload;
use blixard_engine_host::HostError;
use blixard_engine_host::disks::format::qcow2_check;
use blixard_engine_host::disks::qcow2::{Header, check_upload_header};
use blixard_engine_host::disks::{set_owner, write_sparse};
use blixard_engine_host::files::remove_if_exists;
use blixard_engine_state::{Command, DiskWrite, DiskWriteStatus, Principal, VmId, VmReport};
use blixard_text::{Code, Refusal, size};
use blixard_util::blocking;
use blixard_util::supervisor::RestartPolicy;
use bytes::Bytes;
use futures::{StreamExt, stream};
use std::collections::HashMap;
use std::fs::File;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;

/// The upload, beside the disk.
const UPLOAD: &str = "disk.upload";
/// The writes that may wait for the host's disk.
const QUEUED_WRITES_MAX: usize = 4;
/// A writer that sends nothing for this long is cut off: a start of the VM may be waiting for it.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// A write that has not started yet: its data, and the channel for the admission result.
type PendingWrite = (UploadReceiver<Bytes>, oneshot::Sender<Result<(), Refusal>>);

/// Gives each VM's upload file to one task at a time. The log alone does not: a task cleans up after its last report.
#[derive(Default)]
pub(crate) struct WriteLocks {
    locks: Mutex<HashMap<VmId, Weak<tokio::sync::Mutex<()>>>>,
    tasks_started: AtomicU64,
}

impl WriteLocks {
    fn of(&self, vm: VmId) -> Arc<tokio::sync::Mutex<()>> {
        let mut locks = self.locks.lock().unwrap_or_else(PoisonError::into_inner);
        locks.retain(|_, lock| lock.strong_count() > 0);
        let lock = locks.get(&vm).and_then(Weak::upgrade).unwrap_or_default();
        locks.insert(vm, Arc::downgrade(&lock));
        lock
    }
}

/// On shared storage each node has its own file, because the VM may move before the task has cleaned up.
fn upload_path(shared: &AgentShared, dir: &DiskDir) -> PathBuf {
    if dir.is_shared { dir.path.join(format!("{UPLOAD}-{}", shared.options.node)) } else { dir.path.join(UPLOAD) }
}

/// Starts a write. It runs in its own task, because it outlives the close of the file.
pub(super) async fn start(shared: &Arc<AgentShared>, vm: VmId) -> Result<DiskUpload, Refusal> {
    let going_down = || Refusal::again("interrupted: the node is shutting down");
    let ((upload, data), (started, has_started)) =
        (upload::channel(QUEUED_WRITES_MAX, going_down()), oneshot::channel());
    let (weak, pending) = (Arc::downgrade(shared), Mutex::new(Some((data, started))));
    let task = move |stop: CancellationToken| {
        let (shared, pending) = (weak.upgrade(), pending.lock().unwrap_or_else(PoisonError::into_inner).take());
        async move {
            if let Some(shared) = shared {
                stop.run_until_cancelled(run(&shared, vm, pending)).await;
            }
            Ok(())
        }
    };
    let name = format!("disk-write/{vm}/{}", shared.disk_writes.tasks_started.fetch_add(1, Ordering::Relaxed));
    shared
        .supervisor
        .upgrade()
        .ok_or_else(going_down)?
        .start(&name, RestartPolicy::ACTOR, task)
        .map_err(Refusal::again)?;
    has_started.await.map_err(|_cancelled| going_down())?.map(|()| upload)
}

/// `pending` is None if the task is restarted after a panic.
async fn run(shared: &AgentShared, vm: VmId, pending: Option<PendingWrite>) {
    let _exclusive = shared.disk_writes.of(vm).lock_owned().await;
    let Some((mut data, started)) = pending else { return recover(shared, vm).await };
    let dir = match open(shared, vm).await {
        Ok((_, dir)) => dir,
        Err(refusal) => return drop(started.send(Err(refusal))),
    };
    let admitted = admit(shared, vm, &dir).await;
    // The writer may have given up. Its upload then ends empty.
    let _ = started.send(admitted.clone());
    let written = match admitted {
        Ok(()) => receive_and_commit(shared, vm, &dir, &mut data).await,
        // The log may have admitted it after all.
        Err(refusal) if refusal.code == Code::TimedOut => Err(refusal),
        Err(_) => return remove_upload(shared, &dir),
    };
    let outcome = match written {
        Ok(()) => DiskWrite::new(DiskWriteStatus::Done),
        Err(refusal) => {
            let outcome = DiskWrite::failed(&refusal.message);
            data.failure().set(refusal);
            drop(data);
            outcome
        }
    };
    finish(shared, vm, &dir, outcome).await;
}

fn report(vm: VmId, write: DiskWrite) -> Command {
    Command::VmReport { vm, generation: 0, report: VmReport::DiskWrite(write) }
}

fn io_error(error: impl std::fmt::Display) -> Refusal {
    Refusal::fault(format!("the disk cannot be written: {error}"))
}

async fn admit(shared: &AgentShared, vm: VmId, dir: &DiskDir) -> Result<(), Refusal> {
    dir.create(shared).await.map_err(io_error)?;
    let upload = upload_path(shared, dir);
    File::create(&upload).and_then(|_| set_owner(&upload, None)).map_err(io_error)?;
    shared.engine.submit(Principal::Agent, vec![report(vm, DiskWrite::new(DiskWriteStatus::Writing))]).await.map(drop)
}

async fn receive_and_commit(
    shared: &AgentShared,
    id: VmId,
    dir: &DiskDir,
    data: &mut UploadReceiver<Bytes>,
) -> Result<(), Refusal> {
    let vm = current(shared, id)?;
    let (upload, disk_bytes) = (upload_path(shared, dir), vm.spec.disk_bytes.unwrap_or_default());
    let chunks = stream::try_unfold((data, 0), |(data, received)| async move {
        let chunk = next_chunk(data, received, disk_bytes).await.map_err(WriteError)?;
        Ok(chunk.map(|chunk| {
            let received = received + chunk.len() as u64;
            (chunk, (data, received))
        }))
    });
    write_sparse(&upload, chunks.boxed()).await.map_err(|WriteError(refusal)| refusal)?;
    check_upload_header(Header::read(&upload).map_err(io_error)?, disk_bytes)?;
    let file = File::open(&upload).map_err(io_error)?;
    let complete = blocking::run(move || qcow2_check::check(&file)).await.map_err(io_error)?;
    complete.map_err(|problem| Refusal::invalid(format!("invalid disk: {problem}")))?;
    set_owner(&upload, shared.host.guest_ids(id.0)).map_err(io_error)?;

    let disk = dir.path.join(DISK);
    dir.confirm_assigned(shared).await?;
    claim(dir, &vm).map_err(io_error)?;
    // The state refuses a write to a disk with snapshots, but does not know those that a restored log has lost.
    if let Some(layer) = layers::files(dir).frozen().map_err(io_error)?.first() {
        return Err(Refusal::busy(format!("the disk is busy: it rests on the snapshot layer {}", layer.display())));
    }
    shared.leftovers.claim(&Resource::Disk(disk.clone())).await;
    // Freeing the blocks of a large old disk takes time.
    blocking::run(move || std::fs::rename(upload, disk)).await.map_err(io_error)?.map_err(io_error)?;
    dir.remove_unused_links().await;
    if let Err(error) = File::open(&dir.path).and_then(|dir| dir.sync_all()).and_then(|()| dir.mark_created()) {
        blixard_util::warn!(vm = %id, %error, "the disk was replaced, but its directory could not be synced");
    }
    Ok(())
}

/// An error while receiving. The host's errors are a full or failing file system.
struct WriteError(Refusal);

impl From<HostError> for WriteError {
    fn from(error: HostError) -> WriteError {
        WriteError(Refusal::no_space(format!("no capacity for the disk: {error}")))
    }
}

async fn next_chunk(
    data: &mut UploadReceiver<Bytes>,
    received: u64,
    disk_bytes: u64,
) -> Result<Option<Bytes>, Refusal> {
    let idle = |_| Refusal::again(format!("interrupted: no data came for {}s", IDLE_TIMEOUT.as_secs()));
    let chunk = tokio::time::timeout(IDLE_TIMEOUT, data.next()).await.map_err(idle)?;
    // qcow2 metadata takes up to 1/32 of the data, with the smallest clusters.
    let limit = disk_bytes + disk_bytes / 32 + (16 << 20);
    if received + chunk.as_ref().map_or(0, |chunk| chunk.len() as u64) > limit {
        let disk = size::print(disk_bytes);
        return Err(Refusal::new(Code::TooLong, format!("the file is too long for a disk of {disk}")));
    }
    Ok(chunk)
}

async fn finish(shared: &AgentShared, vm: VmId, dir: &DiskDir, outcome: DiskWrite) {
    // The upload may have filled the file system that the log needs for the report.
    let _already_renamed = File::options().write(true).truncate(true).open(upload_path(shared, dir));
    report_outcome(shared, vm, outcome).await;
    remove_upload(shared, dir);
}

async fn report_outcome(shared: &AgentShared, vm: VmId, outcome: DiskWrite) {
    if let Err(refusal) = shared.report(report(vm, outcome)).await {
        blixard_util::warn!(%vm, %refusal, "the outcome of a write to its disk was not recorded");
    }
}

pub(super) fn remove_upload(shared: &AgentShared, dir: &DiskDir) {
    if let Err(error) = remove_if_exists(&upload_path(shared, dir)) {
        blixard_util::warn!(dir = %dir.path.display(), %error, "an upload of a disk cannot be removed");
    }
}

/// Reports the outcome of an interrupted write.
async fn recover(shared: &AgentShared, vm: VmId) {
    let dir = match open(shared, vm).await {
        Ok((_, dir)) => dir,
        Err(refusal) => {
            let error = format!("interrupted: the outcome is unknown, so write it again; {}", refusal.message);
            return report_outcome(shared, vm, DiskWrite::failed(&error)).await;
        }
    };
    let was_renamed = !upload_path(shared, &dir).exists() && dir.path.join(DISK).exists();
    let outcome = match was_renamed {
        true => DiskWrite::new(DiskWriteStatus::Done),
        false => DiskWrite::failed("interrupted: the node was restarted; the disk is unchanged"),
    };
    finish(shared, vm, &dir, outcome).await;
}

/// At startup: reports the outcome of the previous run's unfinished writes.
pub(super) async fn recover_all(shared: &AgentShared) {
    let state = shared.engine.state();
    for vm in state.vms.iter().filter(|vm| vm.is_disk_being_written() && vm.disk_node() == Some(shared.options.node)) {
        recover(shared, vm.id).await;
    }
}
