//! A real guest on the host's own bridge, which leads to the lab's LAN.

use super::guest::{ECHO_SERVER, KillGuests, control, run};
use super::{HOST, HOST_ADDRESS, Namespace, OUTSIDE, OUTSIDE_ADDRESS, assert_echoes};
use crate::cluster::lab::{Lab, cluster_with_config};
use crate::support::wait::wait_for;
use std::net::TcpStream;
use std::time::Duration;

const GUEST_PORT: &str = "10.98.0.100:7";

#[test]
fn a_guest_joins_the_lan_and_the_bridge_stays_as_it_was() {
    let lab = Lab::new(2);
    let _guests = KillGuests(lab.dir().to_owned());
    let (host, outside) = (Namespace::of(&lab, HOST), Namespace::of(&lab, OUTSIDE));
    host.sh(&format!(
        "ip link add br0 type bridge; ip address flush dev eth0; ip link set eth0 address fa:00:00:00:00:01 master br0
         ip address add {HOST_ADDRESS}/24 dev br0; ip link set br0 up"
    ));
    let bridge =
        || host.sh("ip -4 -brief address | grep -o '[0-9.]*/[0-9]*'; ip link show br0 | grep -Eo '(mtu|ether) [^ ]*'");
    let before = bridge();
    let mut nodes = cluster_with_config("", "qemu", &lab, 1);
    let node = &mut nodes[0];
    let lan = format!("network=10.98.0.0/24 gateway={OUTSIDE_ADDRESS} range=10.98.0.100-10.98.0.109");
    node.new_object("ipam/new", &format!("name=lan {lan} bridge=br9 nameservers=10.98.0.53 mtu=9000")).unwrap();
    node.new_object("vms/new", "name=web image=tiny memory=128M pool=lan restart=never").unwrap();
    for (reason, remedy) in [("has no bridge 'br9'", "set bridge=br0"), ("set mtu=1500", "set mtu=1400")] {
        assert_eq!(control(node, "web", "start"), "failed");
        let error = node.value("vms/web/status", "error").unwrap();
        assert!(error.contains(reason), "{error}");
        node.write("ipam/lan/ctl", remedy).unwrap();
    }
    assert_eq!(control(node, "web", "start"), "running", "{}", node.read("vms/web/status"));
    assert_eq!(node.read("vms/web/ready"), "ready\n");

    let ping = |source: &str| format!("ping -q -c 1 -W 1 -I {source} {OUTSIDE_ADDRESS} >/dev/null; echo {source}=$?");
    let mut output =
        run(node, "web", "ip link show eth0; cat /etc/resolv.conf; ip route; ip addr add 10.98.0.77 dev eth0");
    run(node, "web", ECHO_SERVER);
    assert_echoes(&mut outside.connect(GUEST_PORT).unwrap());
    assert_echoes(&mut host.connect(GUEST_PORT).unwrap());
    output.extend(["10.98.0.100", "10.98.0.77"].map(|source| run(node, "web", &ping(source))));
    for expected in ["mtu 1400", "nameserver 10.98.0.53", "default via 10.98.0.2", "10.98.0.100=0", "10.98.0.77=1"] {
        assert!(output.contains(expected), "{expected}: {output}");
    }

    node.write("vms/web/ctl", "set allow=22").unwrap();
    let connect = || TcpStream::connect_timeout(&GUEST_PORT.parse().unwrap(), Duration::from_millis(300));
    wait_for("the port to close", || outside.call(connect).is_err());
    node.write("vms/web/ctl", "set allow=7").unwrap();
    wait_for("the port to open", || outside.call(connect).is_ok());

    assert_eq!(bridge(), before);
    assert!(host.dnsmasqs().is_empty() && !host.sh("nft list tables").contains("inet"));
    assert_eq!((node.read("nodes/alpha/leaks"), node.value("nodes/alpha/status", "warning")), (String::new(), None));
    assert_eq!(control(node, "web", "kill"), "stopped");
    node.stop();
    assert_eq!((bridge(), host.sh("nft list ruleset; ip -oneline link show type tun")), (before, String::new()));
}
