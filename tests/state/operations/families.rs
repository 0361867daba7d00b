//! Guests that create and control VMs, against a model of who descends from whom.

use super::volumes::{forkable, settle};
use super::*;
use crate::cluster::{new_vm, verb};
use proptest::prelude::*;
use std::collections::BTreeMap;

fn set(changes: SpecChanges) -> VmVerb {
    VmVerb::Set { name: None, changes }
}

fn fork() -> VmVerb {
    VmVerb::Fork { snapshot: "warm".to_owned(), name: None, changes: Box::default() }
}

fn parent() -> Cluster {
    let mut cluster = forkable();
    cluster.verb(1, set(SpecChanges { tree: Some(TreeAccess::Children), ..SpecChanges::default() })).unwrap();
    cluster
}

#[test]
fn a_forks_volumes_belong_to_the_owner_and_go_with_the_parent() {
    let mut cluster = parent();
    cluster.submit_ok(user("vms/1"), verb(1, fork()));
    settle(&mut cluster);
    assert_eq!(Vec::from_iter(cluster.state.volumes.iter().map(|volume| &*volume.owner)), ["root", "root"]);
    for step in [VmVerb::Kill, VmVerb::Delete] {
        cluster.verb(1, step).unwrap();
        settle(&mut cluster);
    }
    assert_eq!((cluster.state.vms.iter().len(), cluster.state.volumes.iter().count()), (0, 1));
}

#[test]
fn a_fork_does_not_regain_a_detached_volume() {
    let mut cluster = parent();
    cluster.verb(1, VmVerb::Device(vm::device::DeviceVerb::Detach { volume: "a".to_owned(), force: false })).unwrap();
    settle(&mut cluster);
    assert_eq!(cluster.submit_err(user("vms/1"), verb(1, fork())).0, Code::Denied);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]
    #[test]
    fn families_match_the_model(steps in prop::collection::vec((0..8_u8, 1..5_u64, 1..7_u64), 1..40)) {
        let mut cluster = parent();
        let mut parents = BTreeMap::from([(1, None::<u64>)]);
        for (kind, actor, target) in steps {
            let guest = user(&format!("vms/{actor}"));
            let is_in_reach = std::iter::successors(Some(target), |id| *parents.get(id)?).any(|id| id == actor);
            let (by, command) = match kind {
                0 => (guest, new_vm(None, VmSpec { tree: Some(TreeAccess::Children), ..with_disk() })),
                1 => (guest, verb(actor, fork())),
                2 => (guest, verb(target, VmVerb::SnapshotMemory { name: Some("warm".to_owned()), note: None })),
                3 | 4 => (guest, verb(target, VmVerb::Kill)),
                5 => (guest, verb(target, VmVerb::Delete)),
                6 => (user("root"), verb(target, VmVerb::Delete)),
                _ => (user("root"), verb(target, set(SpecChanges { protect: Some(true), ..SpecChanges::default() }))),
            };
            let before = cluster.state.clone();
            let outcome = cluster.submit(by, command);
            settle(&mut cluster);
            match (kind, outcome) {
                (3 | 4, outcome) => prop_assert_eq!(outcome.is_ok(), is_in_reach && parents.contains_key(&target)),
                (2 | 5, Ok(_)) if !is_in_reach => prop_assert!(false, "{actor} has reached {target}"),
                (_, Ok(Reply::Created(id))) => drop(parents.insert(id, Some(actor))),
                (5 | 6, Ok(_)) => drop(parents.remove(&target)),
                _ => {}
            }
            for (id, parent) in parents.clone() {
                if parent.is_some_and(|parent| !parents.contains_key(&parent)) {
                    if before.vms.get(VmId(id)).unwrap().spec.is_protected() { parents.insert(id, None) } else { parents.remove(&id) };
                }
            }
            let found = cluster.state.vms.iter().map(|vm| (vm.id.0, cluster.state.families.parent(Guest::Vm(vm.id))));
            prop_assert!(found.eq(parents.iter().map(|(id, parent)| (*id, parent.map(VmId).map(Guest::Vm)))));
        }
    }
}
