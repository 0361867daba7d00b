//! What a VM would lose with its host, and plans whose directory is on that host.

use super::backups::pass_time;
use super::volumes::{attach, detach, run, settle, tell_volume};
use super::*;
use blixard::engine::state::backup::{PlanChanges, PlanReport, PlanVerb, Task};

/// The time that each backup takes.
const COPY_MS: u64 = 1_000;

pub(super) fn tell_plan(cluster: &mut Cluster, name: &str, verb: PlanVerb) {
    let by = if matches!(verb, PlanVerb::Report { .. }) { Principal::Agent } else { user("root") };
    cluster.submit_ok(by, Command::Plan { name: name.to_owned(), verb });
}

pub(super) fn on(node: &str) -> Box<PlanChanges> {
    PlanChanges { dir: Some("/backups".to_owned()), node: Some(node.to_owned()), ..PlanChanges::default() }.into()
}

/// A run of the plan that saves VM 1. Returns the time of its snapshot.
pub(super) fn run_plan(cluster: &mut Cluster, name: &str) -> u64 {
    run_plan_for(cluster, name, COPY_MS)
}

fn run_plan_for(cluster: &mut Cluster, name: &str, copy_ms: u64) -> u64 {
    pass_time(cluster, 1);
    let taken_ms = cluster.now_ms;
    tell_plan(cluster, name, PlanVerb::Start(Task::Backup));
    let plan = cluster.state.plans.named(name).unwrap().clone();
    let backup = request(cluster, "root", OperationRequest::Backup { vm: VmId(1), plan: Some(plan.id) }).unwrap();
    settle(cluster);
    pass_time(cluster, copy_ms);
    tell(cluster, backup, OperationVerb::Finish).unwrap();
    for report in [PlanReport::Saved { vm: VmId(1), error: None }, PlanReport::Ended { error: None }] {
        tell_plan(cluster, name, PlanVerb::Report { task: Task::Backup, run: plan.backup.run.unwrap().id, report });
    }
    settle(cluster);
    taken_ms
}

/// VM 1 runs on beta, and the plan `away` on gamma has just saved it.
pub(super) fn saved() -> Cluster {
    let mut cluster = running();
    settle(&mut cluster);
    add_volume(&mut cluster, "data");
    tell_plan(&mut cluster, "away", PlanVerb::New(on("gamma")));
    run_plan(&mut cluster, "away");
    cluster
}

fn add_volume(cluster: &mut Cluster, name: &str) {
    let changes = VolumeChanges { bytes: Some(MIB), ..VolumeChanges::default() };
    cluster.submit_ok(user("root"), Command::VolumeNew { name: name.to_owned(), source: VolumeSource::Empty, changes });
    assert!(run(cluster, 1, attach(name)));
}

/// The loss of VM 1 after so much more time. None is everything.
fn loss_after(cluster: &mut Cluster, ms: u64) -> Option<u64> {
    pass_time(cluster, ms);
    cluster.state.exposure(cluster.expect_vm(1), cluster.now_ms).unwrap().loss_ms
}

#[test]
fn the_loss_counts_from_the_snapshot_of_a_backup_on_another_node() {
    let mut cluster = running();
    assert_eq!(loss_after(&mut cluster, 0), None);
    tell_plan(&mut cluster, "beside", PlanVerb::New(on("beta")));
    run_plan(&mut cluster, "beside");
    assert_eq!(loss_after(&mut cluster, 0), None);
    tell_plan(&mut cluster, "away", PlanVerb::New(on("gamma")));
    let taken_ms = run_plan(&mut cluster, "away");
    assert_eq!(loss_after(&mut cluster, 5), Some(COPY_MS + 5));
    run_plan(&mut cluster, "beside");
    assert_eq!(cluster.state.exposure(cluster.expect_vm(1), 0).unwrap().recovery_point_ms, Some(taken_ms));
    // The backup is not where the plan points now.
    tell_plan(&mut cluster, "away", PlanVerb::Set(on("delta")));
    assert_eq!(loss_after(&mut cluster, 0), None);
}

#[test]
fn the_loss_stops_growing_when_the_vm_can_no_longer_write() {
    let ends: [fn(&mut Cluster); 3] = [
        |cluster| kill(cluster, 1),
        |cluster| assert!(run(cluster, 1, VmVerb::Suspend)),
        |cluster| {
            expire_lease(cluster, BETA);
        },
    ];
    for end in ends {
        let mut cluster = saved();
        end(&mut cluster);
        let later_ms = cluster.now_ms + 5_000;
        assert_eq!(cluster.state.exposure(cluster.expect_vm(1), later_ms).unwrap().loss_ms, Some(COPY_MS));
    }
}

