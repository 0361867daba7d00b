//! Checks `table.txt`, and the point from which an operation cannot be cancelled.

use super::*;
use OperationKind::*;

/// A cluster with a running operation of this kind, and its VM.
fn during(kind: OperationKind) -> (Cluster, u64) {
    if kind == Update {
        let mut cluster = updates::serving("");
        cluster.verb(1, updates::update_to("b", false)).unwrap();
        return (cluster, 1);
    }
    if kind == UndoRecovery {
        let mut cluster = undo_recovery::stopped_after_recovery(running());
        cluster.verb(1, undo_recovery::UNDO).unwrap();
        return (cluster, 1);
    }
    let mut cluster = crate::boot::add_images(four_nodes());
    let vm = run_on_beta(&mut cluster, VmSpec { image: "debian".to_owned(), ..crate::cluster::spec() });
    if matches!(kind, WriteDisk | MoveDisk | Restore) {
        kill(&mut cluster, vm);
    }
    let verb = match kind {
        Snapshot => Some(SNAPSHOT),
        RemoveSnapshot => Some(VmVerb::RemoveSnapshot { name: take(&mut cluster) }),
        Revert => Some(VmVerb::Revert { name: take(&mut cluster), with_image: false }),
        Clone => Some(VmVerb::Clone { snapshot: take(&mut cluster), name: None, with_image: false }),
        GrowDisk => Some(set(SpecChanges { disk_bytes: Some(200 * MIB), ..SpecChanges::default() })),
        Devices => Some(set(SpecChanges { iops: Some(100), ..SpecChanges::default() })),
        MoveStorage => Some(VmVerb::Move { storage: add_ceph(&mut cluster), volume: None }),
        Migrate => Some(migrate("gamma")),
        // A VM that is still starting cannot migrate.
        Relocate => Some(VmVerb::Restart),
        WriteDisk | MoveDisk | Backup | Restore | Recover | Update | UndoRecovery => None,
    };
    if let Some(verb) = verb {
        cluster.verb(vm, verb).unwrap();
    }
    match kind {
        WriteDisk => report_write(&mut cluster, vm, DiskWriteStatus::Writing),
        MoveDisk | Relocate => tell_node(&mut cluster, BETA, NodeVerb::Drain),
        Backup => back_up(&mut cluster).map(|_| finish_job(&mut cluster)).unwrap(),
        Restore => drop(restore_disk(&mut cluster, "root", true).unwrap()),
        Recover => recovery::lose_and_recover(&mut cluster),
        _ => {}
    }
    (cluster, if kind == Clone { 2 } else { vm })
}

fn observe(held: OperationKind) -> Vec<String> {
    let (cluster, vm) = during(held);
    let id = id_of(&cluster, vm, held);
    let node = node_of(&cluster, vm).unwrap();
    let admitted =
        OperationKind::ALL.iter().map(|kind| match operation::admit(&cluster.state, cluster.expect_vm(vm), *kind) {
            Ok(()) => "+".to_owned(),
            Err(refusal) if refusal.code == Code::Busy && refusal.message.contains(&format!("operations/{id}")) => {
                "-".to_owned()
            }
            Err(refusal) => refusal.message,
        });
    let after = ["stop", "cancel", "drain", "lost"].map(|event| {
        let mut cluster = cluster.clone();
        match event {
            "stop" => kill(&mut cluster, vm),
            "drain" => tell_node(&mut cluster, node, NodeVerb::Drain),
            "lost" => expire_lease(&mut cluster, node),
            _ if tell(&mut cluster, id, OperationVerb::Cancel).is_err_and(|refusal| refusal.code == Code::Busy) => {
                return "EBUSY".to_owned();
            }
            _ => {}
        }
        assert_eq!(State::decode(&cluster.state.encode()).unwrap(), cluster.state);
        state_of(&cluster, id)
    });
    std::iter::once(held.to_string()).chain(admitted).chain(after).collect()
}

#[test]
fn every_pair_and_every_interruption_match_the_table() {
    let rows = include_str!("table.txt").lines().filter(|line| !line.starts_with('#'));
    let expected = Vec::from_iter(rows.map(|row| Vec::from_iter(row.split_whitespace()).join(" ")));
    assert_eq!(Vec::from_iter(OperationKind::ALL.iter().map(|held| observe(*held).join(" "))), expected);
}

#[test]
fn the_log_orders_a_cancel_and_the_first_irreversible_step() {
    for kind in [Snapshot, RemoveSnapshot, Revert, WriteDisk] {
        let (mut cancelled, vm) = during(kind);
        let mut committed = cancelled.clone();
        let operation = make_irreversible(&mut committed, vm, kind);
        assert_eq!(tell(&mut committed, operation, OperationVerb::Cancel).unwrap_err().code, Code::Busy);
        expire_lease(&mut committed, BETA);
        assert_eq!(state_of(&committed, operation), "running", "{kind}");

        let cancel = Command::Operation { operation, verb: OperationVerb::Cancel };
        assert_eq!(cancelled.submit_err(user("bob"), cancel.clone()).0, Code::Denied);
        cancelled.submit_ok(user("root"), cancel);
        let refusal = node_report(&mut cancelled, vm, VmReport::Irreversible { operation }).unwrap_err();
        assert_eq!((refusal.code, cancelled.expect_vm(vm).is_settled()), (Code::Stale, true), "{kind}");
    }
}

#[test]
fn a_revert_that_fails_its_checks_leaves_the_guest_running() {
    let (mut cluster, vm) = during(Revert);
    end_job(&mut cluster, DiskJobOutcome::Failed("no space".to_owned()));
    assert_eq!(
        (cluster.expect_vm(vm).power.actual(), cluster.expect_vm(vm).power.generation()),
        (ActualState::Running, 1)
    );
}

#[test]
fn a_partly_merged_snapshot_is_never_offered_again() {
    let (mut cluster, vm) = during(RemoveSnapshot);
    let name = || "snap-1".to_owned();
    make_irreversible(&mut cluster, vm, RemoveSnapshot);
    end_job(&mut cluster, DiskJobOutcome::Failed("no space".to_owned()));
    cluster.verb(vm, VmVerb::RemoveSnapshot { name: name() }).unwrap();
    let second = id_of(&cluster, vm, RemoveSnapshot);
    tell(&mut cluster, second, OperationVerb::Cancel).unwrap();
    assert_refused(&mut cluster, vm, VmVerb::Revert { name: name(), with_image: false }, Code::Busy, "partly merged");
    assert_refused(
        &mut cluster,
        vm,
        VmVerb::Clone { snapshot: name(), name: None, with_image: false },
        Code::Busy,
        "partly merged",
    );
}
