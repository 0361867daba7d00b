//! Effects of VM commands beyond the state machine: names, addresses, memory, attributes, retries and events.

use super::cluster::{Cluster, START_MS, VM_MEMORY_BYTES, image, new_vm, node_up, spec, user, verb};
use super::transitions::failed;
use blixard::engine::state::node::NO_HYPERVISOR;
use blixard::engine::state::{
    ActualState, Command, Constraints, DesiredState, ObjectKind, Principal, Reply, RestartPolicy, SpecChanges,
    VmReport, VmSpec, VmVerb,
};
use blixard::text::{Code, name::RESERVED};

fn set(name: Option<&str>, changes: SpecChanges) -> VmVerb {
    VmVerb::Set { name: name.map(str::to_owned), changes }
}

#[test]
fn names_are_unique_legal_and_freed_by_delete() {
    let mut cluster = Cluster::new();
    let named = |name: &str| new_vm(Some(name), spec());
    cluster.submit_ok(user("root"), named("web"));
    assert_eq!(cluster.submit_err(user("root"), named("web")).0, Code::Exists);
    for invalid in RESERVED.iter().copied().chain(["", "42", "..", "a/b", "Web", "a\0", &"x".repeat(10_000)]) {
        let (code, message) = cluster.submit_err(user("root"), named(invalid));
        assert_eq!(code, Code::Invalid, "{invalid}");
        assert!(message.len() < 200, "{message}");
    }
    let second = cluster.running_vm(spec());
    assert_eq!(
        cluster.submit(user("root"), verb(second, set(Some("web"), SpecChanges::default()))).unwrap_err().code,
        Code::Exists
    );
    cluster.verb(second, set(Some("db"), SpecChanges::default())).unwrap();
    assert_eq!(cluster.state.vms.named("db").unwrap().id.0, second);
    cluster.verb(second, set(Some(""), SpecChanges::default())).unwrap();
    assert!(cluster.state.vms.named("db").is_none());
    cluster.verb(second, set(Some("db"), SpecChanges::default())).unwrap();
    // A name is free as soon as its VM is deleted, even while the agent is still cleaning up.
    cluster.verb(second, VmVerb::Kill).unwrap();
    cluster.report(second, VmReport::Ended).unwrap();
    cluster.verb(second, VmVerb::Delete).unwrap();
    assert_eq!(cluster.expect_vm(second).power.actual(), ActualState::Deleting);
    cluster.submit_ok(user("root"), named("db"));
    cluster.report(second, VmReport::Removed).unwrap();
    assert_eq!(cluster.state.vms.named("db").unwrap().id.0, second + 1);
}

#[test]
fn vm_ids_are_never_reused() {
    let mut cluster = Cluster::new();
    for id in 1..10 {
        assert_eq!(cluster.create_vm(spec()), id);
        cluster.verb(id, VmVerb::Delete).unwrap();
    }
}

