//! A write to `vms/ID/disk` or `volumes/NAME/data`, which replaces a volume, and one to a companion file.

use crate::volumes::{Fate, Holding, Occasion, Volumes};
use blixard_engine::local::upload::{self, UploadReceiver};
use blixard_engine::local::vm_disks::{DiskUpload, UploadPart};
use blixard_engine_state::operation::check_replaceable;
use blixard_engine_state::{
    Command, Disk, DiskKey, DiskWrite, DiskWriteStatus, OperationKind, PendingWrite, Principal, Vm, VmId, VmReport,
    VolumeReport,
};
use blixard_engine_volumes::{Change, Companion, Data, Label, Labelled, Result, UploadParts, VolumeError, VolumeRef};
use blixard_text::{Code, Refusal};
use blixard_util::failpoint;
use blixard_util::supervisor::{RestartPolicy, WeakSupervisor};
use futures::{StreamExt, stream};
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;

/// The writes that may wait for the host's disk.
const QUEUED_WRITES_MAX: usize = 4;
/// A writer that sends nothing for this long is cut off: a start of the VM may be waiting for it.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// The last step is repeated while the storage or the lease is away, but a start does not wait for that forever.
const INSTALL_ATTEMPTS_MAX: u32 = 12;
const INSTALL_RETRY_DELAY: Duration = Duration::from_secs(5);

/// A write that has not started yet: its data, and the channel for the admission result.
type Request = (UploadReceiver<UploadPart>, oneshot::Sender<Result<()>>);

/// Runs each write in a task of its own, because it outlives the close of the file.
pub(crate) struct DiskWrites {
    volumes: Arc<Volumes>,
    supervisor: WeakSupervisor,
    tasks_started: AtomicU64,
}

impl DiskWrites {
    pub(crate) fn new(volumes: Arc<Volumes>, supervisor: WeakSupervisor) -> DiskWrites {
        DiskWrites { volumes, supervisor, tasks_started: AtomicU64::new(0) }
    }

    pub(crate) async fn start(&self, disk: DiskKey) -> Result<DiskUpload> {
        let (upload, data) = upload::channel(QUEUED_WRITES_MAX, going_down());
        let (started, has_started) = oneshot::channel();
        self.spawn(disk, Some((data, started)))?;
        has_started.await.map_err(|_cancelled| going_down())?.map(|()| upload)
    }

    /// Ends a write that a previous run of the daemon has begun, or the VM's previous node.
    pub(crate) fn take_over(&self, before: Option<&Vm>, vm: &Vm) -> Result<()> {
        let is_here = |vm: &Vm| vm.disk_node() == Some(self.volumes.node);
        let has_arrived = vm.operations.is_disk_being_written() && is_here(vm) && !before.is_some_and(is_here);
        if has_arrived { self.spawn(DiskKey::Root(vm.id), None) } else { Ok(()) }
    }

    fn spawn(&self, disk: DiskKey, pending: Option<Request>) -> Result<()> {
        let weak = Arc::downgrade(&self.volumes);
        let pending = Mutex::new(pending);
        let task = move |stop: CancellationToken| {
            let volumes = weak.upgrade();
            // It is gone if the task is restarted after a panic.
            let pending = pending.lock().take();
            async move {
                if let Some(volumes) = volumes {
                    stop.run_until_cancelled(run(&volumes, disk, pending)).await;
                    stop.run_until_cancelled(volumes.tidy(disk)).await;
                }
                Ok(())
            }
        };
        let number = self.tasks_started.fetch_add(1, Ordering::Relaxed);
        let name = match disk {
            DiskKey::Root(vm) => format!("disk-write/{vm}/{number}"),
            DiskKey::Named(id) => format!("volume-write/{id}/{number}"),
        };
        let supervisor = self.supervisor.upgrade().ok_or_else(going_down)?;
        Ok(supervisor.start(&name, RestartPolicy::ACTOR, task).map_err(Refusal::again)?)
    }
}

fn going_down() -> Refusal {
    Refusal::again("interrupted: the node is shutting down")
}

/// The answer to a user whose write has failed.
pub(crate) fn write_refusal(error: VolumeError) -> Refusal {
    match error {
        VolumeError::Refused(refusal) => refusal,
        VolumeError::NoSpace => Refusal::no_space(format!("no capacity for the disk: {error}")),
        VolumeError::Unfinished(_) => {
            Refusal::again(format!("interrupted: the outcome is unknown, so write it again; {error}"))
        }
        error => Refusal::fault(format!("the disk cannot be written: {error}")),
    }
}

