//! Updates of an image, and the pruning of its replaced versions.

use crate::cluster::{Cluster, user};
use crate::services::{assert_refused, changes, running, set, with, with_containers, with_containers_under};
use crate::snapshots::{finish, take_all};
use blixard::engine::state::image::{ImportReport, ImportRequest};
use blixard::engine::state::vm::next_start;
use blixard::engine::state::{
    Command, DiskFormat, DiskImage, Firmware, HealthState, Principal, Reply, VmReport, VmVerb,
};
use proptest::prelude::*;
use std::collections::{BTreeMap, BTreeSet};

fn begin() -> Command {
    let request = ImportRequest { updates: Some("a".into()), ..ImportRequest::default() };
    Command::ImageImport { name: "a.update".into(), request }
}

/// The new version's hash consists of `digit`.
fn complete(cluster: &mut Cluster, name: &str, digit: char, format: DiskFormat) {
    let attempt = cluster.state.images.named(name).unwrap().import.as_ref().unwrap().attempt;
    let disk = DiskImage { sha256: digit.to_string().repeat(64), format, virtual_bytes: 1, firmware: Firmware::Bios };
    let report = ImportReport::Ready { disk, size_bytes: 1, container: None };
    cluster.submit_ok(Principal::Agent, Command::ImageReport { name: name.into(), attempt, report });
}

pub fn update(cluster: &mut Cluster, digit: char) {
    cluster.submit_ok(user("root"), begin());
    complete(cluster, "a.update", digit, DiskFormat::Oci);
}

fn digit_of(cluster: &Cluster, image: &str) -> char {
    cluster.state.images.named(image).unwrap().sha256.chars().next().unwrap()
}

pub fn boot(cluster: &mut Cluster, vm: u64) {
    for report in [VmReport::GuestReady, running(&[])] {
        cluster.report(vm, report).unwrap();
    }
}

pub fn restart(cluster: &mut Cluster, vm: u64) {
    cluster.verb(vm, VmVerb::Restart).unwrap();
    cluster.report(vm, VmReport::Started { pid: 1 }).unwrap();
    boot(cluster, vm);
}

/// Returns the replaced versions that stay.
pub fn prune(cluster: &mut Cluster) -> Vec<String> {
    cluster.submit_ok(user("root"), Command::ImagePrune { name: "a".into() });
    let replaced = cluster.state.images.iter().filter(|image| image.replaced_by.is_some());
    replaced.map(|image| image.name.clone()).collect()
}

pub fn previous_image(cluster: &Cluster, vm: u64) -> Option<&str> {
    let vm = cluster.expect_vm(vm);
    vm.boot.previous_image(&vm.spec)
}

#[derive(Debug, Clone)]
enum Step {
    Update(char),
    Create,
    Snapshot,
    Take,
    Restart,
    Prune,
}

/// The versions that a VM has, each as the digit of its hash.
#[derive(Debug, PartialEq)]
struct Versions {
    first: char,
    running: char,
    next: char,
    of_snapshots: Vec<char>,
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let others = prop::sample::select(vec![Step::Create, Step::Snapshot, Step::Take, Step::Restart, Step::Prune]);
    prop::collection::vec(prop_oneof![1 => prop::char::range('1', '4').prop_map(Step::Update), 3 => others], 0..20)
}

