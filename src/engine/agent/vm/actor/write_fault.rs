//! An actor's steps for a guest that the hypervisor has paused because the host refused a write.

use super::{VmActor, with_timeout};
use blixard_engine_hypervisor::{VcpuState, WriteFault};
use futures::FutureExt;
use futures::future::BoxFuture;
use std::time::Duration;

/// A guest counts as resumed once it has run this long. Each failed retry would otherwise add entries to the log.
const SETTLE_TIME: Duration = Duration::from_secs(1);

pub(super) enum WriteEvent {
    Failed(WriteFault),
    RetryDue,
}

impl VmActor {
    pub(super) fn next_write_event(&self) -> BoxFuture<'_, WriteEvent> {
        match self.owned.as_ref().and_then(|owned| Some((owned.running, owned.instance.block()?))) {
            Some((VcpuState::Running, block)) => block.write_failed().map(WriteEvent::Failed).boxed(),
            Some((VcpuState::Blocked(_), block)) => block.await_space().map(|()| WriteEvent::RetryDue).boxed(),
            Some((VcpuState::Paused | VcpuState::Inactive, _)) | None => std::future::pending().boxed(),
        }
    }

    pub(super) async fn on_write_event(&mut self, event: WriteEvent) -> Result<(), String> {
        let Some(owned) = &mut self.owned else { return Ok(()) };
        if let WriteEvent::Failed(fault) = event {
            blixard_util::warn!(vm = %self.id, ?fault, "the host refused a write; the guest is paused");
            owned.running = VcpuState::Blocked(fault);
            return Ok(());
        }
        let instance = owned.instance.clone();
        let (Some(block), Ok(())) = (instance.block(), with_timeout(instance.resume()).await) else { return Ok(()) };
        if let Ok(fault) = tokio::time::timeout(SETTLE_TIME, block.write_failed()).await {
            owned.running = VcpuState::Blocked(fault);
            return Ok(());
        }
        owned.running = VcpuState::Running;
        self.set_clock(&*instance).await;
        self.clear_condition().await
    }
}
