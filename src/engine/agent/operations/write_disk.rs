//! A write to `vms/ID/disk` or `volumes/NAME/data`, which replaces a volume, and one to a companion file.

use crate::volumes::{Holding, Volumes};
use blixard_engine::local::upload::{self, UploadReceiver};
use blixard_engine::local::vm_disks::{DiskKey, DiskUpload};
use blixard_engine_state::operation::check_replaceable;
use blixard_engine_state::{
    Command, DiskWrite, DiskWriteStatus, Operation, OperationId, OperationKind, Principal, Vm, VmId, VmReport,
    VolumeId, VolumeReport,
};
use blixard_engine_volumes::{Change, Chunks, Companion, Label, Labelled, Result, VolumeError, VolumeRef};
use blixard_text::{Code, Refusal};
use blixard_util::failpoint;
use blixard_util::supervisor::{RestartPolicy, WeakSupervisor};
use bytes::Bytes;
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
type PendingWrite = (UploadReceiver<Bytes>, oneshot::Sender<Result<()>>);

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
        let has_arrived = vm.is_disk_being_written() && is_here(vm) && !before.is_some_and(is_here);
        if has_arrived { self.spawn(DiskKey::Root(vm.id), None) } else { Ok(()) }
    }

    fn spawn(&self, disk: DiskKey, pending: Option<PendingWrite>) -> Result<()> {
        let weak = Arc::downgrade(&self.volumes);
        let pending = Mutex::new(pending);
        let task = move |stop: CancellationToken| {
            let volumes = weak.upgrade();
            // It is gone if the task is restarted after a panic.
            let pending = pending.lock().take();
            async move {
                match (volumes, disk, pending) {
                    (Some(volumes), DiskKey::Root(vm), pending) => {
                        stop.run_until_cancelled(run(&volumes, vm, pending)).await;
                        stop.run_until_cancelled(volumes.tidy(vm)).await;
                    }
                    (Some(volumes), DiskKey::Named(id), Some(pending)) => {
                        stop.run_until_cancelled(upload_named(&volumes, id, pending)).await;
                        stop.run_until_cancelled(volumes.tidy_named(id)).await;
                    }
                    _ => {}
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

async fn run(volumes: &Volumes, id: VmId, pending: Option<PendingWrite>) {
    let _writer = volumes.lock(id).await;
    let Some((mut data, started)) = pending else {
        if current(volumes, id).is_ok() {
            report_outcome(volumes, id, install_with_retry(volumes, id).await.map_err(write_refusal)).await;
        }
        return;
    };
    let volume = match admit(volumes, id).await.map_err(write_refusal) {
        Ok(volume) => volume,
        Err(refusal) => {
            let _ = started.send(Err(refusal.clone().into()));
            // The log may have admitted it after all.
            if refusal.code == Code::TimedOut {
                report_outcome(volumes, id, Err(refusal)).await;
            }
            return;
        }
    };
    // The writer may have given up. Its upload then ends as interrupted.
    let _ = started.send(Ok(()));
    let outcome = write(volumes, &volume, &mut data).await.map_err(write_refusal);
    if let Err(refusal) = &outcome {
        data.failure().set(refusal.clone());
    }
    drop(data);
    report_outcome(volumes, id, outcome).await;
}

async fn admit(volumes: &Volumes, id: VmId) -> Result<VolumeRef> {
    let (vm, volume) = volumes.for_request(id).await?;
    // Preparing discards what another operation has prepared.
    check_replaceable(&volumes.engine.state(), &vm)?;
    volumes.driver(&volume).prepare(&volume, Change::Replace { id: None, keeps_old: false }).await?;
    let report = VmReport::DiskWrite(DiskWrite::new(DiskWriteStatus::Writing));
    volumes.engine.submit(Principal::Agent, vec![Command::VmReport { vm: id, generation: 0, report }]).await?;
    Ok(volume)
}

/// The VM and its write. Only the holder of the volume's lock starts one on this node, so it is never another write.
fn current(volumes: &Volumes, id: VmId) -> Result<(Arc<Vm>, Operation)> {
    let vm = volumes.vm(id)?;
    match vm.operations.get(OperationKind::WriteDisk).cloned() {
        Some(operation) if vm.disk_node() == Some(volumes.node) => Ok((vm, operation)),
        _ => {
            let reason = vm.operations.disk_write().map(|write| write.error).unwrap_or_default();
            Err(Refusal::again(format!("interrupted: the write has ended: {reason}")).into())
        }
    }
}

async fn write(volumes: &Volumes, volume: &VolumeRef, data: &mut UploadReceiver<Bytes>) -> Result<()> {
    let (vm, operation) = current(volumes, volume.vm)?;
    let disk_bytes = vm.spec.disk_bytes.unwrap_or_default();
    tokio::select! {
        biased;
        cancelled = until_cancelled(volumes, vm.id) => cancelled?,
        uploaded = volumes.driver(volume).upload(volume, operation.id, disk_bytes, chunks(data)) => uploaded?,
    }
    // The state refuses a write to a disk with snapshots, but does not know those that its log has lost.
    if !vm.operations.has(OperationKind::Restore)
        && matches!(volumes.inspect(volume).await?.holding(&vm, volume), Holding::Own(old) if !old.snapshots.is_empty())
    {
        return Err(Refusal::busy("the disk is busy: it has snapshots; start the vm once to list them").into());
    }
    failpoint::reach(&volume.data_dir, "disk-write-prepared").await;
    if let Some(operation) = operation.id {
        volumes.report(&vm, VmReport::Irreversible { operation }).await?;
    }
    failpoint::reach(&volume.data_dir, "disk-write-irreversible").await;
    install_with_retry(volumes, vm.id).await
}

fn chunks(data: &mut UploadReceiver<Bytes>) -> Chunks<'_> {
    stream::try_unfold(data, |data| async move {
        let idle = |_| Refusal::again(format!("interrupted: no data came for {}s", IDLE_TIMEOUT.as_secs()));
        let chunk = tokio::time::timeout(IDLE_TIMEOUT, data.next()).await.map_err(idle)??;
        Ok(chunk.map(|chunk| (chunk, data)))
    })
    .boxed()
}

/// Receives the data of a named volume. Its reconciler installs that once the lock is free.
async fn upload_named(volumes: &Volumes, id: VolumeId, (mut data, started): PendingWrite) {
    let _writer = volumes.lock_named(id).await;
    let admitted = async {
        let volume = volumes.named(id)?;
        let place = volumes.reach_named(&volume).await?;
        // Preparing discards what other work has prepared.
        volumes.confirm_assigned(&place).await?;
        volumes.engine.state().check_volume_replaceable(&volumes.named(id)?)?;
        volumes.driver(&place).prepare(&place, Change::Replace { id: None, keeps_old: false }).await?;
        volumes
            .engine
            .submit(Principal::Agent, vec![Command::VolumeReport { volume: id, report: VolumeReport::Writing }])
            .await?;
        Ok((place, volumes.named(id)?.work.ok_or_else(VolumeError::upload_interrupted)?.id, volume.settings.bytes))
    };
    let (place, work, bytes) = match admitted.await {
        Ok(admitted) => admitted,
        Err(error) => {
            let _ = started.send(Err(error));
            // If the log has admitted it after all, only its empty file shows that it has failed.
            while volumes.engine.sync().await.is_err() {
                tokio::time::sleep(INSTALL_RETRY_DELAY).await;
            }
            return;
        }
    };
    let _ = started.send(Ok(()));
    let uploaded = volumes.driver(&place).upload(&place, Some(OperationId(work)), bytes, chunks(&mut data)).await;
    if let Err(refusal) = uploaded.map_err(write_refusal) {
        data.failure().set(refusal.clone());
        drop(data);
        let _stale = volumes.report_named(id, VolumeReport::Failed { work, reason: refusal.message }).await;
    }
}

/// Ends only with an error.
async fn until_cancelled(volumes: &Volumes, id: VmId) -> Result<()> {
    let mut changes = volumes.engine.coalesced_changes();
    loop {
        changes.mark_seen();
        current(volumes, id)?;
        changes.changed().await.map_err(Refusal::again)?;
    }
}

async fn install_with_retry(volumes: &Volumes, id: VmId) -> Result<()> {
    for _ in 1..INSTALL_ATTEMPTS_MAX {
        match install(volumes, id).await {
            Err(error) if error.is_unfinished() => blixard_util::warn!(vm = %id, %error, "cannot replace its disk yet"),
            result => return result,
        }
        tokio::time::sleep(INSTALL_RETRY_DELAY).await;
    }
    install(volumes, id).await
}

async fn install(volumes: &Volumes, id: VmId) -> Result<()> {
    let (vm, operation) = current(volumes, id)?;
    if operation.id.is_some() && !operation.is_irreversible {
        return Err(VolumeError::upload_interrupted());
    }
    let volume = volumes.reach(&vm).await.map_err(VolumeError::unfinished)?;
    let replace = async {
        let old = volumes.inspect(&volume).await.map_err(VolumeError::unfinished)?;
        // The log knows nothing of a disk that was put here by hand for a VM that has had none.
        let is_known = old.label != Labelled::No || old.was_created;
        let is_replaced = matches!(old.holding(&vm, &volume), Holding::Own(old) if old.snapshots.is_empty());
        let change = Change::Replace { id: operation.id, keeps_old: !(is_known && is_replaced) };
        volumes.driver(&volume).apply(&volume, change, None).await?;
        if !volume.is_shared() {
            volume.set_label(Label::of(&vm)).await.map_err(VolumeError::unfinished)?;
        }
        volume.mark_created().await.map_err(VolumeError::unfinished)
    };
    volumes.as_writer(&volume, replace).await
}

async fn report_outcome(volumes: &Volumes, id: VmId, outcome: std::result::Result<(), Refusal>) {
    let Ok(vm) = volumes.vm(id) else { return };
    let write = match outcome {
        Ok(()) => DiskWrite::new(DiskWriteStatus::Done),
        Err(refusal) => DiskWrite::failed(&refusal.message),
    };
    if let Err(error) = volumes.report(&vm, VmReport::DiskWrite(write)).await {
        blixard_util::warn!(vm = %id, %error, "the outcome of a write to its disk was not recorded");
    }
}

/// The next start gives the file to the VM's uid.
pub(crate) async fn replace_companion(volumes: &Volumes, id: VmId, companion: Companion, store: &[u8]) -> Result<()> {
    let (vm, volume) = volumes.for_request(id).await?;
    volumes.own_created(&vm, &volume).await?;
    volume.set_companion(companion, store.to_vec()).await
}
