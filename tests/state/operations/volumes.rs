//! Named volumes with plans, saved memory and forks: a model of their lives, and the cases that it is too coarse for.

use super::*;
use blixard::engine::state::backup::{PlanChanges, PlanVerb};
use proptest::prelude::*;
use std::collections::BTreeMap;

pub(super) fn create(cluster: &mut Cluster, name: &str) -> Result<Reply, Refusal> {
    let changes = VolumeChanges { bytes: Some(MIB), ..VolumeChanges::default() };
    cluster.submit(user("root"), Command::VolumeNew { name: name.to_owned(), source: VolumeSource::Empty, changes })
}

fn volume(cluster: &Cluster, name: &str) -> NamedVolume {
    cluster.state.volumes.named(name).unwrap().clone()
}

pub(super) fn tell_volume(cluster: &mut Cluster, name: &str, verb: VolumeVerb) -> Result<Reply, Refusal> {
    let volume = cluster.state.volumes.named(name).map_or(VolumeId(0), |volume| volume.id);
    cluster.submit(user("root"), Command::Volume { volume, verb, conditions: Conditions::default() })
}

pub(super) fn protect(is_protected: bool) -> VolumeVerb {
    VolumeVerb::Set(VolumeChanges { protect: Some(is_protected), ..VolumeChanges::default() })
}

pub(super) fn attach(name: &str) -> VmVerb {
    VmVerb::Device(vm::device::DeviceVerb::Attach { volume: name.to_owned(), serial: None })
}

pub(super) fn detach(name: &str) -> VmVerb {
    VmVerb::Device(vm::device::DeviceVerb::Detach { volume: name.to_owned(), force: false })
}

pub(super) fn fork(expire_volumes: bool) -> VmVerb {
    let changes = SpecChanges { expire_volumes: expire_volumes.then_some(true), ..SpecChanges::default() };
    VmVerb::Fork { snapshot: "warm".to_owned(), name: None, changes: changes.into() }
}

fn report_volume(cluster: &mut Cluster, volume: &NamedVolume, report: VolumeReport) -> Outcome {
    submit_from(
        cluster,
        volume.target().or(volume.node).unwrap().0,
        Command::VolumeReport { volume: volume.id, report },
    )
}

/// What an agent without faults would report next.
pub(super) fn next_report(vm: &Vm) -> Option<VmReport> {
    if vm.power.actual() == ActualState::Stopping {
        return Some(VmReport::Ended);
    }
    if let Some(job) = vm.operations.disk_job() {
        let operation = vm.operations.get(job.kind())?;
        if !operation.is_irreversible {
            return Some(VmReport::Irreversible { operation: operation.id? });
        }
        let outcome = match vm.is_saving_memory() {
            true => DiskJobOutcome::Saved {
                stored_bytes: 1,
                memory: Ok(MemoryFile { bytes: 1, sha256: String::new(), xxh3: None }),
            },
            false => DiskJobOutcome::Done { stored_bytes: 1, was_frozen: false },
        };
        return Some(VmReport::DiskJob { job, outcome, operation: operation.id });
    }
    let settings = vm.power.run().device_round.map(|round| vm::device::DeviceChange::Settings { round });
    let change = vm.devices.plugs().iter().find_map(|plug| plug.pending_change()).or(settings);
    match vm.power.actual() {
        ActualState::Deleting => Some(VmReport::Removed),
        ActualState::Starting => Some(VmReport::Started { pid: 1 }),
        ActualState::Running if vm.power.run().hardware.is_none() => Some(hardware()),
        ActualState::Running if !vm.power.is_guest_ready() => Some(VmReport::GuestReady),
        _ => Some(VmReport::Device { change: change?, error: None }),
    }
}

/// Returns false if no volume has work.
pub(super) fn finish_volume_work(cluster: &mut Cluster) -> bool {
    let state = cluster.state.clone();
    let busy = state.volumes.iter().find_map(|volume| Some((volume, volume.work.as_ref()?.id)));
    let Some((volume, work)) = busy else { return false };
    report_volume(cluster, volume, VolumeReport::Done { work, stored_bytes: 1 }).unwrap();
    true
}

/// Plays the agents until they have nothing to do. A backup of any state on the way must be usable.
pub(super) fn settle(cluster: &mut Cluster) {
    for _ in 0..100 {
        let state = cluster.state.clone();
        assert_eq!(State::decode(&state.encode()).unwrap().check(), Ok(()));
        if finish_volume_work(cluster) {
            continue;
        }
        let Some((vm, report)) = state.vms.iter().find_map(|vm| Some((vm.id.0, next_report(vm)?))) else { return };
        node_report(cluster, vm, report).unwrap();
    }
    panic!("the work does not end");
}

