//! The verb `recover`. Beta is the node that is lost, and gamma is the first target.

use super::volumes::{attach, run, settle, tell_volume};
use super::*;
use crate::cluster::{VM_MEMORY_BYTES, node_up, node_verb, spec};
use crate::reschedule::{placed_at, renew};
use crate::services::{changes, with};
use blixard::engine::state::recovery::{Choices, Outcome, RecoveryReport, RecoveryRequest, SavedBackup, Unsaved};

pub(super) const DONE: RecoveryReport = RecoveryReport::Done { skipped: Vec::new() };

fn recover(cluster: &mut Cluster, request: RecoveryRequest) -> Result<Reply, Refusal> {
    cluster.submit(user("root"), Command::Recover { node: NodeId(BETA), request })
}

pub(super) fn recover_with(cluster: &mut Cluster, choices: Choices) -> Reply {
    recover(cluster, RecoveryRequest { vms: Vec::new(), host_is_off: true, choices }).unwrap()
}

pub(super) fn recover_all(cluster: &mut Cluster) -> Reply {
    recover_with(cluster, Choices::default())
}

pub(super) fn lose_and_recover(cluster: &mut Cluster) {
    expire_lease(cluster, BETA);
    recover_all(cluster);
}

/// A backup of the VM and all of its volumes that want one, taken now.
pub fn backup_of(cluster: &Cluster, vm: u64) -> SavedBackup {
    let volumes = cluster.state.volumes.attached_to(cluster.expect_vm(vm));
    SavedBackup {
        plan: "nightly".to_owned(),
        name: format!("{vm}@now"),
        taken_ms: cluster.now_ms,
        order: cluster.state.now().millis(),
        volumes: volumes.filter(|volume| !volume.settings.skips_backups).map(NamedVolume::identity).collect(),
    }
}

/// Submits a report from the target of the VM's recovery.
pub fn report(cluster: &mut Cluster, vm: u64, report: RecoveryReport) {
    let recovery = cluster.expect_vm(vm).operations.recovery().unwrap().clone();
    let command = Command::RecoveryReport { vm: VmId(vm), attempt: recovery.attempt, report };
    submit_from(cluster, recovery.target.0, command).unwrap();
}

pub(super) fn restore(cluster: &mut Cluster, vm: u64) {
    let backup = backup_of(cluster, vm);
    report(cluster, vm, RecoveryReport::Chosen(backup));
    report(cluster, vm, DONE);
    assert_eq!(State::decode(&cluster.state.encode()).unwrap(), cluster.state);
}

/// Plays the agents of the live nodes that have old disks to take over, or to hand over.
pub fn take_over_old_disks(cluster: &mut Cluster) {
    let state = cluster.state.clone();
    for volume in state.volumes.iter().filter(|volume| volume.awaits_old_disk() || volume.heir().is_some()) {
        let node = volume.node.unwrap();
        if state.nodes.get(node).unwrap().is_live() {
            let report = VolumeReport::Kept { work: volume.work.as_ref().unwrap().id, layers: Vec::new() };
            submit_from(cluster, node.0, Command::VolumeReport { volume: volume.id, report }).unwrap();
        }
    }
}

pub(super) fn target_of(cluster: &Cluster, vm: u64) -> Option<u64> {
    cluster.expect_vm(vm).operations.recovery().map(|recovery| recovery.target.0)
}

#[track_caller]
pub(super) fn assert_failed(cluster: &Cluster, vm: u64, hint: &str) {
    let outcome = &cluster.expect_vm(vm).recovery.record().unwrap().outcome;
    assert!(matches!(outcome, Outcome::Failed(reason) if reason.contains(hint)), "{outcome:?}");
    assert_eq!(target_of(cluster, vm), None);
}

#[track_caller]
pub(super) fn assert_is(cluster: &Cluster, vm: u64, state: ActualState, node: u64) {
    assert_eq!((cluster.expect_vm(vm).power.actual(), node_of(cluster, vm)), (state, Some(node)));
}

pub(super) fn kept_names(cluster: &Cluster) -> Vec<String> {
    cluster.state.kept_volumes(cluster.expect_vm(1)).map(|volume| volume.name.to_string()).collect()
}

pub(super) fn volume(cluster: &Cluster, name: &str) -> NamedVolume {
    cluster.state.volumes.named(name).unwrap().clone()
}

