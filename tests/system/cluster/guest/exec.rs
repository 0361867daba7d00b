//! Exec sessions through a node that does not run the VM.

use crate::cluster::lab::{Lab, cluster_with_hypervisor};
use crate::support::wait::wait_for;
use std::io::{Read, Write};

#[test]
fn exec_and_cp_work_through_another_node() {
    let lab = Lab::new(2);
    let nodes = cluster_with_hypervisor("qemu", &lab, 2);
    let [other, owner] = &nodes[..] else { panic!() };
    other.new_object("vms/new", "name=web image=tiny memory=128M node=beta").unwrap();
    other.write("vms/web/ctl", "start\n").unwrap();
    assert_eq!(other.read("vms/web/ready"), "ready\n");
    owner.read("sync");

    let output = other.command(&["exec", "-n", "web", "sh", "-c", "echo out; echo err >&2; exit 3"]).output().unwrap();
    assert_eq!((output.status.code(), &output.stdout[..], &output.stderr[..]), (Some(3), &b"out\n"[..], &b"err\n"[..]));

    let (sent, received) = (lab.dir().join("sent"), lab.dir().join("received"));
    let data: Vec<u8> = (0..250_000_u32).flat_map(u32::to_le_bytes).collect();
    std::fs::write(&sent, &data).unwrap();
    other.blixard(&["cp", sent.to_str().unwrap(), "web:/tmp/data"]);
    other.blixard(&["cp", "web:/tmp/data", received.to_str().unwrap()]);
    assert!(std::fs::read(&received).unwrap() == data);

    // A session has the same path on both nodes, and a close without a write ends its input.
    let mut new = std::fs::File::options().read(true).write(true).open(other.path("vms/web/exec/new")).unwrap();
    new.write_all(b"cmd='wc -c' in=open linger=0s\n").unwrap();
    let mut number = String::new();
    new.read_to_string(&mut number).unwrap();
    let file = |name: &str| format!("vms/web/exec/{}/{name}", number.trim());
    // The session can be listed and found, and no other.
    let number = number.trim();
    for node in &nodes {
        let names = std::fs::read_dir(node.path("vms/web/exec")).unwrap().map(|entry| entry.unwrap().file_name());
        assert!(Vec::from_iter(names).contains(&number.into()));
        assert!(node.blixard(&["ls", "vms/web/exec"]).contains(number));
        assert!(node.path(&file("")).is_dir());
        let unused = format!("vms/web/exec/{}", (number.parse::<u64>().unwrap() + 1000) % 1_000_000 + 1);
        assert_eq!(node.path(&unused).metadata().unwrap_err().kind(), std::io::ErrorKind::NotFound);
        assert!(!node.command(&["ls", &unused]).output().unwrap().status.success());
    }
    std::fs::write(other.path(&file("in")), "").unwrap();
    assert_eq!(other.read(&file("out")), "0\n");
    assert_eq!(owner.read(&file("wait")), "0\n");
    drop(new);
    wait_for("the sessions to end", || std::fs::read_dir(owner.path("vms/web/exec")).unwrap().count() == 1);
    assert!(other.try_read(&file("wait")).unwrap_err().contains("No such file"));

    other.write("vms/web/ctl", "kill\n").unwrap();
    assert_eq!(other.read("vms/web/wait"), "stopped\n");
}
