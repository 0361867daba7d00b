//! The agent shows the exit of a VM while the log accepts nothing.

use super::fixture::{Fixture, advance, spec};
use blixard::engine::hypervisor::VmExit;
use blixard::engine::hypervisor::simulated::Behaviour;
use blixard::engine::log::memory::AppendFault;
use blixard::engine::state::ActualState;
use std::time::Duration;

#[tokio::test(start_paused = true)]
async fn an_exit_is_shown_even_while_an_earlier_report_is_stuck() {
    let crash = VmExit::Crashed("it crashed".to_owned());
    // The guest that boots in 2 s becomes ready during the outage, and that report blocks the actor.
    for boot_s in [0, 2] {
        for (exit, state, error) in
            [(crash.clone(), ActualState::Failed, Some("it crashed")), (VmExit::PoweredOff, ActualState::Stopped, None)]
        {
            let fixture = Fixture::new().await;
            fixture
                .host
                .simulated
                .set_behaviour(Behaviour { boot: Duration::from_secs(boot_s), ..Behaviour::default() });
            let vm = fixture.new_vm(spec()).await;
            fixture.start(vm).await;
            advance(Duration::from_secs(1)).await;
            fixture.log.inject((0..20).map(|_| AppendFault::LoseRequest));
            advance(Duration::from_secs(2)).await;
            assert!(fixture.host.simulated.end(&fixture.host.run_dirs(vm.0)[0], exit));
            advance(Duration::from_secs(2)).await;
            let shown = || fixture.engine.shown_state().vms.get(vm).cloned().unwrap();
            assert_eq!(fixture.vm(vm).power.actual(), ActualState::Running);
            assert_eq!((shown().power.actual(), shown().power.error(), shown().is_uncommitted()), (state, error, true));
            assert_eq!(fixture.wait_for_state(vm, state).await, shown());
        }
    }
}
