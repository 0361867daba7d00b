//! Fails each step of start, stop and delete in turn, and each rollback step. No resource may leak untracked.
//!
//! Steps are addressed by number, so new ones are covered automatically.

use super::fake_host::Fault;
use super::fixture::{CLEANUP_RETRY_WAIT, Fixture, advance, spec};
use blixard::engine::state::{ActualState, Vm, VmId, VmVerb};
use std::collections::BTreeSet;

/// Fails calls `n` and `m`. Calls that create resources never report false success, which would be undetectable.
fn fail_calls(n: usize, first: Fault, m: usize, second: Fault) -> impl FnMut(usize, &str) -> Option<Fault> {
    move |number, name| match number {
        _ if first == Fault::FalseSuccess && name.starts_with("make") => None,
        number if number == n => Some(first),
        number if number == m => Some(second),
        _ => None,
    }
}

/// Starts a VM under the current fault rule and checks the outcome. Returns the number of calls made until it settled.
async fn start_and_check(fixture: &Fixture, vm: VmId, context: &str) -> usize {
    fixture.start(vm).await;
    let held = || fixture.host.resources(vm.0);
    // The process may have exited since it was reported running; that is reported after the rollback. Running with an
    // error means that the hypervisor reported an exit but the process cannot be killed yet.
    let is_settled =
        |vm: &Vm| vm.is_settled() && (!vm.power.is_running() || held().len() == 3 || vm.power.error().is_some());
    let observed = fixture.wait_until(vm, "settled", is_settled).await;
    let (calls, held) = (fixture.host.calls().len(), held());
    if observed.power.is_running() {
        return calls;
    }
    assert_eq!(observed.power.actual(), ActualState::Failed, "{context}");
    let error = observed.power.error().unwrap_or_default();
    assert!(error.contains("start"), "{context}: the error suggests no remedy: {error}");
    let listed = fixture.leftovers();
    assert!(held.is_subset(&listed), "{context}: {held:?} is held, and {listed:?} listed");
    calls
}

/// Clears the faults and checks that leftovers are cleaned up, even while the VM runs again. Then deletes the VM.
async fn recover_and_delete(fixture: &Fixture, vm: VmId, wait_first: bool, context: &str) {
    fixture.host.heal();
    // A VM reported as exited whose process could not be killed fails once the kill succeeds.
    let will_fail = fixture.vm(vm).power.is_running() && fixture.vm(vm).power.error().is_some();
    if wait_first || will_fail {
        advance(CLEANUP_RETRY_WAIT).await;
        assert_eq!(fixture.leftovers(), BTreeSet::new(), "{context}: retried");
        if fixture.vm(vm).power.actual() == ActualState::Failed {
            assert_eq!(fixture.host.resources(vm.0), BTreeSet::new(), "{context}: retried");
        }
    }
    fixture.start(vm).await;
    fixture.wait_for_state(vm, ActualState::Running).await;
    // Cleanup must not release resources that the new start reuses.
    advance(CLEANUP_RETRY_WAIT).await;
    assert_eq!(fixture.leftovers(), BTreeSet::new(), "{context}: while it runs");
    assert_eq!(fixture.host.resources(vm.0).len(), 3, "{context}: while it runs");
    assert_eq!(fixture.vm(vm).power.actual(), ActualState::Running, "{context}");
    fixture.send(vm, VmVerb::Kill).await.unwrap();
    fixture.wait_for_state(vm, ActualState::Stopped).await;
    fixture.send(vm, VmVerb::Delete).await.unwrap();
    fixture.wait_until_deleted(vm).await;
    fixture.assert_clean(vm, context);
}

#[tokio::test(start_paused = true)]
async fn every_start_and_rollback_step_may_fail() {
    let fixture = Fixture::new().await;
    let (mut runs, mut steps) = (0, 0);
    for (first, second) in [
        (Fault::FailBefore, Fault::FailBefore),
        (Fault::FailAfter, Fault::FailBefore),
        (Fault::FailBefore, Fault::FailAfter),
        (Fault::FailAfter, Fault::FailAfter),
        (Fault::FailBefore, Fault::Hang),
        (Fault::FalseSuccess, Fault::FailBefore),
    ] {
        for n in 1.. {
            let mut m = n;
            let calls = loop {
                let vm = fixture.new_vm(spec()).await;
                let context = format!("call {n} {first:?}, call {m} {second:?}");
                fixture.host.set_rule(fail_calls(n, first, m, second));
                let calls = start_and_check(&fixture, vm, &context).await;
                recover_and_delete(&fixture, vm, (n + m) % 2 == 0, &context).await;
                runs += 1;
                if m >= calls {
                    break calls;
                }
                m += 1;
            };
            steps = steps.max(n);
            if n > calls {
                break;
            }
        }
    }
    println!("{runs} starts, up to {steps} calls each");
    assert!(steps > 5, "a start should have more than {steps} steps");
    assert_eq!(fixture.host.resource_count(), 0);
}