#[test]
fn an_address_is_leased_from_new_to_the_end_of_delete() {
    let mut cluster = Cluster::new();
    let network = "10.9.0.0/30".parse().unwrap();
    let pool =
        Command::PoolNew { name: "lab".into(), network, gateway: None, reserved: vec![], settings: Default::default() };
    cluster.submit_ok(user("root"), pool);
    let in_lab = |ip: Option<&str>| VmSpec { pool: Some("lab".into()), ip: ip.map(|ip| ip.parse().unwrap()), ..spec() };
    let vm = cluster.running_vm(in_lab(None));
    assert_eq!(cluster.expect_vm(vm).ip.unwrap().to_string(), "10.9.0.2");
    let (code, message) = cluster.submit_err(user("root"), new_vm(None, in_lab(None)));
    assert_eq!((code, message.contains("exhausted")), (Code::NoSpace, true), "{message}");
    assert_eq!(cluster.submit_err(user("root"), new_vm(None, in_lab(Some("10.9.0.2")))).0, Code::Exists);
    assert_eq!(cluster.submit_err(user("root"), new_vm(None, in_lab(Some("10.9.0.1")))).0, Code::Invalid);
    assert_eq!(cluster.submit_err(user("root"), new_vm(None, in_lab(Some("fd00::1")))).0, Code::Invalid);
    let nowhere = VmSpec { pool: Some("nowhere".into()), ..spec() };
    assert_eq!(cluster.submit_err(user("root"), new_vm(None, nowhere)).0, Code::NotFound);
    assert_eq!(cluster.submit_err(user("root"), Command::PoolDelete { name: "lab".into() }).0, Code::Busy);
    for step in [VmReport::PoweredOff, VmReport::Removed] {
        assert_eq!(cluster.state.ipam.pool("lab").unwrap().leases().len(), 1);
        cluster.report(vm, step).unwrap();
        if cluster.find_vm(vm).is_some() {
            cluster.verb(vm, VmVerb::Delete).unwrap();
        }
    }
    assert_eq!(cluster.state.ipam.pool("lab").unwrap().leases().len(), 0);
    cluster.submit_ok(user("root"), Command::PoolDelete { name: "lab".into() });
}

#[test]
fn memory_is_allocated_to_active_vms_up_to_capacity() {
    let mut cluster = Cluster::new();
    let big = || VmSpec { memory_bytes: VM_MEMORY_BYTES / 2 + (1 << 20), ..spec() };
    let first = cluster.running_vm(big());
    let second = cluster.create_vm(big());
    let refusal = cluster.verb(second, VmVerb::Start).unwrap_err();
    assert_eq!(refusal.code, Code::NoSpace);
    assert!(refusal.message.contains("2049M") && refusal.message.contains("2047M"), "{refusal}");
    // A restart reuses the VM's own memory.
    cluster.verb(first, VmVerb::Restart).unwrap();
    cluster.verb(first, VmVerb::Kill).unwrap();
    assert_eq!(cluster.verb(second, VmVerb::Start).unwrap_err().code, Code::NoSpace, "the first VM has not ended yet");
    cluster.report(first, VmReport::Ended).unwrap();
    cluster.verb(second, VmVerb::Start).unwrap();
    assert_eq!(cluster.state.scheduler.allocated(super::cluster::NODE).memory_bytes, big().memory_bytes);
    // A start without a user to reject, as after a reboot, waits for capacity.
    cluster.report(second, VmReport::Started { pid: 1 }).unwrap();
    cluster
        .verb(second, set(None, SpecChanges { memory_bytes: Some(VM_MEMORY_BYTES * 2), ..Default::default() }))
        .unwrap();
    cluster.submit_ok(Principal::Agent, node_up("boot-2"));
    let vm = cluster.expect_vm(second);
    assert_eq!((vm.power.actual(), vm.power.generation(), vm.power.node()), (ActualState::Waiting, 1, None));
    assert!(vm.power.placement_reason().unwrap().contains("no capacity"));
    cluster.verb(second, set(None, SpecChanges { memory_bytes: Some(VM_MEMORY_BYTES), ..Default::default() })).unwrap();
    assert_eq!(
        (cluster.expect_vm(second).power.actual(), cluster.expect_vm(second).power.generation()),
        (ActualState::Starting, 2)
    );
}

