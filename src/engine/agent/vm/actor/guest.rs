//! What the guest's own agent says, and is told.

use super::{Actor, grace_ms, in_time, sleep_until};
use crate::engine::hypervisor::{HypervisorError, Instance};
use crate::engine::state::{Vm, VmReport};
use std::time::Duration;

/// How long a guest may take to hear what time it is.
const CLOCK_SET_WITHIN: Duration = Duration::from_secs(2);

impl Actor {
    /// It boots anew, and has forgotten what it was asked.
    pub(super) async fn guest_was_reset(&mut self, vm: &Vm, resets: u32) -> Result<(), String> {
        let Some(held) = &mut self.held else { return Ok(()) };
        (held.resets, held.heard, held.cloud_init) = (resets, false, None);
        match held.generation {
            generation if generation == vm.generation => self.report(generation, VmReport::GuestReset).await,
            _ => Ok(()),
        }
    }

    pub(super) async fn guest_says(&mut self, ready: Result<(), HypervisorError>) -> Result<(), String> {
        let Some(held) = &mut self.held else { return Ok(()) };
        if ready.is_err() {
            // The channel is gone, and so will be the machine; a guest that breaks its channel has none.
            held.guest_lost = true;
            return Ok(());
        }
        let (generation, instance) = (held.generation, held.instance.clone());
        let (late_at, grace) = (held.late_at, held.grace_ms);
        let is_to_hear = held.is_to_hear();
        held.heard |= is_to_hear;
        self.report(generation, VmReport::GuestReady).await?;
        if !is_to_hear {
            return Ok(());
        }
        // A guest that was asked to power off while it still booted has not heard it: it is asked again.
        let asked = tokio::select! {
            asked = in_time(instance.power_down()) => asked,
            () = sleep_until(late_at) => Ok(()),
            () = self.becomes(|vm| grace_ms(vm, generation) < grace) => Ok(()),
        };
        if let Err(error) = asked {
            tracing::debug!(vm = %self.id, %error, "can't be asked again to power off; its grace goes on");
        }
        Ok(())
    }

    /// A machine's clock has stood still while it was paused.
    pub(super) async fn set_clock(&self, instance: &dyn Instance) {
        let Ok(now) = self.shared.engine.time() else { return };
        let telling = async {
            let guest = instance.guest().await.map_err(|error| error.to_string())?;
            guest.tell(&format!("clock {}", now.millis())).await.map_err(|error| error.to_string())
        };
        let told = tokio::time::timeout(CLOCK_SET_WITHIN, telling).await;
        if let Err(error) = told.unwrap_or_else(|_| Err("it does not answer".to_owned())) {
            tracing::debug!(vm = %self.id, error, "the guest's clock can't be set");
        }
    }
}
