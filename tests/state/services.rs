//! Services in containers: their secrets, their status, changes of image, and the order of starts.

use crate::cluster::{Cluster, new_vm, node_up, spec, user, verb};
use crate::reschedule::{expire_lease, node_report, placed_at, three_nodes};
use crate::secrets::with_token;
use crate::snapshots::{fail, finish, take_all};
use blixard::engine::state::image::{ContainerInfo, ImportReport, ImportRequest};
use blixard::engine::state::vm::file_systems::FileSystem;
use blixard::engine::state::vm::{
    ServiceStatus, needs_health_restart, service_state, stopping_dependent, wanted_images,
};
use blixard::engine::state::{
    ActualState, Command, DiskFormat, DiskImage, Firmware, Principal, Reply, Role, SpecChanges, VmId, VmReport, VmSpec,
    VmVerb, VolumeChanges, VolumeSource,
};
use blixard::text::attrs::parse_line;

/// The images `a`, `b` and `c` have the `VOLUME` /data.
pub fn with_containers() -> Cluster {
    add_containers(Cluster::new())
}

pub fn with_containers_under(rules: u8) -> Cluster {
    add_containers(Cluster::under_rules(rules))
}

pub fn add_containers(mut cluster: Cluster) -> Cluster {
    for name in ["a", "b", "c"].map(str::to_owned) {
        cluster.submit_ok(user("root"), Command::ImageImport { name: name.clone(), request: ImportRequest::default() });
        let disk =
            DiskImage { sha256: name.repeat(64), format: DiskFormat::Oci, virtual_bytes: 1, firmware: Firmware::Bios };
        let info = ContainerInfo { volumes: vec!["/data".into()], ..ContainerInfo::default() };
        let report = ImportReport::Ready { disk, size_bytes: 1, container: Some(info.into()) };
        cluster.submit_ok(Principal::Agent, Command::ImageReport { name, attempt: cluster.state.seq(), report });
    }
    cluster
}

pub fn changes(line: &str) -> SpecChanges {
    let mut changes = SpecChanges::default();
    VmSpec::ATTRIBUTES.parse_given(&mut changes, &parse_line(line).unwrap()).unwrap();
    changes
}

pub fn with(line: &str) -> VmSpec {
    spec().with_changes(&changes(line))
}

pub fn set(vm: u64, changes: SpecChanges) -> Command {
    verb(vm, VmVerb::Set { name: None, changes })
}

fn create(cluster: &mut Cluster, by: &str, command: Command) -> u64 {
    let Reply::Created(id) = cluster.submit_ok(user(by), command) else { panic!("nothing was created") };
    id
}

pub fn running(with_data: &[&str]) -> VmReport {
    let with_data = Some(with_data.iter().map(|dir| (*dir).to_owned()).collect());
    VmReport::Service(ServiceStatus::Running { is_steady: true, with_data })
}

#[track_caller]
pub fn assert_refused(cluster: &mut Cluster, command: Command, text: &str) {
    let (_, message) = cluster.submit_err(user("root"), command);
    assert!(message.contains(text), "{message}");
}