#[test]
fn vcpus_are_allocated_up_to_the_node_limit() {
    let mut cluster = Cluster::new();
    let limit = |max| match node_up("boot-1") {
        Command::NodeUp { host_boot, hypervisor, memory_bytes, cpus, arch, disk_bytes, .. } => {
            Command::NodeUp { host_boot, hypervisor, memory_bytes, cpus, vcpus_max: max, arch, disk_bytes }
        }
        other => other,
    };
    let two = || VmSpec { cpus: 2, ..spec() };
    let (first, second) = (cluster.running_vm(two()), cluster.create_vm(two()));
    cluster.submit_ok(Principal::Agent, limit(Some(3)));
    let refusal = cluster.verb(second, VmVerb::Start).unwrap_err();
    assert_eq!(refusal.code, Code::NoSpace);
    assert!(refusal.message.contains("2 virtual CPUs") && refusal.message.contains("has 1 left"), "{refusal}");
    cluster.verb(first, VmVerb::Kill).unwrap();
    cluster.report(first, VmReport::Ended).unwrap();
    cluster.verb(second, VmVerb::Start).unwrap();
    assert_eq!(cluster.state.scheduler.allocated(super::cluster::NODE).cpus, 2);
    assert_eq!(cluster.verb(first, VmVerb::Start).unwrap_err().code, Code::NoSpace);
    cluster.submit_ok(Principal::Agent, limit(None));
    cluster.verb(first, VmVerb::Start).unwrap();
}

#[test]
fn a_node_that_is_down_takes_nothing_new() {
    let mut cluster = Cluster::new();
    let vm = cluster.create_vm(spec());
    cluster.submit_ok(Principal::Agent, Command::NodeDown);
    assert_eq!(cluster.verb(vm, VmVerb::Start).unwrap_err().code, Code::NoSpace);
    cluster.submit_ok(Principal::Agent, node_up("boot-1"));
    cluster.verb(vm, VmVerb::Start).unwrap();
}

#[test]
fn out_of_range_attributes_are_rejected_with_the_range() {
    let mut cluster = Cluster::new();
    let invalid: [(VmSpec, Code, &str); 11] = [
        (VmSpec { cpus: 0, ..spec() }, Code::Invalid, "between 1 and 64"),
        (VmSpec { cpus: 65, ..spec() }, Code::Invalid, "between 1 and 64"),
        (VmSpec { memory_bytes: 0, ..spec() }, Code::Invalid, "between 32M and 1T"),
        (VmSpec { memory_bytes: 1 << 60, ..spec() }, Code::Invalid, "between 32M and 1T"),
        (VmSpec { memory_bytes: (64 << 20) + 1, ..spec() }, Code::Invalid, "multiple of 1M"),
        (VmSpec { disk_bytes: Some(1), ..spec() }, Code::Invalid, "between 1M and 16T"),
        (VmSpec { grace_ms: 3_600_001, ..spec() }, Code::Invalid, "between 0s and 1h"),
        (VmSpec { image: "tinny".into(), ..spec() }, Code::NotFound, "did you mean 'tiny'"),
        (VmSpec { image: "../etc".into(), ..spec() }, Code::Invalid, "image: "),
        (VmSpec { image: "x".repeat(10_000), ..spec() }, Code::Invalid, "image: "),
        (VmSpec { pool: Some("a/b".into()), ..spec() }, Code::Invalid, "pool: "),
    ];
    let fingerprint = |cluster: &Cluster| (cluster.state.vms.iter().len(), cluster.state.ipam.clone());
    let before = fingerprint(&cluster);
    for (spec, code, word) in invalid {
        let (seen, message) = cluster.submit_err(user("root"), new_vm(None, spec));
        assert_eq!(seen, code, "{message}");
        assert!(message.contains(word) && message.len() < 300, "{message}");
    }
    assert_eq!(fingerprint(&cluster), before);
    let vm = cluster.create_vm(spec());
    let refusal = cluster.verb(vm, set(None, SpecChanges { cpus: Some(0), ..Default::default() })).unwrap_err();
    assert_eq!(refusal.code, Code::Invalid);
    assert_eq!(cluster.verb(vm, VmVerb::Stop { grace_ms: Some(u64::MAX) }).unwrap_err().code, Code::Invalid);
}