#[tokio::test(start_paused = true)]
async fn hung_start_step_times_out() {
    let fixture = Fixture::new().await;
    for n in 1.. {
        let vm = fixture.new_vm(spec()).await;
        let context = format!("call {n} hangs");
        fixture.host.set_rule(fail_calls(n, Fault::Hang, n, Fault::Hang));
        fixture.start(vm).await;
        let observed = fixture.wait_until(vm, "settled", |vm| vm.is_settled()).await;
        let calls = fixture.host.calls().len();
        if observed.power.actual() == ActualState::Failed {
            let held = fixture.host.resources(vm.0);
            assert!(held.is_subset(&fixture.leftovers()), "{context}: {held:?}");
        }
        recover_and_delete(&fixture, vm, n % 2 == 0, &context).await;
        if n > calls {
            break;
        }
    }
}

/// File system errors during a start, and recovery from them.
#[tokio::test(start_paused = true)]
async fn start_with_unwritable_files_fails_cleanly() {
    let fixture = Fixture::new().await;
    // A file in place of a directory, and a dangling symlink: these fail even for root.
    for blocked in ["", "record.new"] {
        let vm = fixture.new_vm(spec()).await;
        let vm_dir = fixture.dir.path().join("data/vms").join(vm.to_string());
        if blocked.is_empty() {
            std::fs::write(&vm_dir, "").unwrap();
        } else {
            std::fs::create_dir(&vm_dir).unwrap();
            std::os::unix::fs::symlink("/nowhere/at/all", vm_dir.join(blocked)).unwrap();
        }
        fixture.start(vm).await;
        let observed = fixture.wait_for_state(vm, ActualState::Failed).await;
        assert!(observed.power.error().unwrap().contains("start"), "'{blocked}'");
        assert_eq!(
            (fixture.host.resources(vm.0), fixture.leftovers()),
            (BTreeSet::new(), BTreeSet::new()),
            "'{blocked}'"
        );
        if vm_dir.is_dir() {
            std::fs::remove_dir_all(vm_dir).unwrap()
        } else {
            std::fs::remove_file(vm_dir).unwrap()
        }
        recover_and_delete(&fixture, vm, true, &format!("'{blocked}' blocked")).await;
    }
    // A missing image is not retried automatically.
    let vm = fixture.new_vm(spec()).await;
    let (image, moved) = (fixture.dir.path().join("images/tiny"), fixture.dir.path().join("away"));
    std::fs::rename(&image, &moved).unwrap();
    fixture.start(vm).await;
    let observed = fixture.wait_for_state(vm, ActualState::Failed).await;
    assert!(observed.power.error().unwrap().contains("the image 'tiny' is not on this node"));
    assert_eq!(observed.power.retries().due_ms, None);
    std::fs::rename(&moved, &image).unwrap();
    recover_and_delete(&fixture, vm, true, "image missing").await;
}

/// Starts, stops and deletes a VM while each kind of call fails a given number of times.
#[tokio::test(start_paused = true)]
async fn every_stop_and_delete_step_may_fail_repeatedly() {
    let fixture = Fixture::new().await;
    let mut kinds: BTreeSet<String> = BTreeSet::new();
    let mut untested: Vec<String> = vec!["nothing".to_owned()];
    while let Some(kind) = untested.pop() {
        for (times, fault) in [
            (1, Fault::FailBefore),
            (1, Fault::FailAfter),
            (3, Fault::FailBefore),
            (3, Fault::FailAfter),
            (2, Fault::Hang),
            (1, Fault::FalseSuccess),
        ] {
            let vm = fixture.new_vm(spec()).await;
            let context = format!("'{kind}' {fault:?} {times} times");
            fixture.host.heal();
            fixture.start(vm).await;
            fixture.wait_for_state(vm, ActualState::Running).await;
            let (failing, mut remaining) = (kind.clone(), times);
            fixture.host.set_rule(move |_, name| {
                let fails = name == failing && remaining > 0;
                remaining -= usize::from(fails);
                fails.then_some(fault)
            });
            fixture.stop(vm).await;
            fixture.wait_for_state(vm, ActualState::Stopped).await;
            assert_eq!(fixture.host.run_dirs(vm.0).len(), 0, "{context}: reported stopped but still running");
            let (held, listed) = (fixture.host.resources(vm.0), fixture.leftovers());
            if fault != Fault::FalseSuccess {
                assert!(held.is_subset(&listed), "{context}: {held:?} is held, and {listed:?} listed");
            }
            fixture.send(vm, VmVerb::Delete).await.unwrap();
            fixture.wait_until_deleted(vm).await;
            let calls = fixture.host.calls();
            // A false success can only be detected by inspecting the host.
            if fault != Fault::FalseSuccess {
                fixture.assert_clean(vm, &context);
            }
            for call in calls {
                if kinds.insert(call.clone()) {
                    untested.push(call);
                }
            }
            fixture.host.heal();
        }
    }
    println!("{kinds:?}");
    assert!(kinds.contains("remove tap") && kinds.contains("remove disk") && kinds.contains("remove cgroup"));
}
