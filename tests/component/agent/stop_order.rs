//! VMs stop in the reverse order of `after=`.

use super::fixture::{Fixture, advance, spec};
use blixard::engine::agent::power_off_recorded_guests;
use blixard::engine::hypervisor::VmExit;
use blixard::engine::hypervisor::simulated::Behaviour;
use blixard::engine::state::{ActualState, SpecChanges, VmId, VmVerb};
use std::path::PathBuf;
use std::time::Duration;

const HOUR_MS: u64 = 3_600_000;

/// The guest of `app` powers off only when the test says so.
struct Stack {
    fixture: Fixture,
    db: VmId,
    app: VmId,
}

impl Stack {
    async fn new() -> Stack {
        let fixture = Fixture::new().await;
        let db = fixture.new_vm(spec()).await;
        let mut dependent = spec();
        dependent.grace_ms = HOUR_MS;
        dependent.service.after = vec!["db".into()];
        let app = fixture.new_vm(dependent).await;
        for (vm, name, hangs) in [(db, "db", false), (app, "app", true)] {
            fixture.send(vm, VmVerb::Set { name: Some(name.into()), changes: SpecChanges::default() }).await.unwrap();
            fixture.host.simulated.set_behaviour(Behaviour { hangs, ..Behaviour::default() });
            fixture.start(vm).await;
            fixture.wait_for_state(vm, ActualState::Running).await;
        }
        fixture.host.simulated.set_behaviour(Behaviour::default());
        Stack { fixture, db, app }
    }

    /// The run directory of the VM's first process, while that exists.
    fn first_run(&self, vm: VmId) -> Option<PathBuf> {
        self.fixture.host.simulated.run_dirs().into_iter().find(|dir| dir.ends_with(format!("vms/{vm}/1")))
    }

    async fn db_is_up_after(&self, seconds: u64) -> bool {
        advance(Duration::from_secs(seconds)).await;
        self.first_run(self.db).is_some()
    }

    fn power_off(&self, vm: VmId) {
        assert!(self.fixture.host.simulated.end(&self.first_run(vm).unwrap(), VmExit::PoweredOff));
    }

    fn error(&self, vm: VmId) -> String {
        self.fixture.vm(vm).power.error().unwrap_or_default().to_owned()
    }

    async fn send_both(&self, verb: VmVerb) {
        for vm in [self.app, self.db] {
            self.fixture.send(vm, verb.clone()).await.unwrap();
        }
    }

    async fn assert_db_outlasts_app(&self) {
        assert!(self.db_is_up_after(100).await);
        self.power_off(self.app);
        assert!(!self.db_is_up_after(10).await);
    }
}

const STOP: VmVerb = VmVerb::Stop { grace_ms: None };

#[tokio::test(start_paused = true)]
async fn a_database_outlasts_its_application_and_says_why() {
    let mut stack = Stack::new().await;
    stack.send_both(STOP).await;
    assert!(stack.db_is_up_after(10).await);
    stack.fixture.crash_agent().await;
    stack.fixture.start_agent().await;
    assert!(stack.db_is_up_after(10).await);
    assert!(stack.error(stack.db).starts_with("waiting for vm 'app' to stop"), "{}", stack.error(stack.db));
    stack.assert_db_outlasts_app().await;
    assert_eq!(
        (stack.fixture.vm(stack.db).power.actual(), stack.error(stack.db)),
        (ActualState::Stopped, String::new())
    );
}

#[tokio::test(start_paused = true)]
async fn a_restart_stops_the_application_first_and_starts_it_last() {
    let stack = Stack::new().await;
    stack.fixture.host.simulated.set_behaviour(Behaviour { boot: Duration::from_secs(60), ..Behaviour::default() });
    stack.send_both(VmVerb::Restart).await;
    stack.assert_db_outlasts_app().await;
    let states = || [stack.db, stack.app].map(|vm| stack.fixture.vm(vm).power.actual());
    assert_eq!(states(), [ActualState::Running, ActualState::Starting]);
    advance(Duration::from_secs(100)).await;
    assert_eq!(states(), [ActualState::Running; 2]);
}

#[tokio::test(start_paused = true)]
async fn an_application_that_is_off_at_once_still_waits_for_the_restart_of_its_database() {
    let stack = Stack::new().await;
    stack.fixture.host.simulated.set_behaviour(Behaviour { boot: Duration::from_secs(60), ..Behaviour::default() });
    stack.fixture.send(stack.app, VmVerb::Restart).await.unwrap();
    stack.power_off(stack.app);
    advance(Duration::from_millis(500)).await;
    stack.fixture.send(stack.db, VmVerb::Restart).await.unwrap();
    assert!(!stack.db_is_up_after(10).await);
    assert_eq!(stack.fixture.vm(stack.app).power.actual(), ActualState::Starting);
}

#[tokio::test(start_paused = true)]
async fn a_running_dependent_delays_no_stop() {
    let stack = Stack::new().await;
    stack.fixture.stop(stack.db).await;
    assert!(!stack.db_is_up_after(1).await);
}

#[tokio::test(start_paused = true)]
async fn the_wait_ends_at_its_deadline_with_a_kill_or_with_the_process() {
    for ending in ["deadline", "kill", "exit"] {
        let stack = Stack::new().await;
        stack.send_both(STOP).await;
        assert!(stack.db_is_up_after(290).await);
        match ending {
            "deadline" => advance(Duration::from_secs(10)).await,
            "kill" => stack.fixture.send(stack.db, VmVerb::Kill).await.unwrap(),
            _ => stack.power_off(stack.db),
        }
        assert!(!stack.db_is_up_after(2).await, "{ending}");
        let outcome = (stack.fixture.vm(stack.db).power.actual(), stack.error(stack.db));
        assert_eq!(outcome, (ActualState::Stopped, String::new()), "{ending}");
        assert!(stack.first_run(stack.app).is_some());
    }
}

#[tokio::test(start_paused = true)]
async fn a_host_shutdown_keeps_the_order() {
    let stack = Stack::new().await;
    stack.fixture.supervisor.stop().await;
    tokio::join!(stack.fixture.agent.as_ref().unwrap().power_off_guests(), stack.assert_db_outlasts_app());
}

#[tokio::test(start_paused = true)]
async fn a_host_shutdown_without_the_daemon_keeps_the_order() {
    let mut stack = Stack::new().await;
    stack.fixture.stop_agent().await;
    let data = stack.fixture.dir.path().join("data");
    let (done, ()) =
        tokio::join!(power_off_recorded_guests(&data, &stack.fixture.host), stack.assert_db_outlasts_app());
    done.unwrap();
}
