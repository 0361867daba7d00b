//! A guest that changes nodes with its connections and its neighbour cache intact.

mod guest;

use super::{Fixture, POOL, transfer};
use crate::cluster::network::Namespace;
use crate::support::wait::{TEST_TIMEOUT, wait_for};
use blixard::engine::host::net::{AllowedPort, Report, Transport};
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};

/// Prepares node 2 for guest 1.
fn prepare(fixture: &mut Fixture) {
    let mut topology = fixture.topology_of(2);
    topology.guests.insert(1, fixture.cluster.guests[&1].clone());
    topology.incoming.insert(1);
    assert_eq!(fixture.hosts[1].apply(&topology), Report::default());
}

/// Moves the link of guest 1 from node 1 to node 2. Unlike a migration this empties the guest's neighbour cache, so
/// its entries are put back, in the state `nud`.
fn switch_over(fixture: &mut Fixture, guest: &Namespace, nud: &str) {
    let cache = guest.sh("ip neighbour | grep lladdr | cut -d ' ' -f 1-5");
    let (source, target) = (&fixture.hosts[0], &fixture.hosts[1]);
    let (old, new) = (source.device("1"), target.device("1"));
    source.namespace.sh(&format!("ip link set {old} netns {}", target.namespace.0));
    target.namespace.sh(&format!("ip link set {old} name {new}; ip link set {new} master {} up", target.device("p1")));
    wait_for("the link", || guest.sh("ip link show eth0").contains("state UP"));
    for entry in cache.lines() {
        guest.sh(&format!("ip neighbour replace {entry} nud {nud}"));
    }
    fixture.cluster.overlay.endpoints.get_mut(&POOL).unwrap().get_mut(&1).unwrap().node = 2;
    fixture.apply();
}

fn assert_open(connections: &[(TcpStream, TcpStream)]) {
    for (client, server) in connections {
        for (mut from, mut to) in [(server, client), (client, server)] {
            from.write_all(b"x").unwrap();
            to.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
            to.read_exact(&mut [0]).unwrap_or_else(|error| panic!("{to:?}: {error}"));
        }
    }
}

#[test]
fn connections_from_every_node_and_from_a_guest_survive() {
    for (prefix, length) in [("10.42.0.", 16), ("fd00::", 64)] {
        let mut fixture = Fixture::new(prefix, length, "10.98.0.");
        // Without NAT the hosts do not forward, which would hide a frame for the wrong MAC.
        (fixture.pool().nat, fixture.pool().isolate_host) = (false, true);
        let (guest, other) = (fixture.start(1, 1), fixture.start(2, 2));
        let open = AllowedPort { ports: 80..=80, transport: Transport::Tcp, source: None };
        fixture.cluster.guests.get_mut(&1).unwrap().allowed.push(open);
        fixture.apply();
        let address = (fixture.address(11), 80);
        let listener = guest.call(|| TcpListener::bind(address)).unwrap();
        let connect =
            |from: &Namespace| (from.call(|| TcpStream::connect(address)).unwrap(), listener.accept().unwrap().0);
        let connections: Vec<_> =
            fixture.hosts.iter().map(|host| &host.namespace).chain([&other]).map(connect).collect();
        prepare(&mut fixture);
        assert_open(&connections);
        switch_over(&mut fixture, &guest, "permanent");
        assert_open(&connections);
    }
}

#[test]
fn a_guest_in_a_host_local_pool_learns_its_new_gateway() {
    let mut fixture = Fixture::new("10.42.0.", 16, "10.98.0.");
    fixture.cluster.overlay.segments.clear();
    let (guest, _other) = (fixture.start(1, 1), fixture.start(2, 2));
    fixture.apply();
    transfer(&guest, &fixture.hosts[0].namespace, fixture.address(1));
    prepare(&mut fixture);
    switch_over(&mut fixture, &guest, "reachable");
    let target = &fixture.hosts[1];
    let bridge = target.namespace.sh(&format!("ip -brief link show {}", target.device("p1")));
    let mac = bridge.split_whitespace().nth(2).unwrap();
    wait_for("the new MAC", || guest.sh("ip neighbour show 10.42.0.1").contains(mac));
}
