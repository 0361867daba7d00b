//! The verb `undo-recovery`. VM 1 was recovered from beta to gamma.

use super::backups::pass_time;
use super::recovery::{
    add_volume, assert_is, backup_of, kept_names, lose_and_recover, recover_with, restore, take_over_old_disks, volume,
    with_data,
};
use super::volumes::{attach, detach, run, settle};
use super::*;
use crate::reschedule::renew;
use blixard::engine::state::recovery::{Choices, RecoveryReport, Unsaved};

pub(super) const UNDO: VmVerb = VmVerb::UndoRecovery { kept: None };

/// Beta has returned, and its kept volumes are ready.
pub(super) fn stopped_after_recovery(mut cluster: Cluster) -> Cluster {
    let snapshots = Vec::from_iter(cluster.expect_vm(1).volume.snapshots().iter().map(|snapshot| snapshot.id));
    lose_and_recover(&mut cluster);
    restore(&mut cluster, 1);
    return_and_stop(&mut cluster, &snapshots);
    cluster
}

fn return_and_stop(cluster: &mut Cluster, snapshots: &[SnapshotId]) {
    pass_time(cluster, 1_000);
    let state = cluster.state.clone();
    for kept in state.volumes.iter().filter(|volume| volume.awaits_old_disk()) {
        report_layers(cluster, &kept.name, snapshots);
    }
    kill(cluster, 1);
}

fn report_layers(cluster: &mut Cluster, name: &str, ids: &[SnapshotId]) {
    let kept = volume(cluster, name);
    let found = |id: &SnapshotId| FoundSnapshot { id: *id, disk_bytes: MIB, stored_bytes: 1, is_damaged: false };
    let report = VolumeReport::Kept { work: kept.work.unwrap().id, layers: ids.iter().map(found).collect() };
    submit_from(cluster, kept.node.unwrap().0, Command::VolumeReport { volume: kept.id, report }).unwrap();
}

fn undo(cluster: &mut Cluster, verb: VmVerb) {
    pass_time(cluster, 1_000);
    cluster.verb(1, verb).unwrap();
    take_over_old_disks(cluster);
    settle(cluster);
}

#[test]
fn the_vm_gets_its_old_disks_with_their_names_settings_and_snapshots() {
    let mut cluster = with_data();
    assert!(run(&mut cluster, 1, SNAPSHOT));
    let (snapshots, data) = (cluster.expect_vm(1).volume.snapshots().to_vec(), volume(&cluster, "data"));
    let mut cluster = stopped_after_recovery(cluster);
    let kept_data = volume(&cluster, "data-kept");

    cluster.verb(1, UNDO).unwrap();
    let operation = id_of(&cluster, 1, OperationKind::UndoRecovery);
    assert_refused(&mut cluster, 1, VmVerb::Start, Code::Busy, "returning to its kept disk");
    report_layers(&mut cluster, "web-root-kept", &[snapshots[0].id]);
    assert_eq!(state_of(&cluster, operation), "done");
    assert_is(&cluster, 1, ActualState::Stopped, BETA);
    assert_eq!(Vec::from_iter(cluster.expect_vm(1).volume.snapshots().iter().map(|one| &*one.name)), ["snap-1"]);

    let returned = volume(&cluster, "data");
    assert_eq!((returned.id, returned.vm, returned.node), (kept_data.id, Some(VmId(1)), Some(NodeId(BETA))));
    assert_eq!(
        (returned.identity(), returned.settings, returned.is_protected),
        (data.identity(), data.settings, false)
    );
    assert_eq!(Vec::from_iter(returned.layers.iter().map(|layer| layer.vm)), [Some(VmId(1))]);
    take_over_old_disks(&mut cluster);
    assert!(run(&mut cluster, 1, VmVerb::Revert { name: "snap-1".to_owned(), with_image: false }));
    assert!(run(&mut cluster, 1, VmVerb::Start));
    assert_is(&cluster, 1, ActualState::Running, BETA);
}

#[test]
fn what_it_wrote_since_is_kept_and_it_can_go_back_to_that_only_by_name() {
    let mut cluster = stopped_after_recovery(with_data());
    let restored_data = volume(&cluster, "data").id;
    undo(&mut cluster, UNDO);
    assert_eq!(kept_names(&cluster), ["data-kept2", "web-root-kept2"]);
    for name in kept_names(&cluster) {
        let kept = volume(&cluster, &name);
        assert_eq!((kept.node, kept.vm, kept.is_protected), (Some(NodeId(GAMMA)), None, true), "{name}");
    }
    assert_eq!(cluster.verb(1, UNDO), Ok(Reply::Unchanged));

    undo(&mut cluster, VmVerb::UndoRecovery { kept: Some("data-kept2".to_owned()) });
    assert_eq!((volume(&cluster, "data").id, node_of(&cluster, 1)), (restored_data, Some(GAMMA)));
    assert_eq!(kept_names(&cluster), ["data-kept", "web-root-kept"]);
    assert_refused(&mut cluster, 1, UNDO, Code::Invalid, "name one of data-kept web-root-kept with kept=");
}

