//! Reading volumes and their snapshots, and keeping readers apart from the merges that change frozen layers.

use super::{Volumes, ready_snapshots};
use blixard_engine::ChunkReader;
use blixard_engine_state::{DiskJob, SnapshotId, Vm, VmId};
use blixard_engine_volumes::{Companion, Layout, Reader, Result, Transfer, VolumeError, VolumeRef};
use blixard_text::Refusal;
use std::sync::Arc;
use tokio::sync::{OwnedRwLockReadGuard, OwnedSemaphorePermit};

/// The most volumes that can be read from this node concurrently.
pub(super) const READERS_MAX: usize = 4;

impl Volumes {
    pub(crate) fn try_reader_slot(&self) -> Result<OwnedSemaphorePermit> {
        let message = format!("interrupted: {READERS_MAX} disks are already being read from this node; try again");
        Ok(self.reader_slots.clone().try_acquire_owned().map_err(|_full| Refusal::again(message))?)
    }

    pub(crate) async fn reader_slot(&self) -> Option<OwnedSemaphorePermit> {
        self.reader_slots.clone().acquire_owned().await.ok()
    }

    /// Waits until the snapshot is taken, and no older one is being removed. Its layers, or with None all,
    /// then stay unchanged until the guard is dropped. The guard holds the number of merges so far.
    ///
    /// The log tells whether a merge is running, because it goes on in QEMU while no task attends to it.
    pub(crate) async fn pin(&self, id: VmId, at: Option<SnapshotId>) -> Result<(Arc<Vm>, OwnedRwLockReadGuard<u64>)> {
        let mut changes = self.engine.coalesced_changes();
        loop {
            let guard = self.merge_counts.of(id).read_owned().await;
            changes.mark_seen();
            let vm = self.vm(id)?;
            let is_being_taken = at.is_some_and(|at| vm.operations.disk_job() == Some(DiskJob::Take(at)));
            if !is_being_taken && at.is_some_and(|at| ready_snapshots(&vm).all(|ready| ready != at)) {
                return Err(Refusal::not_found("the snapshot was not found: it has failed or been removed").into());
            }
            if !is_being_taken
                && !matches!(vm.operations.disk_job(), Some(DiskJob::Remove(removed)) if at.is_none_or(|at| removed < at))
            {
                return Ok((vm, guard));
            }
            drop(guard);
            changes.changed().await.map_err(Refusal::again)?;
        }
    }

    /// Waits for the readers that were admitted before a removal.
    pub(crate) async fn begin_merge(&self, id: VmId) {
        *self.merge_counts.of(id).write().await += 1;
    }

    /// Checks the image under a volume before its bytes are copied. A damaged one is fetched again.
    pub(crate) async fn verify_image(&self, vm: &Vm, volume: &VolumeRef, layout: &Layout) -> Result<()> {
        let Some((image, _)) = volume.image.as_ref().filter(|_| layout.uses_image && volume.ceph.is_none()) else {
            return Ok(());
        };
        let name = &vm.spec.image;
        if self.images.verify(name, &image.sha256).await? {
            return Ok(());
        }
        let message = format!("interrupted: this node's copy of the image '{name}' is damaged; see its status");
        Err(Refusal::again(message).into())
    }

    /// Streams a snapshot or the whole disk as an image file. None for a data disk that has no data.
    pub(crate) async fn export(&self, id: VmId, at: Option<SnapshotId>) -> Result<Option<ChunkReader>> {
        let (vm, volume) = self.for_request(id).await?;
        let slot = self.try_reader_slot()?;
        let busy = |reason: &str| Refusal::busy(format!("the disk of vm {id} is busy: it is {reason}")).into();
        vm.check_not_failed_clone()?;
        if let Some(job) = vm.disk_job_text().filter(|_| at.is_none()) {
            return Err(busy(&format!("{job}; wait for that")));
        }
        let (vm, _pinned) = self.pin(id, at).await?;
        let Some(layout) = self.own(&vm, &volume).await? else {
            return if vm.boot.is_some() { Err(busy("created at the first start")) } else { Ok(None) };
        };
        self.verify_image(&vm, &volume, &layout).await?;
        let exported = self.driver(&volume).export(&volume, at).await;
        // The pin does not hold back a merge on another node.
        self.confirm_assigned(&volume).await?;
        Ok(exported?.map(|(reader, length)| stream(slot, reader).with_length(length)))
    }

    /// Streams a volume to the node that its VM moves to. None if it was never created.
    pub(crate) async fn read_for_move(&self, id: VmId) -> Result<Option<ChunkReader>> {
        let (vm, volume) = self.for_request(id).await?;
        if vm.disk_node() != Some(self.node) {
            return Err(Refusal::again(format!("interrupted: the disk of vm {id} is not on this node")).into());
        }
        let slot = self.try_reader_slot()?;
        if self.own(&vm, &volume).await?.is_none() {
            return Ok(None);
        }
        Ok(Some(stream(slot, self.driver(&volume).send(&volume, Transfer::Move).await?)))
    }

    /// Empty if the VM has none.
    pub(crate) async fn companion(&self, id: VmId, companion: Companion) -> Result<Vec<u8>> {
        let (vm, volume) = self.for_request(id).await?;
        let store = volume.companion(companion).await?;
        // The store belongs with the disk, which may be another VM's.
        Ok(if store.is_empty() || self.own(&vm, &volume).await?.is_some() { store } else { Vec::new() })
    }

    /// The answer to a user whose read has failed.
    pub(crate) fn read_refusal(&self, id: VmId, error: VolumeError) -> Refusal {
        let unreadable = |reason: String| Refusal::fault(format!("the disk of vm {id} cannot be read: {reason}"));
        match (error, self.vm(id)) {
            (VolumeError::Refused(refusal), _) => refusal,
            (VolumeError::NoSpace, _) => Refusal::no_space(format!(
                "no capacity: exporting the disk of vm {id} needs free space for a full copy on its node"
            )),
            (VolumeError::NoImage, Ok(vm)) => {
                let name = &vm.spec.image;
                match self.engine.state().images.named(name).and_then(|image| image.failure()) {
                    Some(reason) => unreadable(format!("its image '{name}' has failed: {reason}")),
                    None => Refusal::again(format!("busy: this node is still fetching the image '{name}'")),
                }
            }
            (error, _) => unreadable(error.to_string()),
        }
    }
}

pub(super) fn stream(slot: OwnedSemaphorePermit, mut reader: Reader) -> ChunkReader {
    ChunkReader::spawn(slot, move |out| std::io::copy(&mut reader, out).map(drop))
}
