//! `ha=restore`: its wait, its fence and its limit.

use super::recovery::{DONE, assert_failed, assert_is, backup_of, recover_all, report, restore, target_of};
use super::*;
use crate::cluster::new_vm;
use crate::reschedule::{renew, renew_first};
use crate::services::{changes, with};
use blixard::engine::state::recovery::{RecoveryReport, SavedBackup};

const MINUTE_MS: u64 = 60_000;
const POLICY: &str = "ha=restore max-loss=10m restore-after=5m";

/// VM 1 runs on beta with a local disk and a fence.
fn guarded() -> Cluster {
    let mut cluster = four_nodes();
    run_on_beta(&mut cluster, with(&format!("disk=1M {POLICY}")));
    cluster
}

/// The nodes other than beta renew their leases after this time.
fn wait(cluster: &mut Cluster, ms: u64) {
    cluster.now_ms += ms;
    renew(cluster, GAMMA);
    renew(cluster, DELTA);
    renew_first(cluster);
}

fn lose_and_wait(cluster: &mut Cluster) {
    expire_lease(cluster, BETA);
    wait(cluster, 5 * MINUTE_MS);
}

#[track_caller]
fn assert_says(cluster: &Cluster, hint: &str) {
    let error = cluster.expect_vm(1).power.error();
    assert!(error.is_some_and(|error| error.contains(hint)), "{error:?}");
}

#[test]
fn it_needs_a_limit() {
    let (code, message) = four_nodes().submit_err(user("root"), new_vm(None, with("disk=1M ha=restore")));
    assert!(code == Code::Invalid && message.contains("max-loss="), "{message}");
}

#[test]
fn it_acts_when_its_wait_is_over_and_no_sooner() {
    let mut cluster = guarded();
    expire_lease(&mut cluster, BETA);
    wait(&mut cluster, 5 * MINUTE_MS - 1);
    assert_eq!((cluster.expect_vm(1).power.actual(), target_of(&cluster, 1)), (ActualState::Waiting, None));
    assert_says(&cluster, "unless node 'beta' returns");
    wait(&mut cluster, 1);
    restore(&mut cluster, 1);
    assert_is(&cluster, 1, ActualState::Starting, GAMMA);
    assert!(cluster.expect_vm(1).power.run().fenced);
}

#[test]
fn a_node_that_reboots_in_time_keeps_the_vm_and_its_next_loss_waits_anew() {
    let mut cluster = guarded();
    expire_lease(&mut cluster, BETA);
    wait(&mut cluster, 4 * MINUTE_MS);
    renew(&mut cluster, BETA);
    assert_is(&cluster, 1, ActualState::Starting, BETA);
    assert_eq!(cluster.expect_vm(1).recovery.record(), None);
    expire_lease(&mut cluster, BETA);
    wait(&mut cluster, 4 * MINUTE_MS);
    assert_eq!(target_of(&cluster, 1), None);
}

#[test]
fn a_process_without_a_fence_is_left_to_an_admin() {
    let mut unfenced = running();
    unfenced.verb(1, set(changes(POLICY))).unwrap();
    // Until the new process has started, the old one may exist.
    let mut restarting = unfenced.clone();
    restarting.verb(1, VmVerb::Restart).unwrap();
    let mut restarted = restarting.clone();
    node_report(&mut restarted, 1, VmReport::Started { pid: 7 }).unwrap();
    lose_and_wait(&mut restarted);
    assert_eq!(target_of(&restarted, 1), Some(GAMMA));

    for mut cluster in [unfenced, restarting] {
        lose_and_wait(&mut cluster);
        assert_failed(&cluster, 1, "no fence");
        recover_all(&mut cluster);
        assert_eq!(target_of(&cluster, 1), Some(GAMMA));
    }
}

#[test]
fn the_wait_begins_when_an_extended_lease_has_expired() {
    let mut cluster = guarded();
    let earlier = cluster.state.nodes.get(NodeId(BETA)).unwrap().lease.counter;
    let extend = Command::LeaseRenew { counter: earlier + 1, length_ms: 30 * MINUTE_MS, claim: Default::default() };
    submit_from(&mut cluster, BETA, extend).unwrap();
    submit_from(&mut cluster, BETA, Command::NodeDown).unwrap();
    cluster.submit_ok(Principal::Agent, Command::LeaseExpire { node: NodeId(BETA), counter: earlier });
    wait(&mut cluster, 20 * MINUTE_MS);
    assert_is(&cluster, 1, ActualState::Running, BETA);
    expire_lease(&mut cluster, BETA);
    wait(&mut cluster, 4 * MINUTE_MS);
    assert_eq!(target_of(&cluster, 1), None);
    wait(&mut cluster, MINUTE_MS);
    assert_eq!(target_of(&cluster, 1), Some(GAMMA));
}

#[test]
fn the_limit_counts_from_the_loss_and_binds_no_admin() {
    let mut cluster = guarded();
    let at_limit = SavedBackup { taken_ms: cluster.now_ms - 10 * MINUTE_MS, ..backup_of(&cluster, 1) };
    let too_old = RecoveryReport::Chosen(SavedBackup { taken_ms: at_limit.taken_ms - 1, ..at_limit.clone() });
    lose_and_wait(&mut cluster);
    report(&mut cluster, 1, RecoveryReport::Chosen(at_limit));
    assert_eq!(target_of(&cluster, 1), Some(GAMMA));
    // That one was damaged.
    report(&mut cluster, 1, too_old.clone());
    assert_failed(&cluster, 1, "exceeds max-loss=10m");
    assert_says(&cluster, "exceeds max-loss=10m");

    let (mut raised, mut manual) = (cluster.clone(), cluster);
    raised.verb(1, set(changes("max-loss=11m"))).unwrap();
    wait(&mut raised, 1);
    recover_all(&mut manual);
    for mut cluster in [raised, manual] {
        report(&mut cluster, 1, too_old.clone());
        report(&mut cluster, 1, DONE);
        assert_is(&cluster, 1, ActualState::Starting, GAMMA);
    }
}

