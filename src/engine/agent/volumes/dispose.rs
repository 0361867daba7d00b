//! Every removal of a volume or of its temporary files. Data is deleted only if it [is obsolete](is_obsolete).

use super::Volumes;
use super::ownership::is_obsolete;
use blixard_engine::local::vm_disks::DiskKey;
use blixard_engine_host::HostError;
use blixard_engine_state::{ActualState, State, Vm, VmId};
use blixard_engine_volumes::{Data, Label, Labelled, Result, VolumeRef};
use blixard_text::Refusal;
use blixard_util::mutants::{Mutant, injected};
use std::time::Duration;

/// A deletion that takes longer goes on, and is reported as failed until a later attempt finds it done.
const DELETE_TIMEOUT: Duration = Duration::from_secs(60);

impl Volumes {
    /// Follows the deletion of a VM, or its move to another node. Returns true if its directory is no longer needed.
    pub(crate) async fn dispose(&self, id: VmId) -> Result<bool> {
        let _writer = self.lock(id).await;
        if let Some(vm) = self.vm(id).ok().filter(|vm| vm.volume.shared_storage.is_some() && self.deletes(vm)) {
            let volume = self.reach(&vm).await?;
            if !self.inspect(&volume).await?.is_of(&vm) {
                self.driver(&volume).set_aside(&volume).await?;
            }
            self.delete(&volume).await?;
        }
        self.forget_writers(id).await;
        let volume = self.local(id);
        let copy = self.inspect(&volume).await?;
        let has_data = copy.data != Data::Absent || volume.has_files().await?;
        let state = self.engine.state();
        let is_obsolete = is_obsolete(&state, self.node, id, copy.label) || injected(Mutant::DiskLeft);
        // Such a copy must not come to look abandoned as the log grows.
        let is_undecided =
            matches!(copy.label, Labelled::As(label) if label.is_incoming && label.disk.copy > state.seq());
        if self.keeps(&state, id, has_data, is_obsolete || is_undecided) {
            return Ok(false);
        }
        if !is_obsolete {
            self.driver(&volume).set_aside(&volume).await?;
        }
        self.delete(&volume).await.map(|()| true)
    }

    fn deletes(&self, vm: &Vm) -> bool {
        vm.actual == ActualState::Deleting && vm.node == Some(self.node)
    }

    /// True if the directory stays as it is. A copy that is kept is there for a later search.
    fn keeps(&self, state: &State, id: VmId, has_data: bool, must_go: bool) -> bool {
        let here = Some(self.node);
        match state.vms.get(id) {
            // Data must not wait for a future VM with this number.
            None => !has_data && !state.vms.ever_existed(id),
            Some(vm) if self.deletes(vm) => false,
            Some(vm) if vm.node == here || vm.migration_target() == here => true,
            Some(vm) if !vm.has_local_disk() || injected(Mutant::DiskLeft) => false,
            Some(vm) => vm.disk_node().is_none_or(|holder| holder == self.node) || has_data && !must_go,
        }
    }

    /// Makes room for an incoming copy, and labels it. The caller holds the volume's lock.
    pub(crate) async fn clear_for(&self, volume: &VolumeRef, incoming: Label) -> Result<()> {
        let (label, _) = volume.marks().await?;
        if self.vm(volume.vm)?.disk_node().is_none_or(|holder| holder == self.node) {
            return Err(Refusal::stale("its disk is not on another node any more").into());
        }
        if !is_obsolete(&self.engine.state(), self.node, volume.vm, label) {
            self.driver(volume).set_aside(volume).await?;
        }
        self.delete(volume).await?;
        volume.set_label(incoming).await
    }

    pub(super) async fn delete(&self, volume: &VolumeRef) -> Result<()> {
        let timed_out = |_| HostError(format!("timed out after {}s", DELETE_TIMEOUT.as_secs()));
        tokio::time::timeout(DELETE_TIMEOUT, self.driver(volume).delete(volume)).await.map_err(timed_out)?
    }

    /// Frees what was prepared for operations that have ended or can start over. A task that holds the volume's lock
    /// does that itself.
    pub(crate) async fn tidy(&self, id: VmId) {
        let Ok(_writer) = self.writer_locks.of(DiskKey::Root(id)).try_lock_owned() else { return };
        let Some(vm) = self.vm(id).ok().filter(|vm| !needs_prepared(vm)) else { return };
        let discarded = async {
            let volume = self.reach(&vm).await?;
            self.confirm_assigned(&volume).await?;
            self.discard(&volume).await
        };
        if let Err(error) = discarded.await {
            blixard_util::info!(vm = %id, %error, "the temporary files of its disk stay until its next use");
        }
    }

    /// The caller holds the volume's lock.
    pub(super) async fn discard(&self, volume: &VolumeRef) -> Result<()> {
        if self.vm(volume.vm).is_ok_and(|vm| needs_prepared(&vm)) {
            Ok(())
        } else {
            self.driver(volume).discard(volume).await
        }
    }

    /// At startup: removes the temporary files that the previous run left in a VM's directory.
    pub(crate) async fn recover(&self, id: VmId) {
        let volume = self.local(id);
        if let Err(error) = volume.remove_scratch_files().await.and(self.discard(&volume).await) {
            blixard_util::warn!(vm = %id, %error, "cannot remove the temporary files of its disk");
        }
    }
}

fn needs_prepared(vm: &Vm) -> bool {
    let job = vm.operations.disk_job().and_then(|job| vm.operations.get(job.kind()));
    vm.is_disk_being_written() || job.is_some_and(|job| job.is_irreversible)
}