pub(super) fn add_volume(cluster: &mut Cluster, name: &str, changes: VolumeChanges) {
    let changes = VolumeChanges { bytes: Some(MIB), ..changes };
    cluster.submit_ok(user("root"), Command::VolumeNew { name: name.to_owned(), source: VolumeSource::Empty, changes });
    settle(cluster);
    assert!(run(cluster, 1, attach(name)));
}

/// VM 1 is named web, and has the local volume `data`.
pub(super) fn with_data() -> Cluster {
    let mut cluster = running();
    cluster.verb(1, VmVerb::Set { name: Some("web".to_owned()), changes: SpecChanges::default() }).unwrap();
    add_volume(&mut cluster, "data", VolumeChanges::default());
    cluster
}

#[test]
fn it_is_refused_unless_the_node_is_lost() {
    let mut cluster = running();
    let request = RecoveryRequest { host_is_off: true, ..RecoveryRequest::default() };
    let refusal = recover(&mut cluster, request.clone()).unwrap_err();
    assert!(refusal.code == Code::Busy && refusal.message.contains("not lost"), "{refusal:?}");
    submit_from(&mut cluster, BETA, Command::NodeDown).unwrap();
    let refusal = recover(&mut cluster, request).unwrap_err();
    assert!(refusal.code == Code::Busy && refusal.message.contains("has not expired"), "{refusal:?}");
}

#[test]
fn only_an_admin_starts_it_and_only_its_target_reports() {
    let mut cluster = running();
    expire_lease(&mut cluster, BETA);
    let request = RecoveryRequest { host_is_off: true, ..RecoveryRequest::default() };
    for by in [user("ann"), user("eve"), user("vms/1"), Principal::Agent] {
        let command = Command::Recover { node: NodeId(BETA), request: request.clone() };
        assert_eq!(cluster.submit_err(by, command).0, Code::Denied);
    }
    recover_all(&mut cluster);
    let attempt = cluster.expect_vm(1).operations.recovery().unwrap().attempt;
    let done = |attempt| Command::RecoveryReport { vm: VmId(1), attempt, report: DONE };
    assert_eq!(cluster.submit_err(user("root"), done(attempt)).0, Code::Denied);
    for (node, attempt) in [(DELTA, attempt), (BETA, attempt), (GAMMA, attempt - 1)] {
        assert_eq!(submit_from(&mut cluster, node, done(attempt)).unwrap_err().code, Code::Stale);
    }
    report(&mut cluster, 1, DONE);
    assert_eq!(node_of(&cluster, 1), Some(BETA), "no backup was chosen");
}

#[test]
fn it_waits_for_the_rules() {
    let mut cluster = Cluster::under_rules(25);
    let command = Command::Recover { node: NodeId(1), request: RecoveryRequest::default() };
    assert_eq!(cluster.submit_err(user("root"), command).0, Code::Again);
    let automatic = crate::cluster::new_vm(None, with("ha=restore max-loss=1h"));
    assert_eq!(cluster.submit_err(user("root"), automatic).0, Code::Again);
}

#[test]
fn a_vm_that_may_still_run_needs_the_statement_that_the_host_is_off() {
    let mut cluster = running();
    let stopped = run_on_beta(&mut cluster, with_disk());
    kill(&mut cluster, stopped);
    let fenced = run_on_beta(&mut cluster, with("disk=1M ha=restore max-loss=1h"));
    expire_lease(&mut cluster, BETA);
    let refusal = recover(&mut cluster, RecoveryRequest::default()).unwrap_err();
    assert!(refusal.code == Code::Busy && refusal.message.contains("'host-off'"), "{refusal:?}");
    assert!(cluster.state.recovering_to(NodeId(GAMMA)).is_empty());

    let vms = vec![VmId(stopped), VmId(fenced)];
    recover(&mut cluster, RecoveryRequest { vms, ..RecoveryRequest::default() }).unwrap();
    assert_eq!([1, stopped, fenced].map(|vm| target_of(&cluster, vm).is_some()), [false, true, true]);
}

#[test]
fn a_vm_of_another_node_cannot_be_named() {
    let mut cluster = running();
    let other = placed_at(&mut cluster, "delta", with_disk());
    expire_lease(&mut cluster, BETA);
    let request = RecoveryRequest { vms: vec![VmId(other)], host_is_off: true, ..RecoveryRequest::default() };
    assert_eq!(recover(&mut cluster, request).unwrap_err().code, Code::Invalid);
}