#[test]
fn attributes_that_cannot_work_are_refused() {
    let mut cluster = with_containers();
    for line in [
        "cmd=x",
        "argv=x",
        "entrypoint=x",
        "user=x",
        "workdir=/x",
        "pid1=yes",
        "mount=x:/x",
        "file=/x:=y",
        "secret=A:x:/x",
    ] {
        assert_refused(&mut cluster, new_vm(None, with(line)), "needs a container image");
    }
    for (line, text) in [
        ("cmd=x argv=y", "not both"),
        ("check=image", "no HEALTHCHECK"),
        ("mount=x:/data mount=y:/data/", "has its volume or path"),
        ("mount=x:/data", "not found"),
        ("env=A=1 secret=A:x", "sets A too"),
        ("file=/a:=1 file=/./a:600:=2", "another file"),
        ("file=/a:=1 secret=A:x:/a/b", "another file"),
        ("file=/a:=1 mount=x:/a", "another file"),
        (&format!("file=/a:={0} file=/b:={0}", "x".repeat(17_000)), "32K together"),
    ] {
        assert_refused(&mut cluster, new_vm(None, with(&format!("image=a {line}"))), text);
    }
    for mount in ["x", "x:data", "x:/", "x:/dev/shm", "x:/a/../proc", "/srv:/srv", "x:/a:z"] {
        assert!(mount.parse::<blixard::engine::state::vm::spec::Mount>().is_err(), "{mount}");
    }
    for file in ["a.conf:/etc/a.conf", "etc/a:=1", "/etc/:=1", "/dev/a:=1", "/a:4755:=1", "/a:base64=?"] {
        assert!(file.parse::<blixard::engine::state::vm::spec::GuestFile>().is_err(), "{file}");
    }
    assert_eq!(with("cmd=x").with_changes(&changes("argv=y")), with("argv=y"));
    let full = with("env=A=1 secret=B:x argv=x entrypoint=x user=x workdir=/x mount=x:/x after=x");
    assert_eq!(full.with_changes(&changes("env= secret= argv= entrypoint= user= workdir= mount= after=")), spec());
}

#[test]
fn a_secret_stays_with_its_owner() {
    let (mut cluster, _) = with_token();
    assert_refused(&mut cluster, new_vm(None, with("secret=A:token")), "only its owner");
    let vm = create(&mut cluster, "ann", new_vm(None, with("secret=A:token")));
    assert_refused(&mut cluster, set(vm, changes("secret=B:token")), "only its owner");
    cluster.submit_ok(user("root"), set(vm, changes("cpus=2")));
    for (by, secrets) in [("ann", 1), ("root", 0)] {
        let clone = create(&mut cluster, by, verb(vm, VmVerb::CloneCurrent { name: None }));
        assert_eq!(cluster.expect_vm(clone).spec.service.secrets.len(), secrets);
    }
    cluster.submit_ok(user("root"), set(vm, SpecChanges { owner: Some("bob".into()), ..SpecChanges::default() }));
    assert!(cluster.expect_vm(vm).spec.service.secrets.is_empty());
}

#[test]
fn a_failed_service_is_restarting_until_it_is_steady() {
    let mut cluster = with_containers();
    let id = cluster.running_vm(with("image=a disk=8M"));
    for (report, state, error, is_ready) in [
        (VmReport::GuestReady, "preparing", None, false),
        (VmReport::Service(ServiceStatus::AwaitingShare("/site".into())), "preparing", None, false),
        (VmReport::Service(ServiceStatus::Failed("42".into())), "failed", None, false),
        (VmReport::PoweredOff, "restarting", Some("42"), false),
        (VmReport::RetryDue, "restarting", Some("42"), false),
        (VmReport::Started { pid: 7 }, "restarting", Some("42"), false),
        (VmReport::GuestReady, "restarting", Some("42"), false),
        (running(&[]), "running", None, true),
    ] {
        cluster.report(id, report).unwrap();
        let vm = cluster.expect_vm(id);
        assert_eq!((service_state(vm), vm.power.error(), vm.is_ready()), (Some(state), error, is_ready));
    }
}

