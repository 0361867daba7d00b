//! An actor's steps as the source or the target of a live migration.
//!
//! Neither step returns before the log has decided, unless the actor or the process ends. So no other step can resume a
//! guest whose place is still open.

use super::{VmActor, with_timeout};
use crate::vm::migration::incoming::{self, Arrival};
use crate::vm::migration::outgoing;
use crate::vm::teardown::{SearchScope, release};
use blixard_engine_hypervisor::{HypervisorError, Instance};
use blixard_engine_state::{DiskKey, Migration, MigrationReport, Vm, VmReport};
use blixard_util::failpoint;
use blixard_util::mutants::{Mutant, injected};
use futures::FutureExt;
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// How long the source leaves the report of a failure to the target, which knows the reasons of both sides.
const TARGET_REPORT_TIMEOUT: Duration = Duration::from_secs(2);

impl VmActor {
    pub(super) async fn send(&mut self, vm: &Vm, migration: Migration, stop: &CancellationToken) -> Result<(), String> {
        let Some(instance) = self.owned.as_ref().map(|owned| owned.instance.clone()) else { return Ok(()) };
        let (id, shared, mut is_handed_over) = (migration.id, self.shared.clone(), false);
        let failure = tokio::select! {
            biased;
            () = stop.cancelled() => None,
            exit = instance.exited() => {
                // The report of the exit decides the migration.
                self.set_exited(exit);
                shared.migrations.end(self.id);
                return Ok(());
            }
            () = self.until_decided(id) => None,
            reason = outgoing::send(&shared, vm, migration, &*instance, &mut is_handed_over).boxed() => Some(reason),
        };
        if self.is_in_epoch(vm.power.run().migration_epoch) {
            abort(&*instance).await?;
            // This needs no quorum. If it fails, the actor's next step repeats it.
            if !is_handed_over || injected(Mutant::SourceResumesEarly) {
                let _resumed = with_timeout(instance.resume()).await;
            }
        }
        if let Some(reason) = failure
            && tokio::time::timeout(TARGET_REPORT_TIMEOUT, self.until_decided(id)).await.is_err()
        {
            self.report_migration(id, MigrationReport::Failed { reason }).await?;
        }
        self.shared.migrations.end(self.id);
        let running = self.vcpu_state(&*instance).await;
        self.owned.iter_mut().for_each(|owned| owned.running = running);
        Ok(())
    }

    pub(super) async fn receive(
        &mut self,
        vm: &Vm,
        migration: Migration,
        stop: &CancellationToken,
    ) -> Result<(), String> {
        let id = migration.id;
        let received = tokio::select! {
            biased;
            () = stop.cancelled() => None,
            () = self.until_decided(id) => None,
            received = incoming::receive(&self.shared, vm, migration).boxed() => Some(received),
        };
        match received {
            Some(Ok(arrival)) => self.switch_over(id, arrival).await?,
            Some(Err(reason)) => self.report_migration(id, MigrationReport::Failed { reason }).await?,
            None => {}
        }
        self.shared.migrations.end(self.id);
        if self.owned.is_none() {
            let process = self.shared.records.read(self.id.0).ok().flatten().and_then(|record| record.process);
            if self.ensure_terminated(process.as_ref(), SearchScope::Everywhere, stop).await? {
                release(&self.shared, self.id.0).await;
                for volume in self.shared.engine.state().volumes.clone().attached_to(vm) {
                    let disposed = self.shared.volumes.dispose(DiskKey::Named(volume.id), volume.created.0).await;
                    disposed.map_err(|error| format!("cannot remove the copy of volume '{}': {error}", volume.name))?;
                }
            }
        }
        Ok(())
    }

    /// Proposes the switch-over, and takes the VM if the log accepts it.
    async fn switch_over(&mut self, id: u64, arrival: Arrival) -> Result<(), String> {
        let instance = arrival.instance.clone();
        failpoint::reach(&self.shared.options.data_dir, "migration-received").await;
        if injected(Mutant::TargetResumesEarly) {
            let _resumed = instance.resume().await;
        }
        // Until the switch-over, the death of this process costs the guest nothing.
        let report = match with_timeout(instance.vcpu_state()).await {
            Ok(_paused) => MigrationReport::Received { pid: instance.record().pid },
            Err(error) => MigrationReport::Failed { reason: format!("on the target: {error}") },
        };
        self.report_migration(id, report).await?;
        if !self.is_in_epoch(id) {
            return Ok(());
        }
        blixard_util::debug!(vm = %self.id, step = "commit of the switch-over", "done");
        failpoint::reach(&self.shared.options.data_dir, "migration-committed").await;
        if self.should_keep_running(arrival.machine.generation)
            && let Err(error) = with_timeout(instance.resume()).await
        {
            blixard_util::warn!(vm = %self.id, %error, "cannot resume the migrated guest; retrying");
        }
        self.take_ownership(&arrival.machine, instance).await;
        self.confirm_disk().await
    }

    /// Fails a migration that a failed predecessor of this actor had begun. One of a previous run of the daemon was
    /// failed by `NodeUp`.
    pub(super) async fn fail_unfinished_migration(&self) -> Result<(), String> {
        if let Some(id) = self.shared.migrations.unfinished(self.id) {
            let reason = "the VM's task on one of the nodes has failed; see the daemons' logs".to_owned();
            self.report_migration(id, MigrationReport::Failed { reason }).await?;
            self.shared.migrations.end(self.id);
        }
        Ok(())
    }

    /// Is a process of this migration epoch the VM's own, rather than a stale copy?
    pub(super) fn is_in_epoch(&self, epoch: u64) -> bool {
        self.shared.engine.state().vms.get(self.id).is_some_and(|vm| vm.power.run().migration_epoch == epoch)
    }

    async fn until_decided(&self, id: u64) {
        self.wait_until(|vm| !vm.operations.is_in_migration(id)).await;
    }

    /// Submits an outcome. When this returns, the local state has the decision, which may be another one.
    async fn report_migration(&self, id: u64, report: MigrationReport) -> Result<(), String> {
        let pending =
            || self.shared.engine.state().vms.get(self.id).filter(|vm| vm.operations.is_in_migration(id)).cloned();
        while let Some(vm) = pending() {
            self.report(vm.power.generation(), VmReport::Migration { id, report: report.clone() }).await?;
        }
        Ok(())
    }
}

/// On failure the actor restarts, and its adoption tries again.
pub(super) async fn abort(instance: &dyn Instance) -> Result<(), String> {
    match with_timeout(instance.abort_migration()).await {
        Ok(()) | Err(HypervisorError::Gone) => Ok(()),
        Err(error) => Err(format!("cannot abort its migration: {error}")),
    }
}