async fn run(volumes: &Volumes, key: DiskKey, request: Option<Request>) {
    let _writer = volumes.lock(key).await;
    let Some((mut data, started)) = request else {
        return finish(volumes, key, None).await;
    };
    let volume = match admit(volumes, key).await.map_err(write_refusal) {
        Ok(volume) => volume,
        Err(refusal) => {
            let _ = started.send(Err(refusal.clone().into()));
            // The log may have admitted it after all.
            if refusal.code == Code::TimedOut {
                while volumes.engine.sync().await.is_err() {
                    tokio::time::sleep(INSTALL_RETRY_DELAY).await;
                }
                report_outcome(volumes, key, Err(refusal)).await;
            }
            return;
        }
    };
    // The writer may have given up. Its upload then ends as interrupted.
    let _ = started.send(Ok(()));
    if let Err(refusal) = upload(volumes, &volume, &mut data).await.map_err(write_refusal) {
        data.failure().set(refusal.clone());
        drop(data);
        return report_outcome(volumes, key, Err(refusal)).await;
    }
    finish(volumes, key, Some(data)).await;
}

async fn admit(volumes: &Volumes, key: DiskKey) -> Result<VolumeRef> {
    let (_, volume) = volumes.for_request(key).await?;
    // Preparing discards what another operation has prepared.
    let request = match key {
        DiskKey::Root(vm) => {
            check_replaceable(&volumes.engine.state(), &*volumes.vm(vm)?)?;
            let report = VmReport::DiskWrite(DiskWrite::new(DiskWriteStatus::Writing));
            Command::VmReport { vm, generation: 0, report }
        }
        DiskKey::Named(id) => {
            volumes.engine.state().check_volume_replaceable(&volumes.named(id)?)?;
            Command::VolumeReport { volume: id, report: VolumeReport::Writing }
        }
    };
    volumes.driver(&volume).prepare(&volume, Change::Replace { id: None, keeps_old: false }).await?;
    volumes.engine.submit(Principal::Agent, vec![request]).await?;
    Ok(volume)
}

/// The disk and its write. Only the holder of the volume's lock starts one on this node, so it is never another write.
fn current(volumes: &Volumes, key: DiskKey) -> Result<(Disk, PendingWrite)> {
    let disk = volumes.disk(key)?;
    if let Some(write) = disk.write.filter(|_| disk.node == Some(volumes.node)) {
        return Ok((disk, write));
    }
    let reason = match key {
        DiskKey::Root(id) => volumes.vm(id)?.operations.disk_write().map(|write| write.error),
        DiskKey::Named(id) => volumes.named(id)?.error,
    };
    Err(Refusal::again(format!("interrupted: the write has ended: {}", reason.unwrap_or_default())).into())
}

/// Receives the data, and commits that the write can no longer be cancelled.
async fn upload(volumes: &Volumes, volume: &VolumeRef, data: &mut UploadReceiver<UploadPart>) -> Result<()> {
    let (disk, write) = current(volumes, volume.key())?;
    let is_restore = volumes.vm(volume.vm).is_ok_and(|vm| vm.operations.has(OperationKind::Restore));
    let disk_bytes = disk.bytes.unwrap_or_default();
    tokio::select! {
        biased;
        cancelled = until_cancelled(volumes, disk.key) => cancelled?,
        uploaded = volumes.driver(volume).upload(volume, write.id, disk_bytes, parts(data)) => uploaded?,
    }
    // The state refuses a write to a disk with snapshots, but does not know those that its log has lost.
    if !is_restore
        && disk.key.is_root()
        && let Holding::Own(old) = volumes.inspect(volume).await?.holding(&disk, volume)
        && !old.snapshots.is_empty()
    {
        return Err(Refusal::busy("the disk is busy: it has snapshots; start the vm once to list them").into());
    }
    failpoint::reach(&volume.data_dir, "disk-write-prepared").await;
    if let Some(operation) = write.id.filter(|_| write.is_cancellable) {
        match disk.key {
            DiskKey::Root(id) => volumes.report(&*volumes.vm(id)?, VmReport::Irreversible { operation }).await?,
            DiskKey::Named(id) => volumes.report_volume(id, VolumeReport::Prepared { work: operation.0 }).await?,
        }
    }
    failpoint::reach(&volume.data_dir, "disk-write-irreversible").await;
    Ok(())
}