#[test]
fn a_change_of_image_is_guarded_and_keeps_the_first_image() {
    let mut cluster = with_containers();
    let vm = cluster.running_vm(with("image=a disk=8M protect=yes"));
    let forced = set(vm, SpecChanges { force: true, ..changes("image=b") });
    assert_refused(&mut cluster, forced.clone(), "protected");
    cluster.submit_ok(user("root"), set(vm, changes("protect=no")));
    assert_refused(&mut cluster, set(vm, changes("image=tiny")), "only to another one");
    cluster.report(vm, VmReport::GuestReady).unwrap();
    cluster.report(vm, running(&[])).unwrap();
    cluster.submit_ok(user("root"), set(vm, changes("image=c")));
    cluster.report(vm, running(&["/data"])).unwrap();
    assert_refused(&mut cluster, set(vm, changes("image=b")), "its data in /data");
    cluster.submit_ok(user("root"), forced);
    cluster.verb(vm, VmVerb::Restart).unwrap();
    let vm = cluster.expect_vm(vm);
    assert_eq!(["a", "b", "c"].map(|name| vm.uses_image(name)), [true, true, false]);
    assert!(wanted_images(vm).all(|name| name != "b"), "the disk may have it, so a failover must not wait for it");
}

#[test]
fn a_snapshot_has_the_image_that_wrote_its_data() {
    let mut cluster = with_containers();
    let vm = cluster.running_vm(with("image=a disk=8M restart=never"));
    for report in [VmReport::GuestReady, running(&[]), VmReport::PoweredOff] {
        cluster.report(vm, report).unwrap();
    }
    cluster.submit_ok(user("root"), set(vm, changes("image=b")));
    take_all(&mut cluster, vm, &["old"]);
    let ends: [fn(&mut Cluster, u64); 3] = [fail, finish, finish];
    for (end, (with_image, image)) in ends.into_iter().zip([(true, "b"), (false, "b"), (true, "a")]) {
        cluster.verb(vm, VmVerb::Revert { name: "old".into(), with_image }).unwrap();
        assert_eq!(cluster.expect_vm(vm).spec.image, "b");
        end(&mut cluster, vm);
        assert_eq!(cluster.expect_vm(vm).spec.image, image);
    }
}

#[test]
fn a_clone_is_guarded_by_the_data_of_its_snapshot() {
    let mut cluster = with_containers();
    let vm = cluster.running_vm(with("image=a disk=8M"));
    cluster.report(vm, VmReport::GuestReady).unwrap();
    for (snapshot, with_data) in [("empty", &[][..]), ("used", &["/data"])] {
        cluster.report(vm, running(with_data)).unwrap();
        take_all(&mut cluster, vm, &[snapshot]);
    }
    let [empty, used] = ["empty", "used"].map(|name| {
        create(&mut cluster, "root", verb(vm, VmVerb::Clone { snapshot: name.into(), name: None, with_image: false }))
    });
    cluster.submit_ok(user("root"), set(empty, changes("image=b")));
    assert_refused(&mut cluster, set(used, changes("image=b")), "its data in /data");
}

#[test]
fn a_mount_that_was_never_used_does_not_lift_the_guard() {
    for with_data in [None, Some(vec!["/data".to_owned()])] {
        let mut cluster = with_containers();
        let vm = cluster.running_vm(with("image=a disk=8M restart=never"));
        let ran = VmReport::Service(ServiceStatus::Running { is_steady: true, with_data });
        let failed = VmReport::Service(ServiceStatus::Failed("1".into()));
        for report in [VmReport::GuestReady, ran, failed, VmReport::PoweredOff] {
            cluster.report(vm, report).unwrap();
        }
        let size = VolumeChanges { bytes: Some(8 << 20), ..VolumeChanges::default() };
        cluster.submit_ok(
            user("root"),
            Command::VolumeNew { name: "v".into(), source: VolumeSource::Empty, changes: size },
        );
        cluster.submit_ok(user("root"), set(vm, changes("mount=v:/data")));
        assert_refused(&mut cluster, set(vm, changes("image=b")), "its data in /data");
    }
}

