//! Randomized test: the agent crashes and restarts at arbitrary points while VMs receive random verbs.
//!
//! The seed determines the whole run. It is printed, and shown on failure.

use super::fake_host::Fault;
use super::fixture::{Fixture, advance, spec};
use crate::support::random::Random;
use blixard::engine::hypervisor::VmExit;
use blixard::engine::log::AppendError;
use blixard::engine::log::memory::AppendFault as LogFault;
use blixard::engine::state::{ActualState, HaPolicy, RestartPolicy, Vm, VmId, VmSpec, VmVerb};
use blixard::text::Code;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

const SEEDS: u64 = 60;
const STEPS: usize = 120;
const VMS: u64 = 5;

fn millis(random: &mut Random, max: u64) -> Duration {
    Duration::from_millis(random.below(max + 1))
}

/// A fault rule that delays calls before or after their effect and leaves some processes unrecorded. With `fails`, some
/// calls also fail.
fn random_faults(seed: u64, fails: bool) -> impl FnMut(usize, &str) -> Option<Fault> + Send {
    let mut random = Random(seed ^ 0x5eed);
    move |_, name| match random.below(if fails { 24 } else { 20 }) {
        20 | 21 if name != "exited" => Some(Fault::FailBefore),
        22 if name != "exited" => Some(Fault::FailAfter),
        23 if name != "exited" => Some(Fault::Hang),
        0..=4 => Some(Fault::Slow(millis(&mut random, 3_000))),
        5..=9 => Some(Fault::SlowReply(millis(&mut random, 3_000))),
        10 | 11 if name == "record the process" => Some(Fault::FalseSuccess),
        _ => None,
    }
}

struct Scenario {
    fixture: Fixture,
    random: Random,
    /// Whether guests crash and host calls fail.
    crashes: bool,
    /// Whether log appends fail.
    log_fails: bool,
    /// The maximum number of legitimate launches of each VM.
    allowed_launches: BTreeMap<VmId, usize>,
    restarts: usize,
}

impl Scenario {
    fn random_vm(&mut self) -> Option<VmId> {
        let vms: Vec<VmId> = self.fixture.engine.state().vms.iter().map(|vm| vm.id).collect();
        let index = self.random.index(vms.len().max(1));
        vms.get(index).copied()
    }

    async fn step(&mut self) {
        match self.random.below(16) {
            0..=8 => self.send_random_verb().await,
            9 => self.crash_guest(),
            10 | 11 => {
                self.fixture.crash_agent().await;
                self.restart_agent().await;
            }
            12 => {
                self.fixture.stop_agent().await;
                self.restart_agent().await;
            }
            13 if self.log_fails => {
                let times = self.random.below(4);
                let faults = (0..times).map(|_| match self.random.below(3) {
                    0 => LogFault::Refuse(AppendError::NotDone("there is no leader".to_owned())),
                    1 => LogFault::LoseResponse,
                    _ => LogFault::LoseRequest,
                });
                self.fixture.log.inject(faults.collect::<Vec<_>>());
            }
            _ => advance(millis(&mut self.random, 4_000)).await,
        }
    }

    async fn restart_agent(&mut self) {
        advance(millis(&mut self.random, 2_000)).await;
        self.restarts += 1;
        while let Err(error) = self.fixture.try_start_agent().await {
            assert!(self.log_fails, "{error}");
        }
    }

    async fn send_random_verb(&mut self) {
        if self.fixture.engine.state().vms.iter().count() < usize::try_from(VMS).unwrap() {
            let restart = if self.random.below(2) == 0 { RestartPolicy::Never } else { RestartPolicy::Always };
            let created =
                self.fixture.try_new_vm(VmSpec { restart, grace_ms: self.random.below(4) * 1_000, ..spec() }).await;
            assert!(created.is_ok() || self.log_fails, "{created:?}");
        }
        let Some(vm) = self.random_vm() else { return };
        let verb = match self.random.below(14) {
            0..=4 => VmVerb::Start,
            5 | 6 => VmVerb::Stop { grace_ms: None },
            7 => VmVerb::Kill,
            8 | 9 => VmVerb::Restart,
            10 => VmVerb::Pause,
            11 => VmVerb::Resume,
            _ => VmVerb::Delete,
        };
        let is_start = matches!(verb, VmVerb::Start | VmVerb::Restart);
        // A refusal is acceptable here; the state machine's tests cover refusals.
        let result = self.fixture.send(vm, verb).await.map_err(|refusal| refusal.code);
        if matches!(result, Ok(()) | Err(Code::TimedOut)) && is_start {
            *self.allowed_launches.entry(vm).or_default() += 1;
        }
    }

    fn crash_guest(&mut self) {
        let machines = self.fixture.host.simulated.run_dirs();
        let index = self.random.index(machines.len().max(1));
        let (Some(run_dir), true) = (machines.get(index), self.crashes) else { return };
        let vm = run_dir.parent().unwrap().file_name().unwrap().to_str().unwrap().parse().unwrap();
        self.fixture.host.simulated.end(run_dir, VmExit::Crashed("it crashed; start it".to_owned()));
        *self.allowed_launches.entry(VmId(vm)).or_default() += 1;
    }

