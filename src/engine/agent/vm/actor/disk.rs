//! An actor's steps for a VM's disk: fetching it from another node, and growing it while the VM runs.

use super::{VmActor, with_timeout};
use crate::operations::retry::Retry;
use crate::operations::transfer;
use blixard_engine::condition::Condition;
use blixard_engine_hypervisor::{HypervisorError, ROOT_DISK};
use blixard_engine_state::{ActualState, DiskKey, DiskMove, Vm, VmReport};
use tokio_util::sync::CancellationToken;

impl VmActor {
    /// Fetches the disk from another node, retrying until it arrives or the move is cancelled.
    pub(super) async fn fetch_disk(&mut self, vm: &Vm, stop: &CancellationToken) -> Result<(), String> {
        let Some(disk_move) = vm.operations.disk_move() else { return Ok(()) };
        let is_cancelled = |vm: &Vm| {
            vm.operations.disk_move() != Some(disk_move)
                || matches!(vm.power.actual(), ActualState::Stopping | ActualState::Deleting)
        };
        tokio::select! {
            () = stop.cancelled() => return Ok(()),
            () = self.wait_until(is_cancelled) => return Ok(()),
            fetched = self.fetch_with_retry(vm, disk_move) => fetched?,
        }
        // The VM may have been restarted meanwhile.
        let generation =
            self.shared.engine.state().vms.get(self.id).map_or(vm.power.generation(), |vm| vm.power.generation());
        self.report(generation, VmReport::DiskHere { copy: disk_move.copy }).await?;
        self.confirm_disk().await
    }

    /// Marks a disk that has arrived as valid, if the log has confirmed it.
    pub(super) async fn confirm_disk(&self) -> Result<(), String> {
        transfer::confirm(&self.shared.volumes, DiskKey::Root(self.id))
            .await
            .map_err(|error| format!("cannot confirm the disk marker: {error}"))
    }

    /// Grows the root disk. After a failure it pauses, and the actor decides again.
    pub(super) async fn grow_disk(&mut self, bytes: u64, stop: &CancellationToken) -> Result<(), String> {
        let Some(owned) = &self.owned else { return Ok(()) };
        let (instance, generation) = (owned.instance.clone(), owned.generation);
        let grown = match instance.block() {
            Some(block) => with_timeout(block.grow(ROOT_DISK, bytes)).await,
            None => Ok(()),
        };
        match grown {
            Ok(()) => {
                self.report(generation, VmReport::DiskGrown { bytes }).await?;
                return self.clear_condition().await;
            }
            Err(HypervisorError::Gone) => {}
            Err(error) => {
                self.set_condition(Condition::GrowFailed { reason: error.to_string() }).await?;
                // A condition is reported only when its text changes, but each caller needs an answer.
                if self.shared.engine.state().calls.has_caller(self.id) {
                    self.report(generation, VmReport::GrowFailed { bytes }).await?;
                }
            }
        }
        tokio::select! {
            exit = instance.exited() => self.set_exited(exit),
            _is_stopping = self.wait_to_retry(stop) => {}
        }
        Ok(())
    }

    async fn fetch_with_retry(&self, vm: &Vm, disk_move: DiskMove) -> Result<(), String> {
        let mut retry = Retry::new();
        let disk = vm.disk();
        // The lock is free between attempts, because a kept volume may have to clear the place first.
        let fetch = || async {
            let _writer = self.shared.volumes.lock(disk.key).await;
            transfer::fetch(&self.shared.volumes, &disk, disk_move.copy, &self.shared.options.open_remote_disk).await
        };
        while let Err(reason) = fetch().await {
            blixard_util::info!(vm = %self.id, from = %disk_move.from, %reason, "disk fetch failed; retrying");
            if let Some(reason) = retry.reason_to_show(&reason) {
                let reason =
                    format!("{reason}; to run the vm where its disk is, undrain that node, then stop and start the vm");
                let generation = self
                    .shared
                    .engine
                    .state()
                    .vms
                    .get(self.id)
                    .map_or(vm.power.generation(), |vm| vm.power.generation());
                self.report(generation, VmReport::DiskLate { copy: disk_move.copy, reason }).await?;
            }
            retry.pause().await;
        }
        Ok(())
    }
}
