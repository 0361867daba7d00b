//! The named volumes that this node can reach. The reconciler does their own work, and a VM's actor includes them in
//! its starts, snapshots and migrations. The log keeps the two apart, and a volume's lock covers their cleanups.

mod dispose;
pub(crate) mod reconciler;
pub(crate) mod work;

use std::sync::Arc;

use super::activate::start_error;
use super::read::stream;
use super::{LocalCopy, Volumes};
use crate::report::report;
use blixard_engine::ChunkReader;
use blixard_engine::local::vm_disks::DiskKey;
use blixard_engine_hypervisor::{BlockSource, HypervisorError};
use blixard_engine_state::{Command, Contents, NamedVolume, SnapshotId, State, Vm, VmId, VolumeId, VolumeReport};
use blixard_engine_volumes::{
    Access, Companion, Data, Label, Labelled, Layout, Result, Transfer, VolumeError, VolumeRef,
};
use blixard_text::Refusal;
use tokio::sync::OwnedMutexGuard;

/// The name of a volume in its VM's process.
pub(crate) fn device_name(id: VolumeId) -> String {
    format!("vol{id}")
}

/// Other clusters may use the same shared storage.
pub(crate) fn shared_name(state: &State, directory_name: &str) -> String {
    format!("{directory_name}-{}", state.cluster().unwrap_or_default())
}

/// The layers that must exist.
pub(crate) fn taken_layers(volume: &NamedVolume) -> impl Iterator<Item = SnapshotId> {
    volume.layers.iter().filter(|layer| layer.vm.is_some() && layer.stored_bytes.is_some()).map(|layer| layer.id)
}

/// The answer to a user whose read has failed.
pub(crate) fn read_refusal(error: VolumeError) -> Refusal {
    match error {
        VolumeError::Refused(refusal) => refusal,
        VolumeError::NoSpace => Refusal::no_space("no capacity: exporting the volume needs free space for a full copy"),
        error => Refusal::fault(format!("the volume cannot be read: {error}")),
    }
}

fn is_own(copy: &LocalCopy, volume: &NamedVolume) -> bool {
    match copy.label {
        _ if !volume.is_local() => true,
        Labelled::No => true,
        Labelled::As(label) => label.matches(Label::of_named(volume), volume.found_as),
        Labelled::Malformed => false,
    }
}

impl Volumes {
    pub(crate) fn named(&self, id: VolumeId) -> Result<NamedVolume> {
        Ok(self.engine.state().volumes.existing(id)?)
    }

    pub(crate) async fn report_named(&self, volume: VolumeId, what: VolumeReport) -> Result<()> {
        Ok(report(&self.engine, &[Command::VolumeReport { volume, report: what }]).await?)
    }

    pub(crate) async fn lock_named(&self, id: VolumeId) -> OwnedMutexGuard<()> {
        self.writer_locks.of(DiskKey::Named(id)).lock_owned().await
    }

    /// A place in the data directory, whose files belong to the uid of this VM.
    fn local_named(&self, id: VolumeId, directory_name: &str, vm: Option<VmId>) -> VolumeRef {
        let io_lock = self.io_locks.of(DiskKey::Named(id));
        VolumeRef { named: Some((id, directory_name.to_owned())), io_lock, ..self.local(vm.unwrap_or(VmId(0))) }
    }

    /// Fails if the volume is on shared storage that is not available.
    pub(crate) async fn reach_named(&self, volume: &NamedVolume) -> Result<VolumeRef> {
        let place = self.locate_named(volume, volume.shared_storage.as_ref())?;
        place.reach().await.map(|()| place)
    }

    pub(crate) fn locate_named(&self, volume: &NamedVolume, storage: Option<&Arc<str>>) -> Result<VolumeRef> {
        let name = volume.directory_name();
        let local = self.local_named(volume.id, &name, volume.vm);
        self.on_storage(
            local,
            storage,
            shared_name(&self.engine.state(), &name),
            &super::ceph::namespace_of_volume(volume),
        )
    }

