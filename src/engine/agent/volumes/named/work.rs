//! The work of a named volume: creating, fetching and replacing it, and merging a layer. Each can be repeated.

use super::former::{hand_over, take_over};
use crate::instances::Instances;
use crate::operations::transfer::{self, OpenRemoteDisk};
use crate::operations::{clone, write_disk};
use crate::record::VmRecords;
use crate::volumes::{Occasion, Volumes, device_name};
use blixard_engine::storage::blobs;
use blixard_engine::until;
use blixard_engine_hypervisor::Instance;
use blixard_engine_state::volume::named::{VolumeOrigin, VolumeState, VolumeTask, VolumeWork};
use blixard_engine_state::{ActualState, Disk, DiskKey, SnapshotId, VolumeId, VolumeReport};
use blixard_engine_volumes::{Change, LiveDisk, Origin, Result, VolumeError, VolumeRef};
use blixard_text::Refusal;
use blixard_util::failpoint;
use futures::FutureExt;
use std::sync::Arc;
use tokio_util::sync::CancellationToken;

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
            matches!(vm.power.actual(), ActualState::Starting | ActualState::Stopping)
                && vm.power.is_on(self.volumes.node)
                && self.instances.get(vm.id).is_none()
        })
    }

    async fn try_advance(&self, id: VolumeId, work: &VolumeWork) -> Result<()> {
        let volumes = &self.volumes;
        // An upload holds the lock until it has ended.
        let _writer = volumes.lock(DiskKey::Named(id)).await;
        if self.work_of(id).as_ref() != Some(work) {
            return Ok(());
        }
        let disk = volumes.disk(DiskKey::Named(id))?;
        let place = volumes.reach(&disk).await?;
        let instance = self.process_with(&disk)?;
        let step = self.step(&disk, &place, work, instance.as_deref()).boxed();
        let report = match volumes.attempt(&place, instance.is_some(), step).await {
            Err(error) if !error.is_unfinished() => VolumeReport::Failed { work: work.id, reason: error.to_string() },
            report => report?,
        };
        failpoint::reach(&place.data_dir, "volume-report").await;
        volumes.report_volume(id, report).await
    }

    /// The process that has the volume open. Fails while one may exist that has not been adopted.
    fn process_with(&self, disk: &Disk) -> Result<Option<Arc<dyn Instance>>> {
        let Some(vm) = disk.vm else { return Ok(None) };
        if self.records.read(vm.0)?.is_none_or(|record| record.machine.devices.get(&device_name(disk.key)).is_none()) {
            return Ok(None);
        }
        Ok(Some(self.instances.get(vm).ok_or_else(|| Refusal::again("the process of its VM does not respond yet"))?))
    }

    async fn step(
        &self,
        disk: &Disk,
        place: &VolumeRef,
        work: &VolumeWork,
        instance: Option<&dyn Instance>,
    ) -> Result<VolumeReport> {
        let volumes = &self.volumes;
        let mut stored_bytes = 0;
        match work.task {
            VolumeTask::Create(VolumeOrigin::Empty) => {
                volumes.claim(disk, place, Occasion::Create).await?;
                volumes.driver(place).create(place, Origin::Image { bytes: disk.bytes.unwrap_or_default() }).await?;
            }
            VolumeTask::Create(VolumeOrigin::Image(ref name)) => self.copy_image(disk, place, name).await?,
            VolumeTask::Create(VolumeOrigin::Snapshot { vm, snapshot, volume }) => {
                stored_bytes = clone::run(volumes, disk, place, clone::Source { vm, snapshot, volume }).await?;
            }
            VolumeTask::Create(VolumeOrigin::Former(ref former)) => {
                let layers = take_over(volumes, &self.records, disk, place, former).await?;
                return Ok(VolumeReport::Kept { work: work.id, layers });
            }
            VolumeTask::HandOver(vm) => {
                let layers = hand_over(volumes, disk, place, vm).await?;
                return Ok(VolumeReport::Kept { work: work.id, layers });
            }
            VolumeTask::Move { .. } => {
                transfer::fetch(volumes, disk, work.id, &self.open_remote_disk)
                    .await
                    .map_err(VolumeError::unfinished)?;
            }
            VolumeTask::Write => write_disk::install(volumes, disk.key).await?,
            VolumeTask::Merge { layer, is_prepared: false } => {
                volumes.own_created(disk).await?;
                volumes.driver(place).prepare(place, Change::Remove { id: layer, may_damage: true }).await?;
                return Ok(VolumeReport::Prepared { work: work.id });
            }
            VolumeTask::Merge { layer, is_prepared: true } => {
                stored_bytes = self.merge(disk, place, layer, instance).await?
            }
        }
        Ok(VolumeReport::Done { work: work.id, stored_bytes })
    }

    async fn copy_image(&self, disk: &Disk, place: &VolumeRef, name: &str) -> Result<()> {
        let volumes = &self.volumes;
        let _slot = volumes.reader_slot().await;
        let image = volumes.engine.state().images.named(name).and_then(|image| image.disk.clone());
        let image = image.ok_or_else(|| Refusal::not_found(format!("its image '{name}' was deleted")))?;
        if !volumes.images.verify(name, &image.sha256).await? {
            return Err(Refusal::again(format!("this node's copy of the image '{name}' is damaged")).into());
        }
        volumes.claim(disk, place, Occasion::Create).await?;
        let path = blobs::path(&volumes.data_dir, &image.sha256);
        let with_image = VolumeRef { image: Some((Arc::new(image), path)), ..place.clone() };
        volumes.driver(place).create(&with_image, Origin::ImageCopy).await
    }

    async fn merge(
        &self,
        disk: &Disk,
        place: &VolumeRef,
        id: SnapshotId,
        instance: Option<&dyn Instance>,
    ) -> Result<u64> {
        let device = &device_name(disk.key);
        let live = instance.map(|instance| LiveDisk { instance, device });
        if live.is_none() {
            // It may have passed to another VM, and so to another uid.
            self.volumes.own_created(disk).await?;
            self.volumes.fence(place).await?;
        }
        self.volumes.complete(place, Change::Remove { id, may_damage: true }, live, &CancellationToken::new()).await
    }
}
