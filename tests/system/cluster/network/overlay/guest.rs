//! An overlay pool in a real cluster, with QEMU processes.

use super::{NODES, plug, transfer};
use crate::cluster::lab::{Lab, NAMES, Node, form_cluster};
use crate::cluster::network::guest::KillGuests;
use crate::cluster::network::{Namespace, ip};
use crate::support::wait::wait_for;
use blixard::engine::agent::device_tag;
use std::net::IpAddr;

/// Each VM is paused before it boots, and a namespace with its MAC and address answers in its place.
#[test]
fn the_default_pool_spans_members_and_workers() {
    let lab = Lab::new(2 * NODES);
    let _guests = KillGuests(lab.dir().to_owned());
    let mut nodes: Vec<Node> = (0..NODES).map(|index| Node::new(&lab, index)).collect();
    nodes.iter_mut().for_each(|node| node.hypervisor = "qemu");
    let mut worker = nodes.pop().unwrap();
    let mut nodes = form_cluster(nodes);
    worker.join_as(&nodes[0], "worker");
    nodes.push(worker);
    let hosts: Vec<Namespace> = (0..NODES).map(|index| Namespace::of(&lab, index)).collect();
    let start = |vm: usize, on: usize| {
        let (node, guest, address) = (&nodes[on], Namespace::of(&lab, NODES - 1 + vm), format!("10.42.0.1{vm}"));
        node.read("sync");
        node.write(&format!("vms/{vm}/ctl"), &format!("set node={}\nstart\n", NAMES[on])).unwrap();
        assert_eq!(node.settled_state(&vm.to_string()), "running");
        node.write(&format!("vms/{vm}/ctl"), "pause\n").unwrap();
        assert_eq!(node.settled_state(&vm.to_string()), "paused");
        let (bridge, mac) =
            (format!("bx{}-p1", device_tag(node.data())), node.value(&format!("vms/{vm}/status"), "mac").unwrap());
        plug(&hosts[on], (&bridge, &format!("guest{vm}")), &guest, &mac, &format!("{address}/16"));
        (guest, ip(&address))
    };
    let assert_connected = |guests: &[(Namespace, IpAddr)]| {
        for (guest, address) in guests {
            guests.iter().for_each(|(other, source)| assert_eq!(transfer(other, guest, *address), *source));
            hosts.iter().for_each(|host| assert_ne!(transfer(host, guest, *address), ip("10.42.0.1")));
        }
    };
    for vm in 1..=NODES {
        nodes[0].new_object("vms/new", &format!("image=tiny memory=128M ip=10.42.0.1{vm}")).unwrap();
    }
    let mut guests: Vec<_> = (0..NODES).map(|index| start(index + 1, index)).collect();
    assert_connected(&guests);

    nodes[0].write("vms/1/ctl", "kill\n").unwrap();
    assert_eq!(nodes[0].settled_state("1"), "stopped");
    guests[0] = start(1, 2);
    assert_connected(&guests);
    nodes[1].kill();
    assert_connected(&guests);
    nodes[1].start(&[]);
    for (node, name) in nodes.iter().zip(NAMES) {
        assert_eq!(node.read(&format!("nodes/{name}/leaks")), "");
        assert_eq!(node.value(&format!("nodes/{name}/status"), "warning"), None);
    }

    (1..=NODES).for_each(|vm| nodes[0].write(&format!("vms/{vm}/ctl"), "kill\n").unwrap());
    for host in &hosts {
        wait_for("the tunnel's removal", || host.sh("ip link show type vxlan; nft list ruleset").is_empty());
    }
}