#[test]
fn after_a_power_cut_of_all_nodes_the_loss_ends_with_the_last_lease() {
    let mut cluster = guarded();
    renew(&mut cluster, BETA);
    let lease_end_ms = cluster.now_ms + cluster.state.nodes.get(NodeId(BETA)).unwrap().lease.length_ms;
    let backup = backup_of(&cluster, 1);
    let taken_before = |ms| RecoveryReport::Chosen(SavedBackup { taken_ms: lease_end_ms - ms, ..backup.clone() });
    wait(&mut cluster, 60 * MINUTE_MS);
    lose_and_wait(&mut cluster);
    report(&mut cluster, 1, taken_before(10 * MINUTE_MS));
    assert_eq!(target_of(&cluster, 1), Some(GAMMA));
    report(&mut cluster, 1, taken_before(10 * MINUTE_MS + 1));
    assert_failed(&cluster, 1, "exceeds max-loss=10m");
}

#[test]
fn a_failed_attempt_is_repeated_later_and_a_cancelled_one_is_not() {
    let mut failed = guarded();
    lose_and_wait(&mut failed);
    let mut cancelled = failed.clone();
    report(&mut failed, 1, RecoveryReport::Failed { reason: "it has no backup".to_owned() });
    wait(&mut failed, 1_000);
    assert_failed(&failed, 1, "it has no backup");
    wait(&mut failed, MINUTE_MS);
    assert_eq!(target_of(&failed, 1), Some(GAMMA));

    let operation = id_of(&cancelled, 1, OperationKind::Recover);
    tell(&mut cancelled, operation, OperationVerb::Cancel).unwrap();
    wait(&mut cancelled, 9 * MINUTE_MS);
    assert_eq!(target_of(&cancelled, 1), None);
}

#[test]
fn it_waits_for_room_and_says_so() {
    let mut cluster = guarded();
    for node in [GAMMA, DELTA] {
        tell_node(&mut cluster, node, NodeVerb::Cordon);
    }
    lose_and_wait(&mut cluster);
    assert_says(&cluster, "no capacity");
    tell_node(&mut cluster, DELTA, NodeVerb::Undrain);
    wait(&mut cluster, 1);
    assert_eq!(target_of(&cluster, 1), Some(DELTA));
}

#[test]
fn a_vm_that_was_stopped_meanwhile_has_no_error_once_its_node_is_back() {
    let mut cluster = guarded();
    lose_and_wait(&mut cluster);
    super::recovery::report(&mut cluster, 1, RecoveryReport::Failed { reason: "no backup".to_owned() });
    assert_says(&cluster, "no backup");
    cluster.verb(1, VmVerb::Kill).unwrap();
    wait(&mut cluster, 1_000);
    renew(&mut cluster, BETA);
    assert_eq!(cluster.expect_vm(1).power.error(), None);
    assert_eq!(cluster.expect_vm(1).recovery.record(), None);
}

#[test]
fn disks_are_copied_by_priority_and_each_after_those_that_it_needs() {
    let mut cluster = four_nodes();
    for line in ["priority=5", "priority=9 after=db", "priority=1", "priority=7"] {
        run_on_beta(&mut cluster, with(&format!("disk=1M {line}")));
    }
    cluster.verb(3, VmVerb::Set { name: Some("db".to_owned()), changes: Default::default() }).unwrap();
    tell_node(&mut cluster, DELTA, NodeVerb::Cordon);
    super::recovery::lose_and_recover(&mut cluster);
    assert_eq!(Vec::from_iter(cluster.state.recovering_in_order(NodeId(GAMMA)).iter().map(|vm| vm.id.0)), [3, 2, 4, 1]);
}

#[test]
fn its_owner_can_call_it_off_until_the_commit() {
    for verb in [VmVerb::Kill, set(changes("ha=stay"))] {
        let mut waiting = guarded();
        expire_lease(&mut waiting, BETA);
        let mut restoring = waiting.clone();
        wait(&mut restoring, 5 * MINUTE_MS);
        for mut cluster in [waiting, restoring] {
            cluster.verb(1, verb.clone()).unwrap();
            wait(&mut cluster, 5 * MINUTE_MS);
            assert_eq!((target_of(&cluster, 1), node_of(&cluster, 1)), (None, Some(BETA)), "{verb:?}");
            assert!(!cluster.expect_vm(1).recovery.awaits_recovery());
        }
    }
}

#[test]
fn a_vm_on_shared_storage_fails_over_without_a_wait_even_in_its_sleep() {
    let mut awake = four_nodes();
    share_storage(&mut awake);
    run_on_beta(&mut awake, with(&format!("disk=1M {POLICY}")));
    let mut asleep = awake.clone();
    assert!(super::volumes::run(&mut asleep, 1, super::sleep::sleepy(true)));
    assert!(super::volumes::run(&mut asleep, 1, set(changes("publish=8080:80"))));
    assert_eq!(super::sleep::idle(&mut asleep), "asleep");
    for mut cluster in [awake, asleep] {
        expire_lease(&mut cluster, BETA);
        assert_is(&cluster, 1, ActualState::Starting, GAMMA);
    }
}
