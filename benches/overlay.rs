//! Benchmark of TCP throughput across an overlay pool, beside a hand-made VXLAN. It needs root.
//!
//! Every host is a network namespace. An emulated guest would be the bottleneck, so the VMs are paused, and a namespace
//! on a veth pair takes over the MAC and the address of each.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::indexing_slicing)]

#[expect(dead_code, reason = "the tests use all of it")]
#[path = "../tests/system/cluster/lab.rs"]
mod lab;
#[path = "peers/summary.rs"]
mod summary;
#[path = "../tests/support/mod.rs"]
mod support;

use lab::{Lab, NAMES, Node};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::fd::AsFd;
use std::process::Command;
use std::time::{Duration, Instant};

/// Many short rounds, because the machine's speed drifts.
const ROUNDS: usize = 21;
const ROUND_TIME: Duration = Duration::from_millis(500);
const BUFFER_BYTES: usize = 128 * 1024;
/// The lab's MTU minus the VXLAN headers.
const MTU: u16 = 1_450;
/// The lab has two nodes, two hosts for the hand-made VXLAN, and then a stand-in for each of these four.
const HOSTS: usize = 4;

/// A namespace that stands in for a guest.
struct Guest {
    namespace: String,
    address: String,
}

impl Guest {
    /// Connects the stand-in of `host` to a bridge there.
    fn attach(lab: &Lab, host: usize, bridge: &str, mac: &str, address: &str) -> Guest {
        let namespace = lab.namespace(HOSTS + host);
        sh(&namespace, "ip link delete eth0");
        let script = format!(
            "ip link add guest mtu {MTU} type veth peer name eth0 mtu {MTU} address {mac} netns {namespace}
             ip link set guest master {bridge} up"
        );
        sh(&lab.namespace(host), &script);
        sh(&namespace, &format!("ip address add {address}/24 dev eth0; ip link set eth0 up"));
        Guest { namespace, address: address.to_owned() }
    }

    /// Creates a socket in the namespace.
    fn socket<T: Send>(&self, create: impl FnOnce() -> std::io::Result<T> + Send) -> std::io::Result<T> {
        let namespace = std::fs::File::open(format!("/run/netns/{}", self.namespace))?;
        let enter_and_create = || {
            move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network))?;
            create()
        };
        std::thread::scope(|scope| scope.spawn(enter_and_create).join().unwrap())
    }
}

fn sh(namespace: &str, script: &str) -> String {
    let output = Command::new("ip").args(["netns", "exec", namespace, "sh", "-ec", script]).output().unwrap();
    assert!(output.status.success(), "{script}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

/// Pauses a VM of the overlay pool on this node, and attaches its stand-in.
fn overlay_guest(lab: &Lab, node: &Node) -> Guest {
    let name = NAMES[node.index];
    let spec = format!("name={name} image=tiny memory=128M pool=wide node={name}");
    node.new_object("vms/new", &spec).unwrap();
    node.write(&format!("vms/{name}/ctl"), "start\npause\n").unwrap();
    assert_eq!(node.settled_state(name), "paused");
    let bridges = sh(&lab.namespace(node.index), "ip -brief link show type bridge");
    let mac = node.value(&format!("vms/{name}/status"), "mac").unwrap();
    let address = node.read(&format!("vms/{name}/ip"));
    Guest::attach(lab, node.index, bridges.split(' ').next().unwrap(), &mac, address.trim())
}

/// A bridge with a point-to-point VXLAN device, and no firewall.
fn hand_made_guest(lab: &Lab, host: usize, peer: usize) -> Guest {
    let (local, remote) = (host + 1, peer + 1);
    let script = format!(
        "ip link add br0 up type bridge
         ip link add vxlan0 mtu {MTU} type vxlan id 1 local 10.98.0.{local} remote 10.98.0.{remote} dstport 4789
         ip link set vxlan0 master br0 up"
    );
    sh(&lab.namespace(host), &script);
    Guest::attach(lab, host, "br0", &format!("02:00:00:00:00:0{local}"), &format!("10.77.0.{local}"))
}

/// The throughput of one TCP connection.
fn gigabits_per_second([from, to]: &[Guest; 2]) -> f64 {
    let listener = to.socket(|| TcpListener::bind((to.address.as_str(), 0))).unwrap();
    let address = listener.local_addr().unwrap();
    let mut sender = from.socket(|| TcpStream::connect_timeout(&address, Duration::from_secs(10))).unwrap();
    let (mut receiver, _) = listener.accept().unwrap();
    let start = Instant::now();
    let sending = std::thread::spawn(move || {
        let buffer = vec![0; BUFFER_BYTES];
        while start.elapsed() < ROUND_TIME {
            sender.write_all(&buffer).unwrap();
        }
    });
    let mut buffer = vec![0; BUFFER_BYTES];
    let reads = std::iter::repeat_with(|| receiver.read(&mut buffer).unwrap());
    let bytes: usize = reads.take_while(|bytes| *bytes > 0).sum();
    sending.join().unwrap();
    bytes as f64 * 8.0 / 1e9 / start.elapsed().as_secs_f64()
}

fn median(values: impl Iterator<Item = f64>) -> f64 {
    let mut values: Vec<f64> = values.collect();
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}

/// The cluster. Its VMs would outlive their daemons, so dropping it kills them.
struct Cluster(Vec<Node>);

impl Drop for Cluster {
    fn drop(&mut self) {
        for node in &self.0 {
            let _ = node.command(&["kill", NAMES[node.index]]).output();
        }
    }
}

fn main() {
    let lab = Lab::new(2 * HOSTS);
    let cluster = Cluster(lab::cluster_with_hypervisor("qemu", &lab, 2));
    cluster.0[0].write("ipam/new", "name=wide network=10.77.0.0/24 overlay=yes\n").unwrap();
    let overlay = [0, 1].map(|index| overlay_guest(&lab, &cluster.0[index]));
    let hand_made = [hand_made_guest(&lab, 2, 3), hand_made_guest(&lab, 3, 2)];
    // Interleaved, so that a change of the host's load affects both alike.
    let rounds: Vec<_> =
        (0..ROUNDS).map(|_| (gigabits_per_second(&overlay), gigabits_per_second(&hand_made))).collect();
    println!("one TCP connection between two hosts, median of {ROUNDS}");
    let (ours, theirs) = (median(rounds.iter().map(|round| round.0)), median(rounds.iter().map(|round| round.1)));
    println!("  overlay pool     {ours:>6.2} Gbit/s");
    println!("  hand-made VXLAN  {theirs:>6.2} Gbit/s");
    summary::row("one TCP connection across an overlay pool", ours, "Gbit/s", "a hand-made VXLAN", theirs);
    println!(
        "  ratio            {:>6.2} (target: at least 0.95)",
        median(rounds.iter().map(|round| round.0 / round.1))
    );
}
