//! The work of a named volume: creating, fetching and replacing it, and merging a layer. Each can be repeated.

use super::{device_name, is_own};
use crate::follow::until;
use crate::instances::Instances;
use crate::operations::transfer::{OpenRemoteDisk, remote_chunks, store};
use crate::record::VmRecords;
use crate::volumes::Volumes;
use blixard_engine::local::vm_disks::DiskKey;
use blixard_engine::storage::blobs;
use blixard_engine_hypervisor::Instance;
use blixard_engine_state::volume::named::{VolumeOrigin, VolumeState, VolumeTask, VolumeWork};
use blixard_engine_state::{ActualState, NamedVolume, OperationId, SnapshotId, VmId, VolumeId, VolumeReport};
use blixard_engine_volumes::{
    Change, Data, Label, Labelled, LiveDisk, Origin, Progress, Result, Transfer, VolumeError, VolumeRef,
};
use blixard_text::Refusal;
use blixard_util::failpoint;
use futures::FutureExt;
use std::sync::Arc;

pub(crate) struct Worker {
    pub(crate) volumes: Arc<Volumes>,
    pub(crate) instances: Instances,
    pub(crate) records: VmRecords,
    pub(crate) open_remote_disk: OpenRemoteDisk,
}

impl Worker {
    /// The volume's work, if this node has to do it.
    pub(super) fn work_of(&self, id: VolumeId) -> Option<VolumeWork> {
        let state = self.volumes.engine.state();
        state.volumes.get(id).filter(|volume| volume.target().or(volume.node) == Some(self.volumes.node))?.work.clone()
    }

    /// Takes the work to its next report. After an error it must run again.
    pub(super) async fn advance(&self, id: VolumeId, work: &VolumeWork) -> Result<()> {
        loop {
            until(&self.volumes.engine, || !self.yields_to_start(id)).await;
            tokio::select! {
                biased;
                () = until(&self.volumes.engine, || self.yields_to_start(id)) => {}
                advanced = self.try_advance(id, work) => return advanced,
            }
        }
    }

    /// True while a merge leaves the volume to a process that may be opening it. It then goes on in that process.
    fn yields_to_start(&self, id: VolumeId) -> bool {
        let state = self.volumes.engine.state();
        let merging = state.volumes.get(id).filter(|volume| volume.state() == VolumeState::Merging);
        merging.and_then(|volume| state.vms.get(volume.vm?)).is_some_and(|vm| {
            matches!(vm.actual, ActualState::Starting | ActualState::Stopping)
                && vm.node == Some(self.volumes.node)
                && self.instances.get(vm.id).is_none()
        })
    }

    async fn try_advance(&self, id: VolumeId, work: &VolumeWork) -> Result<()> {
        let volumes = &self.volumes;
        // An upload holds the lock until its data is complete.
        let _writer = volumes.lock_named(id).await;
        if self.work_of(id).as_ref() != Some(work) {
            return Ok(());
        }
        let volume = volumes.named(id)?;
        let place = volumes.reach_named(&volume).await?;
        let instance = self.process_with(&volume)?;
        let step = self.step(&volume, &place, work, instance.as_deref()).boxed();
        // No other node takes over a guest that runs without a fence, and its I/O must not wait for a lease.
        let stays = instance.is_some() && !volumes.vm(place.vm)?.run.fenced;
        let report = match if stays { step.await } else { volumes.as_writer(&place, step).await } {
            Err(error) if !error.is_unfinished() => {
                // Storage that was unmounted meanwhile looks like missing files.
                place.reach().await?;
                VolumeReport::Failed { work: work.id, reason: error.to_string() }
            }
            report => report?,
        };
        failpoint::reach(&place.data_dir, "volume-report").await;
        volumes.report_named(id, report).await
    }

    /// The process that has the volume open. Fails while one may exist that has not been adopted.
    fn process_with(&self, volume: &NamedVolume) -> Result<Option<Arc<dyn Instance>>> {
        let Some(vm) = volume.vm else { return Ok(None) };
        if self.records.read(vm.0)?.is_none_or(|record| record.machine.devices.get(&device_name(volume.id)).is_none()) {
            return Ok(None);
        }
        Ok(Some(self.instances.get(vm).ok_or_else(|| Refusal::again("the process of its VM does not respond yet"))?))
    }

