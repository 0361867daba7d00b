//! A real guest on a node that restarts without a quorum.

use crate::cluster::lab::{Lab, cluster_with_hypervisor};
use crate::cluster::network::Namespace;
use crate::cluster::network::guest::KillGuests;
use crate::cluster::processes::qemu_processes;
use crate::support::wait::wait_for;
use blixard::text::host::CLUSTER_DOMAIN;

#[test]
fn a_guest_keeps_its_name_server_and_is_powered_off() {
    let lab = Lab::new(3);
    let _guests = KillGuests(lab.dir().to_owned());
    let mut nodes = cluster_with_hypervisor("qemu", &lab, 3);
    nodes[0].blixard(&["launch", "tiny", "web", "memory=128M", "node=alpha"]);
    let address = nodes[0].value("vms/web/status", "ip").unwrap();
    nodes[0].stop();
    nodes[1..].iter_mut().for_each(|node| node.kill());

    let alpha = &mut nodes[0];
    alpha.spawn(&["--http", "127.0.0.1:5680"]);
    let reason = "alpha has no quorum, and waits for the voters beta at 10.98.0.2!5640, gamma at 10.98.0.3!5640;";
    let run = |arguments: &[&str]| {
        let output = alpha.command(arguments).output().unwrap();
        String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
    };
    wait_for("the reason for its wait", || run(&["status"]).contains(reason));
    let doctor = run(&["doctor"]);
    assert!(doctor.contains(reason) && doctor.contains("5640 is in use by the node"), "{doctor}");
    let page = Namespace::of(&lab, 0).try_sh("curl -si --noproxy '*' http://127.0.0.1:5680/tree/status");
    let page = String::from_utf8(page.stdout).unwrap();
    assert!(page.starts_with("HTTP/1.1 503") && page.contains(reason), "{page}");
    let lookup = format!("busybox nslookup -type=a web.{CLUSTER_DOMAIN} 10.42.0.1 | grep -Fw {address}");
    wait_for("the name server", || Namespace::of(&lab, 0).try_sh(&lookup).status.success());
    alpha.stop();

    alpha.blixard(&["power-off-guests", "--data", alpha.data().to_str().unwrap()]);
    let console = std::fs::read_to_string(alpha.data().join("vms/1/1/console.out")).unwrap();
    assert!(console.contains("Power down"), "{console}");
    assert!(qemu_processes(lab.dir().to_str().unwrap()).is_empty());

    nodes.iter_mut().for_each(|node| node.spawn(&[]));
    nodes.iter_mut().for_each(|node| node.await_ready());
    nodes[0].blixard(&["kill", "web"]);
    nodes[0].write("vms/1/ctl", "delete\n").unwrap();
    wait_for("the deletion", || !nodes[1].path("vms/1").exists() && !nodes[0].data().join("vms/1").exists());
}
