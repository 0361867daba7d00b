//! Sets a guest's clock, which does not advance while the VM is paused.

use blixard_engine::Engine;
use blixard_engine_hypervisor::Instance;
use blixard_engine_state::VmId;
use std::time::Duration;

const SET_CLOCK_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) async fn set(engine: &Engine, vm: VmId, instance: &dyn Instance) {
    let Ok(now) = engine.clock().skew() else { return };
    let request = async {
        let guest = instance.guest().await.map_err(|error| error.to_string())?;
        guest.write_ctl(&format!("clock {}", now.wall_ms)).await.map_err(|error| error.to_string())
    };
    let result = tokio::time::timeout(SET_CLOCK_TIMEOUT, request).await;
    if let Err(error) = result.unwrap_or_else(|_| Err("the guest did not respond".to_owned())) {
        blixard_util::debug!(%vm, error, "cannot set the guest's clock");
    }
}
