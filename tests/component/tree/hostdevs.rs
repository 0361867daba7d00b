//! The files that show a node's devices and their use. `tests/transcripts/hostdevs.sh` has the commands.

use super::harness::Cluster;
use blixard::engine::state::hostdev::{Bus, HostDevice, HostdevProblem};
use blixard::engine::state::{Command, NodeId, VmId, VmReport};
use blixard::text::{Code, kv};

/// Alpha has a disk and a stick. VM 1, `home`, runs with the stick.
async fn with_devices() -> Cluster {
    let cluster = Cluster::new().await;
    let device = |bus, address: &str, id: &str, iommu_group| HostDevice {
        bus,
        address: address.to_owned(),
        id: id.to_owned(),
        serial: Some("S 1".to_owned()),
        iommu_group,
        driver: Some("a driver".to_owned()),
        description: "A device".to_owned(),
    };
    let devices =
        vec![device(Bus::Pci, "0000:01:00.0", "1b36:0010", Some(7)), device(Bus::Usb, "1-2", "10c4:ea60", None)];
    cluster.report(Command::report_host_devices(NodeId(1), devices)).await;
    cluster.write("hostdevs/new", "name=nas node=alpha pci=01:00.0").await.unwrap();
    cluster.write("hostdevs/new", "name=zigbee node=alpha usb=10C4:EA60 serial='S 1' users=ann").await.unwrap();
    cluster.create_vm("name=home image=tiny memory=64M hostdev=zigbee").await;
    cluster.write("vms/1/ctl", "start").await.unwrap();
    cluster
}

#[tokio::test(flavor = "multi_thread")]
async fn the_inventory_and_the_status_name_the_holder() {
    let cluster = with_devices().await;
    let inventory = cluster.read("nodes/alpha/hostdevs").await;
    let rows = Vec::from_iter(inventory.lines().map(|line| Vec::from_iter(line.split_whitespace()).join(" ")));
    let expected = [
        "bus address id group driver hostdev vm serial description",
        "pci 0000:01:00.0 1b36:0010 7 a_driver nas - S_1 A device",
        "usb 1-2 10c4:ea60 - a_driver zigbee home S_1 A device",
    ];
    assert_eq!(rows, expected);
    assert_eq!(
        cluster.read("hostdevs/zigbee/status").await,
        "name zigbee\nbus usb\nusers ann\nvms 1\ndevice alpha usb=10c4:ea60 serial=S_1 held by vms/1\n"
    );
    cluster.write("hostdevs/new", "name=typo node=alpha usb=10c4:ea61").await.unwrap();
    let status = cluster.read("hostdevs/typo/status").await;
    assert_eq!(kv::value(&status, "warning"), Some("on alpha, no device matches usb=10c4:ea61"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_vm_shows_its_devices_and_their_problems() {
    let cluster = with_devices().await;
    let problems = vec![HostdevProblem { name: "zigbee".to_owned(), reason: "it is unplugged".to_owned() }];
    cluster.report(Command::VmReport { vm: VmId(1), generation: 1, report: VmReport::HostdevProblems(problems) }).await;
    let status = cluster.read("vms/1/status").await;
    assert!(status.contains("\nhostdevs zigbee\nhostdev-problems zigbee: it is unplugged\n"), "{status}");
    let json = r#""hostdevs":[{"name":"zigbee","problem":"it is unplugged","state":"present"}]"#;
    assert!(cluster.read("vms/1/json").await.contains(json));
}

#[tokio::test(flavor = "multi_thread")]
async fn only_admins_write_and_neither_strangers_nor_confined_users_read() {
    let cluster = with_devices().await;
    let ann = cluster.caller(1001);
    for (path, line) in [("hostdevs/new", "name=own node=alpha port=1-3"), ("hostdevs/zigbee/ctl", "set users=")] {
        assert_eq!(cluster.write_as(&ann, path, line).await.unwrap_err().code, Code::Denied);
    }
    cluster.write("ctl", "set private=yes").await.unwrap();
    cluster.write("users/ann/ctl", "set within=vms/1").await.unwrap();
    let read = blixard::fs::tree::OpenMode { read: true, ..Default::default() };
    for path in ["hostdevs/list", "hostdevs/zigbee/status", "nodes/alpha/hostdevs"] {
        assert!(cluster.open(&cluster.caller(1002), path, read).is_ok(), "{path}");
        assert!(cluster.open(&cluster.caller(4_000_000_000), path, read).is_err(), "{path}");
        assert!(cluster.open(&ann, path, read).is_err(), "{path}");
    }
}