#[test]
fn deleting_a_mounted_volume_names_its_mount() {
    let mut cluster = with_containers();
    let vm = create(&mut cluster, "root", new_vm(Some("db"), with("image=a disk=8M")));
    let size = VolumeChanges { bytes: Some(8 << 20), ..VolumeChanges::default() };
    cluster
        .submit_ok(user("root"), Command::VolumeNew { name: "v".into(), source: VolumeSource::Empty, changes: size });
    cluster.submit_ok(user("root"), set(vm, changes("mount=v:/data")));
    let volume = cluster.state.volumes.named("v").unwrap().id;
    let verb = blixard::engine::state::VolumeVerb::Delete;
    assert_refused(&mut cluster, Command::Volume { volume, verb, conditions: Default::default() }, "set mount-=v");
}

#[test]
fn a_start_waits_for_its_predecessor_also_after_a_reboot() {
    let mut cluster = Cluster::new();
    let app = create(&mut cluster, "root", new_vm(Some("app"), with("after=db")));
    assert_refused(&mut cluster, new_vm(Some("db"), with("after=app")), "wait for itself");
    let other = cluster.create_vm(with("after=app"));
    let rename = VmVerb::Set { name: Some("db".into()), changes: SpecChanges::default() };
    assert_refused(&mut cluster, verb(other, rename.clone()), "wait for itself");

    let db = cluster.running_vm(spec());
    cluster.verb(db, rename).unwrap();
    cluster.verb(app, VmVerb::Start).unwrap();
    let waits = |cluster: &Cluster| cluster.expect_vm(app).awaited_vm(&cluster.state).is_some();
    assert!(waits(&cluster));
    cluster.report(db, VmReport::GuestReady).unwrap();
    assert!(!waits(&cluster));
    cluster.submit_ok(Principal::Agent, node_up("another boot"));
    assert!(waits(&cluster));
}

#[test]
fn after_names_only_vms_that_the_owner_may_use() {
    let mut cluster = Cluster::new();
    let db = create(&mut cluster, "bob", new_vm(Some("db"), with("after=app")));
    let cache = create(&mut cluster, "ann", new_vm(Some("cache"), spec()));
    // A refusal of the cycle would reveal `db`.
    let app = create(&mut cluster, "ann", new_vm(Some("app"), with("after=db,cache")));
    let awaited = |cluster: &Cluster| cluster.expect_vm(app).awaited_vm(&cluster.state).map(str::to_owned);
    assert_eq!(awaited(&cluster).unwrap(), "cache");

    cluster.submit_ok(user("bob"), set(db, changes("users=ann after=")));
    assert_eq!(awaited(&cluster).unwrap(), "db");

    let change_ann = |cluster: &mut Cluster, role, within: &[u64]| {
        let within = within.iter().copied().map(VmId).collect();
        cluster.submit_ok(user("root"), Command::UserSetWithin { name: "ann".into(), role, uid: Some(1), within });
    };
    change_ann(&mut cluster, Role::Operator, &[app]);
    assert_eq!(awaited(&cluster), None);
    change_ann(&mut cluster, Role::Viewer, &[app, cache]);
    assert_eq!(awaited(&cluster).unwrap(), "cache", "one owner's VMs keep their order");
}

fn awaited_dependent(cluster: &Cluster, vm: u64) -> Option<String> {
    stopping_dependent(&cluster.state, cluster.expect_vm(vm))
}

#[test]
fn a_stop_waits_for_a_dependent_on_any_node_until_its_guest_is_off() {
    let mut cluster = three_nodes();
    let db = create(&mut cluster, "root", new_vm(Some("db"), spec()));
    let app = placed_at(&mut cluster, "beta", with("after=db"));
    let label = Some(app.to_string());
    assert_eq!(awaited_dependent(&cluster, db), None);

    cluster.verb(app, VmVerb::Restart).unwrap();
    assert_eq!(awaited_dependent(&cluster, db), label);
    let version = cluster.expect_vm(app).version;
    node_report(&mut cluster, app, VmReport::EarlierProcessExited).unwrap();
    assert_eq!((awaited_dependent(&cluster, db), cluster.expect_vm(app).version), (None, version));
    node_report(&mut cluster, app, VmReport::Started { pid: 7 }).unwrap();

    cluster.verb(app, VmVerb::Stop { grace_ms: None }).unwrap();
    assert_eq!(awaited_dependent(&cluster, db), label);
    expire_lease(&mut cluster, 2);
    assert_eq!(awaited_dependent(&cluster, db), None);
}