#[test]
fn the_vm_and_its_volumes_keep_their_identity_and_lose_their_snapshots() {
    let mut cluster = with_data();
    assert!(run(&mut cluster, 1, SNAPSHOT));
    let (old, old_data) = (cluster.expect_vm(1).clone(), volume(&cluster, "data"));
    lose_and_recover(&mut cluster);
    let operation = id_of(&cluster, 1, OperationKind::Recover);
    assert_eq!((node_of(&cluster, 1), volume(&cluster, "data").node), (Some(BETA), Some(NodeId(BETA))));
    restore(&mut cluster, 1);

    assert_is(&cluster, 1, ActualState::Starting, GAMMA);
    assert_eq!(state_of(&cluster, operation), "done");
    let (new, data) = (cluster.expect_vm(1), volume(&cluster, "data"));
    assert_eq!((new.identity(), &new.name, new.ip, new.mac()), (old.identity(), &old.name, old.ip, old.mac()));
    assert_eq!((data.id, data.identity(), data.vm), (old_data.id, old_data.identity(), Some(VmId(1))));
    assert!(data.is_ready_on(NodeId(GAMMA)) && data.layers.is_empty() && new.volume.snapshots().is_empty());
    assert!(new.power.generation() > old.power.generation() && new.operations.disk_move().is_none());
}

#[test]
fn the_old_disks_become_protected_volumes_of_the_owner() {
    let mut cluster = with_data();
    cluster.verb(1, set(SpecChanges { owner: Some("ann".to_owned()), ..SpecChanges::default() })).unwrap();
    lose_and_recover(&mut cluster);
    restore(&mut cluster, 1);
    assert_eq!(kept_names(&cluster), ["web-root-kept", "data-kept"]);
    let event = "recovered from beta; kept volumes: web-root-kept, data-kept";
    assert!(cluster.events.iter().any(|own| own.kind.to_string() == event), "{:?}", cluster.events);
    for name in kept_names(&cluster) {
        let kept = volume(&cluster, &name);
        assert_eq!((&*kept.owner, kept.vm, kept.node, kept.is_protected), ("ann", None, Some(NodeId(BETA)), true));
    }

    let mut impatient = cluster.clone();
    let _may_be_refused = tell_volume(&mut impatient, "data-kept", super::volumes::protect(false));
    assert_eq!(tell_volume(&mut impatient, "data-kept", VolumeVerb::Delete).unwrap_err().code, Code::Busy);
    assert_refused(&mut impatient, 1, attach("data-kept"), Code::Busy, "has yet to take over");

    renew(&mut cluster, BETA);
    take_over_old_disks(&mut cluster);
    settle(&mut cluster);
    assert!(volume(&cluster, "data-kept").is_ready_on(NodeId(BETA)));
    assert_is(&cluster, 1, ActualState::Running, GAMMA);
    assert!(tell_volume(&mut cluster, "data-kept", VolumeVerb::Delete).unwrap_err().message.contains("protected"));
    assert!(run(&mut cluster, 1, attach("data-kept")));
    assert!(volume(&cluster, "data-kept").is_ready_on(NodeId(GAMMA)));
}

#[test]
fn a_kept_volume_gets_an_unused_name_that_fits() {
    let mut cluster = running();
    for name in ["abcdefghijklmnopqr-1", "abcdefghijklmnopqr-2"] {
        add_volume(&mut cluster, name, VolumeChanges::default());
    }
    lose_and_recover(&mut cluster);
    restore(&mut cluster, 1);
    assert_eq!(kept_names(&cluster), ["vm1-root-kept", "abcdefghijklmno-kept", "abcdefghijklmn-kept2"]);
}

#[test]
fn a_surviving_disk_needs_a_choice_and_stays_as_it_is() {
    let mut cluster = running();
    share_storage(&mut cluster);
    add_volume(&mut cluster, "shared", VolumeChanges::default());
    let before = volume(&cluster, "shared");
    assert!(!before.is_local());
    lose_and_recover(&mut cluster);
    assert_failed(&cluster, 1, "option 'mixed'");
    recover_with(&mut cluster, Choices { allows_mixed: true, unsaved: None });
    assert_eq!(cluster.expect_vm(1).operations.recovery().unwrap().lost, [None]);
    restore(&mut cluster, 1);
    let after = volume(&cluster, "shared");
    assert_eq!((after.copy, after.written_seq, after.node), (before.copy, before.written_seq, Some(NodeId(GAMMA))));
    assert_eq!(kept_names(&cluster), ["vm1-root-kept"]);
}