    /// Checks that this node has the whole volume, and readies it for use.
    pub(crate) async fn own_named(&self, id: VolumeId) -> Result<(VolumeRef, Layout)> {
        let volume = self.named(id)?;
        volume.check_usable()?;
        if volume.node != Some(self.node) {
            let message = format!("interrupted: volume '{}' is not on this node; try again", volume.name);
            return Err(Refusal::again(message).into());
        }
        volume.vm.map_or(Ok(()), |vm| self.check_no_stray_process(vm))?;
        let place = self.reach_named(&volume).await?;
        let copy = self.inspect(&place).await?;
        let reason = match &copy.data {
            Data::Whole(layout) if is_own(&copy, &volume) => {
                self.driver(&place).adopt(&place, taken_layers(&volume).collect()).await?;
                confirm_label(&volume, &place, copy.label).await?;
                return Ok((place, layout.clone()));
            }
            Data::Incomplete(reason) => reason.clone(),
            Data::Whole(_) => format!("{} has another copy of volume '{}'", place.location(), volume.name),
            Data::Absent => format!("volume '{}' is gone from {}", volume.name, place.location()),
        };
        // The storage may have been unmounted since it was checked.
        place.reach().await?;
        Err(VolumeError::Missing(reason))
    }

    /// One of the VM's volumes, or with None its first disk, checked for reading its snapshots.
    pub(crate) async fn readable(&self, vm: &Vm, volume: Option<VolumeId>) -> Result<VolumeRef> {
        if let Some(id) = volume {
            return Ok(self.own_named(id).await?.0);
        }
        let place = self.reach(vm).await?;
        self.verify_image(vm, &place, &self.own_created(vm, &place).await?).await.map(|()| place)
    }

    /// Like [`Volumes::own_named`], for a volume that no process has open. The log learns if it is missing.
    async fn own_unused(&self, id: VolumeId) -> Result<VolumeRef> {
        let owned = self.own_named(id).await;
        if let Err(VolumeError::Missing(reason)) = &owned {
            self.report_named(id, VolumeReport::Missing { reason: reason.clone() }).await?;
        }
        let (place, _) = owned?;
        self.fence(&place).await.map(|()| place)
    }

    /// Readies the volume for a process. That of an incoming VM exists, and stays unchanged.
    pub(crate) async fn activate_named(
        &self,
        id: VolumeId,
        is_incoming: bool,
    ) -> std::result::Result<BlockSource, HypervisorError> {
        let activate = async {
            let volume = self.named(id)?;
            if is_incoming {
                let place = self.reach_named(&volume).await?;
                return self.driver(&place).activate(&place, Access::Incoming).await;
            }
            let _writer = self.lock_named(id).await;
            let place = self.own_unused(id).await?;
            self.record_layers(id, &place).await?;
            if self.named(id)?.work.is_none() {
                self.discard(&place).await?;
            }
            self.driver(&place).activate(&place, Access::Exclusive { bytes: volume.settings.bytes }).await
        };
        activate.await.map_err(start_error)
    }

    /// Keeps the records of the volume's layers beside its data, for a search. The caller holds the volume's lock.
    pub(crate) async fn record_layers(&self, id: VolumeId, place: &VolumeRef) -> Result<()> {
        let records = serde_json::to_vec(&self.named(id)?.layers).map_err(std::io::Error::from)?;
        if place.companion(Companion::Layers).await? == records {
            return Ok(());
        }
        place.set_companion(Companion::Layers, records).await
    }

    /// Streams a volume that no guest uses as an image file.
    pub(crate) async fn export_named(&self, id: VolumeId) -> Result<Option<ChunkReader>> {
        let slot = self.try_reader_slot()?;
        let writer = self.lock_named(id).await;
        self.engine.sync().await?;
        let volume = self.named(id)?;
        volume.check_idle().and_then(|()| self.engine.state().check_volume_unused(&volume))?;
        let place = self.own_unused(id).await?;
        self.as_writer(
            &place,
            self.driver(&place).activate(&place, Access::Exclusive { bytes: volume.settings.bytes }),
        )
        .await?;
        drop(writer);
        let exported = self.driver(&place).export(&place, None).await?;
        Ok(exported.map(|(reader, length)| stream(slot, reader).with_length(length)))
    }

    pub(crate) async fn read_named_for_move(&self, id: VolumeId) -> Result<ChunkReader> {
        let slot = self.try_reader_slot()?;
        let _writer = self.lock_named(id).await;
        let volume = self.named(id)?;
        if volume.target().is_none() || volume.contents != Contents::Present {
            return Err(Refusal::again("interrupted: the volume is not moving").into());
        }
        let place = self.own_unused(id).await?;
        Ok(stream(slot, self.driver(&place).send(&place, Transfer::Move).await?))
    }
}

/// `volume` may be out of date, so a label never goes back here.
async fn confirm_label(volume: &NamedVolume, place: &VolumeRef, found: Labelled) -> Result<()> {
    let is_current = matches!(found, Labelled::As(label) if label.disk >= volume.copy && !label.is_incoming);
    if is_current || !volume.is_local() { Ok(()) } else { place.set_label(Label::of_named(volume)).await }
}
