//! The settings of the agent's health checks.

use blixard_config::Config;
use blixard_engine_agent::HealthOptions;
use blixard_engine_state::HealthState;
use blixard_ninep::identity::Identity;
use blixard_util::clock::system_millis;
use std::sync::Arc;

use crate::ingress::Certificates;

/// If this is set, a simulated node sends TCP and HTTP checks to its VMs' addresses over loopback.
const LOOPBACK_VARIABLE: &str = "BLIXARD_SIMULATED_GUESTS_ON_LOOPBACK";

pub(super) fn options(config: &Config, identity: Arc<Identity>, names: Arc<Certificates>) -> HealthOptions {
    let certificate = move || {
        let (expiry, now_ms) = (identity.expiry(), system_millis().ok()?);
        let has_expired = expiry.certificate_ms.min(expiry.authority_ms) < now_ms;
        Some((
            if has_expired { HealthState::Unhealthy } else { HealthState::Degraded },
            expiry.warning(now_ms).or_else(|| names.problem(now_ms))?,
        ))
    };
    HealthOptions {
        certificate: Arc::new(certificate),
        ingress: config.ingress.listen.into_iter().chain(config.ingress.redirect).collect(),
        simulated_guests_on_loopback: std::env::var_os(LOOPBACK_VARIABLE).is_some(),
    }
}