#[test]
fn a_volume_without_backups_needs_a_choice() {
    let mut cluster = with_data();
    let no_backup = VolumeChanges { backup: Some(false), ..VolumeChanges::default() };
    add_volume(&mut cluster, "cache", no_backup);
    lose_and_recover(&mut cluster);
    assert_failed(&cluster, 1, "volume 'cache'; set the option 'unsaved'");
    let [emptied, detached] = [Unsaved::Empty, Unsaved::Detach].map(|unsaved| {
        let mut cluster = cluster.clone();
        recover_with(&mut cluster, Choices { allows_mixed: false, unsaved: Some(unsaved) });
        restore(&mut cluster, 1);
        assert_is(&cluster, 1, ActualState::Starting, GAMMA);
        cluster
    });
    let cache = volume(&emptied, "cache");
    assert_eq!((cache.vm, cache.node), (Some(VmId(1)), Some(NodeId(GAMMA))));
    assert!(volume(&emptied, "cache-kept").awaits_old_disk());
    let cache = volume(&detached, "cache");
    assert_eq!((cache.vm, cache.node, cache.is_protected), (None, Some(NodeId(BETA)), true));
    assert_eq!(cache.copy, volume(&cluster, "cache").copy);
}

#[test]
fn a_volume_that_is_newer_than_the_backup_needs_that_choice_too() {
    let mut cluster = with_data();
    lose_and_recover(&mut cluster);
    let backup = SavedBackup { volumes: Vec::new(), ..backup_of(&cluster, 1) };
    report(&mut cluster, 1, RecoveryReport::Chosen(backup));
    assert_failed(&cluster, 1, "volume 'data' is not in the backup");
}

#[test]
fn repeating_the_verb_continues_with_the_vms_that_had_no_room_or_no_backup() {
    let mut cluster = four_nodes();
    tell_node(&mut cluster, DELTA, NodeVerb::Cordon);
    let half = VmSpec { memory_bytes: VM_MEMORY_BYTES / 2, ..with_disk() };
    let modest = run_on_beta(&mut cluster, half.clone());
    let urgent = run_on_beta(&mut cluster, VmSpec { priority: 9, ..half.clone() });
    placed_at(&mut cluster, "gamma", half);
    lose_and_recover(&mut cluster);
    assert_failed(&cluster, modest, "no capacity");
    assert_eq!(allocated(&cluster, GAMMA).0, VM_MEMORY_BYTES);

    let operation = id_of(&cluster, urgent, OperationKind::Recover);
    tell_node(&mut cluster, DELTA, NodeVerb::Undrain);
    recover_all(&mut cluster);
    assert_eq!(
        (target_of(&cluster, modest), id_of(&cluster, urgent, OperationKind::Recover)),
        (Some(DELTA), operation)
    );
    restore(&mut cluster, urgent);
    report(&mut cluster, modest, RecoveryReport::Failed { reason: "it has no backup".to_owned() });
    assert_failed(&cluster, modest, "it has no backup");
    assert_eq!(allocated(&cluster, DELTA), (0, 0));

    recover_all(&mut cluster);
    restore(&mut cluster, modest);
    assert_eq!(recover_all(&mut cluster), Reply::Unchanged);
    let again = RecoveryRequest { vms: vec![VmId(urgent)], ..RecoveryRequest::default() };
    assert_eq!(recover(&mut cluster, again), Ok(Reply::Unchanged));
}

#[test]
fn a_stopped_or_suspended_vm_stays_stopped_and_a_sleeping_one_boots() {
    let mut stopped = running();
    kill(&mut stopped, 1);
    let mut suspended = running();
    assert!(run(&mut suspended, 1, VmVerb::Suspend));
    let mut asleep = super::sleep::ready(true);
    assert_eq!(super::sleep::idle(&mut asleep), "asleep");
    for (mut cluster, state) in
        [(stopped, ActualState::Stopped), (suspended, ActualState::Stopped), (asleep, ActualState::Starting)]
    {
        expire_lease(&mut cluster, BETA);
        recover(&mut cluster, RecoveryRequest::default()).unwrap();
        restore(&mut cluster, 1);
        assert_is(&cluster, 1, state, GAMMA);
        assert!(cluster.expect_vm(1).power.resume().is_none() && !cluster.expect_vm(1).power.has_suspended_memory());
        assert_eq!(allocated(&cluster, GAMMA).0 > 0, state == ActualState::Starting);
        assert_eq!(allocated(&cluster, BETA).0, 0);
    }
}

