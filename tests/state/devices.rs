//! The stored devices of VMs, and their MAC addresses.

use crate::boot::add_images;
use crate::cluster::{Cluster, image, new_vm, spec, user};
use blixard::engine::state::restore::FirstNode;
use blixard::engine::state::rules::RULES_MIGRATION;
use blixard::engine::state::{
    Command, Feature, Firmware, Platform, Principal, SpecChanges, Vm, VmReport, VmSpec, VmVerb,
};
use std::collections::BTreeSet;

fn addresses(vm: &Vm) -> String {
    let devices = vm.devices();
    devices.list.iter().map(|device| format!("{}={:?}", device.name(), device.address)).collect::<Vec<_>>().join(" ")
}

#[test]
fn layout_0_has_the_addresses_that_qemu_gave_to_older_releases() {
    let mut cluster = add_images(Cluster::new());
    for (image, disk_bytes, cdrom, expected) in [
        ("tiny", None, None, "net=Pci(2)"),
        ("tiny", Some(64 << 20), Some("installer"), "disk=Pci(2) net=Pci(3) cdrom0=Sata(0)"),
        ("debian", None, None, "disk=Pci(2) net=Pci(3) seed=Pci(6)"),
        ("installer", None, Some("installer"), "disk=Pci(2) net=Pci(3) seed=Pci(6) cdrom0=Sata(0) cdrom1=Sata(1)"),
    ] {
        let cdrom = cdrom.map(Into::into);
        let vm = cluster.create_vm(VmSpec { image: image.into(), disk_bytes, cdrom, hardware: Some(0), ..spec() });
        assert_eq!(addresses(cluster.expect_vm(vm)), expected);
    }
}

#[test]
fn an_installer_under_uefi_has_a_usb_drive_from_layout_2() {
    let mut cluster = add_images(Cluster::new());
    for (hardware, firmware, expected) in
        [(Some(1), Firmware::Uefi, "Sata(0)"), (None, Firmware::Bios, "Sata(0)"), (None, Firmware::Uefi, "Usb(0)")]
    {
        let vm = cluster.create_vm(VmSpec {
            image: "installer".into(),
            firmware: Some(firmware),
            hardware,
            memory_bytes: 128 << 20,
            ..spec()
        });
        assert!(addresses(cluster.expect_vm(vm)).ends_with(expected), "{hardware:?} {firmware}");
    }
}

#[test]
fn devices_change_at_the_next_start_and_the_mac_stays() {
    let mut cluster = add_images(Cluster::new());
    let vm = cluster.running_vm(spec());
    let before = cluster.expect_vm(vm).clone();
    let changes = SpecChanges { cdrom: Some("installer".into()), ..SpecChanges::default() };
    cluster.verb(vm, VmVerb::Set { name: None, changes }).unwrap();
    cluster.report(vm, VmReport::GuestReady).unwrap();
    assert_eq!(cluster.expect_vm(vm).devices.fixed(), before.devices.fixed());
    cluster.verb(vm, VmVerb::Restart).unwrap();
    assert_eq!(addresses(cluster.expect_vm(vm)), "net=Pci(3) cdrom0=Scsi(0)");
    assert_eq!(cluster.expect_vm(vm).mac(), before.mac());
}

#[test]
fn macs_differ_within_a_cluster_and_between_clusters_of_one_name() {
    let mut macs = BTreeSet::new();
    for later_ms in [1, 2] {
        let mut cluster = Cluster::new();
        cluster.now_ms += later_ms;
        for _ in 0..20 {
            let vm = cluster.create_vm(spec());
            let mac = cluster.expect_vm(vm).mac();
            assert!(macs.insert(mac) && mac.to_string().starts_with("5a:"), "{mac}");
            if vm % 3 == 1 {
                cluster.verb(vm, VmVerb::Delete).unwrap();
            }
        }
    }
}

#[test]
fn a_restored_cluster_and_its_original_give_out_different_macs() {
    let mut original = Cluster::new();
    original.create_vm(spec());
    let first = FirstNode { name: "alpha", address: "", release: "1", now_ms: 0 };
    let macs = [original.state.restored(&first).unwrap(), original.state].map(|mut state| {
        let node = state.nodes.iter().next().unwrap().id;
        state.rehearse(node, Principal::Agent, image("tiny")).unwrap();
        state.rehearse(node, user("root"), new_vm(Some("next"), spec())).unwrap();
        state.vms.named("next").unwrap().mac()
    });
    assert_ne!(macs[0], macs[1]);
}

#[test]
fn older_rules_store_no_devices_and_keep_their_macs() {
    let mut cluster = Cluster::under_rules(RULES_MIGRATION);
    let vm = cluster.running_vm(spec());
    assert_eq!(cluster.expect_vm(vm).devices.fixed(), None);
    assert_eq!(cluster.expect_vm(vm).devices().layout, 0);
    assert_eq!(cluster.expect_vm(vm).mac().to_string(), "52:54:00:00:00:01");
}

#[test]
fn a_vm_with_a_tpm_needs_a_node_with_swtpm() {
    let mut cluster = add_images(Cluster::new());
    let platform = Platform { lacks: vec![Feature::Tpm], ..Platform::default() };
    cluster.submit(Principal::Agent, Command::NodePlatform(platform)).unwrap();
    let vm = cluster.create_vm(VmSpec { image: "debian".into(), tpm: Some(true), ..spec() });
    assert!(cluster.verb(vm, VmVerb::Start).unwrap_err().message.contains("apt-get install swtpm"));
    cluster.submit(Principal::Agent, Command::NodePlatform(Platform::default())).unwrap();
    cluster.verb(vm, VmVerb::Start).unwrap();
}
