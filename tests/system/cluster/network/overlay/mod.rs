//! Overlay pools against the real kernel. Namespaces on veth pairs stand in for guests.

mod guest;
mod migration;

use super::{Namespace, ip};
use crate::cluster::lab::{Lab, NAMES};
use crate::support::wait::{Lazy, TEST_TIMEOUT, wait_for};
use blixard::engine::agent::device_tag;
use blixard::engine::host::net::{
    AllowedPort, Bridges, Endpoint, Guest, HostNames, Names, Net, Network, Pool, Report, Segment, ServiceOptions,
    Services, Topology, Transport, VXLAN_PORT,
};
use std::net::{IpAddr, SocketAddr, TcpListener, UdpSocket};
use std::path::PathBuf;

const POOL: u64 = 1;
/// Machines 0 to 2 are nodes 1 to 3, and machines 3 and 4 are guests 1 and 2.
const NODES: usize = 3;
const STRANGER: usize = 5;
const MTU: u16 = 1430;

/// The network services of one node.
struct Host {
    services: Services,
    bridges: Bridges,
    runtime: tokio::runtime::Runtime,
    options: ServiceOptions,
    data: PathBuf,
    namespace: Namespace,
}

impl Host {
    fn new(lab: &Lab, machine: usize) -> Host {
        let (data, namespace) = (lab.dir().join(NAMES[machine]), Namespace::of(lab, machine));
        std::fs::create_dir(&data).unwrap();
        namespace.enter();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let options = ServiceOptions { names: Names::new(&device_tag(&data)), dns_upstream: Vec::new() };
        let bridges = runtime.block_on(Bridges::detect(&device_tag(&data))).unwrap();
        Host { services: Services::new(&options, &data), bridges, runtime, options, data, namespace }
    }

    fn device(&self, suffix: &str) -> String {
        format!("{}-{suffix}", self.options.names.table())
    }

    fn apply(&mut self, topology: &Topology) -> Report {
        self.namespace.enter();
        self.runtime.block_on(self.services.apply(topology, &HostNames::default()))
    }
}

/// Three nodes with one overlay pool. The addresses in the pool are `PREFIX` and a number: 1 for the gateway, 10 plus
/// its id for a VM, and 200 plus its id for a node.
struct Fixture {
    hosts: Vec<Host>,
    prefix: &'static str,
    /// The topology of all nodes together.
    cluster: Topology,
    lab: Lab,
}

impl Fixture {
    fn new(prefix: &'static str, length: u8, underlay: &str) -> Fixture {
        let (lab, mut cluster) = (Lab::new(STRANGER + 1), Topology::default());
        let pool = Pool {
            network: format!("{prefix}0/{length}").parse().unwrap(),
            gateway: Some(ip(&format!("{prefix}1"))),
            dhcp: false,
            dns: false,
            nat: true,
            anti_spoofing: true,
            isolate_pools: false,
            isolate_host: false,
            mtu: Some(MTU),
            is_on_host_bridge: false,
        };
        cluster.pools.insert(POOL, pool);
        let node_addresses = (1..=NODES as u64).map(|node| (node, ip(&format!("{prefix}20{node}")))).collect();
        cluster.overlay.segments.insert(POOL, Segment { vni: 7, node_addresses });
        for node in 1..=NODES {
            cluster.overlay.hosts.insert(node as u64, format!("{underlay}{node}"));
            Namespace::of(&lab, node - 1).sh(&format!(
                "sysctl -qw net.ipv6.conf.default.accept_dad=0; ip address add 2001:db8::{node}/64 dev eth0 nodad"
            ));
        }
        Fixture { hosts: (0..NODES).map(|machine| Host::new(&lab, machine)).collect(), prefix, cluster, lab }
    }

    fn pool(&mut self) -> &mut Pool {
        self.cluster.pools.get_mut(&POOL).unwrap()
    }

    fn address(&self, number: u64) -> IpAddr {
        ip(&format!("{}{number}", self.prefix))
    }