#[test]
fn set_changes_only_given_attributes_and_used_image_stays() {
    let mut cluster = Cluster::new();
    cluster.submit_ok(Principal::Agent, image("other"));
    let vm = cluster.running_vm(spec());
    let changes =
        SpecChanges { image: Some("other".into()), restart: Some(RestartPolicy::Never), ..Default::default() };
    cluster.verb(vm, set(None, changes.clone())).unwrap();
    assert_eq!(cluster.verb(vm, set(None, changes)), Ok(Reply::Unchanged));
    let expected = VmSpec { image: "other".into(), restart: RestartPolicy::Never, hardware: Some(3), ..spec() };
    assert_eq!((&*cluster.expect_vm(vm).spec, cluster.expect_vm(vm).power.generation()), (&expected, 1));
    assert_eq!(cluster.submit_err(user("root"), Command::ImageForget { name: "other".into() }).0, Code::Busy);
    cluster.submit_ok(user("root"), Command::ImageForget { name: "tiny".into() });
    assert_eq!(cluster.submit_err(user("root"), Command::ImageForget { name: "tiny".into() }).0, Code::NotFound);
}

#[test]
fn disk_grows_up_to_the_free_space_of_its_node() {
    let mut cluster = Cluster::new();
    let mut up = node_up("boot-1");
    if let Command::NodeUp { disk_bytes, .. } = &mut up {
        *disk_bytes = 4 << 30;
    }
    cluster.submit_ok(Principal::Agent, up);
    let disk = |bytes| set(None, SpecChanges { disk_bytes: Some(bytes), ..Default::default() });
    let vm = cluster.running_vm(spec());
    let refusal = cluster.verb(vm, disk(1 << 30)).unwrap_err();
    assert!(
        refusal.code == Code::Busy && refusal.message.contains("a disk can be added only when it is stopped"),
        "{refusal}"
    );
    cluster.verb(vm, VmVerb::Kill).unwrap();
    cluster.report(vm, VmReport::Ended).unwrap();
    cluster.verb(vm, disk(1 << 30)).unwrap();
    assert_eq!(cluster.expect_vm(vm).power.node(), None, "the VM is placed again, where the disk fits");
    cluster.verb(vm, VmVerb::Start).unwrap();
    cluster.report(vm, VmReport::Started { pid: 7 }).unwrap();
    cluster.verb(vm, disk(2 << 30)).unwrap();
    assert_eq!(cluster.expect_vm(vm).effective_spec().disk_bytes, Some(1 << 30), "the disk grows at the next start");
    let refusal = cluster.verb(vm, disk(1 << 30)).unwrap_err();
    assert!(refusal.code == Code::Invalid && refusal.message.contains("cannot shrink"), "{refusal}");
    let refusal = cluster.verb(vm, disk(5 << 30)).unwrap_err();
    assert!(refusal.code == Code::NoSpace && refusal.message.contains("left for disks"), "{refusal}");
    assert_eq!(cluster.expect_vm(vm).spec.disk_bytes, Some(2 << 30));
}

#[test]
fn requesting_the_current_address_keeps_it() {
    let mut cluster = Cluster::new();
    let vm = cluster.running_vm(spec());
    let ip = cluster.expect_vm(vm).ip;
    let address = |pool: Option<&str>, ip| VmVerb::Address { pool: pool.map(str::to_owned), ip };
    assert_eq!(cluster.verb(vm, address(Some("default"), None)), Ok(Reply::Unchanged));
    assert_eq!(cluster.verb(vm, address(None, None)).unwrap_err().code, Code::Busy);
    // Naming the address pins it in the spec, so a copy made from the spec keeps it too.
    assert_eq!((cluster.expect_vm(vm).spec.ip, cluster.verb(vm, address(None, ip))), (None, Ok(Reply::Done)));
    assert_eq!((cluster.expect_vm(vm).spec.ip, cluster.expect_vm(vm).ip), (ip, ip));
    assert_eq!(cluster.verb(vm, address(Some("default"), ip)), Ok(Reply::Unchanged));
}

