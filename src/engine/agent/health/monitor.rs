//! The monitor of one VM: runs its checks, reports changes of its health, and requests restarts.

use super::machine::{HealthMachine, Input};
use super::probe::{CheckError, Target, image_check};
use super::reporter::{Reporter, Round};
use crate::guest_route::GuestRoute;
use crate::instances::Instances;
use blixard_engine::Engine;
use blixard_engine_adapters::breaker::{BACKOFF_MAX, Breaker};
use blixard_engine_host::net::ServiceMode;
use blixard_engine_state::vm::{is_checked, needs_health_restart};
use blixard_engine_state::{Command, HealthState, Node, NodeId, Vm, VmId, VmReport};
use blixard_text::Refusal;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::time::{Instant, MissedTickBehavior, interval_at};

/// The most rounds in progress on a node. Each holds at most one socket.
const ROUNDS_MAX: usize = 256;
/// The most reports in flight, so that a mass failure leaves room in the commit queue for users.
const REPORTS_MAX: usize = 64;
/// The rounds of all VMs are spread over their interval, but no first round waits longer than this.
const SPREAD_MS_MAX: u64 = 10_000;
/// Rounds start at multiples of this, so that a node with many VMs handles several per wakeup.
const SLOT_MS: u64 = 50;

/// What the monitors of a node share.
pub(super) struct Monitors {
    pub(super) engine: Engine,
    pub(super) node: NodeId,
    instances: Instances,
    services: ServiceMode,
    on_loopback: bool,
    /// The start of the first slot.
    origin: Instant,
    rounds: Semaphore,
    reports: Semaphore,
}

impl Monitors {
    pub(super) fn new(
        engine: Engine,
        node: NodeId,
        instances: Instances,
        services: ServiceMode,
        on_loopback: bool,
    ) -> Monitors {
        let (rounds, reports) = (Semaphore::new(ROUNDS_MAX), Semaphore::new(REPORTS_MAX));
        Monitors { engine, node, instances, services, on_loopback, origin: Instant::now(), rounds, reports }
    }

    /// Monitors this generation of the VM with its current policy, until the future is dropped. `grace` is the rest of
    /// its grace period.
    pub(super) async fn run(&self, vm: Arc<Vm>, grace: Duration) {
        let policy = vm.spec.health_policy();
        // A restarted daemon must first adopt the VM.
        drop(self.instances.wait_for(vm.id).await);
        let route = GuestRoute::of(&self.services, self.on_loopback, &self.engine.state(), &vm);
        let image_check = image_check(&self.engine.state(), &vm);
        let mut machine = HealthMachine::new(vm.health().unwrap_or_default(), policy.rise, policy.fall);
        let (grace_end, mut restart_at) = (Instant::now() + grace, None);
        let mut reporter = Reporter::new((!grace.is_zero()).then_some(policy.grace_ms));
        let mut ticks = interval_at(self.first_round(vm.id, policy.every_ms), Duration::from_millis(policy.every_ms));
        ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
        loop {
            ticks.tick().await;
            // A restarted actor adopts the VM as a new instance, which cannot connect while the old one is held.
            let instance = self.instances.wait_for(vm.id).await;
            // Its `http=` and its agent may have changed since the monitor began.
            let latest = self.current(&vm).unwrap_or_else(|| vm.clone());
            let (route, image_check) = (&route, image_check.as_deref());
            let target = Target { vm: &latest, instance, route, image_check, timeout_ms: policy.timeout_ms };
            let permit = self.rounds.acquire().await;
            let is_in_grace = Instant::now() < grace_end;
            let (input, reason) = match target.run_round(policy.checks).await {
                Ok(()) => (Input::Passed, String::new()),
                Err(CheckError::Failed(reason)) if is_in_grace => (Input::FailedInGrace, reason),
                Err(CheckError::Failed(reason)) => (Input::Failed, reason),
                Err(CheckError::Unavailable(reason)) => (Input::Unavailable, reason),
            };
            drop((permit, target));
            let state = machine.step(input);
            self.report_news(&vm, &mut reporter, Round { input, reason, state }).await;
            if state != HealthState::Unhealthy {
                restart_at = None;
            } else if input != Input::Passed {
                self.restart_if_due(&vm, &mut restart_at).await;
            }
        }
    }

