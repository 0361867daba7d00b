//! Removes the guest's own records of the shares that a user has given up with `forget-share`.

use super::{VM_RETRY_DELAY, VmActor};
use crate::AgentShared;
use blixard_engine_hypervisor::{HypervisorError, Instance};
use blixard_engine_state::{Command, Vm, VmId, VmReport};
use blixard_guest::script::{self, ScriptError};
use blixard_guest::service::FORGET_SHARE_ARGUMENT;
use blixard_text::Refusal;
use blixard_util::backoff::Backoff;
use blixard_util::task::{LinkedTask, TaskKind};
use std::sync::Arc;
use std::time::Duration;

static FORGET_SHARE: TaskKind = TaskKind::new("forget-share");

const RETRY_BACKOFF: Backoff = Backoff::new(VM_RETRY_DELAY, Duration::from_secs(60));
const SCRIPT_TIMEOUT: Duration = Duration::from_secs(30);
/// The agent's place depends on the kind of image.
const RUN_AGENT: &str = r#"PATH=/.blixard:/run/blixard-guest:$PATH exec blixard-guest "$0" "$1""#;

/// Dropping it cancels the work.
pub(super) struct ShareRemoval {
    path: String,
    pub(super) task: Arc<LinkedTask>,
}

#[derive(Debug, thiserror::Error)]
enum RemovalError {
    #[error(transparent)]
    Hypervisor(#[from] HypervisorError),
    #[error(transparent)]
    Guest(#[from] ScriptError),
    #[error(transparent)]
    Report(#[from] Refusal),
}

impl VmActor {
    /// Works on the first such share. Its report changes the VM, which brings the actor here for the next one.
    pub(super) fn forget_ended_shares(&mut self, vm: &Vm) {
        let Some(owned) = &mut self.owned else { return };
        let takes_commands = vm.power.is_running()
            && vm.power.is_guest_ready()
            && !vm.power.is_preparing_root()
            && owned.generation == vm.power.generation();
        let Some(path) = vm.shares.ended().first().filter(|_| takes_commands) else {
            owned.share_removal = None;
            return;
        };
        if owned.share_removal.as_ref().is_some_and(|removal| removal.path == *path) {
            return;
        }
        let (shared, instance) = (self.shared.clone(), owned.instance.clone());
        let remover = Remover { shared, instance, vm: vm.id, generation: vm.power.generation(), path: path.clone() };
        let task = Arc::new(FORGET_SHARE.link(remover.run()));
        owned.share_removal = Some(Box::new(ShareRemoval { path: path.clone(), task }));
    }
}

struct Remover {
    shared: Arc<AgentShared>,
    instance: Arc<dyn Instance>,
    vm: VmId,
    generation: u64,
    path: String,
}

impl Remover {
    async fn run(self) -> Result<(), String> {
        let mut backoff = RETRY_BACKOFF;
        while let Err(error) = self.attempt().await {
            blixard_util::debug!(vm = %self.vm, %error, "cannot remove the guest's record of a share; retrying");
            tokio::time::sleep(backoff.next_delay()).await;
        }
        Ok(())
    }

    async fn attempt(&self) -> Result<(), RemovalError> {
        match self.instance.guest().await {
            Ok(guest) => {
                let argv = ["/bin/sh", "-c", RUN_AGENT, FORGET_SHARE_ARGUMENT, &self.path];
                match script::run(&guest, &argv, "", SCRIPT_TIMEOUT).await {
                    // The guest refuses if it has no such record, or if the share is mounted. Neither blocks a service.
                    Ok(()) | Err(ScriptError::Script(_)) => {}
                    Err(lost) => return Err(lost.into()),
                }
            }
            // A simulated VM has no guest.
            Err(HypervisorError::Permanent(_)) => {}
            Err(error) => return Err(error.into()),
        }
        let report = VmReport::ShareForgotten { path: self.path.clone(), by_itself: false };
        self.shared.report(Command::VmReport { vm: self.vm, generation: self.generation, report }).await?;
        Ok(())
    }
}