    /// Asserts that the actual state has converged to the desired state.
    async fn check(&self, context: &str) {
        let fixture = &self.fixture;
        // Long enough for the agent to notice recent events despite the delays.
        advance(Duration::from_secs(60)).await;
        if self.crashes {
            // Let the leftovers be cleaned up.
            fixture.host.heal();
            advance(Duration::from_secs(600)).await;
        }
        let vms: Vec<Arc<Vm>> = fixture.engine.state().vms.iter().cloned().collect();
        for vm in vms {
            if vm.power.is_to_be_deleted() {
                fixture.wait_until_deleted(vm.id).await;
                assert_eq!(
                    (fixture.host.resources(vm.id.0).len(), fixture.host.disk_count(vm.id.0)),
                    (0, 0),
                    "{context}"
                );
                continue;
            }
            let vm = fixture.wait_until(vm.id, "settled", |vm| vm.is_settled()).await;
            let runs = matches!(vm.power.actual(), ActualState::Running | ActualState::Paused);
            let dirs: Vec<String> = fixture
                .host
                .run_dirs(vm.id.0)
                .iter()
                .map(|dir| dir.file_name().unwrap().to_str().unwrap().to_owned())
                .collect();
            let expected: Vec<String> = runs.then(|| vm.power.generation().to_string()).into_iter().collect();
            assert_eq!(dirs, expected, "{context}: {vm:?}");
            assert_eq!(fixture.host.resources(vm.id.0).len(), if runs { 3 } else { 0 }, "{context}: {vm:?}");
            let allowed_launches = self.allowed_launches.get(&vm.id).copied().unwrap_or_default();
            assert!(
                self.crashes || fixture.host.launches(vm.id.0) <= allowed_launches,
                "{context}: launched without a reason: {vm:?}"
            );
            let error = vm.power.error().filter(|error| !error.starts_with("killed after the grace period"));
            assert!(
                self.crashes || (vm.power.retries().failures == 0 && error.is_none()),
                "{context}: unexpected failure: {vm:?}"
            );
        }
        // If a guest crashes before the agent has observed its start, the same generation is launched again.
        let violations = fixture
            .host
            .violations()
            .into_iter()
            .filter(|message| !self.crashes || !message.contains("launched twice"));
        assert_eq!(violations.collect::<Vec<_>>(), Vec::<String>::new(), "{context}");
        assert!(fixture.leftovers().is_empty(), "{context}: {:?}", fixture.leftovers());
        let live = fixture
            .engine
            .state()
            .vms
            .iter()
            .filter(|vm| matches!(vm.power.actual(), ActualState::Running | ActualState::Paused))
            .count();
        assert_eq!(fixture.host.simulated.run_dirs().len(), live, "{context}");
    }
}

#[tokio::test(start_paused = true)]
async fn agent_converges_after_random_crashes() {
    let (mut restarts, mut launches) = (0, 0);
    for seed in 0..SEEDS {
        println!("seed {seed}");
        let context = format!("seed {seed}");
        let (crashes, log_fails) = (seed % 2 == 0, seed % 3 == 0);
        let (fixture, random, allowed_launches) = (Fixture::new().await, Random(seed), BTreeMap::new());
        let mut scenario = Scenario { fixture, random, crashes, log_fails, allowed_launches, restarts: 0 };
        scenario.fixture.host.set_rule(random_faults(seed, crashes));
        for _ in 0..STEPS {
            scenario.step().await;
        }
        scenario.check(&context).await;
        restarts += scenario.restarts;
        launches += scenario.fixture.host.simulated.launches();
        scenario.fixture.stop_agent().await;
        scenario.fixture.engine.close().await;
    }
    println!("{SEEDS} seeds, {restarts} restarts, {launches} launches");
    assert!(restarts > 500 && launches > 500, "{restarts} restarts, {launches} launches");
}

#[tokio::test(start_paused = true)]
async fn shutdown_does_not_wait_for_a_pending_lease_renewal() {
    let fixture = Fixture::new().await;
    let vm = fixture.new_vm(VmSpec { ha: HaPolicy::Restart, disk_bytes: None, ..spec() }).await;
    fixture.start(vm).await;
    fixture.wait_for_state(vm, ActualState::Running).await;
    advance(Duration::from_secs(1)).await;
    let appends = fixture.log.appends();
    fixture.log.inject((0..100).map(|_| LogFault::LoseRequest));
    advance(Duration::from_secs(4)).await;
    assert!(fixture.log.appends() > appends, "a renewal is in flight");
    let requested = tokio::time::Instant::now();
    fixture.supervisor.stop().await;
    assert_eq!(requested.elapsed(), Duration::ZERO, "in simulated time");
}
