//! Versions of a container's service: the verb `rollback`, settings as a version, and the snapshots of `after=`.

use super::updates::{assert_failed, call, check, crash, serve, serving, snapshots, update_to};
use super::volumes::{create, next_report, run, settle};
use super::*;
use crate::services::{self, changes, with};
use blixard::engine::state::UpdateOptions;
use blixard::engine::state::operation::update::predecessors::taken_with;
use blixard::engine::state::vm::version;
use proptest::prelude::*;
use proptest::sample::select;
use std::collections::BTreeMap;

fn working(attributes: &str) -> Cluster {
    let mut cluster = serving(&format!("check=tcp:80 {attributes}"));
    check(&mut cluster, HealthState::Healthy);
    cluster
}

fn update_with(image: Option<&str>, rollback: bool, options: UpdateOptions) -> VmVerb {
    VmVerb::Update { image: image.map(str::to_owned), rollback, options }
}

fn with_settings() -> UpdateOptions {
    UpdateOptions { takes_settings: true, ..UpdateOptions::default() }
}

/// Plays the start of the next version, up to the result of its check.
fn start(cluster: &mut Cluster, health: HealthState) {
    serve(cluster);
    check(cluster, health);
    settle(cluster);
}

#[test]
fn a_success_keeps_the_data_of_the_last_version_that_worked() {
    let mut cluster = working("");
    for (image, health) in [("b", HealthState::Unhealthy), ("c", HealthState::Healthy)] {
        call(&mut cluster, update_to(image, false));
        start(&mut cluster, health);
    }
    assert_eq!(snapshots(&cluster), "before-update-1=a before-update-2=b");

    let id = call(&mut cluster, VmVerb::Rollback);
    start(&mut cluster, HealthState::Healthy);
    assert_eq!((cluster.state.answer_to_call(id), &*cluster.expect_vm(1).spec.image), (Some(Ok(())), "a"));
    assert_eq!(cluster.verb(1, VmVerb::Rollback), Ok(Reply::Unchanged));

    call(&mut cluster, update_to("b", false));
    start(&mut cluster, HealthState::Healthy);
    assert_eq!(snapshots(&cluster), "before-rollback-3=c before-update-4=a");
}

#[test]
fn a_rollback_returns_to_the_boot_settings_and_leaves_access_alone() {
    let mut cluster = working("");
    cluster.verb(1, set(changes("mount=data:/data env=A=1"))).unwrap();
    assert!(run(&mut cluster, 1, VmVerb::Restart));
    start(&mut cluster, HealthState::Healthy);
    let earlier = cluster.expect_vm(1).spec.clone();
    let newer = "mount=data:/new env=A=2 cmd=serve file=/a:=b memory=128M check=tcp:81 allow=81 egress=none";
    cluster.verb(1, set(changes(&format!("{newer} check-host=shop.example")))).unwrap();
    let id = call(&mut cluster, update_to("b", true));
    start(&mut cluster, HealthState::Unhealthy);
    start(&mut cluster, HealthState::Healthy);
    for undone in ["rolled back to image a and to memory=", "env=(hidden) cmd=", "mount=data:/data", "check=tcp:80"] {
        assert_failed(&cluster, id, undone);
    }
    let vm = cluster.expect_vm(1);
    assert_eq!(*vm.spec, earlier.with_changes(&changes("allow=81 egress=none")));
    assert_eq!((vm.effective_spec(), version::way_back(vm).unwrap().is_taken), (&*vm.spec, true));
}

#[test]
fn an_update_right_after_a_restart_with_other_settings_keeps_the_data() {
    let mut cluster = working("");
    cluster.verb(1, set(changes("env=A=1"))).unwrap();
    assert!(run(&mut cluster, 1, VmVerb::Restart));
    serve(&mut cluster);
    for (image, health) in [("b", HealthState::Unhealthy), ("c", HealthState::Healthy)] {
        call(&mut cluster, update_to(image, false));
        start(&mut cluster, health);
    }
    assert_eq!(snapshots(&cluster), "before-update-1=a before-update-2=b");
}

#[test]
fn an_update_that_ends_early_leaves_none_of_its_settings_pending() {
    let mut cluster = working("");
    let earlier = cluster.expect_vm(1).spec.clone();
    cluster.verb(1, set(changes("cmd=serve"))).unwrap();
    let id = call(&mut cluster, update_with(Some("b"), true, with_settings()));
    cluster.verb(1, VmVerb::Kill).unwrap();
    settle(&mut cluster);
    assert_failed(&cluster, id, "its pending settings were taken back");
    assert_eq!(cluster.expect_vm(1).spec, earlier);
}