proptest! {
    #[test]
    fn a_vm_changes_its_bytes_only_when_it_is_told_to(steps in steps()) {
        let mut cluster = with_containers();
        let mut current = 'a';
        let mut model: Vec<(u64, Versions)> = Vec::new();
        // The version that each VM ran before the present one.
        let mut earlier = BTreeMap::new();
        for step in steps {
            match (&step, model.last_mut()) {
                (Step::Update(digit), _) => {
                    current = *digit;
                    update(&mut cluster, current);
                }
                (Step::Prune, _) => drop(cluster.submit_ok(user("root"), Command::ImagePrune { name: "a".into() })),
                (Step::Create, _) | (_, None) => {
                    let vm = cluster.running_vm(with("image=a disk=8M memory=32M"));
                    boot(&mut cluster, vm);
                    let versions = Versions { first: current, running: current, next: current, of_snapshots: vec![] };
                    model.push((vm, versions));
                }
                (Step::Snapshot, Some((vm, versions))) => {
                    take_all(&mut cluster, *vm, &[&format!("s{}", versions.of_snapshots.len())]);
                    versions.of_snapshots.push(versions.running);
                }
                (Step::Take, Some((vm, versions))) => {
                    cluster.submit_ok(user("root"), set(*vm, changes("image=a")));
                    versions.next = current;
                }
                (Step::Restart, Some((vm, versions))) => {
                    restart(&mut cluster, *vm);
                    if versions.running != versions.next {
                        earlier.insert(*vm, versions.running);
                    }
                    versions.running = versions.next;
                }
            }
            prop_assert_eq!(digit_of(&cluster, "a"), current);
            let mut needed = BTreeSet::from_iter(earlier.values().copied());
            for (vm, expected) in &model {
                let vm = cluster.expect_vm(*vm);
                let of_snapshots = vm.volume.snapshots().iter().map(|one| digit_of(&cluster, one.image().unwrap()));
                let actual = Versions {
                    first: digit_of(&cluster, vm.first_image()),
                    running: digit_of(&cluster, &vm.effective_spec().image),
                    next: digit_of(&cluster, &vm.spec.image),
                    of_snapshots: of_snapshots.collect(),
                };
                prop_assert_eq!(&actual, expected);
                prop_assert_eq!(cluster.state.images.newer_than(&vm.spec.image).is_some(), actual.next != current);
                needed.extend([actual.first, actual.running, actual.next].into_iter().chain(actual.of_snapshots));
            }
            if matches!(step, Step::Prune) {
                let mut replaced = cluster.state.images.iter().filter(|image| image.replaced_by.is_some());
                prop_assert!(replaced.all(|image| needed.contains(&digit_of(&cluster, &image.name))));
            }
        }
    }
}

#[test]
fn a_revert_returns_to_the_replaced_version() {
    let mut cluster = with_containers();
    let vm = cluster.running_vm(with("image=a disk=8M"));
    boot(&mut cluster, vm);
    take_all(&mut cluster, vm, &["old"]);
    update(&mut cluster, '1');
    assert_eq!(next_start(cluster.expect_vm(vm), cluster.state.rules()), None);
    cluster.submit_ok(user("root"), set(vm, changes("image=a")));
    cluster.verb(vm, VmVerb::Revert { name: "old".into(), with_image: true }).unwrap();
    finish(&mut cluster, vm);
    assert_eq!(cluster.expect_vm(vm).spec.image, "a.aaaaaaaa");
}

#[test]
fn pruning_keeps_the_last_version_that_was_healthy() {
    let mut cluster = with_containers();
    let vm = cluster.running_vm(with("image=a disk=8M check=agent"));
    let report_health = |cluster: &mut Cluster, state| {
        cluster.report(vm, VmReport::Health { state, reason: Default::default() }).unwrap();
    };
    boot(&mut cluster, vm);
    report_health(&mut cluster, HealthState::Healthy);
    assert_eq!(previous_image(&cluster, vm), None);
    for (digit, health, previous) in [
        ('1', HealthState::Healthy, "a.aaaaaaaa"),
        ('2', HealthState::Unhealthy, "a.11111111"),
        ('3', HealthState::Unhealthy, "a.11111111"),
        ('4', HealthState::Healthy, "a.11111111"),
        ('5', HealthState::Healthy, "a.44444444"),
    ] {
        update(&mut cluster, digit);
        cluster.submit_ok(user("root"), set(vm, changes("image=a")));
        for _ in 0..3 {
            restart(&mut cluster, vm);
            report_health(&mut cluster, health);
        }
        assert_eq!(previous_image(&cluster, vm), Some(previous));
        // The VM's disk is built on the first version.
        let kept = BTreeSet::from([previous.to_owned(), "a.aaaaaaaa".to_owned()]);
        assert_eq!(BTreeSet::from_iter(prune(&mut cluster)), kept);
    }
    let reasons = ["a.44444444", "a.aaaaaaaa"].map(|name| cluster.state.reason_to_keep_image(name).unwrap());
    assert_eq!(reasons, ["it is the previous version of a VM", "the disk of a VM is built on it"]);
    assert_refused(&mut cluster, Command::ImageForget { name: "a.aaaaaaaa".into() }, "the base of its disk");
    cluster.submit_ok(user("root"), Command::ImageForget { name: "a.44444444".into() });
    assert_eq!(previous_image(&cluster, vm), None);
}

