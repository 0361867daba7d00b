//! The running VM that has a volume open.

use blixard_engine_hypervisor::{BlockControl, HypervisorError, Instance, VcpuState};
use futures::FutureExt;
use std::time::Duration;

/// How long a guest's file systems stay frozen at most.
const FREEZE_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Clone, Copy)]
pub struct LiveDisk<'a> {
    pub instance: &'a dyn Instance,
    /// The name of the disk in that VM.
    pub device: &'a str,
}

impl<'a> LiveDisk<'a> {
    pub(crate) fn block(self) -> Result<&'a dyn BlockControl, HypervisorError> {
        block_control(self.instance)
    }
}

pub(crate) fn block_control(instance: &dyn Instance) -> Result<&dyn BlockControl, HypervisorError> {
    instance.block().ok_or_else(|| HypervisorError::Permanent("the VM's disk is simulated".to_owned()))
}

/// Returns whether the guest's file systems were frozen throughout `work`. A snapshot without a freeze is still
/// consistent, as after a crash.
pub(crate) async fn while_frozen<E>(
    instance: &dyn Instance,
    work: impl Future<Output = Result<(), E>>,
) -> Result<bool, E> {
    let is_running = matches!(instance.vcpu_state().await, Ok(VcpuState::Running));
    let guest = instance.any_agent().now_or_never().and_then(Result::ok).filter(|_| is_running);
    let Some(guest) = guest else { return work.await.map(|()| false) };
    let (done, was_frozen) = guest.while_frozen(FREEZE_TIMEOUT, work).await;
    let was_frozen = was_frozen.unwrap_or_else(|error| {
        blixard_util::info!(%error, "the guest's file systems were not frozen for a snapshot");
        false
    });
    done.map(|()| was_frozen)
}

/// Has the guest write out its caches, so that its disks are of use without its memory.
pub async fn flush_guest(instance: &dyn Instance) {
    let Ok(_was_flushed) = while_frozen::<std::convert::Infallible>(instance, async { Ok(()) }).await;
}