#[test]
fn stop_grace_can_shrink_but_not_grow() {
    let mut cluster = Cluster::new();
    let vm = cluster.running_vm(spec());
    let stop = |grace_ms| VmVerb::Stop { grace_ms: Some(grace_ms) };
    cluster.verb(vm, stop(20_000)).unwrap();
    for (verb, reply, grace_ms) in [
        (stop(30_000), Reply::Unchanged, 20_000),
        (stop(5_000), Reply::Done, 5_000),
        (VmVerb::Stop { grace_ms: None }, Reply::Unchanged, 5_000),
        (VmVerb::Kill, Reply::Done, 0),
        (VmVerb::Kill, Reply::Unchanged, 0),
    ] {
        assert_eq!(cluster.verb(vm, verb), Ok(reply));
        assert_eq!(cluster.expect_vm(vm).power.run().stop_grace_ms, grace_ms);
    }
}

#[test]
fn a_crash_loop_backs_off_and_ends() {
    let mut cluster = Cluster::new();
    let vm = cluster.create_vm(spec());
    cluster.verb(vm, VmVerb::Start).unwrap();
    let mut delays = Vec::new();
    loop {
        cluster.report(vm, VmReport::Started { pid: 1 }).unwrap();
        // A guest that comes up before each crash is still in a crash loop.
        cluster.report(vm, VmReport::GuestReady).unwrap();
        assert_eq!(cluster.expect_vm(vm).power.error(), None);
        cluster.report(vm, failed(true)).unwrap();
        let Some(at_ms) = cluster.expect_vm(vm).power.retries().due_ms else { break };
        delays.push((at_ms - cluster.now_ms) / 1_000);
        cluster.now_ms = at_ms;
        cluster.report(vm, VmReport::RetryDue).unwrap();
    }
    assert_eq!(delays, [1, 2, 4, 8, 16, 32, 60, 60, 60]);
    assert_eq!((cluster.expect_vm(vm).power.retries().failures, cluster.expect_vm(vm).power.generation()), (10, 10));
    assert!(cluster.expect_vm(vm).is_settled());
    let error = cluster.expect_vm(vm).power.error().unwrap();
    assert!(error.starts_with("gave up after 10 failures in a row: "), "{error}");
    assert_eq!(cluster.state.scheduler.allocated(super::cluster::NODE).memory_bytes, 0);
    cluster.verb(vm, VmVerb::Start).unwrap();
    assert_eq!((cluster.expect_vm(vm).power.retries().failures, cluster.expect_vm(vm).power.error()), (0, None));
}

#[test]
fn restart_always_never_gives_up() {
    let mut cluster = Cluster::new();
    let vm = cluster.running_vm(VmSpec { restart: RestartPolicy::Always, ..spec() });
    for _ in 0..20 {
        cluster.report(vm, failed(true)).unwrap();
        cluster.now_ms = cluster.expect_vm(vm).power.retries().due_ms.unwrap();
        cluster.report(vm, VmReport::RetryDue).unwrap();
        cluster.report(vm, VmReport::Started { pid: 1 }).unwrap();
    }
}

#[test]
fn long_run_resets_the_failure_count() {
    let mut cluster = Cluster::new();
    let vm = cluster.running_vm(spec());
    for (ran_ms, failures) in [(1_000, 1), (599_999, 2), (600_000, 1), (0, 2)] {
        cluster.now_ms += ran_ms;
        cluster.report(vm, failed(true)).unwrap();
        assert_eq!(cluster.expect_vm(vm).power.retries().failures, failures);
        cluster.report(vm, VmReport::RetryDue).unwrap();
        cluster.report(vm, VmReport::Started { pid: 1 }).unwrap();
    }
}

