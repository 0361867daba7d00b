//! A VM's conditions: their kind is stored with their message, and older rules have only the message.

use crate::cluster::{Cluster, spec};
use blixard::engine::condition::is_write_blocked;
use blixard::engine::state::rules::{RULES_CALLS, RULES_SWEEPS};
use blixard::engine::state::{Command, ConditionKind, Principal, State, VmReport};

/// Its wording says nothing about its kind.
fn full_file_system() -> VmReport {
    VmReport::Condition { kind: ConditionKind::FileSystemFull, message: "no room".to_owned() }
}

fn trouble(message: &str) -> VmReport {
    VmReport::Trouble { message: message.to_owned() }
}

fn condition(cluster: &Cluster, vm: u64) -> Option<ConditionKind> {
    cluster.expect_vm(vm).power.condition()
}

#[test]
fn the_kind_is_stored_and_does_not_depend_on_the_wording() {
    let mut cluster = Cluster::new();
    let vm = cluster.running_vm(spec());
    cluster.report(vm, full_file_system()).unwrap();
    assert_eq!(cluster.events.last().unwrap().kind.to_string(), "trouble no room");
    assert_eq!(cluster.expect_vm(vm).power.error(), Some("no room"));
    assert!(!is_write_blocked(cluster.expect_vm(vm)));

    cluster.report(vm, VmReport::Paused).unwrap();
    assert!(is_write_blocked(cluster.expect_vm(vm)));
    assert_eq!(State::decode(&cluster.state.encode()), Ok(cluster.state));
}

#[test]
fn a_later_error_does_not_inherit_the_kind() {
    let crash = VmReport::Failed { message: "it crashed".to_owned(), may_retry: false };
    for later in [trouble("the disk is slow"), trouble("no room"), trouble(""), crash] {
        let mut cluster = Cluster::new();
        let vm = cluster.running_vm(spec());
        cluster.report(vm, full_file_system()).unwrap();
        cluster.report(vm, later.clone()).unwrap();
        assert_eq!(condition(&cluster, vm), None, "{later:?}");
    }
}

#[test]
fn a_condition_of_older_rules_is_recognised_after_they_rise() {
    let mut cluster = Cluster::under_rules(RULES_CALLS);
    let vm = cluster.running_vm(spec());
    cluster.report(vm, full_file_system()).unwrap_err();

    let as_text = |cause| VmReport::Trouble { message: format!("its disk cannot be written: {cause}") };
    cluster.report(vm, as_text("the host's file system is full")).unwrap();
    assert_eq!(condition(&cluster, vm), Some(ConditionKind::FileSystemFull));

    let upgrade = Command::NodeReach { address: "alpha!5640".into(), entry_format: RULES_SWEEPS, release: "0".into() };
    cluster.submit_ok(Principal::Agent, upgrade);
    assert_eq!(cluster.state.rules().number(), RULES_SWEEPS);
    assert_eq!(condition(&cluster, vm), Some(ConditionKind::FileSystemFull));

    // This report was in flight while the rules rose.
    cluster.report(vm, as_text("check the host's storage")).unwrap();
    assert_eq!(condition(&cluster, vm), Some(ConditionKind::WriteFailed));
}