#[test]
fn a_stop_during_the_recovery_counts() {
    let mut cluster = running();
    lose_and_recover(&mut cluster);
    cluster.verb(1, VmVerb::Kill).unwrap();
    restore(&mut cluster, 1);
    assert_is(&cluster, 1, ActualState::Stopped, GAMMA);
}

#[test]
fn vms_start_in_the_order_of_after() {
    let mut cluster = running();
    cluster.verb(1, VmVerb::Set { name: Some("db".to_owned()), changes: SpecChanges::default() }).unwrap();
    let app = run_on_beta(&mut cluster, with("disk=1M after=db"));
    let waits = |cluster: &Cluster| {
        let vm = cluster.expect_vm(app);
        (vm.awaited_vm(&cluster.state).is_some(), vm.awaits_recovery_of_others(&cluster.state))
    };
    lose_and_recover(&mut cluster);
    restore(&mut cluster, app);
    assert_eq!(waits(&cluster), (true, true));
    restore(&mut cluster, 1);
    assert_eq!(waits(&cluster), (true, false));
    for report in [VmReport::Started { pid: 7 }, VmReport::GuestReady] {
        node_report(&mut cluster, 1, report).unwrap();
    }
    assert_eq!(waits(&cluster), (false, false));
}

#[test]
fn a_vm_without_local_data_starts_elsewhere_at_once() {
    let mut cluster = four_nodes();
    share_storage(&mut cluster);
    let diskless = run_on_beta(&mut cluster, spec());
    let shared = run_on_beta(&mut cluster, with_disk());
    let disk = cluster.expect_vm(shared).volume.id();
    expire_lease(&mut cluster, BETA);
    assert_eq!(recover(&mut cluster, RecoveryRequest::default()).unwrap_err().code, Code::Busy);
    recover_all(&mut cluster);
    assert_eq!(cluster.expect_vm(diskless).power.actual(), ActualState::Starting);
    assert_ne!(node_of(&cluster, diskless), Some(BETA));
    assert_is(&cluster, shared, ActualState::Starting, GAMMA);
    assert_eq!((cluster.expect_vm(shared).volume.id(), cluster.state.volumes.iter().len()), (disk, 0));
}

#[test]
fn a_cancel_or_the_return_of_the_node_leaves_the_vm_with_its_newer_data() {
    let mut recovering = with_data();
    let disks = |cluster: &Cluster| (cluster.expect_vm(1).volume.id(), volume(cluster, "data").copy);
    let (before, generation) = (disks(&recovering), recovering.expect_vm(1).power.generation());
    lose_and_recover(&mut recovering);
    let backup = backup_of(&recovering, 1);
    report(&mut recovering, 1, RecoveryReport::Chosen(backup));
    let operation = id_of(&recovering, 1, OperationKind::Recover);
    let attempt = recovering.expect_vm(1).operations.recovery().unwrap().attempt;

    let (mut returned, mut cancelled) = (recovering.clone(), recovering);
    renew(&mut returned, BETA);
    assert!(returned.expect_vm(1).recovery.record().is_none() && returned.expect_vm(1).power.error().is_none());
    tell(&mut cancelled, operation, OperationVerb::Cancel).unwrap();
    for mut cluster in [returned, cancelled] {
        let late = Command::RecoveryReport { vm: VmId(1), attempt, report: DONE };
        assert_eq!(submit_from(&mut cluster, GAMMA, late).unwrap_err().code, Code::Stale);
        assert_is(&cluster, 1, ActualState::Running, BETA);
        assert_eq!((disks(&cluster), cluster.expect_vm(1).power.generation()), (before, generation));
        assert_eq!((&*state_of(&cluster, operation), allocated(&cluster, GAMMA)), ("failed", (0, 0)));
        assert!(kept_names(&cluster).is_empty());
    }
}

#[test]
fn a_node_that_returns_after_the_commit_has_no_say() {
    let mut cluster = running();
    let generation = cluster.expect_vm(1).power.generation();
    lose_and_recover(&mut cluster);
    restore(&mut cluster, 1);
    let recovered = cluster.expect_vm(1).clone();
    submit_from(&mut cluster, BETA, node_up("boot-2")).unwrap();
    renew(&mut cluster, BETA);
    let late = Command::VmReport { vm: VmId(1), generation, report: VmReport::PoweredOff };
    assert_eq!(submit_from(&mut cluster, BETA, late).unwrap_err().code, Code::Denied);
    assert_eq!(*cluster.expect_vm(1), recovered);
    assert!(cluster.state.nodes.get(NodeId(BETA)).unwrap().is_live());
}

