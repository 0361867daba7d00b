//! Hostdevs: a model of their allocation, the rights to them, and the verbs that they rule out.

use super::sleep::{idle, ready, sleepy};
use super::volumes::{forkable, next_report, run, settle};
use super::*;
use crate::cluster::{new_vm, node_up, node_verb, spec, verb};
use crate::reschedule::{ha_spec, renew};
use blixard::engine::state::call::Note;
use blixard::engine::state::hostdev::{Bus, HostDevice, HostdevProblem, HostdevVerb, Selector};
use blixard::engine::state::restore::FirstNode;
use blixard::text::attrs::parse_line;
use proptest::prelude::*;
use std::collections::{BTreeMap, BTreeSet};

fn tell_hostdev(cluster: &mut Cluster, name: &str, verb: HostdevVerb) -> Result<Reply, Code> {
    cluster.submit(user("root"), Command::Hostdev { name: name.to_owned(), verb }).map_err(|refusal| refusal.code)
}

/// The devices have the syntax of `device=`, with spaces between them. Only ann may use them.
fn define(cluster: &mut Cluster, name: &str, devices: &str) -> Result<Reply, Code> {
    let devices = devices.split_whitespace().map(|device| device.parse().unwrap()).collect();
    tell_hostdev(cluster, name, HostdevVerb::Define { devices, users: vec!["ann".to_owned()] })
}

fn add(device: &str) -> HostdevVerb {
    HostdevVerb::Add(device.parse().unwrap())
}

fn remove(node: &str) -> HostdevVerb {
    HostdevVerb::Remove { node: node.to_owned() }
}

fn setting(line: &str) -> VmVerb {
    let attrs = parse_line(line).unwrap();
    let mut changes = SpecChanges::default();
    VmSpec::ATTRIBUTES.parse_given(&mut changes, &attrs).unwrap();
    changes.parse_list_edits(&attrs).unwrap();
    set(changes)
}

fn wanting(name: &str, spec: VmSpec) -> VmSpec {
    VmSpec { hostdevs: vec![name.to_owned()], ..spec }
}

fn device(bus: Bus, address: &str, serial: Option<&str>, iommu_group: Option<u32>) -> HostDevice {
    let (address, id, serial) = (address.to_owned(), "1234:5678".to_owned(), serial.map(str::to_owned));
    HostDevice { bus, address, id, serial, iommu_group, driver: None, description: String::new() }
}

/// Beta has a group of two functions, a function without a group, and two sticks of one model.
fn report_inventory(cluster: &mut Cluster, disk_serial: Option<&str>) {
    let devices = vec![
        device(Bus::Pci, "0000:01:00.1", None, Some(7)),
        device(Bus::Pci, "0000:01:00.0", disk_serial, Some(7)),
        device(Bus::Pci, "0000:02:00.0", None, None),
        device(Bus::Usb, "1-1", Some("A 1"), None),
        device(Bus::Usb, "1-2", Some("B"), None),
    ];
    submit_from(cluster, BETA, Command::report_host_devices(NodeId(BETA), devices)).unwrap();
}

/// VM 1 runs on beta with the hostdev `stick`, which only beta has.
fn holding() -> Cluster {
    holding_in(four_nodes())
}

fn holding_in(mut cluster: Cluster) -> Cluster {
    run_on_beta(&mut cluster, with_disk());
    define(&mut cluster, "stick", "beta,port=1-1").unwrap();
    assert!(run(&mut cluster, 1, setting("hostdev+=stick")));
    cluster
}

fn warnings_of(cluster: &mut Cluster, command: Command) -> String {
    cluster.submit_all(user("root"), vec![command, Command::Call]).unwrap();
    let notes = &cluster.state.calls.get(CallId(cluster.state.seq())).unwrap().notes;
    notes.iter().filter_map(|note| if let Note::Warning(text) = note { Some(&**text) } else { None }).collect()
}

fn change_device(cluster: &mut Cluster, vm: u64, error: Option<&str>) {
    if let Some(change) = cluster.expect_vm(vm).devices.plugs().iter().find_map(|plug| plug.pending_change()) {
        node_report(cluster, vm, VmReport::Device { change, error: error.map(str::to_owned) }).unwrap();
    }
}