pub(super) fn run(cluster: &mut Cluster, vm: u64, verb: VmVerb) -> bool {
    let is_accepted = cluster.verb(vm, verb).is_ok();
    settle(cluster);
    is_accepted
}

/// VM 1 runs with the volume `a`, and has the snapshot `warm`. The plan 1 saves everything.
pub(super) fn forkable() -> Cluster {
    let mut cluster = running();
    let plan = PlanChanges { dir: Some("/backups".to_owned()), ..PlanChanges::default() };
    cluster.submit_ok(user("root"), Command::Plan { name: "all".to_owned(), verb: PlanVerb::New(plan.into()) });
    create(&mut cluster, "a").unwrap();
    assert!(run(&mut cluster, 1, attach("a")));
    assert!(run(&mut cluster, 1, VmVerb::SnapshotMemory { name: Some("warm".to_owned()), note: None }));
    cluster
}

#[derive(Debug, Clone, Copy, Default)]
struct ModelVolume {
    vm: Option<u64>,
    is_protected: bool,
    expires: bool,
}

type Model = BTreeMap<String, ModelVolume>;

fn play(cluster: &mut Cluster, model: &mut Model, (action, vm, index): (u8, usize, usize)) {
    let vms = Vec::from_iter(cluster.state.vms.iter().cloned());
    let Some(vm) = vms.get(vm % vms.len().max(1)) else { return };
    let id = vm.id.0;
    let name = model.keys().nth(index).cloned().unwrap_or(format!("v{index}"));
    let can_plug = !vm.power.has_suspended_memory();
    match (action, model.get_mut(&name)) {
        (0..4, None) => {
            create(cluster, &name).unwrap();
            model.insert(name, ModelVolume::default());
        }
        // A copy has the serial of its source.
        (0, Some(volume)) if vm.devices.plugs().iter().all(|plug| plug.name() != name) => {
            let is_accepted = volume.vm.is_none() && can_plug;
            assert_eq!(run(cluster, id, attach(&name)), is_accepted);
            volume.vm = volume.vm.or(is_accepted.then_some(id));
        }
        (1, Some(volume)) if volume.vm == Some(id) => {
            assert_eq!(run(cluster, id, detach(&name)), can_plug);
            if can_plug {
                *volume = ModelVolume { vm: None, expires: false, ..*volume };
            }
        }
        (2, Some(volume)) => {
            volume.is_protected ^= true;
            tell_volume(cluster, &name, protect(volume.is_protected)).unwrap();
        }
        (3, Some(volume)) => {
            let is_accepted = volume.vm.is_none() && !volume.is_protected;
            assert_eq!(tell_volume(cluster, &name, VolumeVerb::Delete).is_ok(), is_accepted);
            model.retain(|other, _| !is_accepted || *other != name);
        }
        (4 | 5, _) => {
            let Ok(Reply::Created(fork)) = cluster.verb(id, fork(action == 4)) else { return };
            settle(cluster);
            let forked = cluster.expect_vm(fork);
            assert_eq!(cluster.state.volumes.outside_snapshot(forked, forked.volume.snapshots()[0].id).count(), 0);
            for copy in cluster.state.volumes.attached_to(forked) {
                model.insert(
                    copy.name.to_string(),
                    ModelVolume { vm: Some(fork), is_protected: false, expires: action == 4 },
                );
            }
        }
        (6, _) if vms.len() > 1 => {
            assert!(run(cluster, id, VmVerb::Kill) && run(cluster, id, VmVerb::Delete));
            model.retain(|_, volume| volume.vm != Some(id) || !volume.expires || volume.is_protected);
            for volume in model.values_mut().filter(|volume| volume.vm == Some(id)) {
                *volume = ModelVolume { vm: None, expires: false, ..*volume };
            }
        }
        (7, _) => assert!(run(cluster, id, if can_plug { VmVerb::Suspend } else { VmVerb::Resume })),
        (8, _) => drop(cluster.verb(id, VmVerb::SnapshotMemory { name: Some("warm".to_owned()), note: None })),
        (9, _) => drop(cluster.verb(id, VmVerb::Revert { name: "warm".to_owned(), with_image: false })),
        (10, _) => drop(cluster.verb(id, VmVerb::RemoveSnapshot { name: "warm".to_owned() })),
        (11, _) => {
            let backup =
                request(cluster, "root", OperationRequest::Backup { vm: vm.id, plan: Some(PlanId(1)) }).unwrap();
            settle(cluster);
            tell(cluster, backup, OperationVerb::Finish).unwrap();
        }
        (12, _) if vms.len() > 1 => {
            let is_accepted = !model.values().any(|volume| volume.vm == Some(id) && volume.is_protected);
            assert!(run(cluster, id, VmVerb::Kill));
            assert_eq!(run(cluster, id, VmVerb::DeleteWithVolumes), is_accepted);
            assert!(is_accepted || run(cluster, id, VmVerb::Start));
            model.retain(|_, volume| !is_accepted || volume.vm != Some(id));
        }
        (13, Some(volume)) => {
            assert!(volume.vm.is_none_or(|vm| run(cluster, vm, VmVerb::Kill)));
            lose_and_restore(cluster, &name);
            assert!(volume.vm.is_none_or(|vm| run(cluster, vm, VmVerb::Start)));
            volume.expires = false;
        }
        _ => {}
    }
}