#[test]
fn a_rollback_mends_a_revert_that_has_kept_the_newer_settings() {
    let mut cluster = working("");
    let earlier = cluster.expect_vm(1).spec.clone();
    cluster.verb(1, set(changes("cmd=serve"))).unwrap();
    call(&mut cluster, update_to("b", false));
    start(&mut cluster, HealthState::Unhealthy);
    assert!(run(&mut cluster, 1, VmVerb::Kill));
    assert!(run(&mut cluster, 1, VmVerb::Revert { name: "before-update-1".to_owned(), with_image: true }));
    call(&mut cluster, VmVerb::Rollback);
    start(&mut cluster, HealthState::Healthy);
    assert_eq!(cluster.expect_vm(1).spec, earlier);
}

#[test]
fn settings_alone_are_a_version_only_on_request() {
    let mut cluster = working("protect=yes");
    assert_eq!(cluster.verb(1, update_with(None, false, with_settings())), Ok(Reply::Unchanged));
    cluster.verb(1, set(changes("env=A=1"))).unwrap();
    assert_eq!(cluster.verb(1, update_with(None, false, UpdateOptions::default())), Ok(Reply::Unchanged));
    assert_refused(&mut cluster, 1, update_with(None, false, with_settings()), Code::Busy, "protected=yes");
    let id = call(&mut cluster, update_with(None, false, UpdateOptions { permits_protected: true, ..with_settings() }));
    settle(&mut cluster);
    crash(&mut cluster);
    assert_failed(&cluster, id, "to go back, write 'rollback'");
    call(&mut cluster, VmVerb::Rollback);
    start(&mut cluster, HealthState::Healthy);
    let vm = cluster.expect_vm(1);
    assert!(vm.effective_spec().service.env.is_empty() && vm.spec.is_protected());
}

#[test]
fn a_rollback_is_refused_without_its_snapshots_or_its_volume() {
    let mut cluster = working("");
    assert_refused(&mut cluster, 1, VmVerb::Rollback, Code::NotFound, "only an update of a version that has worked");
    create(&mut cluster, "old").unwrap();
    for mounts in ["mount=old:/data", "mount=data:/data"] {
        assert!(run(&mut cluster, 1, set(changes(mounts))));
        call(&mut cluster, update_with(None, false, with_settings()));
        start(&mut cluster, HealthState::Healthy);
    }
    let mut full = cluster.clone();
    for _ in 0..31 {
        take(&mut full);
    }
    assert_refused(&mut full, 1, VmVerb::Rollback, Code::NoSpace, "32 of 32 snapshots");
    assert!(run(&mut cluster, 1, volumes::detach("old")));
    assert_refused(&mut cluster, 1, VmVerb::Rollback, Code::Busy, "mount=old:/data");
}

/// Plays the agent for one VM alone.
fn settle_vm(cluster: &mut Cluster, vm: u64) {
    while let Some(report) = next_report(cluster.expect_vm(vm)) {
        node_report(cluster, vm, report).unwrap();
    }
}

#[test]
fn the_database_is_saved_between_the_versions_until_a_second_success() {
    let mut cluster = working("");
    cluster.submit_ok(user("root"), Command::VmNew { name: Some("db".into()), spec: with("disk=8M"), key: None });
    assert!(run(&mut cluster, 2, VmVerb::Start));
    let options = UpdateOptions { snapshots_of: vec!["db".to_owned()], ..UpdateOptions::default() };
    assert_refused(&mut cluster, 1, update_with(Some("b"), true, options.clone()), Code::Invalid, "a VM of after=");
    cluster.submit_ok(user("root"), services::set(1, changes("after=db")));
    let numbers =
        |cluster: &Cluster| Vec::from_iter(cluster.expect_vm(2).volume.snapshots().iter().map(|one| one.number));

    let mut failing = cluster.clone();
    let id = call(&mut failing, update_with(Some("b"), true, options.clone()));
    settle_vm(&mut failing, 1);
    let (job, outcome) = (failing.expect_vm(2).operations.disk_job().unwrap(), DiskJobOutcome::Failed("full".into()));
    node_report(&mut failing, 2, VmReport::DiskJob { job, outcome, operation: None }).unwrap();
    assert_failed(&failing, id, "the snapshot of db has failed");
    assert_eq!(failing.expect_vm(1).spec.image, "a");

    let steps = [("b", HealthState::Unhealthy, vec![1]), ("c", HealthState::Healthy, vec![1, 2])];
    for (image, health, kept) in steps.into_iter().chain([("a", HealthState::Healthy, vec![3])]) {
        call(&mut cluster, update_with(Some(image), false, options.clone()));
        assert!(cluster.expect_vm(2).operations.disk_job().is_none(), "the old version may still write");
        settle_vm(&mut cluster, 1);
        assert_ne!(cluster.expect_vm(1).spec.image, image, "the database's snapshot is not ready");
        start(&mut cluster, health);
        assert_eq!(numbers(&cluster), kept);
        let vm = cluster.expect_vm(1);
        assert_eq!(taken_with(&cluster.state, vm, version::way_back(vm).unwrap().snapshot.id)[0].1.number, kept[0]);
    }
}

