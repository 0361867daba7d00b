//! A volume's part of a start: it is created or checked, and the log learns how it differs from the records.

use super::search::found_snapshots;
use super::{Holding, Occasion, Volumes};
use blixard_engine_hypervisor::{BlockSource, HypervisorError};
use blixard_engine_state::{Contents, Disk, DiskKey, Vm, VmReport, VolumeReport};
use blixard_engine_volumes::{
    Access, Companion, Label, Labelled, Layout, Origin, Place, Result, VolumeError, VolumeRef,
};

impl Volumes {
    /// Readies one of the VM's disks for a process. That of an incoming VM exists, and stays unchanged.
    pub(crate) async fn activate(
        &self,
        vm: &Vm,
        key: DiskKey,
        is_incoming: bool,
    ) -> std::result::Result<BlockSource, HypervisorError> {
        self.try_activate(vm, key, is_incoming).await.map_err(start_error)
    }

    async fn try_activate(&self, vm: &Vm, key: DiskKey, is_incoming: bool) -> Result<BlockSource> {
        let _writer = self.lock(key).await;
        // A first disk gets the size that its start was planned with.
        let disk = if key.is_root() { vm.disk() } else { self.disk(key)? };
        let volume = self.reach(&disk).await?;
        if let Place::Shared(storage, _) = &volume.place {
            storage.check_usable(volume.owner.is_some()).await?;
        }
        if is_incoming {
            return self.driver(&volume).activate(&volume, Access::Incoming).await;
        }
        self.check_assigned(&volume)?;
        self.check_usable(&disk)?;
        self.fence(&volume).await?;
        let bytes = disk.bytes.unwrap_or_default();
        match self.inspect(&volume).await?.holding(&disk, &volume) {
            Holding::Gone(reason) => return Err(self.report_missing(vm, &volume, reason).await?),
            Holding::Own(layout) => {
                if key.is_root() {
                    self.reconcile_snapshots(vm, &disk, layout).await?;
                }
                self.claim(&disk, &volume, Occasion::Start).await?;
                self.driver(&volume).adopt(&volume, disk.layers.clone()).await?;
            }
            Holding::NotCreated | Holding::Foreign(_) => {
                self.claim(&disk, &volume, Occasion::Start).await?;
                self.driver(&volume).create(&volume, Origin::Image { bytes }).await?;
            }
        }
        self.record_layers(&volume).await?;
        // The target of its last migration may have been lost before it got to this.
        if volume.is_in_shared_directory() {
            volume.confirm_tpm(vm.power.run().migration_epoch).await?;
        }
        self.discard(&volume).await?;
        let source = self.driver(&volume).activate(&volume, Access::Exclusive { bytes }).await?;
        volume.mark_created().await.map(|()| source)
    }

    /// Labels the place as this disk's. Any other volume there is set aside first.
    pub(crate) async fn claim(&self, disk: &Disk, volume: &VolumeRef, occasion: Occasion) -> Result<()> {
        // On shared storage, only the label tells a blank volume from the one that was given up.
        let needs_label = !volume.is_shared() || disk.contents == Contents::Blank || occasion == Occasion::Create;
        self.carry_out(volume, Some(disk), occasion).await?;
        if needs_label && volume.marks().await?.0 != Labelled::As(Label::of(disk)) {
            volume.set_label(Label::of(disk)).await?;
        }
        Ok(())
    }

    /// Keeps the records of a named volume's layers beside its data, for a search. The caller holds its lock.
    pub(crate) async fn record_layers(&self, volume: &VolumeRef) -> Result<()> {
        let DiskKey::Named(id) = volume.key() else { return Ok(()) };
        let records = serde_json::to_vec(&self.named(id)?.layers).map_err(std::io::Error::from)?;
        if volume.companion(Companion::Layers).await? == records {
            return Ok(());
        }
        volume.set_companion(Companion::Layers, records).await
    }

    /// Returns the error of the start.
    async fn report_missing(&self, vm: &Vm, volume: &VolumeRef, reason: String) -> Result<VolumeError> {
        // The storage may have been unmounted since it was checked.
        volume.reach().await?;
        match volume.key() {
            DiskKey::Root(_) => self.report(vm, VmReport::VolumeMissing { reason: reason.clone() }).await?,
            DiskKey::Named(id) => self.report_volume(id, VolumeReport::Missing { reason: reason.clone() }).await?,
        }
        Ok(VolumeError::Missing(reason))
    }

    async fn reconcile_snapshots(&self, vm: &Vm, disk: &Disk, layout: Layout) -> Result<()> {
        let snapshots = found_snapshots(disk, layout.snapshots);
        let damaged = &disk.damaged_layers;
        let recorded = vm.volume.snapshots().iter().map(|snapshot| (snapshot.id, damaged.contains(&snapshot.id)));
        if !vm.operations.is_empty() || recorded.eq(snapshots.iter().map(|found| (found.id, found.is_damaged))) {
            return Ok(());
        }
        self.report(vm, VmReport::SnapshotsFound { snapshots }).await
    }

    /// The machine type of the VM's first start, so that a QEMU upgrade does not change its virtual hardware.
    pub(crate) async fn pin_machine_type(&self, vm: &Vm, newest: String) -> Result<String> {
        let volume = self.locate(&vm.disk())?;
        match String::from_utf8_lossy(&volume.companion(Companion::MachineType).await?).trim() {
            "" => volume.set_companion(Companion::MachineType, format!("{newest}\n").into()).await.map(|()| newest),
            pinned => Ok(pinned.to_owned()),
        }
    }
}

pub(crate) fn start_error(error: VolumeError) -> HypervisorError {
    match error {
        // A retry cannot bring back a missing file.
        VolumeError::Missing(reason) => HypervisorError::Permanent(reason),
        error if error.is_unreachable() => HypervisorError::Transient(error.to_string()),
        error => HypervisorError::Transient(format!("cannot create its disk: {error}; fix that, then start the vm")),
    }
}
