//! Many VMs at once.

use super::fixture::{Fixture, root, spec};
use blixard::engine::state::{ActualState, Command, Conditions, State, VmId, VmVerb};
use std::sync::Arc;
use std::time::Instant;

/// Concurrent writers, each with its own VM.
const WRITERS: u64 = 16;
/// How often each writer starts and kills its VM.
const ROUNDS: u64 = 30;

async fn send_to_all(fixture: &Fixture, vms: u64, verb: VmVerb, done: impl Fn(&State) -> bool) {
    let commands =
        (1..=vms).map(|vm| Command::Vm { vm: VmId(vm), verb: verb.clone(), conditions: Conditions::default() });
    fixture.engine.submit(root(), commands.collect()).await.unwrap();
    let mut changes = fixture.engine.changes();
    changes.wait_for(|_| done(&fixture.engine.state())).await.unwrap();
}

#[tokio::test]
async fn a_hundred_vms_start_stop_and_delete_concurrently() {
    start_stop_and_delete(100).await;
}

mod soak {
    #[tokio::test]
    async fn two_thousand_vms_start_stop_and_delete_concurrently() {
        super::start_stop_and_delete(2_000).await;
    }
}

/// Needs real time: so many VMs take longer than a paused clock would wait for the engine.
async fn start_stop_and_delete(vms: u64) {
    let fixture = Fixture::new().await;
    let tasks = || tokio::runtime::Handle::current().metrics().num_alive_tasks();
    let tasks_before = tasks();
    let started = Instant::now();
    let new = (0..vms).map(|_| Command::VmNew { name: None, spec: spec(), key: None }).collect();
    fixture.engine.submit(root(), new).await.unwrap();
    send_to_all(&fixture, vms, VmVerb::Start, |state| {
        state.vms.iter().all(|vm| vm.power.is_running() && vm.power.is_guest_ready())
    })
    .await;
    println!("running after {:?}", started.elapsed());
    let lines: Vec<_> = fixture.status();
    assert!(lines.contains(&("machines".to_owned(), vms.to_string())), "{lines:?}");
    assert!(lines.contains(&("task".to_owned(), format!("vm/* {vms}"))), "{lines:?}");
    send_to_all(&fixture, vms, VmVerb::Stop { grace_ms: None }, |state| {
        state.vms.iter().all(|vm| vm.power.actual() == ActualState::Stopped)
    })
    .await;
    println!("stopped after {:?}", started.elapsed());
    send_to_all(&fixture, vms, VmVerb::Delete, |state| state.vms.iter().next().is_none()).await;
    println!("deleted after {:?}", started.elapsed());
    // Wait for the last actors to notice the deletions and exit.
    while tasks() > tasks_before {
        tokio::task::yield_now().await;
    }
    let lines = fixture.status();
    assert!(lines.contains(&("machines".to_owned(), "0".to_owned())), "{lines:?}");
    let is_agent_task =
        |key: &str, line: &str| key == "task" && !line.starts_with("engine/") && !line.starts_with("linked/");
    let tasks: Vec<_> =
        lines.iter().filter(|(key, line)| is_agent_task(key, line)).map(|(_, line)| line.as_str()).collect();
    let vital = [
        "adapters",
        "clock-offset",
        "jobs",
        "jobs-due",
        "lease",
        "lease-watch",
        "leftovers",
        "platform",
        "reconciler",
        "storage",
        "volume-search",
        "volumes",
    ]
    .map(|name| format!("{name} running restarts=0"));
    assert_eq!(tasks, vital);
    assert_eq!((fixture.host.resource_count(), fixture.host.violations()), (0, vec![]));
    assert_eq!(std::fs::read_dir(fixture.dir.path().join("data/vms")).unwrap().count(), 0);
    assert_eq!(fixture.engine.state().ipam.pool("default").unwrap().leases().len(), 0);
}

/// Multi-threaded and without delays. A verb sent while the VM's actor is exiting must reach that actor or start a new
/// one.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn verbs_racing_with_actor_exit_are_not_lost() {
    let fixture = Arc::new(Fixture::new().await);
    let new = (0..WRITERS).map(|_| Command::VmNew { name: None, spec: spec(), key: None }).collect();
    fixture.engine.submit(root(), new).await.unwrap();
    let writers = (1..=WRITERS).map(|vm| {
        let fixture = fixture.clone();
        tokio::spawn(async move {
            for round in 0..ROUNDS {
                // With or without this wait, the next verb arrives when the actor is idle or nearly so.
                fixture.start(VmId(vm)).await;
                if round % 2 == 0 {
                    fixture.wait_for_state(VmId(vm), ActualState::Running).await;
                }
                fixture.send(VmId(vm), VmVerb::Kill).await.unwrap();
                if round % 3 != 0 {
                    fixture.wait_for_state(VmId(vm), ActualState::Stopped).await;
                }
            }
        })
    });
    for writer in writers.collect::<Vec<_>>() {
        writer.await.unwrap();
    }
    for vm in 1..=WRITERS {
        let observed = fixture.wait_until(VmId(vm), "settled", |vm| vm.is_settled()).await;
        assert_eq!((observed.power.actual(), fixture.host.resources(vm).len()), (ActualState::Stopped, 0));
    }
    assert_eq!(fixture.host.violations(), Vec::<String>::new());
}
