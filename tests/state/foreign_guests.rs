//! Guests without Blixard's agent: qemu-guest-agent, `os=`, `uuid=` and the generation ID.

use crate::boot::add_images;
use crate::cluster::{Cluster, spec};
use blixard::engine::state::rules::{RULES_CALLS, RULES_SWEEPS};
use blixard::engine::state::vm::generation_id;
use blixard::engine::state::{Firmware, SpecChanges, VmReport, VmSpec, VmVerb};
use blixard::text::Code;
use std::net::IpAddr;

const UUID: &str = "1b4e28ba-2fa1-41d2-883f-0016d3cca427";

fn disk_image() -> VmSpec {
    VmSpec { image: "debian".into(), memory_bytes: 128 << 20, ..spec() }
}

fn set(cluster: &mut Cluster, vm: u64, changes: SpecChanges) {
    cluster.verb(vm, VmVerb::Set { name: None, changes }).unwrap();
}

#[test]
fn qemu_ga_makes_a_guest_ready_until_it_resets_or_our_agent_answers() {
    let mut cluster = add_images(Cluster::new());
    let vm = cluster.running_vm(disk_image());
    let addresses = Vec::from_iter((0..40).map(|last| IpAddr::from([10, 0, 0, last])));
    for ending in [VmReport::GuestReset, VmReport::GuestReady] {
        cluster.report(vm, VmReport::QemuGaReady).unwrap();
        cluster.report(vm, VmReport::GuestAddresses(addresses.clone())).unwrap();
        let ready = cluster.expect_vm(vm);
        assert!(ready.is_ready() && !ready.power.is_guest_ready());
        assert_eq!(*ready.power.run().guest_addresses, addresses[..16]);

        cluster.report(vm, ending).unwrap();
        cluster.report(vm, VmReport::GuestAddresses(addresses.clone())).unwrap();
        assert!(!cluster.expect_vm(vm).is_ready() && cluster.expect_vm(vm).power.run().guest_addresses.is_empty());
    }
    // Now only the result of cloud-init counts.
    cluster.report(vm, VmReport::QemuGaReady).unwrap();
    assert!(!cluster.expect_vm(vm).is_ready());
}

#[test]
fn windows_gets_uefi_and_devices_that_need_no_drivers() {
    let mut cluster = add_images(Cluster::new());
    let windows = VmSpec { image: "installer".into(), os: Some("windows".parse().unwrap()), ..disk_image() };
    let vm = cluster.create_vm(windows.clone());
    let devices = cluster.expect_vm(vm).devices();
    let devices = Vec::from_iter(devices.list.iter().map(|device| format!("{}={:?}", device.name(), device.address)));
    assert_eq!(devices.join(" "), "disk=Sata(2) net=Pci(3) seed=Pci(6) cdrom0=Usb(0) display=Pci(9) tpm=Board");

    let old = cluster.create_vm(VmSpec { firmware: Some(Firmware::Bios), tpm: Some(false), ..windows.clone() });
    let old = &cluster.expect_vm(old).spec;
    assert_eq!((old.firmware, old.has_tpm()), (Some(Firmware::Bios), false));

    let tiny = cluster.create_vm(spec());
    let changes = SpecChanges { os: windows.os, ..SpecChanges::default() };
    let refusal = cluster.verb(tiny, VmVerb::Set { name: None, changes }).unwrap_err();
    assert!(refusal.code == Code::Invalid && refusal.message.starts_with("invalid os="), "{refusal}");
}

#[test]
fn a_uuid_changes_only_smbios_and_only_at_the_next_start() {
    let mut cluster = add_images(Cluster::new());
    let vm = cluster.running_vm(disk_image());
    let ids = |cluster: &Cluster| {
        let (vm, state) = (cluster.expect_vm(vm), &cluster.state);
        (vm.uuid(state), vm.instance_id(state), generation_id(vm, state))
    };
    let before = ids(&cluster);
    set(&mut cluster, vm, SpecChanges { uuid: Some(UUID.into()), ..SpecChanges::default() });
    assert_eq!(ids(&cluster), before);
    cluster.verb(vm, VmVerb::Restart).unwrap();
    assert_eq!(ids(&cluster), (UUID.to_owned(), before.1, before.2));
    assert!(cluster.state.is_as_declared(&cluster.expect_vm(vm).owner, cluster.expect_vm(vm), &disk_image(), None));
}

#[test]
fn only_new_vms_differ_in_their_uuids_between_clusters_of_one_name() {
    let uuid = |rules, later_ms| {
        let mut cluster = Cluster::under_rules(rules);
        cluster.now_ms += later_ms;
        let vm = cluster.create_vm(spec());
        cluster.expect_vm(vm).uuid(&cluster.state)
    };
    assert_eq!(uuid(RULES_CALLS, 0), uuid(RULES_CALLS, 1));
    assert_ne!(uuid(RULES_SWEEPS, 0), uuid(RULES_SWEEPS, 1));
}

#[test]
fn only_the_new_hardware_has_a_generation_id_and_no_two_vms_share_one() {
    let mut cluster = add_images(Cluster::new());
    let [old, first, second] = [Some(2), None, None].map(|hardware| {
        let vm = cluster.create_vm(VmSpec { hardware, ..disk_image() });
        generation_id(cluster.expect_vm(vm), &cluster.state)
    });
    assert!(old.is_none() && first.is_some() && first != second);
}