#[test]
fn an_update_with_the_same_digest_ends_without_a_file() {
    let mut cluster = with_containers();
    let before = cluster.state.images.named("a").unwrap().clone();
    let Reply::Created(id) = cluster.submit_ok(user("root"), begin()) else { panic!("no import was created") };
    let attempt = cluster.state.seq();
    let unchanged = Command::ImageReport { name: "a.update".into(), attempt, report: ImportReport::Unchanged };
    cluster.submit_ok(Principal::Agent, unchanged);
    assert!(cluster.state.images.named("a.update").is_none());
    let after = cluster.state.images.named("a").unwrap();
    assert_eq!((&after.disk, &after.nodes, after.state_name()), (&before.disk, &before.nodes, "ready"));
    assert_eq!(after.updated_from.map(|import| import.0), Some(id));
    let again = Command::ImageImport { name: "a".into(), request: ImportRequest::default() };
    assert_refused(&mut cluster, again, "--update");
}

#[test]
fn rules_26_refuse_to_prune_while_a_vm_fails_with_the_update() {
    let mut cluster = with_containers_under(26);
    let vm = cluster.running_vm(with("image=a disk=8M"));
    for digit in ['1', '2'] {
        boot(&mut cluster, vm);
        update(&mut cluster, digit);
        cluster.submit_ok(user("root"), set(vm, changes("image=a")));
        cluster.verb(vm, VmVerb::Restart).unwrap();
        cluster.report(vm, VmReport::Started { pid: 1 }).unwrap();
    }
    boot(&mut cluster, vm);
    cluster.report(vm, VmReport::Failed { message: "it broke".into(), may_retry: true }).unwrap();
    assert_refused(&mut cluster, Command::ImagePrune { name: "a".into() }, "may need an earlier version");
}

#[test]
fn an_update_needs_the_right_to_the_very_image_and_a_file_of_its_kind() {
    let mut cluster = with_containers();
    let failure = |cluster: &Cluster| cluster.state.images.named("a.update").unwrap().failure().unwrap().to_owned();
    cluster.submit_ok(user("root"), begin());
    complete(&mut cluster, "a.update", '1', DiskFormat::Raw);
    assert!(failure(&cluster).contains("a disk image, unlike 'a'"));

    cluster.submit_ok(user("root"), begin());
    assert_refused(&mut cluster, begin(), "being imported");
    cluster.submit_ok(user("root"), Command::ImageForget { name: "a".into() });
    cluster.submit_ok(user("root"), Command::ImageImport { name: "a".into(), request: ImportRequest::default() });
    complete(&mut cluster, "a", '2', DiskFormat::Oci);
    complete(&mut cluster, "a.update", '3', DiskFormat::Oci);
    assert!(failure(&cluster).contains("deleted during its update"));
    update(&mut cluster, '3');
    assert_eq!(digit_of(&cluster, "a"), '3');

    for command in [begin(), Command::ImagePrune { name: "a".into() }] {
        assert!(cluster.submit_err(user("ann"), command).1.contains("no permission"));
    }
    cluster.submit_ok(user("root"), Command::ImageSetUsers { name: "a".into(), users: vec!["root".into()] });
    assert_eq!(cluster.state.images.named("a.22222222").unwrap().users, ["root"]);
    assert_eq!(cluster.submit_ok(user("root"), Command::ImageForget { name: "a".into() }), Reply::Done);
    assert_eq!(cluster.state.images.named("a.22222222").unwrap().replaced_by, None);
}
