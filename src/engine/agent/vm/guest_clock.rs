//! Sets a guest's clock, which does not advance while the VM is paused, and drifts while it runs.

use blixard_engine::Engine;
use blixard_engine_hypervisor::Instance;
use blixard_engine_state::VmId;
use blixard_guest::any_agent::AnyAgent;
use std::time::Duration;
use tokio::time::timeout;

const SET_CLOCK_TIMEOUT: Duration = Duration::from_secs(2);
/// It takes several round trips on a new connection, and also writes the hardware clock.
const QEMU_GA_TIMEOUT: Duration = Duration::from_secs(10);
/// A smaller error is left alone.
const TOLERANCE_MS: u64 = 10;
/// Linux slews by half a millisecond per second, so a larger error would take more than half an hour.
const SLEW_MS_MAX: u64 = 1_000;

pub(super) async fn set(engine: &Engine, vm: VmId, instance: &dyn Instance) {
    let Ok(Ok(agent)) = timeout(SET_CLOCK_TIMEOUT, instance.any_agent()).await else { return };
    let limit = if matches!(agent, AnyAgent::QemuGa(_)) { QEMU_GA_TIMEOUT } else { SET_CLOCK_TIMEOUT };
    let Ok(now) = engine.clock().skew() else { return };
    let result = timeout(limit, agent.set_clock(now.wall_ms)).await;
    if !matches!(result, Ok(Ok(()))) {
        blixard_util::debug!(%vm, ?result, "cannot set the guest's clock");
    }
}

/// `guest_ms` is from an answer that has just arrived, `round_trip` after its request.
pub(super) async fn correct(engine: &Engine, vm: VmId, instance: &dyn Instance, guest_ms: u64, round_trip: Duration) {
    let Ok(now) = engine.clock().skew() else { return };
    if let Some(verb) = correction(now.wall_ms, guest_ms, u64::try_from(round_trip.as_millis()).unwrap_or(u64::MAX)) {
        send(vm, instance, &verb).await;
    }
}

/// A small error is removed gradually, so that the guest's time never goes back for it.
fn correction(host_ms: u64, guest_ms: u64, round_trip_ms: u64) -> Option<String> {
    // A right clock shows a time between the request and its answer.
    let nearest_right_ms = guest_ms.clamp(host_ms.saturating_sub(round_trip_ms), host_ms);
    let error_ms = guest_ms.abs_diff(nearest_right_ms);
    if error_ms <= TOLERANCE_MS {
        return None;
    }
    if error_ms > SLEW_MS_MAX {
        return Some(format!("clock {host_ms}"));
    }
    Some(format!("slew {}{error_ms}", if guest_ms > host_ms { "-" } else { "" }))
}

async fn send(vm: VmId, instance: &dyn Instance, verb: &str) {
    let request = async {
        let guest = instance.guest().await.map_err(|error| error.to_string())?;
        guest.write_ctl(verb).await.map_err(|error| error.to_string())
    };
    let result = timeout(SET_CLOCK_TIMEOUT, request).await;
    if let Err(error) = result.unwrap_or_else(|_| Err("the guest did not respond".to_owned())) {
        blixard_util::debug!(%vm, error, "cannot set the guest's clock");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_answer_is_no_error_and_only_a_large_error_is_a_step() {
        for (guest_ms, round_trip_ms, expected) in [
            (7_000, 4_000, None),
            (10_005, 20, None),
            (9_700, 20, Some("slew 280")),
            (10_300, 20, Some("slew -300")),
            (u64::MAX, 20, Some("clock 10000")),
        ] {
            assert_eq!(correction(10_000, guest_ms, round_trip_ms).as_deref(), expected);
        }
    }
}
