//! This node's part of moving a disk to another storage. Each phase starts over after a crash.

use super::actor::VM_RETRY_DELAY;
use super::guest_clock;
use crate::AgentShared;
use crate::follow::for_each_key;
use crate::volumes::launch::var_store;
use crate::volumes::{Occasion, device_name};
use blixard_engine::until;
use blixard_engine_hypervisor::{
    BlockControl, BlockSource, Boot, Device, DeviceKind, Devices, Instance, LaunchSpec, VcpuState,
};
use blixard_engine_state::operation::is_paused_for_move;
use blixard_engine_state::{
    Disk, DiskKey, MovePhase, MoveReport, ObjectKind, OperationKind, State, StorageMove, Vm, VmId, VmReport,
};
use blixard_engine_volumes::ceph::{DISK, UEFI_VARS};
use blixard_engine_volumes::{
    Access, Change, Companion, Label, Layout, Origin, Result, VolumeError, VolumeRef, read_chunks, upload_parts,
};
use blixard_text::Refusal;
use futures::FutureExt;
use std::sync::Arc;

pub(crate) async fn run(shared: &AgentShared) -> std::result::Result<(), String> {
    let phases = |state: &State| {
        let vms = state.vms.on_node(shared.options.node);
        vms.filter_map(|vm| {
            vm.operations.storage_move().map(|disk| (vm.id, disk.copy, disk.phase == MovePhase::Copying))
        })
        .collect()
    };
    for_each_key(&shared.engine, ObjectKind::Operation, phases, |(vm, copy, is_copying)| {
        run_phase(shared, vm, copy, is_copying).boxed()
    })
    .await
}

async fn run_phase(shared: &AgentShared, id: VmId, copy: u64, is_copying: bool) {
    let volumes = &shared.volumes;
    // The snapshots that plans have kept are removed first.
    until(&shared.engine, || {
        !is_copying
            || volumes
                .vm(id)
                .is_ok_and(|vm| vm.operations.iter().all(|held| held.work.kind() == OperationKind::MoveStorage))
    })
    .await;
    loop {
        let state = shared.engine.state();
        let Some(vm) = state.vms.get(id).cloned() else { return };
        let is_current = |disk: &&StorageMove| disk.copy == copy && is_copying == (disk.phase == MovePhase::Copying);
        let Some(moving) = vm.operations.storage_move().filter(is_current) else { return };
        let Some(disk) = state.disk(DiskKey::of(id, moving.volume)) else { return };
        drop(state);
        let mover = Mover { shared, vm: &vm, moving, device: device_name(disk.key), disk };
        let Err(error) = mover.advance().await else { return };
        blixard_util::warn!(vm = %id, %error, "the move of its disk was interrupted; retrying");
        tokio::time::sleep(VM_RETRY_DELAY).await;
    }
}

struct Mover<'a> {
    shared: &'a AgentShared,
    vm: &'a Vm,
    moving: &'a StorageMove,
    /// As of the same state as the move.
    disk: Disk,
    device: String,
}

