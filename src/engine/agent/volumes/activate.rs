//! A volume's part of a start: it is created or checked, and the log learns how it differs from the records.

use super::search::found_snapshots;
use super::{Holding, LocalCopy, Volumes, damaged_snapshots, ready_snapshots};
use blixard_engine_hypervisor::{BlockSource, HypervisorError};
use blixard_engine_state::rules::RULES_VOLUMES;
use blixard_engine_state::{Contents, Vm, VmReport};
use blixard_engine_volumes::{Access, Companion, Label, Labelled, Layout, Origin, Result, VolumeError, VolumeRef};

impl Volumes {
    /// Readies the volume for a new process. That of an incoming VM exists, and stays unchanged.
    pub(crate) async fn activate(
        &self,
        vm: &Vm,
        is_incoming: bool,
    ) -> std::result::Result<BlockSource, HypervisorError> {
        self.try_activate(vm, is_incoming).await.map_err(start_error)
    }

    async fn try_activate(&self, vm: &Vm, is_incoming: bool) -> Result<BlockSource> {
        let volume = self.reach(vm).await?;
        if let Some((storage, _)) = &volume.shared {
            storage.check_usable(volume.owner.is_some()).await?;
        }
        if is_incoming {
            return self.driver(&volume).activate(&volume, Access::Incoming).await;
        }
        let _writer = self.lock(vm.id).await;
        self.check_assigned(&volume)?;
        self.fence(&volume).await?;
        let bytes = vm.spec.disk_bytes.unwrap_or_default();
        let copy = self.inspect(&volume).await?;
        match copy.holding(vm, &volume) {
            Holding::Gone(reason) => return Err(self.report_missing(vm, &volume, reason).await?),
            Holding::Own(layout) => {
                self.reconcile_snapshots(vm, layout).await?;
                self.claim(vm, &volume, &copy).await?;
                self.driver(&volume).adopt(&volume, ready_snapshots(vm).collect()).await?;
            }
            Holding::NotCreated | Holding::Foreign(_) => {
                self.claim(vm, &volume, &copy).await?;
                self.driver(&volume).create(&volume, Origin::Image { bytes }).await?;
            }
        }
        // The target of its last migration may have been lost before it got to this.
        if volume.shared.is_some() {
            volume.confirm_tpm(vm.run.migration_epoch).await?;
        }
        self.discard(&volume).await?;
        let source = self.driver(&volume).activate(&volume, Access::Exclusive { bytes }).await?;
        volume.mark_created().await.map(|()| source)
    }

    /// Labels the place as this VM's. Any other volume there is set aside first.
    pub(crate) async fn claim(&self, vm: &Vm, volume: &VolumeRef, copy: &LocalCopy) -> Result<()> {
        if !copy.is_of(vm) {
            self.driver(volume).set_aside(volume).await?;
        }
        // On shared storage, only the label tells a blank volume from the one that was given up.
        let needs_label = !volume.is_shared() || vm.volume.contents == Contents::Blank;
        if needs_label && copy.label != Labelled::As(Label::of(vm)) {
            volume.set_label(Label::of(vm)).await?;
        }
        Ok(())
    }

    /// Returns the error of the start.
    async fn report_missing(&self, vm: &Vm, volume: &VolumeRef, reason: String) -> Result<VolumeError> {
        if self.engine.state().rules() < RULES_VOLUMES {
            return Ok(VolumeError::Missing(format!(
                "{reason}; restore it, then start the vm; if it is lost, remove {} first, and the next start creates \
                 an empty disk",
                volume.marker().display()
            )));
        }
        // The storage may have been unmounted since it was checked.
        volume.reach().await?;
        self.report(vm, VmReport::VolumeMissing { reason: reason.clone() }).await?;
        Ok(VolumeError::Missing(reason))
    }

    async fn reconcile_snapshots(&self, vm: &Vm, layout: Layout) -> Result<()> {
        let snapshots = found_snapshots(vm, layout.snapshots);
        if self.engine.state().rules() < RULES_VOLUMES {
            let lost = ready_snapshots(vm).find(|id| snapshots.iter().all(|found| found.id != *id));
            let missing =
                |id| VolumeError::Missing(format!("the layer of snapshot {id} is missing: restore that file"));
            return lost.map(missing).map_or(Ok(()), Err);
        }
        let damaged = damaged_snapshots(vm);
        let recorded = vm.volume.snapshots.iter().map(|snapshot| (snapshot.id, damaged.contains(&snapshot.id)));
        if !vm.operations.is_empty() || recorded.eq(snapshots.iter().map(|found| (found.id, found.is_damaged))) {
            return Ok(());
        }
        self.report(vm, VmReport::SnapshotsFound { snapshots }).await
    }

    /// The machine type of the VM's first start, so that a QEMU upgrade does not change its virtual hardware.
    pub(crate) async fn pin_machine_type(&self, vm: &Vm, newest: String) -> Result<String> {
        let volume = self.locate(vm)?;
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