#[test]
fn setting_restart_never_cancels_the_pending_retry() {
    let mut cluster = Cluster::new();
    let vm = cluster.running_vm(spec());
    cluster.report(vm, failed(true)).unwrap();
    cluster.verb(vm, set(None, SpecChanges { restart: Some(RestartPolicy::Never), ..Default::default() })).unwrap();
    assert_eq!(cluster.report(vm, VmReport::RetryDue), Ok(Reply::Unchanged));
    assert_eq!(
        (cluster.expect_vm(vm).power.actual(), cluster.expect_vm(vm).power.desired()),
        (ActualState::Failed, DesiredState::Running)
    );
}

#[test]
fn history_keeps_the_newest_events_in_order() {
    let mut cluster = Cluster::new();
    let vm = cluster.running_vm(spec());
    for _ in 0..100 {
        cluster.now_ms += 7;
        cluster.verb(vm, VmVerb::Pause).unwrap();
        cluster.verb(vm, VmVerb::Resume).unwrap();
    }
    cluster.report(vm, VmReport::Failed { message: format!("{}\nü", "ü".repeat(1_000)), may_retry: false }).unwrap();
    let emitted: Vec<_> = cluster.events.iter().filter(|e| e.subject.to_string() == "vms/1").cloned().collect();
    let kept: Vec<_> = cluster.expect_vm(vm).events().collect();
    assert_eq!((emitted.len(), kept.len()), (3 + 200 + 1, 64));
    assert_eq!(kept, emitted[emitted.len() - 64..]);
    assert!(kept[63].to_string().ends_with('ü') && kept[63].to_string().len() < 300, "{}", kept[63]);
    assert_eq!(cluster.expect_vm(vm).power.error().unwrap().len(), 1_024);
    assert_eq!(cluster.state.nodes.get(super::cluster::NODE).unwrap().events().count(), 1);
}

#[test]
fn directories_track_their_last_change() {
    let mut cluster = Cluster::new();
    let vm = cluster.create_vm(spec());
    let created = cluster.state.directory(ObjectKind::Vm);
    assert_eq!((created.members.seq, created.objects.seq), (cluster.state.seq(), cluster.state.seq()));
    cluster.now_ms += 1_000;
    cluster.verb(vm, VmVerb::Start).unwrap();
    let started = cluster.state.directory(ObjectKind::Vm);
    assert_eq!((started.members, started.objects.seq), (created.members, cluster.state.seq()));
    assert_eq!(started.objects.at.millis(), START_MS + 1_000);
    assert_eq!(cluster.verb(vm, VmVerb::Start), Ok(Reply::Unchanged));
    assert_eq!(cluster.state.directory(ObjectKind::Vm), started);
    cluster.verb(vm, set(Some("web"), SpecChanges::default())).unwrap();
    assert_eq!(cluster.state.directory(ObjectKind::Vm).members.seq, cluster.state.seq());
    assert_eq!(
        cluster.state.directory(ObjectKind::Pool).objects.seq,
        created.members.seq,
        "its address was leased then"
    );
}

#[test]
fn node_without_a_hypervisor_rejects_starts() {
    let mut cluster = Cluster::new();
    let constraints = Constraints { node: Some("alpha".to_owned()), ..Constraints::default() };
    let vm = cluster.create_vm(VmSpec { constraints, ..spec() });
    assert!(cluster.state.explain_vm(cluster.expect_vm(vm)).ends_with("    no other node: it requires node=alpha\n"));
    let without = match node_up("boot-1") {
        Command::NodeUp { host_boot, memory_bytes, cpus, vcpus_max, arch, disk_bytes, .. } => {
            let hypervisor = NO_HYPERVISOR.to_owned();
            Command::NodeUp { host_boot, hypervisor, memory_bytes, cpus, vcpus_max, arch, disk_bytes }
        }
        other => other,
    };
    cluster.submit_ok(Principal::Agent, without);
    let refusal = cluster.verb(vm, VmVerb::Start).unwrap_err();
    assert!(refusal.code == Code::NoSpace && refusal.message.contains("alpha cannot run VMs"), "{refusal}");
}