fn lose_and_restore(cluster: &mut Cluster, name: &str) {
    let old = volume(cluster, name);
    let restore =
        Command::VolumeNew { name: name.to_owned(), source: VolumeSource::Restore, changes: VolumeChanges::default() };
    assert_eq!(cluster.submit_err(user("root"), restore.clone()).0, Code::Exists);
    report_volume(cluster, &old, VolumeReport::Missing { reason: "it is gone".to_owned() }).unwrap();
    assert_eq!(cluster.submit_err(user("ann"), restore.clone()).0, Code::Denied);
    cluster.submit_ok(user("root"), restore);
    settle(cluster);
    let new = volume(cluster, name);
    assert!(new.identity() == old.identity() && new.directory_name() != old.directory_name());
    report_volume(cluster, &new, VolumeReport::Writing).unwrap();
    settle(cluster);
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 32, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn volumes_live_as_their_model_does(steps in prop::collection::vec((0..14_u8, 0..6_usize, 0..4_usize), 40)) {
        let mut cluster = forkable();
        let mut model = Model::from([("a".to_owned(), ModelVolume { vm: Some(1), ..ModelVolume::default() })]);
        for step in steps {
            play(&mut cluster, &mut model, step);
            settle(&mut cluster);
            assert_eq!(cluster.state.volumes.iter().len(), model.len());
            for (name, expected) in &model {
                let volume = volume(&cluster, name);
                assert_eq!((volume.vm, volume.is_protected), (expected.vm.map(VmId), expected.is_protected));
                assert!(expected.vm.is_none_or(|vm| cluster.expect_vm(vm).power.node() == volume.node));
                assert!(volume.layers.iter().all(|layer| layer.vm.is_some()), "{volume:?}");
            }
            assert!(cluster.state.operations.iter().all(|operation| operation.ended.is_some()));
        }
    }
}

#[test]
fn plans_skip_a_disposable_fork_unless_it_has_a_lasting_volume() {
    let mut cluster = forkable();
    assert!(run(&mut cluster, 1, fork(true)) && run(&mut cluster, 1, fork(false)));
    let plan = cluster.state.plans.named("all").unwrap().clone();
    let saved = |cluster: &Cluster| [1, 2, 3].map(|vm| plan.selects(&cluster.state, cluster.expect_vm(vm)));
    assert_eq!(saved(&cluster), [true; 3], "no fork will expire");
    let expire = |ms| VmVerb::Set { name: None, changes: SpecChanges { expires_ms: Some(ms), ..Default::default() } };
    assert!(run(&mut cluster, 2, expire(60_000)) && run(&mut cluster, 3, expire(60_000)));
    assert_eq!(saved(&cluster), [true, false, true]);
    let mut kept = cluster.clone();
    assert!(run(&mut kept, 2, expire(0)));
    assert_eq!(saved(&kept), [true; 3]);
    tell_volume(&mut cluster, "a-2", protect(true)).unwrap();
    assert_eq!(saved(&cluster), [true; 3]);
}

#[test]
fn a_volume_is_not_restored_under_saved_memory() {
    let mut cluster = forkable();
    assert!(run(&mut cluster, 1, VmVerb::Suspend));
    let lost = volume(&cluster, "a");
    report_volume(&mut cluster, &lost, VolumeReport::Missing { reason: "it is gone".to_owned() }).unwrap();
    let restore =
        Command::VolumeNew { name: "a".to_owned(), source: VolumeSource::Restore, changes: VolumeChanges::default() };
    assert!(cluster.submit_err(user("root"), restore.clone()).1.contains("kill it first"));
    assert!(run(&mut cluster, 1, VmVerb::Kill));
    cluster.submit_ok(user("root"), restore);
}

