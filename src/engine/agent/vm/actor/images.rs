//! A VM whose image is not on this node yet. The image store fetches it; the actor only waits.

use super::VmActor;
use blixard_engine::condition::Condition;
use blixard_engine_state::vm::wanted_images;
use blixard_engine_state::{State, Vm, VmReport};
use tokio_util::sync::CancellationToken;

impl VmActor {
    /// Reports this node's copy of one of the VM's images as absent if it is damaged. Returns true if the step must be
    /// chosen again: after such a report, or because the VM has changed while a file was hashed.
    pub(super) async fn verify_images(&self, state: &State, vm: &Vm) -> bool {
        if wanted_images(vm).filter_map(|name| state.images.named(name)).all(|image| image.disk.is_none()) {
            return false;
        }
        match self.shared.volumes.images.verify_all(vm, self.shared.options.node).await {
            Ok(true) => self.shared.engine.state().vms.get(vm.id).is_none_or(|now| now.changed_seq != vm.changed_seq),
            Ok(false) => true,
            Err(refusal) => {
                blixard_util::warn!(%refusal, "cannot report the damaged image");
                tokio::time::sleep(crate::HOST_RETRY_DELAY).await;
                true
            }
        }
    }

    /// Waits until this node has the VM's images, or the start is cancelled. The wait has no deadline.
    pub(super) async fn await_images(&self, vm: &Vm, stop: &CancellationToken) -> Result<(), String> {
        let mut changes = self.shared.engine.coalesced_changes();
        let mut announced = None;
        loop {
            changes.mark_seen();
            let Some((image, failure)) = self.awaited_image(&self.shared.engine.state(), vm.power.generation()) else {
                return self.clear_condition().await;
            };
            if let Some(reason) = failure {
                let message = format!("its image '{image}' has failed: {reason}");
                return self.report(vm.power.generation(), VmReport::Failed { message, may_retry: false }).await;
            }
            if announced.as_ref() != Some(&image) {
                self.set_condition(Condition::FetchingImage { image: image.clone() }).await?;
                announced = Some(image);
            }
            tokio::select! {
                () = stop.cancelled() => return Ok(()),
                changed = changes.changed() => changed?,
            }
        }
    }

    /// The name of the image that this generation waits for, with its failure.
    fn awaited_image(&self, state: &State, generation: u64) -> Option<(String, Option<String>)> {
        let vm = state.vms.get(self.id).filter(|vm| vm.power.is_starting_generation(generation))?;
        let image = state.image_missing_on(vm, vm.power.node().filter(|node| *node == self.shared.options.node)?)?;
        Some((image.name.clone(), image.failure().map(str::to_owned)))
    }
}