impl Mover<'_> {
    async fn advance(&self) -> Result<()> {
        if self.moving.phase == MovePhase::Copying {
            // The report of an earlier attempt may have switched the disk.
            self.confirm().await?;
        } else {
            blixard_util::failpoint::reach(&self.shared.options.data_dir, "storage-move-switch").await;
        }
        let instance = self.process().await?;
        let block = instance.as_deref().and_then(Instance::block);
        if let Some(block) = block {
            block
                .end_move(&self.device, (self.moving.phase == MovePhase::Switched).then_some(self.moving.copy))
                .await?;
        }
        let end_pause = self.end_pause(instance.as_deref());
        if self.moving.phase == MovePhase::Switched {
            // The UEFI variables must not wait for a quorum, nor the guest for a storage.
            let (adopted, ended) = futures::future::join(self.adopt_target(instance.as_deref()), end_pause).await;
            adopted.and(ended)?;
        } else {
            end_pause.await?;
        }
        let report = match self.moving.phase {
            MovePhase::Copying => self.copy(block).await.unwrap_or_else(|error| MoveReport::Failed(error.to_string())),
            MovePhase::Switched => self.delete_unused(&self.moving.from).await?,
            MovePhase::Failed(_) => self.delete_unused(&self.moving.to).await?,
        };
        blixard_util::failpoint::reach(&self.shared.options.data_dir, "storage-move-report").await;
        self.report(report).await
    }

    async fn report(&self, report: MoveReport) -> Result<()> {
        self.shared.volumes.report(self.vm, VmReport::StorageMove { copy: self.moving.copy, report }).await
    }

    /// If an earlier daemon has paused the guest, the VM's actor resumes it after this report.
    async fn end_pause(&self, instance: Option<&dyn Instance>) -> Result<()> {
        let current = self.shared.volumes.vm(self.vm.id)?;
        let was_paused = is_paused_for_move(&current);
        if was_paused {
            self.report(MoveReport::Paused(false)).await?;
        }
        // A move that began before rules 26 has no record of its pause.
        if (was_paused || self.moving.phase == MovePhase::Switched)
            && self.vm.power.run().has_any_agent()
            && let Some(instance) = instance
            && instance.vcpu_state().await == Ok(VcpuState::Running)
        {
            guest_clock::set(&self.shared.engine, self.vm.id, instance).await;
        }
        Ok(())
    }

    /// Checks that the cluster is still in this phase, and expects it of this node.
    async fn confirm(&self) -> Result<()> {
        self.shared.engine.sync().await?;
        let vm = self.shared.volumes.vm(self.vm.id)?;
        let is_same = |now: &StorageMove| now.copy == self.moving.copy && now.phase == self.moving.phase;
        if vm.operations.storage_move().is_some_and(is_same) && vm.power.is_on(self.shared.options.node) {
            return Ok(());
        }
        Err(Refusal::stale("the move has gone on").into())
    }

    /// The launch of the process that the move began with, while that may exist.
    fn machine(&self) -> Result<Option<LaunchSpec>> {
        let machine = self.shared.records.read(self.vm.id.0)?.map(|record| record.machine);
        Ok(machine.filter(|machine| self.moving.is_live && machine.generation == self.moving.generation))
    }

    async fn process(&self) -> Result<Option<Arc<dyn Instance>>> {
        if self.machine()?.is_none() {
            return Ok(None);
        }
        let adopted = tokio::time::timeout(VM_RETRY_DELAY, self.shared.instances.wait_for(self.vm.id)).await;
        let instance = adopted.map_err(|_| Refusal::again("the process of its VM does not respond yet"))?;
        // The next generation may have started meanwhile.
        Ok(self.machine()?.map(|_| instance))
    }

    /// The disk's place on a storage.
    async fn reach(&self, storage: &Option<Arc<str>>) -> Result<VolumeRef> {
        let place = self.shared.volumes.locate_on(&self.disk, storage.as_ref())?;
        place.reach().await.map(|()| place)
    }

    async fn copy(&self, block: Option<&dyn BlockControl>) -> Result<MoveReport> {
        let volumes = &self.shared.volumes;
        let source = self.reach(&self.moving.from).await?;
        let target = self.reach(&self.moving.to).await?;
        let layout = volumes.own(&self.disk, &source).await?;
        if layout.as_ref().is_some_and(|layout| !layout.snapshots.is_empty()) {
            return Err(Refusal::busy("it has snapshots; remove them first").into());
        }
        let copy = async {
            volumes.carry_out(&target, Some(&self.disk), Occasion::MoveStorage).await?;
            target.set_label(Label::of(&self.disk).for_copy(self.moving.copy)).await?;
            let uses_image = match (layout, block) {
                (None, _) => true,
                (Some(layout), Some(block)) => self.mirror(&source, &target, &layout, block).await?,
                (Some(layout), None) => self.copy_stopped(&source, &target, &layout).await.map(|()| false)?,
            };
            Ok(MoveReport::Copied { uses_image })
        };
        volumes.as_writer(&target, copy).await
    }

    /// Returns whether the target uses the image. QEMU does not see the image under a disk in Ceph, and so copies it.
    async fn mirror(
        &self,
        source: &VolumeRef,
        target: &VolumeRef,
        layout: &Layout,
        block: &dyn BlockControl,
    ) -> Result<bool> {
        let volumes = &self.shared.volumes;
        let uses_image = layout.uses_image && source.namespace().is_none();
        volumes.verify_image(&self.disk, source, layout).await?;
        let empty = VolumeRef { image: target.image.clone().filter(|_| uses_image), ..target.clone() };
        volumes.driver(target).create(&empty, Origin::Image { bytes: layout.disk_bytes }).await?;
        copy_companions(source, target).await?;
        block.open_target(&self.device, self.moving.copy, &self.device_on(target).await?.1).await?;
        volumes.admit_writer(self.vm, &[(target, DISK)]).await?;
        block.mirror(&self.device, self.moving.copy).await?;
        // The report comes first: a dead daemon could not explain the pause, and without a quorum the guest runs on.
        self.report(MoveReport::Paused(true)).await?;
        block.prepare_switch().await?;
        Ok(uses_image)
    }

    async fn copy_stopped(&self, source: &VolumeRef, target: &VolumeRef, layout: &Layout) -> Result<()> {
        let volumes = &self.shared.volumes;
        let _slot = volumes.reader_slot().await;
        volumes.verify_image(&self.disk, source, layout).await?;
        let exported = volumes.driver(source).export(source, None).await?;
        let (reader, _) = exported.ok_or_else(|| Refusal::invalid("a simulated disk cannot be moved"))?;
        let driver = volumes.driver(target);
        let replace = Change::Replace { id: None, keeps_old: false };
        driver.prepare(target, replace).await?;
        driver.upload(target, None, layout.disk_bytes, upload_parts(read_chunks(reader))).await?;
        driver.apply(target, replace, None).await?;
        copy_companions(source, target).await
    }

    /// The process's device as it is with its data on the target, and that data.
    async fn device_on(&self, target: &VolumeRef) -> Result<(Device, BlockSource)> {
        let gone = || VolumeError::from(Refusal::again("the VM's process does not have the disk"));
        let devices = self.machine()?.ok_or_else(gone)?.devices;
        let mut device = devices.get(&self.device).ok_or_else(gone)?.clone();
        if let DeviceKind::Disk(source) | DeviceKind::Volume { source, .. } = &mut device.kind {
            *source = self.shared.volumes.driver(target).activate(target, Access::Incoming).await?;
        }
        let tuned = self
            .shared
            .hypervisor
            .tune(Devices { list: vec![device], ..devices })
            .await?
            .list
            .pop()
            .ok_or_else(gone)?;
        let source = tuned.source().ok_or_else(gone)?.clone();
        Ok((tuned, source))
    }

    /// Confirms the new copy, and brings the UEFI variables and the record of a running VM along.
    async fn adopt_target(&self, instance: Option<&dyn Instance>) -> Result<()> {
        let target = self.reach(&self.moving.to).await?;
        target.set_label(Label::of(&self.disk)).await?;
        let Some((block, hot_plug)) = instance.and_then(|instance| instance.block().zip(instance.hot_plug())) else {
            return Ok(());
        };
        let (device, source) = self.device_on(&target).await?;
        hot_plug.open(&device).await?;
        let has_vars = self
            .machine()?
            .is_some_and(|machine| machine.boot.firmware().is_some_and(|firmware| firmware.uefi_vars.is_some()));
        let vars = (has_vars && self.moving.volume.is_none()).then(|| var_store(&target, &source));
        if let Some(vars) = &vars {
            block.move_uefi_vars(self.moving.copy, vars).await?;
            self.shared.volumes.admit_writer(self.vm, &[(&target, UEFI_VARS)]).await?;
        }
        let record = self.shared.records.read(self.vm.id.0)?;
        let Some(mut record) = record.filter(|record| record.machine.generation == self.moving.generation) else {
            return Ok(());
        };
        record
            .machine
            .devices
            .list
            .iter_mut()
            .filter(|old| old.name == device.name)
            .for_each(|old| *old = device.clone());
        if let (Boot::Firmware { firmware }, Some(vars)) = (&mut record.machine.boot, vars) {
            firmware.uefi_vars = Some(vars);
        }
        Ok(self.shared.records.write(&record)?)
    }

    /// A storage that has failed must not keep the VM busy, so a copy that cannot be deleted is left as a leak.
    async fn delete_unused(&self, storage: &Option<Arc<str>>) -> Result<MoveReport> {
        self.confirm().await?;
        let volumes = &self.shared.volumes;
        let deleted = async {
            let place = self.reach(storage).await?;
            volumes.as_writer(&place, volumes.carry_out(&place, Some(&self.disk), Occasion::MoveStorage)).await
        };
        if let Err(error) = deleted.await {
            blixard_util::warn!(vm = %self.vm.id, %error, "cannot delete the unused copy of its disk");
        }
        Ok(MoveReport::Cleaned)
    }
}

async fn copy_companions(source: &VolumeRef, target: &VolumeRef) -> Result<()> {
    for companion in Companion::ALL {
        target.set_companion(companion, source.companion(companion).await?).await?;
    }
    target.mark_created().await
}
