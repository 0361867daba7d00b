//! Follows cloud-init in the guest of a disk image, and reports its progress and result. Then applies any change
//! of `ssh-key=`.

use super::{VM_RETRY_DELAY, VmActor};
use crate::AgentShared;
use blixard_engine_hypervisor::{HypervisorError, Instance};
use blixard_engine_state::{CloudInit, CloudInitStatus, Command, Vm, VmId, VmReport};
use blixard_guest::client::GuestClient;
use blixard_guest::cloud_init::{CloudInitProgress, CloudInitWatch};
use blixard_guest::ssh_keys;
use blixard_util::backoff::Backoff;
use blixard_util::task::TaskKind;
use std::sync::Arc;
use std::time::Duration;

static CLOUD_INIT: TaskKind = TaskKind::new("cloud-init");

const RECONNECT_BACKOFF: Backoff = Backoff::new(VM_RETRY_DELAY, Duration::from_secs(60));

impl VmActor {
    /// Starts following cloud-init in the guest's current boot, unless already doing so. A restarted daemon queries the
    /// guest again.
    pub(super) fn follow_cloud_init(&mut self, vm: &Vm) {
        let Some(owned) = &mut self.owned else { return };
        let round = vm.boot.ssh_key_changes().map_or(0, |changes| changes.round);
        if std::mem::replace(&mut owned.ssh_key_round, round) != round {
            owned.follower = None;
        }
        if vm.boot.has_firmware()
            && vm.power.is_guest_ready()
            && owned.generation == vm.power.generation()
            && owned.follower.is_none()
        {
            let (shared, instance) = (self.shared.clone(), owned.instance.clone());
            let follower = CloudInitFollower { shared, instance, vm: vm.id, generation: vm.power.generation() };
            owned.follower = Some(Arc::new(CLOUD_INIT.link(follower.run())));
        }
    }
}

struct CloudInitFollower {
    shared: Arc<AgentShared>,
    instance: Arc<dyn Instance>,
    vm: VmId,
    generation: u64,
}

impl CloudInitFollower {
    async fn run(self) -> Result<(), String> {
        let mut backoff = RECONNECT_BACKOFF;
        while let Err(error) = self.follow().await {
            blixard_util::debug!(vm = %self.vm, error, "lost the guest agent while waiting for cloud-init; retrying");
            tokio::time::sleep(backoff.next_delay()).await;
        }
        Ok(())
    }

    async fn follow(&self) -> Result<(), String> {
        let guest = match self.instance.guest().await {
            Ok(guest) => guest,
            Err(HypervisorError::Gone) => return Ok(()),
            // A simulated VM has no guest.
            Err(HypervisorError::Permanent(_)) => {
                self.report(&CloudInitProgress::Absent).await;
                return self.apply_ssh_keys(None).await;
            }
            Err(error) => return Err(error.to_string()),
        };
        let mut watch = CloudInitWatch::start(&guest).await.map_err(|error| error.to_string())?;
        loop {
            let progress = watch.progress().await.map_err(|error| error.to_string())?;
            self.report(&progress).await;
            if progress != CloudInitProgress::Running {
                return self.apply_ssh_keys(Some(&guest)).await;
            }
        }
    }

    async fn apply_ssh_keys(&self, guest: Option<&GuestClient>) -> Result<(), String> {
        let Some(vm) = self.shared.engine.state().vms.get(self.vm).cloned() else { return Ok(()) };
        let Some(changes) = vm.boot.ssh_key_changes() else { return Ok(()) };
        let applied = match guest {
            Some(guest) => ssh_keys::apply(guest, &vm.spec.ssh_keys, &changes.removed).await,
            None => Ok(()),
        };
        let error = applied.as_ref().err().map(ToString::to_string).unwrap_or_default();
        self.submit(VmReport::SshKeys { round: changes.round, error }).await;
        applied.map_err(|error| error.to_string())
    }

    async fn report(&self, progress: &CloudInitProgress) {
        let report = VmReport::CloudInit(match progress {
            CloudInitProgress::Running => CloudInit::new(CloudInitStatus::Running, "", ""),
            CloudInitProgress::Absent => CloudInit::new(CloudInitStatus::Absent, "", ""),
            CloudInitProgress::Finished { errors, warnings } => {
                let status = if errors.is_empty() { CloudInitStatus::Done } else { CloudInitStatus::Error };
                CloudInit::new(status, &errors.join("; "), &warnings.join("; "))
            }
        });
        self.submit(report).await;
    }

    async fn submit(&self, report: VmReport) {
        let command = Command::VmReport { vm: self.vm, generation: self.generation, report };
        if let Err(refusal) = self.shared.report(command).await {
            blixard_util::debug!(vm = %self.vm, %refusal, "the cloud-init report arrived after its run had ended");
        }
    }
}
