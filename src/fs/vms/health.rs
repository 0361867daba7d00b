//! `vms/ID/health`: the state of a VM's checks, and their settings.

use super::{render, views};
use crate::core::table::RequestContext;
use blixard_engine_state::vm::is_checked;
use blixard_engine_state::{HealthState, Vm};
use blixard_text::{Refusal, duration, kv::KeyValues, time::rfc3339};

pub(super) fn text(request: &RequestContext<'_>) -> Result<String, Refusal> {
    let vm = render::vm(request)?;
    let text = KeyValues::new().line("health", vm.health().unwrap_or_default()).optional_line("reason", reason(vm));
    if vm.spec.checks.is_empty() {
        return Ok(text.print());
    }
    let spec = views::visible_spec(vm, request.reader().sees_data_in(vm));
    let policy = spec.health_policy();
    let text = text
        .optional_line("since", vm.power.last_health().map(|health| rfc3339(health.since.millis())))
        .line("restarts", vm.power.health_restarts())
        .optional_line("action", render::health_action(vm));
    let text = policy.checks.iter().fold(text, |text, check| text.line("check", check));
    Ok(text
        .optional_line("check-host", policy.host)
        .line("check-every", duration::print(policy.every_ms))
        .line("check-timeout", duration::print(policy.timeout_ms))
        .line("check-grace", duration::print(policy.grace_ms))
        .line("check-rise", policy.rise)
        .line("check-fall", policy.fall)
        .line("on-unhealthy", policy.on_unhealthy)
        .print())
}

/// Why the VM is not healthy.
fn reason(vm: &Vm) -> Option<String> {
    let reported = vm.power.last_health().map(|health| health.reason.to_string()).filter(|reason| !reason.is_empty());
    match vm.health() {
        None => Some("it has no checks; write 'set check=tcp:PORT' to ctl".to_owned()),
        Some(HealthState::Unknown) if !is_checked(vm) => Some(format!("it is {}", vm.power.actual())),
        Some(HealthState::Unknown) => reported.or(Some("there is no result yet, or its node is down".to_owned())),
        Some(_) => reported,
    }
}
