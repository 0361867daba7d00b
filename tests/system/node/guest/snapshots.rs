//! Snapshots of a guest that keeps running, while the daemon and QEMU are killed.

use crate::node::fixture::{Node, kill_and_wait};
use crate::support::failpoint::Failpoint;
use crate::support::wait::wait_for;

/// Runs a script in the tree. `put N X` writes a letter to block N in the guest, and `get` reads all of them.
#[track_caller]
fn run(node: &Node, script: &str) -> String {
    let prelude = r#"set -e
        put() { blixard exec web -- sh -c "printf $2 | dd of=/dev/vda bs=64k seek=$1 conv=sync,fsync"; }
        get() { blixard exec web -- sh -c 'echo 3 >/proc/sys/vm/drop_caches; head -c 524288 /dev/vda' | tr -d '\0'; }
        settle() { cat vms/web/wait >/dev/null; if grep disk-job vms/web/status >&2; then exit 1; fi; }
        ctl() { echo "$*" >vms/web/ctl; settle; }
        merge() { rmdir vms/web/snapshots/$1; settle; }"#;
    let directory = node.data().join("vms/1");
    let output = node.shell_with("bash", &format!("{prelude}\n{script}"), &[("D", directory.to_str().unwrap())]);
    assert!(output.status.success(), "{script}\n{output:?}\n{}{}", node.read("err"), node.log_text());
    String::from_utf8(output.stdout).unwrap().trim().to_owned()
}

fn qemu_pid(node: &Node) -> u32 {
    node.value("vms/web/status", "pid").unwrap().parse().unwrap()
}

#[test]
fn a_running_guest_is_snapshotted_merged_and_reverted_across_crashes() {
    let mut node = Node::qemu();
    assert_eq!(node.new_vm("name=web image=tiny memory=128M disk=64M restart=never").unwrap(), 1);
    run(&node, "ctl start; cat vms/web/ready; put 0 a; ctl snapshot name=one; put 1 b; ctl snapshot name=two; put 0 c");
    assert_eq!(node.value("vms/web/snapshots/one/status", "frozen").as_deref(), Some("yes"));

    // The daemon dies with a snapshot half taken, and again during a merge.
    let pid = qemu_pid(&node);
    run(&node, &format!("kill -STOP {pid}; echo snapshot name=three >vms/web/ctl"));
    wait_for("the next layer", || run(&node, "ls $D").contains("disk.after-"));
    node.kill();
    assert!(std::process::Command::new("kill").args(["-CONT", &pid.to_string()]).status().unwrap().success());
    node.start();
    run(&node, "settle; put 2 d; ctl snapshot name=four; put 3 e; rmdir vms/web/snapshots/two");
    node.kill();
    node.start();
    assert_eq!(run(&node, "settle; merge four; get"), "cbde");
    assert_eq!(qemu_pid(&node), pid);
    assert_eq!(run(&node, &format!("ls -l /proc/{pid}/fd | grep 'qcow2.*deleted' || true")), "");

    // What was merged into the active layer is on disk without a flush by the guest.
    kill_and_wait(pid);
    node.wait_line("vms/1/events", "failed");
    let missing =
        "layer=$(ls -v $D/layer-*.qcow2 | head -1); mv $layer $D/away; ctl start; ctl start; mv $D/away $layer";
    run(&node, missing);
    assert!(node.value("vms/web/status", "error").unwrap().contains("is missing"));
    run(&node, "ctl start; ctl kill; cp vms/web/disk $D/copy; qemu-img convert -O raw $D/copy $D/raw");
    assert_eq!(run(&node, r"tr -d '\0' <$D/raw; rm $D/copy $D/raw"), "cbde");

    run(&node, "ctl start; ctl revert name=one; cat vms/web/ready");
    assert_eq!(run(&node, "get"), "a");
    assert_eq!(run(&node, "put 4 f; merge one; ctl pause; merge three; ctl resume; get"), "af");
    assert_eq!(run(&node, "ctl kill; cd $D; echo disk.* layer-* */disk*"), "disk.of disk.qcow2 layer-* */disk*");
    node.delete(1);
}