fn parts(data: &mut UploadReceiver<UploadPart>) -> UploadParts<'_> {
    stream::try_unfold(data, |data| async move {
        let idle = |_| Refusal::again(format!("interrupted: no data came for {}s", IDLE_TIMEOUT.as_secs()));
        let part = tokio::time::timeout(IDLE_TIMEOUT, data.next()).await.map_err(idle)??;
        Ok(part.map(|part| (part, data)))
    })
    .boxed()
}

/// Ends only with an error.
async fn until_cancelled(volumes: &Volumes, key: DiskKey) -> Result<()> {
    let mut changes = volumes.engine.coalesced_changes();
    loop {
        changes.mark_seen();
        current(volumes, key)?;
        changes.changed().await.map_err(|stopped| Refusal::again(stopped.to_string()))?;
    }
}

/// Installs the upload of a first disk. A named volume's reconciler does that once the lock is free.
async fn finish(volumes: &Volumes, key: DiskKey, data: Option<UploadReceiver<UploadPart>>) {
    let DiskKey::Root(id) = key else { return };
    let mut outcome = install(volumes, key).await;
    for _ in 1..INSTALL_ATTEMPTS_MAX {
        let Some(error) = outcome.as_ref().err().filter(|error| error.is_unfinished()) else { break };
        blixard_util::warn!(vm = %id, %error, "cannot replace its disk yet");
        tokio::time::sleep(INSTALL_RETRY_DELAY).await;
        outcome = install(volumes, key).await;
    }
    let outcome = outcome.map_err(write_refusal);
    if let (Some(data), Err(refusal)) = (data, &outcome) {
        data.failure().set(refusal.clone());
    }
    report_outcome(volumes, key, outcome).await;
}

/// The files show whether the upload was completed. The caller holds the disk's lock.
pub(crate) async fn install(volumes: &Volumes, key: DiskKey) -> Result<()> {
    let (disk, write) = current(volumes, key)?;
    if write.is_cancellable {
        return Err(VolumeError::upload_interrupted());
    }
    let volume = volumes.reach(&disk).await.map_err(VolumeError::unfinished)?;
    let replace = async {
        let fate = fate_of_old(volumes, &disk, &volume).await.map_err(VolumeError::unfinished)?;
        let change = Change::Replace { id: write.id, keeps_old: fate != Fate::Delete };
        volumes.driver(&volume).apply(&volume, change, None).await?;
        volume.set_label(Label::of(&disk)).await.map_err(VolumeError::unfinished)?;
        volume.mark_created().await.map_err(VolumeError::unfinished)
    };
    volumes.as_writer(&volume, replace).await
}

async fn fate_of_old(volumes: &Volumes, disk: &Disk, volume: &VolumeRef) -> Result<Fate> {
    let old = volumes.inspect(volume).await?;
    // The log knows nothing of a disk that was put here by hand for a VM that has had none.
    let is_known = old.label != Labelled::No || old.was_created;
    let is_one_layer = matches!(old.data, Data::Whole(layout) if layout.snapshots.is_empty());
    volumes.fate_of(volume, Some(disk), Occasion::Replace { is_all_known: is_known && is_one_layer }).await
}

async fn report_outcome(volumes: &Volumes, key: DiskKey, outcome: std::result::Result<(), Refusal>) {
    let Ok((disk, write)) = current(volumes, key) else { return };
    let work = write.id.map_or(0, |id| id.0);
    let reported = async {
        let (id, write) = match (key, outcome) {
            (DiskKey::Root(id), Ok(())) => (id, DiskWrite::new(DiskWriteStatus::Done)),
            (DiskKey::Root(id), Err(refusal)) => (id, DiskWrite::failed(&refusal.message)),
            (DiskKey::Named(id), Ok(())) => {
                return volumes.report_volume(id, VolumeReport::Done { work, stored_bytes: 0 }).await;
            }
            (DiskKey::Named(id), Err(refusal)) => {
                return volumes.report_volume(id, VolumeReport::Failed { work, reason: refusal.message }).await;
            }
        };
        volumes.report(&*volumes.vm(id)?, VmReport::DiskWrite(write)).await
    };
    if let Err(error) = reported.await {
        blixard_util::warn!(disk = disk.name, %error, "the outcome of a write was not recorded");
    }
}

/// The next start gives the file to the VM's uid.
pub(crate) async fn replace_companion(volumes: &Volumes, id: VmId, companion: Companion, store: &[u8]) -> Result<()> {
    let (disk, volume) = volumes.for_request(DiskKey::Root(id)).await?;
    volumes.own_created(&disk).await?;
    volume.set_companion(companion, store.to_vec()).await
}
