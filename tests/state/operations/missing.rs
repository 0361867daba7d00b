//! The search for a missing volume.

use super::*;

fn found(id: DiskId, snapshots: &[u64]) -> FoundVolume {
    let snapshot =
        |id: &u64| FoundSnapshot { id: SnapshotId(*id), disk_bytes: MIB, stored_bytes: 1, is_damaged: false };
    FoundVolume {
        layers: Vec::new(),
        id: Some(id),
        disk_bytes: MIB,
        is_self_contained: false,
        snapshots: snapshots.iter().map(snapshot).collect(),
    }
}

/// Starts VM 1, and answers for alpha, gamma and delta.
pub(super) fn start(cluster: &mut Cluster, [gamma, delta]: [Option<FoundVolume>; 2]) {
    cluster.verb(1, VmVerb::Start).unwrap();
    let round = cluster.expect_vm(1).volume.search().unwrap().round;
    cluster.report(1, VmReport::VolumeSearched { round, found: None }).unwrap();
    for (node, found) in [(GAMMA, gamma), (DELTA, delta)] {
        assert_eq!(cluster.expect_vm(1).power.actual(), ActualState::Waiting);
        let report = VmReport::VolumeSearched { round, found };
        submit_from(cluster, node, Command::VmReport { vm: VmId(1), generation: 0, report }).unwrap();
    }
}

#[test]
fn a_start_without_the_disk_is_refused_until_the_disk_is_given_up() {
    let mut cluster = running();
    assert_refused(&mut cluster, 1, VmVerb::BlankDisk, Code::Invalid, "not missing");
    lose_disk(&mut cluster);
    start(&mut cluster, [None, None]);
    let vm = cluster.expect_vm(1);
    assert!(
        vm.power.actual() == ActualState::Failed && vm.is_settled() && vm.power.error().unwrap().contains("blank-disk")
    );
    assert_eq!(back_up(&mut cluster), Err(Code::Invalid));

    cluster.verb(1, VmVerb::BlankDisk).unwrap();
    cluster.verb(1, VmVerb::Start).unwrap();
    let blank = cluster.expect_vm(1).clone();
    assert_eq!(blank.power.actual(), ActualState::Starting);
    kill(&mut cluster, 1);
    cluster.verb(1, VmVerb::Delete).unwrap();
    node_report(&mut cluster, 1, VmReport::Removed).unwrap();
    let was_deleted = |disk| cluster.state.deleted_volumes.contains(blank.identity(), disk);
    assert!(was_deleted(blank.volume.id()) && !was_deleted(DiskId::default()), "the lost disk may still turn up");
}

#[test]
fn the_vm_starts_at_the_newest_copy_with_the_snapshots_of_its_files() {
    let mut cluster = running();
    take(&mut cluster);
    take(&mut cluster);
    let kept = cluster.expect_vm(1).volume.snapshots()[1].id.0;
    lose_disk(&mut cluster);
    let newer = DiskId { since: 0, copy: 5_000 };
    start(&mut cluster, [Some(found(DiskId::default(), &[])), Some(found(newer, &[kept, 9_000]))]);
    let vm = cluster.expect_vm(1);
    assert_eq!(
        (vm.power.node(), vm.power.actual(), vm.disk().found_as),
        (Some(NodeId(DELTA)), ActualState::Starting, Some(newer))
    );
    take(&mut cluster);
    let snapshots = cluster.expect_vm(1).volume.snapshots().iter().map(|snapshot| (&*snapshot.name, snapshot.id.0));
    assert_eq!(snapshots.collect::<Vec<_>>(), [("snap-2", kept), ("found-3", 9_000), ("snap-4", 9_001)]);
}

#[test]
fn a_copy_that_a_migration_has_outdated_is_not_adopted() {
    let mut cluster = running();
    for node in ["gamma", "beta"] {
        cluster.verb(1, migrate(node)).unwrap();
        target_reports(&mut cluster, 1, RECEIVED);
    }
    lose_disk(&mut cluster);
    start(&mut cluster, [Some(found(DiskId::default(), &[])), None]);
    assert!(cluster.expect_vm(1).power.error().unwrap().contains("node 'gamma' has only an older copy"));
}
