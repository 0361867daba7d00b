//! The snapshot that a revert of protected data takes first.

use super::volumes::{attach, create, forkable, protect, run, settle, tell_volume};
use super::*;
use blixard::engine::state::volume::snapshot::SNAPSHOTS_MAX;

fn revert(name: &str) -> VmVerb {
    VmVerb::Revert { name: name.to_owned(), with_image: false }
}

fn names(cluster: &Cluster) -> Vec<&str> {
    cluster.expect_vm(1).volume.snapshots().iter().map(|snapshot| &*snapshot.name).collect()
}

fn safety_snapshot(cluster: &Cluster) -> Option<&str> {
    cluster.state.safety_snapshot(cluster.expect_vm(1)).map(|snapshot| &*snapshot.name)
}

/// VM 1 runs with the protected volume `a`, and has the snapshot `warm`.
fn protected() -> Cluster {
    let mut cluster = forkable();
    tell_volume(&mut cluster, "a", protect(true)).unwrap();
    settle(&mut cluster);
    cluster
}

/// As [`protected`], with the safety snapshot of an earlier revert, and a second revert that has just begun.
fn reverting_again() -> Cluster {
    let mut cluster = protected();
    assert!(run(&mut cluster, 1, revert("warm")));
    cluster.verb(1, revert("warm")).unwrap();
    cluster
}

#[test]
fn only_a_revert_of_protected_data_takes_one() {
    let mut cluster = forkable();
    create(&mut cluster, "later").unwrap();
    assert!(run(&mut cluster, 1, VmVerb::Kill) && run(&mut cluster, 1, attach("later")));
    tell_volume(&mut cluster, "later", protect(true)).unwrap();
    assert!(run(&mut cluster, 1, revert("warm")));
    assert_eq!(names(&cluster), ["warm"], "the protected volume is not in the snapshot");

    let changes = SpecChanges { protect: Some(true), ..SpecChanges::default() };
    assert!(run(&mut cluster, 1, VmVerb::Set { name: None, changes }) && run(&mut cluster, 1, revert("warm")));
    assert_eq!(names(&cluster), ["warm", "before-revert-2"]);
}

#[test]
fn the_revert_follows_the_snapshot_and_only_the_newest_one_stays() {
    let mut cluster = protected();
    cluster.verb(1, revert("warm")).unwrap();
    assert_eq!(safety_snapshot(&cluster), Some("before-revert-2"));
    let Some(DiskJob::Take(id)) = cluster.expect_vm(1).operations.disk_job() else { panic!("it must come first") };
    assert_eq!(cluster.state.volumes.in_snapshot(cluster.expect_vm(1), id).count(), 1);
    for name in ["warm", "before-revert-2"] {
        assert_eq!(cluster.verb(1, VmVerb::RemoveSnapshot { name: name.to_owned() }).unwrap_err().code, Code::Busy);
    }
    let operation = id_of(&cluster, 1, OperationKind::Revert);
    settle(&mut cluster);
    assert_eq!((&*state_of(&cluster, operation), cluster.expect_vm(1).power.generation()), ("done", 2));

    assert!(run(&mut cluster, 1, revert("before-revert-2")));
    assert_eq!(names(&cluster), ["warm", "before-revert-3"]);
    assert!(cluster.events.iter().any(|event| event.kind.to_string() == "reverted before-revert-2"));
}

#[test]
fn a_revert_goes_on_if_none_can_be_taken() {
    let mut no_space = reverting_again();
    end_job(&mut no_space, DiskJobOutcome::Failed("no space".to_owned()));

    let mut at_limit = protected();
    for _ in 1..SNAPSHOTS_MAX {
        assert!(run(&mut at_limit, 1, SNAPSHOT));
    }
    at_limit.verb(1, revert("warm")).unwrap();

    let mut over_quota = protected();
    let quota = QuotaChanges([(QuotaResource::Disk, Some(MIB))].into());
    let limit = Command::UserChange { name: "root".to_owned(), role: None, uid: None, within: None, quota };
    over_quota.submit_ok(user("root"), limit);
    over_quota.verb(1, revert("warm")).unwrap();

    for mut cluster in [no_space, at_limit, over_quota] {
        assert_eq!(safety_snapshot(&cluster), None);
        let (operation, count) = (id_of(&cluster, 1, OperationKind::Revert), names(&cluster).len());
        settle(&mut cluster);
        assert_eq!((&*state_of(&cluster, operation), names(&cluster).len()), ("done", count));
    }
}

#[test]
fn a_revert_that_changes_nothing_leaves_the_earlier_one() {
    let cancel = |cluster: &mut Cluster, kind| tell(cluster, id_of(cluster, 1, kind), OperationVerb::Cancel).unwrap();
    for case in ["cancel revert", "cancel snapshot", "failed check", "lost node"] {
        let mut cluster = reverting_again();
        let operation = id_of(&cluster, 1, OperationKind::Revert);
        match case {
            "cancel revert" => drop(cancel(&mut cluster, OperationKind::Revert)),
            "cancel snapshot" => drop(cancel(&mut cluster, OperationKind::Snapshot)),
            "failed check" => {
                finish_job(&mut cluster);
                end_job(&mut cluster, DiskJobOutcome::Failed("its memory is damaged".to_owned()));
                settle(&mut cluster);
            }
            _ => expire_lease(&mut cluster, BETA),
        }
        assert_eq!(state_of(&cluster, operation), "failed", "{case}");
        assert_eq!(names(&cluster), ["warm", "before-revert-2"], "{case}");
    }
}

#[test]
fn a_lost_node_does_not_revert_later_although_it_finishes_the_snapshot() {
    let mut cluster = reverting_again();
    let operation = id_of(&cluster, 1, OperationKind::Revert);
    let snapshot = make_irreversible(&mut cluster, 1, OperationKind::Snapshot);
    expire_lease(&mut cluster, BETA);
    assert_eq!([operation, snapshot].map(|id| state_of(&cluster, id)), ["failed", "running"]);
    tell_node(&mut cluster, BETA, NodeVerb::Forget);
    assert!(cluster.expect_vm(1).operations.is_empty());
}