    /// Starts guest 1 or 2 on a node, with a veth pair in place of its tap.
    fn start(&mut self, vm: u64, node: u64) -> Namespace {
        let (pool, address, mac) = (*self.pool(), self.address(10 + vm), format!("52:54:00:00:00:0{vm}"));
        let (host, guest) = (&self.hosts[node as usize - 1], Namespace::of(&self.lab, NODES - 1 + vm as usize));
        let (gateway, length) = (self.address(1), pool.network.prefix());
        let network = Network {
            vlan: None,
            is_multiqueue: false,
            pool: POOL,
            gateway: Some((gateway, length)),
            guest: Some(address),
            mtu: pool.mtu,
            host_bridge: None,
            is_overlay: self.cluster.overlay.segments.contains_key(&POOL),
        };
        host.namespace.enter();
        let tap = host.runtime.block_on(host.bridges.create_tap(vm, &network, None)).unwrap().unwrap();
        host.namespace.sh(&format!("ip link delete {tap}"));
        plug(&host.namespace, (&host.device("p1"), &tap), &guest, &mac, &format!("{address}/{length}"));
        guest.sh(&format!("ip route add default via {gateway}"));
        let card = Guest {
            egress: None,
            has_names: false,
            bandwidth: 0,
            pool: POOL,
            mac,
            address,
            ports: vec![],
            allowed: vec![],
            checked: vec![],
        };
        self.cluster.guests.insert(vm, card);
        let endpoint = Endpoint { node, mac: [0x52, 0x54, 0, 0, 0, vm as u8], address };
        self.cluster.overlay.endpoints.entry(POOL).or_default().insert(vm, endpoint);
        guest
    }

    fn topology_of(&self, node: u64) -> Topology {
        let mut topology = self.cluster.clone();
        topology.overlay.node = node;
        topology.guests.retain(|vm, _| self.cluster.overlay.endpoints[&POOL].get(vm).unwrap().node == node);
        topology
    }

    fn apply(&mut self) {
        for index in 0..NODES {
            let topology = self.topology_of(index as u64 + 1);
            assert_eq!(self.hosts[index].apply(&topology), Report::default(), "node {}", index + 1);
        }
    }

    /// Checks that the guests reach each other and their gateways, and that each node reaches each of them.
    fn assert_connected(&self, guests: [&Namespace; 2]) {
        for (vm, guest, other) in [(1, guests[0], guests[1]), (2, guests[1], guests[0])] {
            let address = self.address(10 + vm);
            assert_eq!(transfer(other, guest, address), self.address(13 - vm));
            for (node, host) in (1..).zip(&self.hosts) {
                assert_eq!(transfer(&host.namespace, guest, address), self.address(200 + node));
            }
            let node = self.cluster.overlay.endpoints[&POOL].get(&vm).unwrap().node;
            assert_eq!(transfer(guest, &self.hosts[node as usize - 1].namespace, self.address(1)), address);
        }
    }
}

/// Replaces a guest's interface with one whose other end is a port of the bridge.
fn plug(host: &Namespace, (bridge, port): (&str, &str), guest: &Namespace, mac: &str, address: &str) {
    guest.sh("ip link delete eth0; sysctl -qw net.ipv6.conf.default.accept_dad=0");
    host.sh(&format!(
        "ip link add {port} mtu {MTU} type veth peer name eth0 mtu {MTU} address {mac} netns {}
         ip link set {port} master {bridge} up",
        guest.0
    ));
    guest.sh(&format!("ip link set eth0 up; ip address add {address} dev eth0"));
}

fn describe(namespace: &Namespace) -> String {
    namespace.sh("ip address; ip route; ip -6 route; ip neighbour; bridge fdb | grep -v ^33:33 || true")
}

fn bind(namespace: &Namespace, address: impl Into<SocketAddr>) -> UdpSocket {
    let address = address.into();
    let socket = namespace.call(|| UdpSocket::bind(address)).unwrap();
    socket.set_read_timeout(Some(std::time::Duration::from_millis(200))).unwrap();
    socket
}

fn any_like(address: IpAddr) -> IpAddr {
    ip(if address.is_ipv4() { "0.0.0.0" } else { "::" })
}

/// Sends a packet of the full MTU to a server and back, and returns the client's address as the server sees it.
fn transfer(from: &Namespace, to: &Namespace, address: IpAddr) -> IpAddr {
    let (client, server) = (bind(from, (any_like(address), 0)), bind(to, (address, 0)));
    let mut payload = vec![0; usize::from(MTU) - if address.is_ipv4() { 28 } else { 48 }];
    let mut source = None;
    wait_for(Lazy(|| format!("{address} from {}:\n{}\n\n{}", from.0, describe(from), describe(to))), || {
        let _ = client.send_to(&payload, server.local_addr().unwrap());
        source = server.recv_from(&mut payload).ok().map(|(_, source)| source);
        source.is_some_and(|source| server.send_to(&payload, source).is_ok())
            && client.recv(&mut payload).is_ok_and(|length| length == payload.len())
    });
    source.unwrap().ip()
}

