//! Volumes on a bad day: missing, foreign and half-changed files, cancels, crashes and little space.

use super::fixture::Node;
use super::full_disk::node_on_tmpfs;
use crate::support::failpoint::Failpoint;
use crate::support::wait::wait_for;

/// `$D` is the directory of the VM `web`, and `$F` one for other files. While the VM is stopped, `put N X` writes a
/// letter to block N, and `get` reads all letters of an exported disk.
const PRELUDE: &str = r#"set -e; D=$F/data/vms/1
    ctl() { echo "$*" >vms/web/ctl; cat vms/web/wait >/dev/null; }
    key() { sed -n "s/^$1 *//p" vms/web/status; }
    put() { qemu-io -f qcow2 -c "write -q -P $(printf %d "'$2") $(($1 * 65536)) 1" ${3:-$D/disk.qcow2}; }
    letters() { qemu-img convert -f qcow2 $1 $F/raw; tr -d '\0\1' <$F/raw; }
    get() { cat vms/${1:-web}/disk >$F/copy; letters $F/copy; }
    snapshots() { for one in vms/web/snapshots/*/; do echo $(basename $one) $(grep ^state $one/status); done; }
    leave_free() { fallocate -l $(($(df -m --output=avail $D | tail -1) - $1))M $F/data/ballast; }
    cancel() { echo cancel >operations/$(awk '$3 == "running" { print $1 }' operations/list)/ctl; }"#;

#[track_caller]
fn run(node: &Node, script: &str) -> String {
    let output = node.shell_with("bash", &format!("{PRELUDE}\n{script}"), &[("F", node.dir().to_str().unwrap())]);
    assert!(output.status.success(), "{script}\n{output:?}\n{}{}", node.read("err"), node.log_text());
    String::from_utf8(output.stdout).unwrap().trim().to_owned()
}

/// Creates `web` with the letter a. `$F/z` is a disk with the letter z.
fn create(node: &Node) {
    assert_eq!(node.new_vm("name=web image=tiny memory=128M disk=16M restart=never").unwrap(), 1);
    run(node, "ctl start; ctl kill; put 0 a; qemu-img create -q -f qcow2 $F/z 16M; put 0 z $F/z");
}

/// Runs a script, and holds the work that it starts at a failpoint.
fn hold(node: &Node, name: &str, script: &str) -> Failpoint {
    let mut failpoint = Failpoint::set(&node.data(), name);
    run(node, script);
    wait_for(name, || failpoint.is_reached());
    failpoint
}

fn crash(node: &mut Node, failpoint: Failpoint) {
    node.kill();
    drop(failpoint);
    node.start();
    run(node, "cat vms/web/wait || grep 'disk-write failed' vms/web/status");
}

#[test]
fn a_missing_disk_is_found_only_when_whole_and_is_never_overwritten() {
    let node = Node::qemu();
    create(&node);
    let lost = run(&node, "ctl snapshot name=one; put 1 b; mv $D $F/saved; rm $F/data/disks/1; ctl start; key error");
    assert!(lost.contains("is gone") && lost.contains("blank-disk"), "{lost}");
    for flaw in [
        "rm $D/layer-*",
        "truncate -s -1 $D/disk.qcow2",
        "printf '1 0 0' >$D/disk.of",
        "sed -i 's/0$/9 coming/' $D/disk.of",
    ] {
        let error = run(&node, &format!("ctl start; rm -rf $D; cp -r $F/saved $D; {flaw}; ctl start; key error"));
        assert!(error.contains("no node has all its files"), "{flaw}: {error}");
    }
    assert_eq!(run(&node, "cp $F/saved/disk.of $D; ctl start; key state; ctl kill; get"), "running\nab");

    // Neither a write nor a blank disk takes the place of what is left.
    assert_eq!(run(&node, "rm $D/disk.qcow2; ctl start; cat $F/z >vms/web/disk; ctl stop; get"), "z");
    let blank = "mv $D/disk.qcow2 $F; ctl start; ctl start; ctl blank-disk; mv $F/disk.qcow2 $D; rm $D/disk.of";
    assert_eq!(run(&node, &format!("{blank}; ctl start; key state; ctl kill; get")), "running");
    node.delete(1);
    assert_eq!(run(&node, "letters $D.removed-1/layer-*; letters $D.removed-2/disk.qcow2"), "az");
    assert!(run(&node, "cat nodes/*/leaks").contains("disk vms/1.removed-2/disk.qcow2 left over"));
}

#[test]
fn a_disk_that_the_log_has_not_deleted_survives_its_vm_and_a_restart() {
    let mut node = Node::qemu();
    create(&node);
    run(&node, "cp -r $D $F/saved");
    node.delete(1);
    // The deleted volume itself, an earlier one of that VM, one of another VM, and one without a label.
    for (edit, kept) in [("", 0), ("s/ 0 0/ 5 0/", 1), ("s/^[0-9]*/7/", 2), ("d", 3)] {
        run(&node, &format!("cp -r $F/saved $F/edited; sed -i '{edit}' $F/edited/disk.of"));
        node.stop();
        std::fs::rename(node.dir().join("edited"), node.data().join("vms/1")).unwrap();
        node.start();
        assert_eq!(run(&node, "test ! -e $D; find $F/data/vms -name disk.qcow2 | wc -l"), kept.to_string());
    }
}

#[test]
fn a_start_records_the_snapshots_that_the_files_have() {
    let node = Node::qemu();
    create(&node);
    run(&node, "ctl snapshot name=one; put 1 b; ctl snapshot name=two; put 2 c; cp -r $D $F/saved");
    run(&node, "ctl remove-snapshot name=one; ctl snapshot name=three; rm -r $D; mv $F/saved $D");
    run(&node, "two=$(ls -v $D/layer-* | tail -1); touch ${two%qcow2}damaged; ctl start");
    assert_eq!(run(&node, "key state; snapshots"), "running\nfound-4 state ready\ntwo state damaged");
    assert_eq!(run(&node, "ctl remove-snapshot name=two; ctl kill; get web/snapshots/found-4; get"), "aabc");
}

#[test]
fn a_cancelled_operation_changes_nothing() {
    let node = Node::qemu();
    create(&node);
    let files = run(&node, "ls $D");
    drop((hold(&node, "disk-write-prepared", "cat $F/z >vms/web/disk"), run(&node, "cancel")));
    wait_for("the cleanup", || run(&node, "ls $D") == files);
    // The writer sends no more and keeps its file open.
    let mut writer = std::fs::File::create(node.mount().join("vms/web/disk")).unwrap();
    std::io::Write::write_all(&mut writer, &std::fs::read(node.dir().join("z")).unwrap()[..4096]).unwrap();
    run(&node, "cancel");
    wait_for("the cleanup", || run(&node, "ls $D") == files);
    drop(writer);

    let look = "ls $D; key pid; snapshots";
    let before = run(&node, &format!("ctl snapshot name=one; put 1 b; ctl start; {look}"));
    for verb in ["snapshot", "revert name=one", "remove-snapshot name=one"] {
        let _held = hold(&node, "disk-job-prepared", &format!("echo {verb} >vms/web/ctl"));
        assert_ne!(run(&node, &format!("{look}; cancel")), before);
        wait_for("the cleanup", || run(&node, look) == before);
    }
    assert_eq!(run(&node, "ctl kill; get web/snapshots/one; get"), "aab");
}

#[test]
fn after_a_crash_only_an_irreversible_write_is_finished_and_every_merge() {
    let mut node = Node::qemu();
    create(&node);
    for (step, outcome) in [("disk-write-prepared", "failed\na"), ("disk-write-irreversible", "done\nz")] {
        let held = hold(&node, step, "cat $F/z >vms/web/disk");
        crash(&mut node, held);
        assert_eq!(run(&node, "key 'disk-write '; get"), outcome);
    }
    run(&node, "qemu-io -c 'write -P 0 1M 1M' $D/disk.qcow2");
    for (step, letter) in [("merge-copied", "b"), ("merge-joined", "c")] {
        let held = hold(&node, step, &format!("ctl snapshot name=one; put 1 {letter}; rmdir vms/web/snapshots/one"));
        run(&node, "ls $D/layer-*.damaged");
        crash(&mut node, held);
        assert_eq!(run(&node, "key disk-job; find $D -name 'layer-*'; get"), format!("z{letter}"));
    }
}

#[test]
fn little_space_allows_a_backup_and_fails_a_revert_before_the_guest_is_killed() {
    let (_disk, node) = node_on_tmpfs("qemu", 400);
    create(&node);
    run(&node, "ctl set disk=80M; ctl start; ctl kill; qemu-io -c 'write -P 1 1M 79M' $D/disk.qcow2; ctl start");
    run(&node, "leave_free 70");
    assert!(run(&node, "blixard backup create web $F/backups; cat vms/web/wait").contains("chunks 80"));
    assert_eq!(run(&node, "key disk-job; find $D -name 'layer-*'"), "");
    let pid = run(&node, "ctl snapshot name=one; key pid");
    assert!(run(&node, "ctl revert name=one; key disk-job-error").contains("too little free disk space"));
    assert_eq!(run(&node, "key pid; ctl kill"), pid);
}

#[test]
fn a_merge_during_a_backup_neither_waits_for_it_nor_changes_its_chunks() {
    let node = Node::qemu();
    create(&node);
    let script = "put 16 b; put 17 c; ctl snapshot name=one; put 16 d; put 32 e; ctl snapshot name=two; put 0 f
        exec 3<>vms/web/snapshots/two/chunks; echo list 0 >&3; cat <&3 >$F/before
        ctl remove-snapshot name=one; key disk-job
        echo list 0 >&3; cat <&3 | cmp - $F/before; wc -l <$F/before";
    assert_eq!(run(&node, script), "3");
}

#[test]
fn a_live_merge_that_fills_the_disk_damages_only_its_snapshot() {
    let (_disk, node) = node_on_tmpfs("qemu", 200);
    create(&node);
    // Ones, because a merge of zeros may need no space.
    run(&node, "ctl snapshot name=one; qemu-io -c 'write -P 1 1M 8M' $D/disk.qcow2; put 1 b; ctl snapshot name=two");
    run(&node, "qemu-io -c 'write -P 1 10M 6M' $D/disk.qcow2; put 1 c; ctl start");
    let held = hold(&node, "disk-job-irreversible", "rmdir vms/web/snapshots/two");
    run(&node, "leave_free 2");
    drop(held);
    assert_eq!(run(&node, "cat vms/web/wait; snapshots"), "running\none state ready\ntwo state damaged");
    run(&node, "mount -o remount,size=2g $F/data; ! cat vms/web/snapshots/two/disk");
    wait_for("free space", || node.write("vms/web/ctl", "snapshot name=three\n").is_ok());
    run(&node, "cat vms/web/wait; ctl revert name=one");
    let rest = "key disk-job; ctl remove-snapshot name=two; key disk-job; ctl kill; get web/snapshots/three; get";
    assert_eq!(run(&node, rest), "aca");
}

#[test]
fn a_damaged_image_is_not_copied_into_a_backup() {
    let node = Node::qemu();
    run(&node, "head -c 1M /dev/urandom >$F/image; blixard image import base $F/image");
    node.new_vm("name=web image=base memory=32M disk=1M restart=never").unwrap();
    run(&node, "ctl start; ctl kill; printf junk 1<>$F/data/blobs/$(key image-sha256)");
    assert!(run(&node, "! blixard backup create web $F/backups 2>&1").contains("is damaged"));
}