#[test]
fn a_stop_waits_neither_for_a_strangers_vm_nor_for_one_that_is_killed() {
    let mut cluster = Cluster::new();
    let db = create(&mut cluster, "bob", new_vm(Some("db"), spec()));
    let app = create(&mut cluster, "ann", new_vm(Some("app"), with("after=db")));
    for step in [VmVerb::Start, VmVerb::Stop { grace_ms: None }] {
        cluster.verb(app, step).unwrap();
    }
    assert_eq!(awaited_dependent(&cluster, db), None);
    cluster.submit_ok(user("bob"), set(db, changes("users=ann")));
    assert_eq!(awaited_dependent(&cluster, db).unwrap(), "app");
    cluster.verb(app, VmVerb::Kill).unwrap();
    assert_eq!(awaited_dependent(&cluster, db), None);
}

#[test]
fn rules_26_do_not_record_the_process_that_a_restart_replaces() {
    let mut cluster = Cluster::under_rules(26);
    let app = cluster.running_vm(with("after=db"));
    cluster.verb(app, VmVerb::Restart).unwrap();
    assert!(!cluster.expect_vm(app).power.run().has_earlier_process);
}

#[test]
fn rules_25_refuse_a_cycle_through_any_vm() {
    let mut cluster = Cluster::under_rules(25);
    create(&mut cluster, "bob", new_vm(Some("db"), with("after=app")));
    assert!(cluster.submit_err(user("ann"), new_vm(Some("app"), with("after=db"))).1.contains("wait for itself"));
}

#[test]
fn a_failover_does_not_wait() {
    let mut cluster = three_nodes();
    create(&mut cluster, "root", new_vm(Some("db"), spec()));
    let app = placed_at(&mut cluster, "beta", with("after=db ha=restart"));
    expire_lease(&mut cluster, 2);
    let vm = cluster.expect_vm(app);
    assert_eq!((vm.power.actual(), vm.awaited_vm(&cluster.state)), (ActualState::Starting, None));
    node_report(&mut cluster, app, VmReport::Started { pid: 7 }).unwrap();
    assert_eq!(cluster.expect_vm(app).awaited_vm(&cluster.state), Some("db"));
}

#[test]
fn a_file_system_is_logged_when_it_changes_and_has_one_event_when_it_fills() {
    let mut cluster = with_containers();
    let vm = cluster.running_vm(with("image=a disk=8M check=agent on-unhealthy=restart"));
    for (used_bytes, inodes_percent, reply, event) in [
        (500, 1, Reply::Done, None),
        (505, 1, Reply::Unchanged, None),
        (900, 1, Reply::Done, Some("file system full: /data is 90% full")),
        (870, 1, Reply::Done, None),
        (1_000, 1, Reply::Done, None),
        (800, 1, Reply::Done, Some("file system freed")),
        (800, 100, Reply::Done, Some("file system full: /data has used 100% of its inodes")),
    ] {
        cluster.events.clear();
        let one = FileSystem { path: "/data".into(), size_bytes: 1_000, used_bytes, inodes_percent, is_full: false };
        assert_eq!(cluster.report(vm, VmReport::FileSystems(vec![one.clone(), one])), Ok(reply));
        assert_eq!(cluster.events.first().map(|event| event.kind.to_string()).as_deref(), event);
    }
    assert!(!needs_health_restart(cluster.expect_vm(vm)));
    cluster.report(vm, VmReport::Failed { message: "no space".into(), may_retry: true }).unwrap();
    assert!(matches!(cluster.expect_vm(vm).power.file_systems(), [FileSystem { is_full: true, .. }]));
}