    fn first_round(&self, vm: VmId, every_ms: u64) -> Instant {
        let elapsed_ms = u64::try_from(self.origin.elapsed().as_millis()).unwrap_or(0);
        self.origin + Duration::from_millis(elapsed_ms.next_multiple_of(SLOT_MS) + offset_ms(vm, every_ms))
    }

    /// The VM's latest record, unless a report about this generation would have no effect.
    fn current(&self, vm: &Vm) -> Option<Arc<Vm>> {
        let state = self.engine.state();
        let is_live = state.nodes.get(self.node).is_some_and(Node::is_live);
        state
            .vms
            .get(vm.id)
            .filter(|now| is_live && now.power.generation() == vm.power.generation() && is_checked(now))
            .cloned()
    }

    async fn report_news(&self, vm: &Vm, reporter: &mut Reporter, round: Round) {
        let Some(current) = self.current(vm) else { return };
        let logged = current.power.last_health().cloned().unwrap_or_default();
        let Some(report) = reporter.news(&logged, round) else { return };
        // After a refusal, either this generation has ended or the next round tries again.
        if self.report(vm, report.clone()).await.is_ok() {
            reporter.record(report);
        }
    }

    async fn restart_if_due(&self, vm: &Vm, restart_at: &mut Option<Instant>) {
        let Some(current) = self.current(vm).filter(|current| needs_health_restart(current)) else { return };
        let now = Instant::now();
        if now < *restart_at.get_or_insert_with(|| restart_time(current.power.health_restarts(), now)) {
            return;
        }
        if let Err(refusal) = self.report(vm, VmReport::RestartUnhealthy).await {
            blixard_util::warn!(vm = %vm.id, %refusal, "cannot restart an unhealthy VM; retrying later");
            *restart_at = Some(now + BACKOFF_MAX);
        }
    }

    async fn report(&self, vm: &Vm, report: VmReport) -> Result<(), Refusal> {
        let _permit = self.reports.acquire().await;
        Box::pin(blixard_engine::report(
            &self.engine,
            &[Command::VmReport { vm: vm.id, generation: vm.power.generation(), report }],
        ))
        .await
    }
}

/// The delay of a VM's first round. Fibonacci hashing spreads consecutive IDs evenly.
fn offset_ms(vm: VmId, every_ms: u64) -> u64 {
    let (fraction, slots) = (vm.0.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32, every_ms.min(SPREAD_MS_MAX) / SLOT_MS);
    ((fraction * slots) >> 32) * SLOT_MS
}

/// When to restart a VM that has just become unhealthy. Becoming unhealthy is a fault of the circuit breaker, and a
/// restart is its probe. The breaker is rebuilt from the replicated count, so it survives the daemon.
fn restart_time(restarts: u32, now: Instant) -> Instant {
    let mut breaker = Breaker::default();
    for _ in 0..=restarts {
        breaker.record_probe(Ok(()), now);
        breaker.record_fault("unhealthy", now);
    }
    breaker.next_probe().unwrap_or(now)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeMap;

    #[test]
    fn restarts_back_off_once_the_breaker_opens() {
        let now = Instant::now();
        assert_eq!([0, 1, 2, 3, 4].map(|restarts| (restart_time(restarts, now) - now).as_secs()), [0, 0, 10, 20, 40]);
    }

    #[test]
    fn rounds_are_spread_evenly_over_the_interval() {
        let mut slots: BTreeMap<u64, u32> = BTreeMap::new();
        (1..=10_000).for_each(|id| *slots.entry(offset_ms(VmId(id), 10_000)).or_default() += 1);
        assert!(slots.keys().copied().eq((0..200).map(|slot| slot * SLOT_MS)));
        assert!(slots.values().all(|count| (45..=55).contains(count)), "{slots:?}");
    }
}
