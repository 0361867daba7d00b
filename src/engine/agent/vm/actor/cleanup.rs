//! An actor's steps for a VM that has exited, was deleted or has moved.

use super::VmActor;
use super::owned::OwnedVm;
use crate::HOST_RETRY_DELAY;
use crate::record::VmRecord;
use crate::vm::teardown::{RemoveError, SearchScope, kill_processes, release_resources, remove, remove_record};
use blixard_engine_hypervisor::{VmExit, VmProcessId};
use blixard_engine_state::{Vm, VmReport};
use blixard_text::duration;
use blixard_util::mutants::{Mutant, injected};
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// The timeout for terminating a process whose guest has powered off. It is longer than the hypervisor's own timeout.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(20);

/// The error shown for a VM that its node killed although no user asked for a kill.
pub(super) fn kill_message(exit: &VmExit) -> Option<String> {
    match exit {
        VmExit::Fenced => Some("killed by its fence: this node could not renew its lease in time".to_owned()),
        VmExit::GraceExpired { grace_ms } => Some(format!(
            "killed after the grace period of {}: the guest did not power off",
            duration::print(*grace_ms)
        )),
        VmExit::PoweredOff | VmExit::Killed | VmExit::Crashed(_) | VmExit::Unbootable(_) => None,
    }
}

impl VmActor {
    /// Releases the resources of a VM that has exited. The exit status stays in the record until the report commits.
    pub(super) async fn release(
        &mut self,
        vm: &Vm,
        report: Option<VmReport>,
        stop: &CancellationToken,
    ) -> Result<(), String> {
        let mut record = None;
        if let Some(owned) = &self.owned {
            record = Some(owned.instance.record());
            self.save_exit(owned);
            // On timeout, the process is killed below.
            let _ = tokio::time::timeout(DISCARD_TIMEOUT, owned.instance.discard()).await;
        }
        // Do not rely on the hypervisor: a successor must never start while the old process exists.
        if !self.ensure_terminated(record.as_ref(), SearchScope::Known, stop).await? {
            return Ok(());
        }
        blixard_util::debug!(vm = %self.id, step = "QEMU's exit", "done");
        self.shared.instances.remove(self.id);
        release_resources(&self.shared, self.id.0).await;
        blixard_util::debug!(vm = %self.id, step = "release of the cgroup and the tap", "done");
        // After a `restart`, the kill concerns the previous generation and has no report of its own.
        let is_shown = |exit: &VmExit| report.is_some() || matches!(exit, VmExit::GraceExpired { .. });
        let exit = self.known_exit().map(|(_, exit)| exit).filter(|exit| is_shown(exit) && !self.is_elsewhere());
        if let Some(message) = exit.and_then(kill_message) {
            self.set_error(message).await?;
        }
        if let Some(report) = report {
            self.report(vm.power.generation(), report).await?;
        }
        (self.owned, self.unreported_exit) = (None, None);
        remove_record(&self.shared, self.id.0);
        self.log_if_elsewhere();
        Ok(())
    }

    /// Deletes the VM. Removal is reported only when nothing of it is left, because that frees its address for reuse.
    pub(super) async fn remove(&mut self, vm: &Vm, stop: &CancellationToken) -> Result<(), String> {
        let Err(error) = remove(&self.shared, self.id.0).await else {
            return self.report(vm.power.generation(), VmReport::Removed).await;
        };
        match error {
            RemoveError::Process(error) => self.set_kill_error(error).await?,
            other => self.set_error(other.to_string()).await?,
        }
        stop.run_until_cancelled(self.wait_for_host()).await;
        Ok(())
    }

    /// Cleans up a VM that was deleted or moved to another node.
    pub(super) async fn abandon(&mut self, stop: &CancellationToken) -> Result<(), String> {
        if let Some(owned) = self.owned.take() {
            self.shared.instances.remove(self.id);
            if !self.ensure_terminated(Some(&owned.instance.record()), SearchScope::Known, stop).await? {
                return Ok(());
            }
            self.log_if_elsewhere();
        }
        match remove(&self.shared, self.id.0).await {
            // The supervisor retries this. The rest is listed as leftovers.
            Err(error @ RemoveError::Volume(_)) => return Err(error.to_string()),
            Err(error) => blixard_util::warn!(vm = %self.id, %error, "cleanup of a deleted or moved vm failed"),
            Ok(()) => {}
        }
        Ok(())
    }

    /// Kills the VM's processes and waits until none is left. Returns false if cancelled first.
    pub(super) async fn ensure_terminated(
        &self,
        process: Option<&VmProcessId>,
        scope: SearchScope,
        stop: &CancellationToken,
    ) -> Result<bool, String> {
        if injected(Mutant::Successor) {
            return Ok(true);
        }
        let mut reported = false;
        while let Err(error) = kill_processes(&self.shared, self.id.0, process, scope).await {
            reported = true;
            self.set_kill_error(error).await?;
            if stop.run_until_cancelled(self.wait_for_host()).await.is_none() {
                return Ok(false);
            }
        }
        if reported {
            self.clear_condition().await?;
        }
        Ok(true)
    }

    /// Waits before a failed cleanup is retried, but no longer than until a process that survived its kill is gone.
    async fn wait_for_host(&self) {
        let exited = self.shared.leftovers.wait_for_exit(self.id.0, &self.shared.host);
        let _elapsed = tokio::time::timeout(HOST_RETRY_DELAY, exited).await;
    }

    /// Saves the exit status in the record, because it cannot be queried once the process is gone.
    fn save_exit(&self, owned: &OwnedVm) {
        let saved = self.shared.records.read(self.id.0).and_then(|record| match record {
            Some(record) => self.shared.records.write(&VmRecord { exit: owned.exit.as_deref().cloned(), ..record }),
            None => Ok(()),
        });
        if let Err(error) = saved {
            blixard_util::warn!(vm = %self.id, %error, "cannot save the exit status; only reporting it");
        }
    }

    /// Logs the exit of a VM that no longer belongs to this node.
    fn log_if_elsewhere(&self) {
        if self.is_elsewhere() {
            blixard_util::info!(vm = %self.id,
                "the process has exited here; the vm has since moved to another node or been deleted");
        }
    }
}
