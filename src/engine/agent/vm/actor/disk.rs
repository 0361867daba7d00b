//! An actor's steps for a VM's disk: fetching it from another node, and growing it while the VM runs.

use super::condition::TRIED_AGAIN;
use super::{Actor, in_time};
use crate::engine::agent::vm::disk;
use crate::engine::hypervisor::HypervisorError;
use crate::engine::state::{Actual, DiskMove, Vm, VmReport};
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// The first pause before another try, and the longest: the other node may not have heard yet that it is to give the disk.
const AGAIN_AFTER: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(30));

impl Actor {
    /// Brings the disk here, for as long as it is wanted.
    pub(super) async fn fetch_disk(&mut self, vm: &Vm, stop: &CancellationToken) -> Result<(), String> {
        let Some(wanted) = vm.disk_move else { return Ok(()) };
        let is_over =
            |vm: &Vm| vm.disk_move != Some(wanted) || matches!(vm.actual, Actual::Stopping | Actual::Deleting);
        tokio::select! {
            () = stop.cancelled() => return Ok(()),
            () = self.becomes(is_over) => return Ok(()),
            fetched = self.until_fetched(vm, wanted) => fetched?,
        }
        // It may have been started anew meanwhile.
        let generation = self.shared.engine.state().vm(self.id).map_or(vm.generation, |vm| vm.generation);
        self.report(generation, VmReport::DiskHere { copy: wanted.copy }).await?;
        disk::confirm(&self.shared, self.id).map_err(|error| format!("the mark of its disk: {error}"))
    }

    /// Grows the root disk. After a failure it pauses, and the actor decides again.
    pub(super) async fn grow_disk(&mut self, bytes: u64, stop: &CancellationToken) -> Result<(), String> {
        let Some(held) = &self.held else { return Ok(()) };
        let (instance, generation) = (held.instance.clone(), held.generation);
        match in_time(instance.grow_disk(bytes)).await {
            Ok(()) => {
                self.report(generation, VmReport::DiskGrown { bytes }).await?;
                return self.trouble_is_over().await;
            }
            Err(HypervisorError::Gone) => {}
            Err(error) => self.trouble(format!("its disk cannot be grown: {error}{TRIED_AGAIN}")).await?,
        }
        tokio::select! {
            exit = instance.exited() => self.has_ended(exit),
            _is_stopping = self.waits(stop) => {}
        }
        Ok(())
    }

    async fn until_fetched(&self, vm: &Vm, wanted: DiskMove) -> Result<(), String> {
        let (mut pause, longest) = AGAIN_AFTER;
        while let Err(why) = disk::fetch(&self.shared, vm, wanted).await {
            tracing::info!(vm = %self.id, from = %wanted.from, why, "its disk can't be brought here yet");
            if pause >= Duration::from_secs(1) {
                let why = format!(
                    "{why}; it is tried again; to have it run where its disk is, undrain that node, stop the vm, and start it"
                );
                let generation = self.shared.engine.state().vm(self.id).map_or(vm.generation, |vm| vm.generation);
                self.report(generation, VmReport::DiskLate { copy: wanted.copy, why }).await?;
            }
            tokio::time::sleep(pause).await;
            pause = (pause * 2).min(longest);
        }
        Ok(())
    }
}