    async fn step(
        &self,
        volume: &NamedVolume,
        place: &VolumeRef,
        work: &VolumeWork,
        instance: Option<&dyn Instance>,
    ) -> Result<VolumeReport> {
        let mut stored_bytes = 0;
        match work.task {
            VolumeTask::Create(ref origin) => self.create(volume, place, origin).await?,
            VolumeTask::Move { .. } => self.fetch(volume, place, work.id).await.map_err(VolumeError::unfinished)?,
            VolumeTask::Write => self.install(volume, place, work.id).await?,
            VolumeTask::Merge { layer, is_prepared: false } => {
                self.volumes.own_named(volume.id).await?;
                self.volumes.driver(place).prepare(place, Change::Remove { id: layer, may_damage: true }).await?;
                return Ok(VolumeReport::Prepared { work: work.id });
            }
            VolumeTask::Merge { layer, is_prepared: true } => {
                stored_bytes = self.merge(volume, place, layer, instance).await?
            }
        }
        Ok(VolumeReport::Done { work: work.id, stored_bytes })
    }

    async fn create(&self, volume: &NamedVolume, place: &VolumeRef, origin: &VolumeOrigin) -> Result<()> {
        let Volumes { engine, images, data_dir, .. } = &*self.volumes;
        let driver = self.volumes.driver(place);
        let label = Label::of_named(volume);
        if place.marks().await?.0 != Labelled::As(label) {
            driver.set_aside(place).await?;
            place.set_label(label).await?;
        }
        match *origin {
            VolumeOrigin::Empty => driver.create(place, Origin::Image { bytes: volume.settings.bytes }).await,
            VolumeOrigin::Image(ref name) => {
                let _slot = self.volumes.reader_slot().await;
                let disk = engine.state().images.named(name).and_then(|image| image.disk.clone());
                let disk = disk.ok_or_else(|| Refusal::not_found(format!("its image '{name}' was deleted")))?;
                if !images.verify(name, &disk.sha256).await? {
                    return Err(Refusal::again(format!("this node's copy of the image '{name}' is damaged")).into());
                }
                let path = blobs::path(data_dir, &disk.sha256);
                driver
                    .create(&VolumeRef { image: Some((Arc::new(disk), path)), ..place.clone() }, Origin::ImageCopy)
                    .await
            }
            VolumeOrigin::Snapshot { vm, snapshot, volume: source } => self.copy(place, vm, snapshot, source).await,
        }
    }

    async fn copy(&self, place: &VolumeRef, vm: VmId, snapshot: SnapshotId, volume: Option<VolumeId>) -> Result<()> {
        let _slot = self.volumes.reader_slot().await;
        let (vm, _pinned) = self.volumes.pin(vm, Some(snapshot)).await?;
        let source = self.volumes.readable(&vm, volume).await?;
        self.volumes.driver(place).create(place, Origin::Snapshot(&source, snapshot)).await?;
        // The pin does not hold back a merge on another node.
        self.volumes.confirm_assigned(&source).await
    }

    async fn fetch(&self, volume: &NamedVolume, place: &VolumeRef, copy: u64) -> Result<()> {
        let found = self.volumes.inspect(place).await?;
        // A previous run fetched it but did not report it.
        if found.label == Labelled::As(Label::of_named(volume).for_copy(copy)) && matches!(found.data, Data::Whole(_)) {
            return Ok(());
        }
        let absent = || VolumeError::Missing("the other node does not have the volume".to_owned());
        let chunks = remote_chunks(&self.open_remote_disk, volume.node.ok_or_else(absent)?, DiskKey::Named(volume.id));
        let chunks = chunks.await?.ok_or_else(absent)?;
        self.volumes.clear_named_for(volume.id, copy).await?;
        store(&self.volumes, place, Transfer::Move, &[], chunks).await
    }

    /// The files show whether the upload was completed.
    async fn install(&self, volume: &NamedVolume, place: &VolumeRef, work: u64) -> Result<()> {
        let old = self.volumes.inspect(place).await.map_err(VolumeError::unfinished)?;
        let is_replaced = is_own(&old, volume) && matches!(old.data, Data::Whole(old) if old.snapshots.is_empty());
        self.volumes
            .driver(place)
            .apply(place, Change::Replace { id: Some(OperationId(work)), keeps_old: !is_replaced }, None)
            .await?;
        place.set_label(Label::of_named(volume)).await.map_err(VolumeError::unfinished)
    }

    async fn merge(
        &self,
        volume: &NamedVolume,
        place: &VolumeRef,
        id: SnapshotId,
        instance: Option<&dyn Instance>,
    ) -> Result<u64> {
        let device = &device_name(volume.id);
        let live = instance.map(|instance| LiveDisk { instance, device });
        let change = Change::Remove { id, may_damage: true };
        if live.is_none() {
            // It may have passed to another VM, and so to another uid.
            self.volumes.own_named(volume.id).await?;
            self.volumes.fence(place).await?;
        }
        loop {
            match self.volumes.driver(place).apply(place, change, live).await? {
                Progress::Copying => self.volumes.driver(place).copy(place, change, live).await?,
                Progress::Done { stored_bytes, .. } => return Ok(stored_bytes),
            }
        }
    }
}
