//! How long a visitor waits for a connection to a guest.

use blixard_gateway::ingress::protocol::{CONNECT_TIMEOUT, UPDATE_WAIT_MAX};
use tokio::time::timeout;

/// Resolves when the visitor has waited long enough. An update of the VM suspends the ordinary limit, which begins anew
/// afterwards. `until_updating` resolves when "the VM is being updated" has the given value.
pub(super) async fn reached<F: Future<Output = ()>>(until_updating: impl Fn(bool) -> F) {
    let ordinary_limit = async {
        while timeout(CONNECT_TIMEOUT, until_updating(true)).await.is_ok() {
            until_updating(false).await;
        }
    };
    let _either_limit = timeout(UPDATE_WAIT_MAX, ordinary_limit).await;
}

#[cfg(test)]
mod tests {
    use super::*;
    use blixard_engine_state::VmSpec;
    use std::ops::Range;
    use std::time::Duration;
    use tokio::time::{Instant, sleep};

    /// The seconds that a visitor waits if the VM is being updated in this period after their arrival.
    async fn limit_with_update(seconds: Range<u64>) -> u64 {
        let (arrival, seconds) = (Instant::now(), &seconds);
        let until_updating = |wanted: bool| async move {
            while seconds.contains(&arrival.elapsed().as_secs()) != wanted {
                sleep(Duration::from_secs(1)).await;
            }
        };
        reached(until_updating).await;
        arrival.elapsed().as_secs()
    }

    #[tokio::test(start_paused = true)]
    async fn only_an_update_extends_the_wait_and_not_for_ever() {
        assert_eq!(limit_with_update(0..0).await, 120);
        assert_eq!(limit_with_update(0..30).await, 150);
        assert_eq!(limit_with_update(100..300).await, 420);
        assert_eq!(limit_with_update(0..u64::MAX).await, 600);
    }

    #[tokio::test(start_paused = true)]
    async fn the_wait_outlasts_an_update_and_a_rollback_with_default_checks() {
        const SNAPSHOT_AND_BOOT_MS: u64 = 60_000;
        let spec = VmSpec::default();
        let policy = spec.health_policy();
        let verdict_ms = policy.grace_ms + u64::from(policy.fall) * (policy.every_ms + policy.timeout_ms);
        let update_seconds = 2 * (spec.grace_ms + SNAPSHOT_AND_BOOT_MS + verdict_ms) / 1_000;
        assert!(limit_with_update(0..update_seconds).await > update_seconds);
    }
}