/// Sends a datagram, and returns whether it passes a hook of the host. Counters around the node's chain show its fate.
fn passes(host: &Namespace, hook: &str, sender: &UdpSocket, to: SocketAddr, payload: &[u8]) -> bool {
    let packet = format!("udp dport {} udp length {}", to.port(), 8 + payload.len());
    let chain =
        |name, priority| format!("chain {name} {{ type filter hook {hook} priority {priority}; {packet} counter; }};");
    host.sh(&format!("nft 'table inet probe {{ {} {} }}'", chain("before", -10), chain("after", 10)));
    let counted = |chain: &str| !host.sh(&format!("nft list chain inet probe {chain}")).contains("packets 0 ");
    wait_for("the datagram", || sender.send_to(payload, to).is_ok() && counted("before"));
    let passed = counted("after");
    host.sh("nft delete table inet probe");
    passed
}

#[test]
fn guests_and_nodes_reach_each_other_and_follow_a_vm_that_moves() {
    for (prefix, length, underlay) in [("10.42.0.", 16, "10.98.0."), ("fd00::", 64, "2001:db8::")] {
        let mut fixture = Fixture::new(prefix, length, underlay);
        let (first, second) = (fixture.start(1, 1), fixture.start(2, 2));
        fixture.apply();
        fixture.assert_connected([&first, &second]);
        fixture.start(2, 3);
        fixture.apply();
        fixture.assert_connected([&first, &second]);

        // A restart keeps the device, and removes the entries of a VM that arrived meanwhile.
        let tunnel = format!("ip -oneline link show {} | cut -d: -f1", fixture.hosts[0].device("v1"));
        let host = &mut fixture.hosts[0];
        let index = host.namespace.sh(&tunnel);
        host.services = Services::new(&host.options, &host.data);
        fixture.start(2, 1);
        fixture.apply();
        let host = fixture.hosts[0].namespace.clone();
        assert_eq!(host.sh(&tunnel), index);
        assert!(!host.sh("bridge fdb").contains(&format!("52:54:00:00:00:02 dev {}", fixture.hosts[0].device("v1"))));
        fixture.assert_connected([&first, &second]);

        let host = &mut fixture.hosts[2];
        host.namespace.sh(&format!("ip link delete {}", host.device("v1")));
        host.runtime.block_on(async { tokio::time::timeout(TEST_TIMEOUT, host.services.disturbed()).await.unwrap() });
        fixture.apply();
        fixture.assert_connected([&first, &second]);
    }
}

#[test]
fn a_host_local_pool_stays_local_until_it_becomes_an_overlay() {
    let mut fixture = Fixture::new("10.42.0.", 16, "10.98.0.");
    let segments = std::mem::take(&mut fixture.cluster.overlay.segments);
    let (first, second) = (fixture.start(1, 1), fixture.start(2, 2));
    let assert_local = |fixture: &Fixture| {
        for host in &fixture.hosts {
            let objects = host.namespace.sh("ip -details address; ip neighbour show nud permanent; nft list ruleset");
            assert!(["vxlan", "10.42.0.20", "tunnel_"].iter().all(|word| !objects.contains(word)), "{objects}");
        }
        assert_eq!(transfer(&fixture.hosts[0].namespace, &first, fixture.address(11)), fixture.address(1));
    };
    fixture.apply();
    assert_local(&fixture);
    fixture.cluster.overlay.segments = segments;
    fixture.apply();
    fixture.assert_connected([&first, &second]);
    fixture.cluster.overlay.segments.clear();
    fixture.apply();
    assert_local(&fixture);
}