const NAMES: [&str; 2] = ["a", "b"];
const NODES: [(u64, &str); 2] = [(BETA, "beta"), (GAMMA, "gamma")];

/// Allocation, for agents that have finished their work.
#[derive(Default)]
struct Model {
    devices: BTreeSet<(&'static str, u64)>,
    wanted: BTreeSet<(&'static str, u64)>,
    running: BTreeMap<u64, u64>,
}

impl Model {
    fn holder(&self, name: &'static str, node: u64) -> Option<u64> {
        self.running.iter().find(|(vm, at)| **at == node && self.wanted.contains(&(name, **vm))).map(|(vm, _)| *vm)
    }

    fn is_free(&self, name: &'static str, node: u64, vm: u64) -> bool {
        self.devices.contains(&(name, node)) && self.holder(name, node).is_none_or(|holder| holder == vm)
    }

    fn fits(&self, vm: u64, node: u64) -> bool {
        NAMES.into_iter().all(|name| !self.wanted.contains(&(name, vm)) || self.is_free(name, node, vm))
    }

    fn may_remove(&self, name: &'static str, node: u64) -> bool {
        let is_last = self.devices.iter().filter(|(own, _)| *own == name).count() == 1;
        let is_wanted = self.wanted.iter().any(|(own, _)| *own == name);
        self.devices.contains(&(name, node)) && self.holder(name, node).is_none() && !(is_last && is_wanted)
    }
}

/// Three VMs, and the hostdevs `a` and `b` with these devices.
fn contested(nodes: &[&str]) -> Cluster {
    let mut cluster = four_nodes();
    for name in NAMES {
        let devices = String::from_iter(nodes.iter().map(|node| format!("{node},serial={name} ")));
        define(&mut cluster, name, &devices).unwrap();
    }
    for spec in [ha_spec(), ha_spec(), spec()] {
        cluster.create_vm(spec);
    }
    cluster
}

/// Each has an action, a VM, and positions in `NAMES` and `NODES`.
fn steps(actions: u8, count_max: usize) -> impl Strategy<Value = Vec<(u8, u64, usize, usize)>> {
    prop::collection::vec((0..actions, 1..4_u64, 0..2_usize, 0..2_usize), 1..count_max)
}

proptest! {
    #[test]
    fn allocation_follows_the_model(steps in steps(9, 40)) {
        let mut cluster = contested(&["beta"]);
        let mut model = Model { devices: NAMES.map(|name| (name, BETA)).into(), ..Model::default() };
        for (action, vm, name, node) in steps {
            let (name, (node, node_name)) = (NAMES[name], NODES[node]);
            match action {
                0..3 => {
                    let fits = model.running.contains_key(&vm) || (BETA..=DELTA).any(|node| model.fits(vm, node));
                    assert_eq!(run(&mut cluster, vm, VmVerb::Start), fits);
                    if fits {
                        let node = node_of(&cluster, vm).unwrap();
                        assert!(model.fits(vm, node));
                        model.running.insert(vm, node);
                    }
                }
                3 => {
                    assert!(run(&mut cluster, vm, VmVerb::Kill));
                    model.running.remove(&vm);
                }
                4 | 5 => {
                    let fits = model.running.get(&vm).is_none_or(|node| model.is_free(name, *node, vm));
                    assert_eq!(run(&mut cluster, vm, setting(&format!("hostdev+={name}"))), fits);
                    model.wanted.extend(fits.then_some((name, vm)));
                }
                6 => {
                    let is_accepted = run(&mut cluster, vm, setting(&format!("hostdev-={name}")));
                    assert_eq!(is_accepted, model.wanted.remove(&(name, vm)));
                }
                7 => {
                    tell_hostdev(&mut cluster, name, add(&format!("{node_name},serial={name}"))).unwrap();
                    model.devices.insert((name, node));
                }
                _ => {
                    let may_remove = model.may_remove(name, node);
                    assert_eq!(tell_hostdev(&mut cluster, name, remove(node_name)).is_ok(), may_remove);
                    model.devices.retain(|device| !may_remove || *device != (name, node));
                }
            }
            assert_eq!(cluster.state.hostdev_holder(name, NodeId(node)).map(|vm| vm.0), model.holder(name, node));
            assert_eq!(cluster.state.is_hostdev_wanted(name), model.wanted.iter().any(|(own, _)| *own == name));
        }
    }

    /// The fixture checks the invariants after each entry.
    #[test]
    fn no_interleaving_shares_a_device(steps in steps(22, 120)) {
        let mut cluster = contested(&["beta", "gamma"]);
        for vm in 1..=3 {
            cluster.verb(vm, setting("hostdev=a")).unwrap();
        }
        for (number, (action, vm, name, node)) in steps.into_iter().enumerate() {
            let (name, (node, node_name)) = (NAMES[name], NODES[node]);
            let is_active = cluster.expect_vm(vm).power.is_active();
            let report = match action {
                0..3 => next_report(cluster.expect_vm(vm)),
                3 => Some(VmReport::Failed { message: "crashed".to_owned(), may_retry: true }),
                4 => Some(VmReport::RetryDue),
                _ => None,
            };
            match action {
                5 if is_active => change_device(&mut cluster, vm, Some("refused")),
                6..9 => drop(cluster.verb(vm, VmVerb::Start)),
                9 => drop(cluster.verb(vm, VmVerb::Kill)),
                10 => drop(cluster.verb(vm, VmVerb::Restart)),
                11 => drop(cluster.verb(vm, setting(&format!("hostdev+={name}")))),
                12 => drop(cluster.verb(vm, setting(&format!("hostdev-={name}")))),
                13 => drop(cluster.verb(vm, migrate(""))),
                14 => drop(tell_hostdev(&mut cluster, name, add(&format!("{node_name},serial={name}")))),
                15 => drop(tell_hostdev(&mut cluster, name, remove(node_name))),
                16 => tell_node(&mut cluster, node, NodeVerb::Drain),
                17 => tell_node(&mut cluster, node, NodeVerb::Undrain),
                18 => expire_lease(&mut cluster, node),
                19 | 20 => renew(&mut cluster, node),
                21 => drop(submit_from(&mut cluster, node, node_up(&format!("boot-{number}")))),
                _ => {}
            }
            if let Some(report) = report.filter(|_| node_of(&cluster, vm).is_some()) {
                let _outdated = node_report(&mut cluster, vm, report);
            }
        }
    }
}

#[test]
fn a_device_passes_on_only_once_its_guest_has_released_it() {
    let mut cluster = contested(&["beta", "gamma"]);
    for vm in 1..=2 {
        assert!(run(&mut cluster, vm, setting("hostdev=a")) && run(&mut cluster, vm, VmVerb::Start));
    }
    cluster.verb(3, setting("hostdev=a")).unwrap();
    assert_refused(&mut cluster, 3, VmVerb::Start, Code::NoSpace, "a on gamma is held by vm 2; delta has no device");
    expire_lease(&mut cluster, BETA);
    cluster.verb(2, setting("hostdev-=a")).unwrap();
    assert_refused(&mut cluster, 2, setting("hostdev+=a"), Code::Busy, "still being removed");
    change_device(&mut cluster, 2, Some("the guest has not released it"));
    assert_eq!(cluster.expect_vm(2).spec.hostdevs, ["a"]);
    assert_eq!(cluster.expect_vm(1).power.actual(), ActualState::Waiting);
    assert!(run(&mut cluster, 2, setting("hostdev-=a")));
    assert_eq!(cluster.state.hostdev_holder("a", NodeId(GAMMA)), Some(VmId(1)));

    node_report(&mut cluster, 1, VmReport::Failed { message: "crashed".to_owned(), may_retry: true }).unwrap();
    assert_refused(&mut cluster, 3, VmVerb::Start, Code::NoSpace, "held by vm 1");
}

#[test]
fn pci_takes_the_whole_group_and_only_add_renews_its_identity() {
    let mut cluster = running();
    assert_eq!(define(&mut cluster, "nas", "beta,pci=01:00.1"), Err(Code::NotFound));
    report_inventory(&mut cluster, Some("old"));
    assert_eq!(define(&mut cluster, "nas", "beta,pci=02:00.0"), Err(Code::Invalid));
    define(&mut cluster, "nas", "beta,pci=01:00.1").unwrap();
    let selector = |cluster: &Cluster| cluster.state.hostdevs.selector("nas", NodeId(BETA)).unwrap().clone();
    assert_eq!(selector(&cluster).to_string(), "pci=0000:01:00.0,0000:01:00.1");
    assert_eq!(define(&mut cluster, "other", "beta,pci=01:00.0"), Err(Code::Exists));
    assert_eq!(tell_hostdev(&mut cluster, "nas", add("gamma,port=1-1")), Err(Code::Invalid));

    report_inventory(&mut cluster, None);
    assert_eq!(tell_hostdev(&mut cluster, "nas", add("beta,pci=01:00.0")), Ok(Reply::Unchanged));
    report_inventory(&mut cluster, Some("new"));
    assert_eq!(define(&mut cluster, "nas", "beta,pci=01:00.0"), Ok(Reply::Unchanged));
    assert!(cluster.state.hostdevs.mismatch("nas", NodeId(BETA)).unwrap().starts_with("0000:01:00.0 is gone, or"));
    tell_hostdev(&mut cluster, "nas", add("beta,pci=01:00.0")).unwrap();
    assert!(matches!(selector(&cluster), Selector::Pci(group) if group[0].serial.as_deref() == Some("new")));

    assert_refused(&mut cluster, 1, setting("hostdev=nas"), Code::Busy, "only when it is stopped");
    kill(&mut cluster, 1);
    assert!(run(&mut cluster, 1, setting("hostdev=nas")) && run(&mut cluster, 1, VmVerb::Start));
    assert_refused(&mut cluster, 1, setting("hostdev="), Code::Busy, "only when it is stopped");
}

#[test]
fn a_usb_device_has_one_name() {
    let mut cluster = four_nodes();
    report_inventory(&mut cluster, None);
    assert_eq!(define(&mut cluster, "a", "beta,usb=1234:5678"), Err(Code::Invalid));
    assert_eq!(define(&mut cluster, "a", "beta,port=1-1 beta,port=1-2"), Err(Code::Invalid));
    define(&mut cluster, "a", "beta,serial=A_1 gamma,usb=1234:5678").unwrap();
    assert_eq!(define(&mut cluster, "b", "beta,port=1-1"), Err(Code::Exists));
    assert_eq!(define(&mut cluster, "b", "gamma,usb=1234:5678,serial=B"), Err(Code::Exists));
    define(&mut cluster, "b", "beta,port=1-3").unwrap();

    let moved = device(Bus::Usb, "1-3", Some("A 1"), None);
    let report = |node| Command::report_host_devices(NodeId(node), vec![moved.clone()]);
    assert_eq!(submit_from(&mut cluster, BETA, report(GAMMA)).unwrap_err().code, Code::Denied);
    submit_from(&mut cluster, BETA, report(BETA)).unwrap();
    assert_eq!(cluster.state.hostdevs.naming(NodeId(BETA), &moved), Some("a"));
    assert!(cluster.state.hostdevs.mismatch("b", NodeId(BETA)).unwrap().ends_with("belongs to hostdev a"));
}

#[test]
fn no_change_pulls_a_device_from_under_a_vm() {
    let mut cluster = holding();
    for verb in [add("beta,port=1-2"), remove("beta"), HostdevVerb::Delete] {
        assert_eq!(tell_hostdev(&mut cluster, "stick", verb), Err(Code::Busy));
    }
    assert_eq!(define(&mut cluster, "stick", "gamma,port=1-1"), Err(Code::Busy));
    kill(&mut cluster, 1);
    define(&mut cluster, "stick", "beta,port=1-2 gamma,port=1-1").unwrap();
    assert_eq!(tell_hostdev(&mut cluster, "stick", remove("beta")), Err(Code::Busy), "its disk is there");
    cluster.verb(1, VmVerb::Delete).unwrap();
    tell_hostdev(&mut cluster, "stick", HostdevVerb::Delete).unwrap();
}

#[test]
fn only_admins_and_its_users_give_it_to_a_vm() {
    let mut cluster = four_nodes();
    define(&mut cluster, "stick", "beta,port=1-1").unwrap();
    let with_stick = || Box::new(wanting("stick", spec()));
    let delete = Command::Hostdev { name: "stick".to_owned(), verb: HostdevVerb::Delete };
    assert_eq!(cluster.submit_err(user("ann"), delete).0, Code::Denied);
    cluster.submit_ok(user("ann"), new_vm(Some("anns"), VmSpec { tree: Some(TreeAccess::Children), ..*with_stick() }));
    cluster.submit_ok(user("bob"), new_vm(Some("bobs"), spec()));
    for command in [
        new_vm(None, *with_stick()),
        verb(2, setting("hostdev+=stick")),
        Command::Declare(Declaration::Vm { name: "bobs".to_owned(), owner: None, spec: with_stick() }),
        Command::OperationNew(OperationRequest::RestoreVm { saved: SavedVm::default(), spec: with_stick() }),
    ] {
        let (code, message) = cluster.submit_err(user("bob"), command);
        assert!(code == Code::Denied && message.contains("hostdev 'stick'"), "{message}");
    }
    assert_eq!(cluster.submit_err(user("bob"), verb(2, setting("hostdev=other"))).0, Code::NotFound);
    assert_refused(&mut cluster, 2, setting("hostdev=stick,stick"), Code::Invalid, "twice");

    let confine = Command::UserSetWithin { name: "bob".into(), role: Role::Operator, uid: None, within: vec![VmId(2)] };
    cluster.submit_ok(user("root"), confine);
    assert_eq!(cluster.submit_err(user("bob"), verb(2, setting("hostdev=other"))).0, Code::Denied);

    assert!(run(&mut cluster, 1, VmVerb::Start));
    assert_eq!(cluster.submit_err(user("vms/1"), new_vm(None, *with_stick())).0, Code::Denied);
    cluster.submit_ok(user("vms/1"), new_vm(None, spec()));
    assert!(cluster.expect_vm(3).spec.hostdevs.is_empty());
}

#[test]
fn a_vm_keeps_its_hostdev_when_its_owner_loses_the_right() {
    let mut cluster = holding_in(four_nodes_storing_warnings());
    let give_to = |owner: &str| verb(1, set(SpecChanges { owner: Some(owner.to_owned()), ..SpecChanges::default() }));
    assert!(warnings_of(&mut cluster, give_to("bob")).contains("keeps hostdev stick"));
    assert_eq!(warnings_of(&mut cluster, give_to("ann")), "");
    let revoke = Command::Hostdev { name: "stick".to_owned(), verb: HostdevVerb::Set { users: vec!["bob".into()] } };
    assert!(warnings_of(&mut cluster, revoke).contains("its owner 'ann'"));
    cluster.submit_ok(user("ann"), verb(1, setting("note=kept")));
    cluster.submit_ok(user("ann"), verb(1, setting("hostdev=")));
    settle(&mut cluster);
    assert_eq!(cluster.submit_err(user("ann"), verb(1, setting("hostdev=stick"))).0, Code::Denied);

    cluster.submit_ok(user("root"), Command::UserDelete { name: "bob".to_owned() });
    assert!(cluster.state.hostdevs.named("stick").unwrap().users.is_empty());
}

#[test]
fn its_memory_is_neither_saved_nor_migrated() {
    let mut cluster = holding_in(four_nodes_storing_warnings());
    for verb in [migrate(""), VmVerb::Suspend, VmVerb::SnapshotMemory { name: None, note: None }] {
        assert_refused(&mut cluster, 1, verb, Code::Busy, "it has hostdev stick");
    }
    assert_refused(&mut cluster, 1, sleepy(true), Code::Invalid, "cannot sleep");
    assert!(warnings_of(&mut cluster, verb(1, SNAPSHOT)).ends_with("is not in the snapshot"));
    settle(&mut cluster);

    cluster.verb(1, setting("hostdev= idle=10s")).unwrap();
    change_device(&mut cluster, 1, Some("the guest has not released it"));
    assert_eq!(idle(&mut cluster), "running");
}

#[test]
fn a_vm_whose_memory_is_saved_or_migrated_gets_none() {
    for verb in [migrate(""), VmVerb::Suspend, VmVerb::SnapshotMemory { name: None, note: None }] {
        let mut cluster = running();
        define(&mut cluster, "stick", "beta,port=1-1 gamma,port=1-1").unwrap();
        cluster.verb(1, verb).unwrap();
        assert_refused(&mut cluster, 1, setting("hostdev=stick"), Code::Busy, "");
    }
    let mut cluster = ready(true);
    define(&mut cluster, "stick", "beta,port=1-1").unwrap();
    assert_refused(&mut cluster, 1, setting("hostdev=stick"), Code::Invalid, "cannot sleep");
    assert_eq!(idle(&mut cluster), "asleep");
    assert_refused(&mut cluster, 1, setting("hostdev=stick idle=0"), Code::Busy, "its memory is saved");
}

#[test]
fn copies_and_older_memory_get_no_device() {
    let mut cluster = forkable();
    define(&mut cluster, "stick", "beta,port=1-1").unwrap();
    assert!(run(&mut cluster, 1, setting("hostdev=stick")));
    let revert = VmVerb::Revert { name: "warm".to_owned(), with_image: false };
    assert!(cluster.verb(1, revert).unwrap_err().message.contains("no hostdev stick"));
    let changes = SpecChanges { hostdevs: Some(vec!["stick".to_owned()]), ..SpecChanges::default() }.into();
    let fork = VmVerb::Fork { snapshot: "warm".to_owned(), name: None, changes };
    assert_refused(&mut cluster, 1, fork, Code::Invalid, "no hostdev stick");
    assert!(run(&mut cluster, 1, super::volumes::fork(true)));
    assert!(run(&mut cluster, 1, VmVerb::CloneCurrent { name: None }));
    assert_eq!((cluster.state.vms.iter().len(), cluster.state.vms.wanting("stick").count()), (3, 1));
}

#[test]
fn a_drain_restarts_it_only_where_its_device_is() {
    let mut cluster = holding();
    let warning = warnings_of(&mut cluster, node_verb(BETA, NodeVerb::Drain));
    assert!(warning.contains("it stays on beta") && warning.contains("gamma has no device"), "{warning}");
    assert_eq!(cluster.expect_vm(1).power.actual(), ActualState::Running);
    kill(&mut cluster, 1);
    assert_eq!(node_of(&cluster, 1), Some(BETA), "a stopped VM stays with its device too");

    tell_node(&mut cluster, BETA, NodeVerb::Undrain);
    assert!(run(&mut cluster, 1, VmVerb::Start));
    tell_hostdev(&mut cluster, "stick", add("delta,port=1-1")).unwrap();
    assert!(warnings_of(&mut cluster, node_verb(BETA, NodeVerb::Drain)).ends_with("starts it on delta"));
    let rival = cluster.create_vm(wanting("stick", spec()));
    assert_refused(&mut cluster, rival, VmVerb::Start, Code::NoSpace, "stick on delta is held by vm 1");
    node_report(&mut cluster, 1, VmReport::Ended).unwrap();
    assert_eq!(cluster.state.hostdev_holder("stick", NodeId(DELTA)), Some(VmId(1)));
}

#[test]
fn devices_go_with_their_node_or_cluster() {
    let mut cluster = holding();
    report_inventory(&mut cluster, None);
    let restored = cluster.state.restored(&FirstNode { name: "beta", address: "", release: "0", now_ms: 0 }).unwrap();
    restored.check().unwrap();
    lose_disk(&mut cluster);
    for state in [&restored, &cluster.state] {
        let stick = state.hostdevs.named("stick").unwrap();
        assert!(stick.devices.is_empty() && stick.users == ["ann"] && state.is_hostdev_wanted("stick"));
        assert!(state.hostdevs.inventory(NodeId(BETA)).is_empty());
    }
}

#[test]
fn problems_last_only_as_long_as_the_process_and_the_plug() {
    let problem = |name: &str| HostdevProblem { name: name.to_owned(), reason: "it is unplugged".to_owned() };
    for ending in [VmVerb::Kill, VmVerb::Restart, setting("hostdev=")] {
        let mut cluster = holding();
        node_report(&mut cluster, 1, VmReport::HostdevProblems(vec![problem("stick"), problem("other")])).unwrap();
        assert_eq!(cluster.expect_vm(1).power.hostdev_problems(), [problem("stick")]);
        assert!(run(&mut cluster, 1, ending));
        assert!(cluster.expect_vm(1).power.hostdev_problems().is_empty());
    }
}
