//! Follows cloud-init in the guest of a disk image, and reports its progress and result.

use super::{ASKED_AGAIN_AFTER, Actor};
use crate::engine::agent::Shared;
use crate::engine::hypervisor::{HypervisorError, Instance};
use crate::engine::state::{CloudInit, CloudInitStatus, Command, Vm, VmId, VmReport};
use crate::guest::cloud_init::{Progress, Watch};
use std::sync::Arc;
use tokio_util::task::AbortOnDropHandle;

impl Actor {
    /// Starts following the guest's current boot, unless that has been done. A restarted daemon asks the guest again.
    pub(super) fn follow_cloud_init(&mut self, vm: &Vm) {
        let Some(held) = &mut self.held else { return };
        if vm.boot.is_some() && vm.guest_ready && held.generation == vm.generation && held.cloud_init.is_none() {
            let (shared, instance) = (self.shared.clone(), held.instance.clone());
            let follower = Follower { shared, instance, vm: vm.id, generation: vm.generation };
            held.cloud_init = Some(AbortOnDropHandle::new(tokio::spawn(follower.run())));
        }
    }
}

struct Follower {
    shared: Arc<Shared>,
    instance: Arc<dyn Instance>,
    vm: VmId,
    generation: u64,
}

impl Follower {
    async fn run(self) {
        while let Err(error) = self.follow().await {
            tracing::debug!(vm = %self.vm, error, "lost the guest agent while waiting for cloud-init; retrying");
            tokio::time::sleep(ASKED_AGAIN_AFTER).await;
        }
    }

    async fn follow(&self) -> Result<(), String> {
        let guest = match self.instance.guest().await {
            Ok(guest) => guest,
            Err(HypervisorError::Gone) => return Ok(()),
            // A simulated machine has no guest.
            Err(HypervisorError::Permanent(_)) => {
                self.report(&Progress::Absent).await;
                return Ok(());
            }
            Err(error) => return Err(error.to_string()),
        };
        let mut watch = Watch::start(&guest).await.map_err(|error| error.to_string())?;
        loop {
            let progress = watch.progress().await.map_err(|error| error.to_string())?;
            self.report(&progress).await;
            if progress != Progress::Running {
                return Ok(());
            }
        }
    }

    async fn report(&self, progress: &Progress) {
        let (status, errors) = match progress {
            Progress::Running => (CloudInitStatus::Running, String::new()),
            Progress::Absent => (CloudInitStatus::Absent, String::new()),
            Progress::Finished(errors) if errors.is_empty() => (CloudInitStatus::Done, String::new()),
            Progress::Finished(errors) => (CloudInitStatus::Error, errors.join("; ")),
        };
        let report = VmReport::CloudInit(CloudInit::new(status, &errors));
        let command = Command::VmReport { vm: self.vm, generation: self.generation, report };
        if let Err(refusal) = self.shared.report(command).await {
            tracing::debug!(vm = %self.vm, %refusal, "the cloud-init report came after the end of its run");
        }
    }
}