#[test]
fn without_anti_spoofing_further_addresses_and_macs_are_reachable() {
    for (prefix, length) in [("10.42.0.", 16), ("fd00::", 64)] {
        let mut fixture = Fixture::new(prefix, length, "10.98.0.");
        fixture.pool().anti_spoofing = false;
        let (first, second) = (fixture.start(1, 1), fixture.start(2, 2));
        fixture.apply();
        fixture.assert_connected([&first, &second]);
        let further = fixture.address(99);
        second.sh(&format!(
            "ip link set eth0 address 02:00:00:00:00:99; ip address add {further}/{length} dev eth0
             ip neighbour flush all"
        ));
        assert_eq!(transfer(&first, &second, further), fixture.address(11));
        assert_eq!(transfer(&fixture.hosts[2].namespace, &second, further), fixture.address(203));
    }
}

#[test]
fn only_nodes_reach_the_tunnels_and_filters_hold_across_them() {
    let mut fixture = Fixture::new("10.42.0.", 16, "10.98.0.");
    let (first, second) = (fixture.start(1, 1), fixture.start(2, 2));
    let open = AllowedPort { ports: 80..=80, transport: Transport::Tcp, source: None };
    fixture.cluster.guests.get_mut(&2).unwrap().allowed.push(open);
    fixture.apply();
    let [alpha, beta, gamma] = [0, 1, 2].map(|machine| Namespace::of(&fixture.lab, machine));
    let (any, stranger) = (ip("0.0.0.0"), Namespace::of(&fixture.lab, STRANGER));
    let reaches_port = |host: &Namespace, hook: &str, sender: UdpSocket, to: &str| {
        passes(host, hook, &sender, SocketAddr::new(ip(to), VXLAN_PORT), &[0x08, 0, 0, 0, 0, 0, 7, 0])
    };
    assert!(reaches_port(&beta, "input", bind(&alpha, (any, 600)), "10.98.0.2"));
    assert!(!reaches_port(&beta, "input", bind(&alpha, (any, 0)), "10.98.0.2"), "an ordinary user of a node");
    assert!(!reaches_port(&beta, "input", bind(&stranger, (any, 600)), "10.98.0.2"));
    assert!(!reaches_port(&alpha, "input", bind(&first, (any, 600)), "10.98.0.1"));
    assert!(!reaches_port(&beta, "input", bind(&first, (any, 600)), "10.42.0.202"));
    assert!(!reaches_port(&alpha, "forward", bind(&first, (any, 600)), "10.98.0.2"), "a guest behind NAT");
    assert_eq!(transfer(&first, &stranger, ip("10.98.0.6")), ip("10.98.0.1"));

    // Frames arrive in order, so those that were sent before the connection was made have been dropped.
    let (closed, dhcp) = (bind(&second, (any, 81)), bind(&beta, (any, 67)));
    let sender = bind(&first, (any, 68));
    sender.set_broadcast(true).unwrap();
    let _listener = second.call(|| TcpListener::bind("0.0.0.0:80")).unwrap();
    first.connect("10.42.0.12:80").unwrap();
    sender.send_to(b"data", "10.42.0.12:81").unwrap();
    let request = [&[1, 1, 6][..], &[0; 25], &[0x52, 0x54, 0, 0, 0, 1], &[0; 266]].concat();
    let own_dhcp = bind(&alpha, (any, 67));
    sender.send_to(&request, "255.255.255.255:67").unwrap();
    wait_for("the request on the guest's own node", || own_dhcp.recv(&mut [0; 8]).is_ok());
    first.connect("10.42.0.12:80").unwrap();
    assert!(closed.recv(&mut [0; 8]).is_err() && dhcp.recv(&mut [0; 8]).is_err());

    let reaches_gamma = || passes(&gamma, "input", &bind(&first, (any, 0)), "10.42.0.203:9".parse().unwrap(), b"data");
    assert!(reaches_gamma());
    fixture.pool().isolate_host = true;
    fixture.apply();
    assert!(!reaches_gamma(), "a node without guests is isolated too");

    // Rules that cannot be loaded take the tunnel with them.
    let script = fixture.hosts[2].data.join("ruleset.nft");
    std::fs::remove_file(&script).and_then(|()| std::fs::create_dir(&script)).unwrap();
    gamma.sh("nft flush ruleset");
    let topology = fixture.topology_of(3);
    let warnings = fixture.hosts[2].apply(&topology).warnings.join("; ");
    assert!(warnings.contains("overlay pools do not reach other nodes"), "{warnings}");
    assert_eq!(gamma.sh("ip link show type vxlan"), "");
}