#[test]
fn a_lost_target_is_replaced_while_there_is_another() {
    let mut cluster = running();
    lose_and_recover(&mut cluster);
    let operation = id_of(&cluster, 1, OperationKind::Recover);
    let backup = backup_of(&cluster, 1);
    report(&mut cluster, 1, RecoveryReport::Chosen(backup));
    let first = cluster.expect_vm(1).operations.recovery().unwrap().attempt;
    expire_lease(&mut cluster, GAMMA);
    let second = cluster.expect_vm(1).operations.recovery().unwrap();
    assert_eq!((second.target, &second.backup, allocated(&cluster, GAMMA)), (NodeId(DELTA), &None, (0, 0)));
    assert_eq!(id_of(&cluster, 1, OperationKind::Recover), operation);
    let late = Command::RecoveryReport { vm: VmId(1), attempt: first, report: DONE };
    assert_eq!(submit_from(&mut cluster, GAMMA, late).unwrap_err().code, Code::Stale);
    expire_lease(&mut cluster, DELTA);
    assert_failed(&cluster, 1, "was lost too");
}

#[test]
fn a_node_is_forgotten_only_after_its_recoveries_and_takes_the_old_disks_with_it() {
    let mut cluster = with_data();
    lose_and_recover(&mut cluster);
    assert_eq!(cluster.submit_err(user("root"), node_verb(BETA, NodeVerb::Forget)).0, Code::Busy);
    restore(&mut cluster, 1);
    assert_eq!(cluster.submit_err(user("root"), node_verb(BETA, NodeVerb::Remove)).0, Code::Busy);
    tell_node(&mut cluster, BETA, NodeVerb::Forget);
    assert!(kept_names(&cluster).is_empty() && volume(&cluster, "data").is_ready_on(NodeId(GAMMA)));
    assert_is(&cluster, 1, ActualState::Starting, GAMMA);
}

#[test]
fn the_disks_of_a_recovering_vm_cannot_change() {
    let mut cluster = with_data();
    kill(&mut cluster, 1);
    lose_and_recover(&mut cluster);
    let operation = id_of(&cluster, 1, OperationKind::Recover);
    let busy = format!("it is being recovered from a lost node (operations/{operation})");
    for (verb, code, reason) in [
        (super::volumes::detach("data"), Code::Busy, &*busy),
        (set(changes("disk=2M")), Code::Busy, &*busy),
        (migrate("delta"), Code::Busy, &*busy),
        // Until the recovery ends, the VM is tied to its old node.
        (VmVerb::Start, Code::NoSpace, "beta is lost; its disk is there"),
    ] {
        let refusal = cluster.verb(1, verb.clone()).unwrap_err();
        assert!(refusal.code == code && refusal.message.contains(reason), "{verb:?}: {refusal:?}");
    }
    cluster.verb(1, VmVerb::Delete).unwrap();
    assert_eq!((&*state_of(&cluster, operation), allocated(&cluster, GAMMA)), ("failed", (0, 0)));
    assert_eq!(volume(&cluster, "data").node, Some(NodeId(BETA)));
}

#[test]
fn a_backup_that_a_recovery_has_passed_over_ranks_below_all_of_the_vms_own_history() {
    let mut cluster = with_data();
    let at = |cluster: &Cluster, order| SavedBackup { order, ..backup_of(cluster, 1) };
    let now = cluster.state.now().millis();
    let [older, used, passed_over] = [now - 3_000, now - 2_000, now - 1_000].map(|order| at(&cluster, order));
    lose_and_recover(&mut cluster);
    report(&mut cluster, 1, RecoveryReport::Chosen(used.clone()));
    report(&mut cluster, 1, DONE);
    assert_eq!(State::decode(&cluster.state.encode()).unwrap(), cluster.state);

    let later = backup_of(&cluster, 1);
    let vm = cluster.expect_vm(1);
    assert!(
        [&passed_over, &older, &used, &later]
            .is_sorted_by(|one, next| vm.recovery.rank_of(one) < vm.recovery.rank_of(next))
    );
    assert!(
        vm.recovery.has_abandoned(&passed_over)
            && !vm.recovery.has_abandoned(&used)
            && !vm.recovery.has_abandoned(&later)
    );
}