/// How a version behaves. All but the first damage the data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Quality {
    Good,
    Unhealthy,
    /// It ends before its start is reported.
    Crashes,
}

#[derive(Debug, Clone)]
enum Step {
    Update { image: &'static str, quality: Quality, rolls_back: bool },
    Rollback,
    Restart,
}

/// The version that has last written a disk, and the number of that write.
type Data = (VmSpec, u32);

/// Plays the agent, and follows what the disk and its snapshots hold.
struct Service {
    cluster: Cluster,
    disk: Data,
    snapshots: BTreeMap<SnapshotId, Data>,
    writes: u32,
    last_good: Data,
}

impl Service {
    fn new() -> Service {
        let cluster = working("restart=never env=QUALITY=Good");
        let data = (VmSpec::clone(&cluster.expect_vm(1).spec), 0);
        Service { cluster, disk: data.clone(), snapshots: BTreeMap::new(), writes: 0, last_good: data }
    }

    fn play(&mut self, step: &Step) {
        let cluster = &mut self.cluster;
        let verb = match step {
            Step::Update { image, quality, rolls_back } => {
                cluster.verb(1, set(changes(&format!("env=QUALITY={quality:?}")))).unwrap();
                update_with(Some(image), *rolls_back, with_settings())
            }
            Step::Rollback => VmVerb::Rollback,
            Step::Restart => VmVerb::Restart,
        };
        let vm = cluster.expect_vm(1);
        let goal = version::way_back(vm).filter(|way_back| !way_back.is_taken).map(|way_back| way_back.snapshot.id);
        let was_accepted = cluster.verb(1, verb) == Ok(Reply::Done);
        while self.report() {
            let kept =
                self.cluster.expect_vm(1).volume.snapshots().iter().filter(|one| one.phase == SnapshotPhase::Ready);
            let mut copies = kept.map(|one| &self.snapshots[&one.id]).chain([&self.disk]);
            assert!(copies.any(|data| *data == self.last_good), "{:?} is gone", self.last_good.1);
        }
        if matches!(step, Step::Rollback) && was_accepted {
            let (version, _) = &self.snapshots[&goal.unwrap()];
            assert_eq!((version, &version.service.env[0].1), (&self.disk.0, &"Good".to_owned()));
            assert_eq!(self.cluster.verb(1, VmVerb::Rollback), Ok(Reply::Unchanged));
        }
    }

    /// Returns false if the agent has nothing more to report.
    fn report(&mut self) -> bool {
        let vm = self.cluster.expect_vm(1).clone();
        if volumes::finish_volume_work(&mut self.cluster) {
            return true;
        }
        if let Some(report) = next_report(&vm) {
            match report {
                VmReport::DiskJob { job: DiskJob::Take(id), .. } => drop(self.snapshots.insert(id, self.disk.clone())),
                VmReport::DiskJob { job: DiskJob::Revert(id), .. } => self.disk = self.snapshots[&id].clone(),
                _ => {}
            }
            node_report(&mut self.cluster, 1, report).unwrap();
            return true;
        }
        let is_starting = vm.power.is_preparing_service() && vm.power.is_running();
        if is_starting {
            self.run_version(vm.effective_spec());
        }
        is_starting
    }

    fn run_version(&mut self, spec: &VmSpec) {
        self.writes += 1;
        self.disk = (spec.clone(), self.writes);
        match &*spec.service.env[0].1 {
            "Crashes" => crash(&mut self.cluster),
            quality => {
                node_report(&mut self.cluster, 1, services::running(&[])).unwrap();
                if quality == "Good" {
                    self.last_good = self.disk.clone();
                }
                check(&mut self.cluster, if quality == "Good" { HealthState::Healthy } else { HealthState::Unhealthy });
            }
        }
    }
}

fn any_step() -> impl Strategy<Value = Step> {
    let qualities = select(vec![Quality::Good, Quality::Unhealthy, Quality::Crashes]);
    prop_oneof![
        4 => (select(vec!["a", "b", "c"]), qualities, any::<bool>())
            .prop_map(|(image, quality, rolls_back)| Step::Update { image, quality, rolls_back }),
        2 => Just(Step::Rollback),
        1 => Just(Step::Restart),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn the_data_of_the_last_good_version_is_never_lost(steps in proptest::collection::vec(any_step(), 1..14)) {
        let mut service = Service::new();
        steps.iter().for_each(|step| service.play(step));
        let state = &service.cluster.state;
        prop_assert_eq!(&State::decode(&state.encode()).unwrap(), state);
    }
}