#[test]
fn a_write_in_the_same_step_of_the_clusters_time_is_not_nothing() {
    let mut cluster = running();
    tell_plan(&mut cluster, "away", PlanVerb::New(on("gamma")));
    run_plan_for(&mut cluster, "away", 0);
    kill(&mut cluster, 1);
    assert_eq!(loss_after(&mut cluster, 5), Some(1));
}

#[test]
fn a_stopped_vm_loses_nothing_until_a_disk_may_have_changed() {
    let changes: [fn(&mut Cluster); 2] = [
        |cluster| {
            assert!(run(cluster, 1, VmVerb::Start));
            kill(cluster, 1);
        },
        |cluster| assert!(run(cluster, 1, detach("data")) && run(cluster, 1, attach("data"))),
    ];
    for change in changes {
        let mut cluster = saved();
        kill(&mut cluster, 1);
        run_plan(&mut cluster, "away");
        assert_eq!(loss_after(&mut cluster, 5), Some(0));
        change(&mut cluster);
        assert_eq!(loss_after(&mut cluster, 5), Some(COPY_MS + 5));
    }
}

#[test]
fn a_volume_that_is_new_or_has_no_backups_is_named() {
    let mut cluster = saved();
    let unsaved =
        |cluster: &Cluster| cluster.state.exposure(cluster.expect_vm(1), 0).unwrap().unsaved_volumes.join(" ");
    add_volume(&mut cluster, "later");
    assert_eq!(unsaved(&cluster), "later");
    let skip = VolumeChanges { backup: Some(false), ..VolumeChanges::default() };
    tell_volume(&mut cluster, "data", VolumeVerb::Set(skip)).unwrap();
    settle(&mut cluster);
    run_plan(&mut cluster, "away");
    assert_eq!(unsaved(&cluster), "data");
}

#[test]
fn a_vm_without_local_data_has_no_figure() {
    let mut cluster = four_nodes();
    let diskless = run_on_beta(&mut cluster, crate::cluster::spec());
    let never_started = cluster.create_vm(with_disk());
    for vm in [diskless, never_started] {
        assert_eq!(cluster.state.exposure(cluster.expect_vm(vm), 0), None);
    }
}

#[test]
fn a_plan_beside_a_disk_is_reported_unless_another_saves_it_elsewhere() {
    let mut cluster = running();
    let beside = |cluster: &Cluster| cluster.state.vms_beside(cluster.state.plans.named("one").unwrap()).len();
    tell_plan(&mut cluster, "one", PlanVerb::New(on("gamma")));
    assert_eq!(beside(&cluster), 0);
    tell_plan(&mut cluster, "one", PlanVerb::Set(on("beta")));
    assert_eq!(beside(&cluster), 1);
    tell_plan(&mut cluster, "two", PlanVerb::New(on("gamma")));
    assert_eq!(beside(&cluster), 0);
}

#[test]
fn a_backup_on_a_lost_node_does_not_count() {
    let mut cluster = saved();
    expire_lease(&mut cluster, GAMMA);
    assert_eq!(cluster.state.exposure(cluster.expect_vm(1), cluster.now_ms).unwrap().loss_ms, None);
}

#[test]
fn a_reinstalled_host_is_not_credited_with_the_backups_of_its_name() {
    let mut cluster = saved();
    expire_lease(&mut cluster, GAMMA);
    tell_node(&mut cluster, GAMMA, NodeVerb::Forget);
    crate::reschedule::join(&mut cluster, "gamma");
    let exposure = cluster.state.exposure(cluster.expect_vm(1), cluster.now_ms).unwrap();
    assert_eq!((exposure.loss_ms, exposure.is_first_disk_unsaved), (None, true));
    assert_eq!(cluster.expect_vm(1).recovery.last_backup_ms(), None);
}

#[test]
fn the_limit_is_exceeded_by_time_or_by_a_disk_without_a_backup() {
    let mut cluster = saved();
    let exceeds =
        |cluster: &Cluster, later_ms| cluster.state.exceeds_max_loss(cluster.expect_vm(1), cluster.now_ms + later_ms);
    assert!(!exceeds(&cluster, 3_600_000), "it has no limit");
    cluster.verb(1, set(crate::services::changes("ha=restore max-loss=5s"))).unwrap();
    assert_eq!([5_000 - COPY_MS, 5_001 - COPY_MS].map(|later_ms| exceeds(&cluster, later_ms)), [false, true]);
    add_volume(&mut cluster, "later");
    assert!(exceeds(&cluster, 0));
}
