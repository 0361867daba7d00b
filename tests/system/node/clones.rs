//! Exports, clones, images and reverts of a stopped VM's snapshot, with real qemu-img and no guest.

use super::fixture::Node;
use crate::support::wait::wait_for;

/// Runs a script in the tree, with `$F` as a directory for files. `same A B` compares two qcow2 files in `$F`.
#[track_caller]
fn run(node: &Node, script: &str) -> String {
    let prelude = "set -e; same() { qemu-img compare -f qcow2 -F qcow2 $F/$1 $F/$2 >&2; }";
    let output = node.shell_with("bash", &format!("{prelude}\n{script}"), &[("F", node.dir().to_str().unwrap())]);
    assert!(output.status.success(), "{script}\n{output:?}\n{}{}", node.read("err"), node.log_text());
    String::from_utf8(output.stdout).unwrap().trim().to_owned()
}

#[test]
fn copies_of_a_snapshot_have_its_bytes_also_after_a_daemon_crash() {
    let mut node = Node::qemu();
    assert_eq!(node.new_vm("name=web image=tiny memory=128M disk=16M").unwrap(), 1);
    run(
        &node,
        "qemu-img create -q -f qcow2 $F/one 16M; qemu-io -f qcow2 -c 'write -P 1 0 8M' $F/one
        cp $F/one $F/two; qemu-io -f qcow2 -c 'write -P 2 7M 2M' $F/two
        cp $F/one vms/web/disk; cat vms/web/wait
        echo snapshot name=one >vms/web/ctl; cat vms/web/wait
        qemu-io -f qcow2 -c 'write -P 2 7M 2M' $F/data/vms/1/disk.qcow2
        echo snapshot name=two >vms/web/ctl; cat vms/web/wait
        qemu-io -f qcow2 -c 'write -P 3 0 16M' $F/data/vms/1/disk.qcow2
        for name in one two; do cp vms/web/snapshots/$name/disk $F/copy; same copy $name; done",
    );
    assert!(node.write("vms/web/snapshots/one/disk", "data").is_err());
    assert_eq!(run(&node, "blixard clone web/one first"), "2");

    // A clone that cannot be copied does not start with an empty disk.
    let refusals = run(
        &node,
        "layer=$(ls -v $F/data/vms/1/layer-*.qcow2 | head -1); mv $layer $F/layer
        blixard clone web/two broken 2>&1 || mv $F/layer $layer
        blixard start broken 2>&1 || true",
    );
    assert!(refusals.contains("is missing") && refusals.contains("was not copied"), "{refusals}");

    node.write("images/new", "name=golden from=web/two\n").unwrap();
    node.write("vms/web/ctl", "clone snapshot=two name=second\n").unwrap();
    let directory = node.data().join("vms/4");
    wait_for("the copy", || ["disk.partial", "disk.qcow2"].iter().any(|name| directory.join(name).exists()));
    node.kill();
    node.start();
    assert_eq!(node.read("vms/second/wait"), "stopped\n");
    assert_eq!(node.read("images/golden/wait"), "ready\n", "{}", node.read("images/golden/status"));
    assert_eq!(run(&node, "find $F/data/vms -name disk.partial -o -name 'disk.export-*'"), "");

    // The daemon dies while it builds the reverted layer.
    let (reverted, files) = (node.data().join("vms/1/disk.reverted"), run(&node, "ls $F/data/vms/1"));
    node.write("vms/web/ctl", "revert name=one\n").unwrap();
    wait_for("the revert", || reverted.exists() || node.value("vms/web/status", "disk-job").is_none());
    node.kill();
    node.start();
    wait_for("the cleanup", || run(&node, "cat vms/web/wait >/dev/null; ls $F/data/vms/1") == files);
    run(&node, "cp vms/web/disk $F/copy; same copy one; cp vms/web/snapshots/two/disk $F/copy; same copy two");

    node.delete(1);
    run(
        &node,
        "cp vms/first/disk $F/copy; same copy one
        cp vms/second/disk $F/copy; same copy two
        cp images/golden/data $F/copy; same copy two",
    );
}