#[test]
fn the_revert_of_a_protected_guest_can_be_undone() {
    let node = Node::qemu();
    assert_eq!(node.new_vm("name=web image=tiny memory=128M disk=64M restart=never protect=yes").unwrap(), 1);
    run(&node, "ctl start; cat vms/web/ready; put 0 a; ctl snapshot name=one; put 0 b; put 1 c");
    let revert = |name: &str| {
        run(&node, &format!("blixard snapshot revert web {name}; cat vms/web/ready"));
        run(&node, "echo $(get) $(ls -d vms/web/snapshots/*/ | cut -d/ -f4)")
    };
    assert_eq!(revert("one"), "a before-revert-2 one");
    run(&node, "put 2 d");
    assert_eq!(revert("before-revert-2"), "bc before-revert-3 one");
    assert_eq!(revert("before-revert-3"), "ad before-revert-4 one");
    run(&node, "ctl set protect=no; ctl kill");
    node.delete(1);
}

#[test]
fn no_write_is_lost_when_a_merge_of_the_active_layer_is_interrupted() {
    let mut node = Node::qemu();
    assert_eq!(node.new_vm("name=web image=tiny memory=128M disk=64M restart=never").unwrap(), 1);
    run(&node, "ctl start; cat vms/web/ready; blixard exec web -- dd if=/dev/urandom of=/dev/vda bs=1M seek=1 count=1");
    // The guest writes a counter to its disk, and then to its console.
    let counter = "n=0; while n=$((n + 1)); do
        printf $n | dd of=/dev/vda bs=64k conv=sync,fsync && echo wrote $n. >/dev/console; done";
    let acknowledged = |node: &Node| -> u64 {
        let log = node.read("vms/web/log");
        log.rsplit("wrote ").find_map(|rest| rest.split_once('.')?.0.parse().ok()).unwrap_or_default()
    };
    run(
        &node,
        &format!("blixard exec web -- sh -c 'sync; setsid sh -c \"$0\" </dev/null >/dev/null 2>&1 &' '{counter}'"),
    );
    for (step, kills_qemu) in [("merge-copied", false), ("merge-joined", false), ("merge-joined", true)] {
        let before = acknowledged(&node);
        run(&node, "ctl snapshot name=one");
        wait_for("the guest's writes", || acknowledged(&node) > before + 2);
        let pid = qemu_pid(&node);
        let mut failpoint = Failpoint::set(&node.data(), step);
        run(&node, "rmdir vms/web/snapshots/one");
        wait_for(step, || failpoint.is_reached());
        run(&node, "ls $D/layer-*.damaged; blixard exec web -- sleep 0.5");
        node.kill();
        drop(failpoint);
        if kills_qemu {
            kill_and_wait(pid);
        } else {
            let written =
                || std::fs::read_to_string(node.data().join("vms/1/1/console.out")).unwrap().matches("wrote").count();
            let before = written();
            wait_for("the guest to write without its daemon", || written() > before + 2);
        }
        node.start();
        run(&node, "settle");
    }
    let stored = run(&node, r"qemu-img convert $D/disk.qcow2 $D/raw; head -c 512 $D/raw | tr -d '\0'");
    assert!(stored.parse::<u64>().unwrap() >= acknowledged(&node), "{stored}");
    node.delete(1);
}

mod soak {
    use super::*;

    /// QEMU drains a disk and its jobs whenever the guest stops, resumes or resets.
    #[test]
    fn merges_outlast_pauses_and_reboots_of_the_guest() {
        let node = Node::qemu();
        node.new_vm("name=web image=tiny memory=128M disk=1G restart=never").unwrap();
        let script = r#"
            fill() { blixard exec web -- sh -c "tr '\0' x </dev/zero | head -c 8388608 >/x
                for i in \$(seq $1); do dd if=/x of=/dev/vda bs=8M seek=\$i oflag=direct status=none; done"; }
            verb() { echo $1 >vms/web/ctl; while grep -q "^state $2" vms/web/status; do sleep 0.02; done; }
            from_pause() { ctl pause; rmdir vms/web/snapshots/$1; sleep 0.1; verb resume paused; }
            into_pause() { rmdir vms/web/snapshots/$1; sleep 0.1; verb pause running; verb resume paused; }
            into_reboot() {
                blixard exec web -- touch /before; rmdir vms/web/snapshots/$1; echo reboot -f >vms/web/console
                until blixard exec web -- test ! -e /before; do grep -q 'state running' vms/web/status; sleep 1; done
            }
            ctl start; cat vms/web/ready >/dev/null; fill 64
            for case in from_pause into_pause into_reboot; do
                put 0 a; ctl snapshot name=one; fill 48; put 1 b; ctl snapshot name=two; fill 48; put 2 c
                for name in one two; do $case $name; put 3 d; settle; get; echo; done
            done"#;
        assert_eq!(run(&node, script), ["abcd"; 6].join("\n"));
    }
}