#[test]
fn a_cancelled_move_stays_cancelled_until_the_next_drain() {
    let mut cluster = forkable();
    assert!(run(&mut cluster, 1, VmVerb::Kill) && run(&mut cluster, 1, VmVerb::Delete));
    tell_node(&mut cluster, BETA, NodeVerb::Drain);
    let first = volume(&cluster, "a").operation().unwrap();
    tell(&mut cluster, first, OperationVerb::Cancel).unwrap();
    assert_eq!((&*state_of(&cluster, first), volume(&cluster, "a").work), ("failed", None));
    tell_node(&mut cluster, BETA, NodeVerb::Undrain);
    tell_node(&mut cluster, BETA, NodeVerb::Drain);
    let second = volume(&cluster, "a").operation().unwrap();
    settle(&mut cluster);
    assert_eq!(state_of(&cluster, second), "done");
}

#[test]
fn only_the_owner_cancels_a_write_and_only_until_it_is_installed() {
    let mut cluster = four_nodes();
    create(&mut cluster, "a").unwrap();
    settle(&mut cluster);
    let ready = volume(&cluster, "a");
    report_volume(&mut cluster, &ready, VolumeReport::Writing).unwrap();
    let work = volume(&cluster, "a").work.unwrap();
    let cancel = Command::Operation { operation: work.operation.unwrap(), verb: OperationVerb::Cancel };
    assert_eq!(cluster.submit_err(user("ann"), cancel.clone()).0, Code::Denied);
    let mut cancelled = cluster.clone();
    cancelled.submit_ok(user("root"), cancel.clone());
    report_volume(&mut cancelled, &ready, VolumeReport::Prepared { work: work.id }).unwrap_err();
    report_volume(&mut cluster, &ready, VolumeReport::Prepared { work: work.id }).unwrap();
    assert_eq!(cluster.submit_err(user("root"), cancel).0, Code::Busy);
}

#[test]
fn the_snapshot_of_a_deleted_plan_outlasts_a_migration() {
    let mut cluster = forkable();
    let backup =
        request(&mut cluster, "root", OperationRequest::Backup { vm: VmId(1), plan: Some(PlanId(1)) }).unwrap();
    settle(&mut cluster);
    tell(&mut cluster, backup, OperationVerb::Finish).unwrap();
    cluster.verb(1, migrate("gamma")).unwrap();
    cluster.submit_ok(user("root"), Command::Plan { name: "all".to_owned(), verb: PlanVerb::Delete });
    assert_eq!(cluster.expect_vm(1).operations.disk_job(), None);
    target_reports(&mut cluster, 1, RECEIVED);
    assert!(matches!(cluster.expect_vm(1).operations.disk_job(), Some(DiskJob::Remove(_))));
}

#[test]
fn a_failed_write_stays_recorded_until_the_next_one() {
    let mut cluster = forkable();
    create(&mut cluster, "b").unwrap();
    assert!(run(&mut cluster, 1, VmVerb::Kill) && run(&mut cluster, 1, VmVerb::RemoveSnapshot { name: "warm".into() }));
    let written = volume(&cluster, "b");
    report_volume(&mut cluster, &written, VolumeReport::Writing).unwrap();
    let work = volume(&cluster, "b").work.unwrap().id;
    report_volume(&mut cluster, &written, VolumeReport::Failed { work, reason: "truncated".to_owned() }).unwrap();
    report_write(&mut cluster, 1, DiskWriteStatus::Writing);
    node_report(&mut cluster, 1, VmReport::DiskWrite(DiskWrite::failed("truncated"))).unwrap();

    // The merge of a snapshot clears the volume's `error`.
    let named = VmVerb::Snapshot { name: Some("s".to_owned()), origin: SnapshotOrigin::User, note: None };
    for verb in [attach("b"), VmVerb::Start, named, VmVerb::RemoveSnapshot { name: "s".into() }, VmVerb::Kill] {
        assert!(run(&mut cluster, 1, verb));
    }
    assert_eq!(cluster.expect_vm(1).operations.failed_write(), Some("truncated"));
    let written = volume(&cluster, "b");
    assert_eq!((written.failed_write.as_deref(), &written.error), (Some("truncated"), &None));

    report_volume(&mut cluster, &written, VolumeReport::Writing).unwrap();
    settle(&mut cluster);
    report_write(&mut cluster, 1, DiskWriteStatus::Writing);
    assert_eq!((cluster.expect_vm(1).operations.failed_write(), volume(&cluster, "b").failed_write), (None, None));
}
