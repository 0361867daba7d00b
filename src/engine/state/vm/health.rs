//! The replicated health of a VM. Its node runs the checks, and reports only changes of state.

use super::{STABLE_UPTIME_MS, VmTransition};
use crate::support::message::{EVENT_MESSAGE_BYTES_MAX, truncate_message};
use crate::{ActualState, DesiredState, EventKind, HealthCheck, HealthState, OnUnhealthy, Power, Vm, VmDraft, VmSpec};
use blixard_util::clock::HybridTime;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// The consecutive restarts after which an unhealthy VM is left alone.
pub const HEALTH_RESTARTS_MAX: u32 = 5;

const DEFAULT_EVERY_MS: u64 = 10_000;
const DEFAULT_TIMEOUT_MS: u64 = 5_000;
const DEFAULT_GRACE_MS: u64 = 120_000;
const DEFAULT_RISE: u8 = 2;
const DEFAULT_FALL: u8 = 3;

/// The last reported result of a VM's checks.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VmHealth {
    pub state: HealthState,
    /// The failure that led to this state. If that is unknown, the last failure or why the checks cannot be made. It
    /// may be empty.
    pub reason: Arc<str>,
    /// When it entered this state.
    pub since: HybridTime,
    /// Consecutive restarts by `on-unhealthy=restart`.
    pub restarts: u32,
}

/// The health attributes of a spec, with the defaults filled in.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HealthPolicy<'a> {
    pub checks: &'a [HealthCheck],
    pub host: Option<&'a str>,
    pub every_ms: u64,
    pub timeout_ms: u64,
    pub grace_ms: u64,
    pub rise: u8,
    pub fall: u8,
    pub on_unhealthy: OnUnhealthy,
}

impl VmSpec {
    pub fn health_policy(&self) -> HealthPolicy<'_> {
        HealthPolicy {
            checks: &self.checks,
            host: self.check_host.as_deref(),
            every_ms: self.check_every_ms.unwrap_or(DEFAULT_EVERY_MS),
            timeout_ms: self.check_timeout_ms.unwrap_or(DEFAULT_TIMEOUT_MS),
            grace_ms: self.check_grace_ms.unwrap_or(DEFAULT_GRACE_MS),
            rise: self.check_rise.unwrap_or(DEFAULT_RISE),
            fall: self.check_fall.unwrap_or(DEFAULT_FALL),
            on_unhealthy: self.on_unhealthy.unwrap_or(OnUnhealthy::Nothing),
        }
    }
}

impl Vm {
    /// Its health; None if it has no checks. It is unknown unless the VM is running on a live node.
    pub fn health(&self) -> Option<HealthState> {
        let reported = self.power.health.as_ref().filter(|_| self.power.actual == ActualState::Running);
        (!self.spec.checks.is_empty()).then(|| reported.map_or(HealthState::Unknown, |health| health.state))
    }
}

impl Power {
    /// Consecutive restarts by `on-unhealthy=restart`.
    pub fn health_restarts(&self) -> u32 {
        self.health.as_ref().map_or(0, |health| health.restarts)
    }

    pub(super) fn reset_health_restarts(&mut self) {
        if let Some(health) = &mut self.health {
            Arc::make_mut(health).restarts = 0;
        }
    }

    /// Voids the last result if this event has outdated it.
    pub(super) fn expire_health(&mut self, event: &EventKind, now: HybridTime) {
        if self.actual != ActualState::Running || matches!(event, EventKind::GuestReset { .. }) {
            self.forget_health(now);
        }
    }

    pub(super) fn forget_health(&mut self, now: HybridTime) {
        let has_result =
            |health: &&mut Arc<VmHealth>| health.state != HealthState::Unknown || !health.reason.is_empty();
        if let Some(health) = self.health.as_mut().filter(has_result) {
            *health = Arc::new(VmHealth { since: now, restarts: health.restarts, ..VmHealth::default() });
        }
    }
}

impl VmDraft {
    pub(super) fn health_reported(&mut self, state: HealthState, reason: &str, now: HybridTime) -> VmTransition {
        let old = self.power.health.as_deref().cloned().unwrap_or_default();
        let reason = truncate_message(reason, EVENT_MESSAGE_BYTES_MAX);
        if !is_checked(self) || (old.state, &old.reason) == (state, &reason) {
            return VmTransition::Unchanged;
        }
        // A VM that passes its checks briefly after each boot has not recovered.
        let has_recovered = matches!(old.state, HealthState::Healthy | HealthState::Degraded)
            && self.power.uptime_ms(now).is_some_and(|ms| ms >= STABLE_UPTIME_MS);
        let restarts = if has_recovered { 0 } else { old.restarts };
        self.power.health = Some(Arc::new(VmHealth { state, reason: reason.clone(), since: now, restarts }));
        VmTransition::Changed(if is_left_unhealthy(self) {
            EventKind::health(state, &format!("and left alone after {restarts} restarts in a row: {reason}"))
        } else {
            EventKind::Health(state, reason)
        })
    }

    /// It has no event, because most guests fail their first checks while they boot.
    pub(super) fn early_failure_reported(&mut self, reason: &str, now: HybridTime) -> VmTransition {
        let old = self.power.health.as_deref().cloned().unwrap_or(VmHealth { since: now, ..VmHealth::default() });
        let reason = truncate_message(reason, EVENT_MESSAGE_BYTES_MAX);
        if !is_checked(self) || old.state != HealthState::Unknown || old.reason == reason {
            return VmTransition::Unchanged;
        }
        self.power.health = Some(Arc::new(VmHealth { reason, ..old }));
        VmTransition::Observed
    }

    pub(super) fn restart_unhealthy(&mut self) -> VmTransition {
        if !is_checked(self) || !needs_health_restart(self) {
            return VmTransition::Unchanged;
        }
        if let Some(health) = &mut self.power.health {
            Arc::make_mut(health).restarts += 1;
        }
        VmTransition::Restart
    }

    /// Follows a change of the spec. New checks void the last result, and any new policy allows restarts again.
    pub(super) fn health_policy_changed(&mut self, before: &VmSpec) {
        if before.checks != self.spec.checks {
            self.power.health = None;
        } else if before.health_policy() != self.spec.health_policy() {
            self.power.reset_health_restarts();
        }
    }
}

/// True if its node should be running its checks.
pub fn is_checked(vm: &Vm) -> bool {
    !vm.spec.checks.is_empty()
        && (vm.power.desired, vm.power.actual) == (DesiredState::Running, ActualState::Running)
        && !vm.is_saving_memory()
        && vm.power.run.resumed.is_none()
        && !vm.power.is_preparing_service()
}

/// True if it is unhealthy and should be restarted.
pub fn needs_health_restart(vm: &Vm) -> bool {
    is_unhealthy_with_restart_policy(vm) && vm.power.health_restarts() < HEALTH_RESTARTS_MAX
}

/// True if it is unhealthy, and restarts have not helped.
pub fn is_left_unhealthy(vm: &Vm) -> bool {
    is_unhealthy_with_restart_policy(vm) && vm.power.health_restarts() >= HEALTH_RESTARTS_MAX
}

fn is_unhealthy_with_restart_policy(vm: &Vm) -> bool {
    vm.health() == Some(HealthState::Unhealthy) && vm.spec.on_unhealthy == Some(OnUnhealthy::Restart)
}