#[test]
fn later_recoveries_prefer_the_history_that_it_has_returned_to() {
    let mut cluster = running();
    let restored = backup_of(&cluster, 1);
    pass_time(&mut cluster, 1_000);
    let last_on_beta = backup_of(&cluster, 1);
    pass_time(&mut cluster, 1_000);
    lose_and_recover(&mut cluster);
    recovery::report(&mut cluster, 1, RecoveryReport::Chosen(restored.clone()));
    recovery::report(&mut cluster, 1, recovery::DONE);
    return_and_stop(&mut cluster, &[]);
    let on_gamma = backup_of(&cluster, 1);
    let abandoned = |cluster: &Cluster| {
        [&restored, &last_on_beta, &on_gamma].map(|backup| cluster.expect_vm(1).recovery.has_abandoned(backup))
    };
    assert_eq!(abandoned(&cluster), [false, true, false]);
    undo(&mut cluster, UNDO);
    assert_eq!(abandoned(&cluster), [false, false, true]);
}

#[test]
fn a_volume_that_the_recovery_has_detached_is_attached_again() {
    let mut cluster = running();
    add_volume(&mut cluster, "cache", VolumeChanges { backup: Some(false), ..VolumeChanges::default() });
    let before = volume(&cluster, "cache");
    expire_lease(&mut cluster, BETA);
    recover_with(&mut cluster, Choices { allows_mixed: false, unsaved: Some(Unsaved::Detach) });
    restore(&mut cluster, 1);
    return_and_stop(&mut cluster, &[]);
    undo(&mut cluster, UNDO);
    let after = volume(&cluster, "cache");
    assert_eq!(
        (after.id, after.vm, after.settings, after.is_protected),
        (before.id, before.vm, before.settings, false)
    );
}

#[test]
fn a_refusal_says_what_is_in_the_way() {
    assert_refused(&mut running(), 1, UNDO, Code::Invalid, "has no kept volumes");
    let stopped = stopped_after_recovery(with_data());
    let unknown = VmVerb::UndoRecovery { kept: Some("data".to_owned()) };
    assert_refused(&mut stopped.clone(), 1, unknown, Code::NotFound, "web-root-kept data-kept");

    let mut started = stopped.clone();
    assert!(run(&mut started, 1, VmVerb::Start));
    assert_refused(&mut started, 1, UNDO, Code::Busy, "stop");
    let mut lost_again = stopped.clone();
    expire_lease(&mut lost_again, BETA);
    assert_refused(&mut lost_again, 1, UNDO, Code::HostDown, "on node 'beta'");
    let mut attached = stopped.clone();
    assert!(run(&mut attached, 1, attach("data-kept")));
    assert_refused(&mut attached, 1, UNDO, Code::Busy, "data-kept");
    let mut protected = stopped.clone();
    protected.verb(1, set(SpecChanges { protect: Some(true), ..SpecChanges::default() })).unwrap();
    assert_refused(&mut protected, 1, UNDO, Code::Busy, "protect=no");
    let mut given_away = stopped.clone();
    given_away.verb(1, set(SpecChanges { owner: Some("ann".to_owned()), ..SpecChanges::default() })).unwrap();
    assert_refused(&mut given_away, 1, UNDO, Code::Invalid, "set owner=ann");
    let mut name_taken = stopped;
    assert!(run(&mut name_taken, 1, detach("data")));
    assert_refused(&mut name_taken, 1, UNDO, Code::Exists, "needs its name");
}

#[test]
fn an_interruption_loses_neither_disk() {
    let mut begun = stopped_after_recovery(running());
    begun.verb(1, UNDO).unwrap();
    let delete_kept = super::volumes::tell_volume(&mut begun, "vm1-root-kept", VolumeVerb::Delete);
    assert!(delete_kept.unwrap_err().message.contains("becoming the first disk"));

    let mut deleted = begun.clone();
    deleted.verb(1, VmVerb::Delete).unwrap();
    for name in ["vm1-root-kept", "vm1-root-kept2"] {
        assert!(volume(&deleted, name).is_protected && volume(&deleted, name).heir().is_none(), "{name}");
    }
    expire_lease(&mut begun, BETA);
    renew(&mut begun, BETA);
    take_over_old_disks(&mut begun);
    assert_eq!(kept_names(&begun), ["vm1-root-kept2"]);
    assert_is(&begun, 1, ActualState::Stopped, BETA);
}
