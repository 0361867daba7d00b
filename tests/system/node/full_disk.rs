//! A single node whose data directory is on a full file system.

use super::fixture::{Node, images};
use crate::support::wait::wait_for;
use std::io::Write;
use std::path::PathBuf;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

const RESERVE_BYTES: u64 = 64 << 20;

/// A tmpfs on a node's data directory.
pub(super) struct SmallDisk(PathBuf);

impl SmallDisk {
    /// Appends to a file until not a byte is free, as a guest does to its disk.
    fn fill(&self) {
        let mut file = std::fs::File::options().create(true).append(true).open(self.0.join("ballast")).unwrap();
        let chunk = vec![1; 1 << 20];
        let error = std::iter::repeat_with(|| file.write_all(&chunk)).find_map(Result::err).unwrap();
        assert_eq!(error.kind(), std::io::ErrorKind::StorageFull);
    }

    /// Runs `work` while a writer keeps taking all space that becomes free.
    fn keep_full(&self, work: impl FnOnce()) {
        let is_done = AtomicBool::new(false);
        self.fill();
        let outcome = std::thread::scope(|scope| {
            scope.spawn(|| {
                while !is_done.load(Ordering::Relaxed) {
                    self.fill();
                    std::thread::sleep(Duration::from_millis(1));
                }
            });
            let outcome = std::panic::catch_unwind(std::panic::AssertUnwindSafe(work));
            is_done.store(true, Ordering::Relaxed);
            outcome
        });
        outcome.unwrap();
    }

    fn reserve_bytes(&self) -> u64 {
        std::fs::metadata(self.0.join("reserve")).map_or(0, |reserve| reserve.len())
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        let _ = rustix::mount::unmount(&self.0, rustix::mount::UnmountFlags::DETACH);
        // The node could not remove its directory while this was mounted in it.
        let _ = std::fs::remove_dir_all(self.0.parent().unwrap());
    }
}

/// The node comes last, so that it is dropped first.
pub(super) fn node_on_tmpfs(hypervisor: &str, mib: u64) -> (SmallDisk, Node) {
    let mut node = Node::unstarted(&["--hypervisor", hypervisor, "--images", images().to_str().unwrap()]);
    std::fs::create_dir(node.data()).unwrap();
    let options = format!("size={mib}m,mode=700");
    assert!(
        Command::new("mount")
            .args(["-t", "tmpfs", "-o", &options, "data"])
            .arg(node.data())
            .status()
            .unwrap()
            .success()
    );
    let disk = SmallDisk(node.data());
    node.start();
    wait_for("the reserve", || disk.reserve_bytes() == RESERVE_BYTES);
    (disk, node)
}

#[track_caller]
fn run(node: &Node, script: &str) -> String {
    let output = node.shell("sh", script);
    assert!(output.status.success(), "{script}: {output:?}");
    String::from_utf8(output.stdout).unwrap().trim().to_owned()
}

fn start_vm(node: &Node, attributes: &str) -> u64 {
    let id = node.new_vm(&format!("image=tiny memory=64M {attributes}")).unwrap();
    node.write(&format!("vms/{id}/ctl"), "start\n").unwrap();
    assert_eq!(node.wait(id), "running");
    id
}

#[test]
fn disks_are_admitted_against_the_space_less_the_reserve() {
    let (_disk, node) = node_on_tmpfs("simulated", 400);
    let id = node.new_vm("image=tiny memory=64M disk=273M").unwrap();
    let refused = node.write(&format!("vms/{id}/ctl"), "start\n").unwrap_err();
    assert_eq!(refused.kind(), std::io::ErrorKind::StorageFull);
    start_vm(&node, "disk=272M");
}

/// Real QEMU and a real job, because their files are on the full disk too. No guest needs to finish booting.
#[test]
fn resources_can_be_freed_on_a_full_disk_even_after_a_restart() {
    let (disk, mut node) = node_on_tmpfs("qemu", 620);
    run(&node, "blixard image import spare /usr/lib/ipxe/ipxe.iso");
    let [stopped, killed, deleted] = ["grace=1s", "", "disk=16M"].map(|attributes| start_vm(&node, attributes));
    let job = run(&node, "blixard run 'sleep 1000'");
    let job_state = |node: &Node| node.value(&format!("jobs/{job}/status"), "state").unwrap();
    wait_for("the job to run", || job_state(&node) == "running");
    disk.keep_full(|| {
        assert_eq!(node.new_vm("image=tiny").unwrap_err().kind(), std::io::ErrorKind::StorageFull);
        let mixed = node.write(&format!("vms/{killed}/ctl"), "kill\nstart\n").unwrap_err();
        assert_eq!(mixed.kind(), std::io::ErrorKind::StorageFull);
        node.write(&format!("vms/{stopped}/ctl"), "stop\n").unwrap();
        assert_eq!(node.wait(stopped), "stopped");
        node.kill();
        disk.fill();
        node.start();
        node.write(&format!("vms/{killed}/ctl"), "kill\n").unwrap();
        assert_eq!(node.wait(killed), "stopped");
        node.write(&format!("jobs/{job}/ctl"), "cancel\n").unwrap();
        wait_for("the job to end", || job_state(&node) == "cancelled" && node.job_processes().is_empty());
        node.write(&format!("jobs/{job}/ctl"), "delete\n").unwrap();
        node.write(&format!("vms/{deleted}/ctl"), "kill\n").unwrap();
        assert_eq!(node.wait(deleted), "stopped");
        node.delete(deleted);
        run(&node, "blixard image rm spare");
        assert_eq!(node.qemu_processes(), []);
        node.stop();
        disk.fill();
        node.start();
        assert!(node.read("log").contains("images/spare delete"));
        assert!(!node.log_text().contains("task failed"));
    });
    assert!(
        disk.reserve_bytes() > RESERVE_BYTES * 3 / 4,
        "the writer took the reserve: {} bytes are left",
        disk.reserve_bytes()
    );
    std::fs::remove_file(node.data().join("ballast")).unwrap();
    node.new_vm("image=tiny").unwrap();
    wait_for("the reserve to be refilled", || disk.reserve_bytes() == RESERVE_BYTES);
}

#[test]
fn a_writing_guest_pauses_until_there_is_space_and_loses_nothing() {
    let (disk, mut node) = node_on_tmpfs("qemu", 620);
    let id = node.new_vm("name=web image=tiny memory=128M disk=256M").unwrap();
    let status = |node: &Node, key| node.value("vms/web/status", key).unwrap_or_default();
    let await_pause = |node: &Node| {
        wait_for("the pause", || status(node, "state") == "paused" && status(node, "error").contains("is full"));
    };
    run(&node, "blixard start web && cat vms/web/ready && echo snapshot name=old >vms/web/ctl && cat vms/web/wait");
    let (pid, ballast) = (status(&node, "pid"), node.data().join("ballast"));
    run(&node, &format!("fallocate -l $(($(df -m --output=avail {:?} | tail -1) - 20))M {ballast:?}", disk.0));
    // More than the free space and the reserve together. A plain `sync` would not flush the disk's write cache.
    let write = "head -c 1048576 /dev/urandom >/tmp/block; for i in $(seq 100); do cat /tmp/block; done >/dev/vda; sync /dev/vda";
    run(
        &node,
        &format!(
            "blixard exec web -- sh -c \"setsid sh -c '{}; touch /tmp/done' >/dev/null 2>&1 &\"",
            write.replace('$', "\\$")
        ),
    );
    await_pause(&node);

    node.kill();
    node.start();
    await_pause(&node);
    node.write("vms/web/ctl", "remove-snapshot name=old\n").unwrap();
    assert_eq!(node.wait(id), "paused");
    std::fs::remove_file(&ballast).unwrap();
    wait_for("the guest to resume", || status(&node, "state") == "running");
    assert_eq!((node.wait(id), status(&node, "error"), status(&node, "pid")), ("running".into(), "".into(), pid));
    let block = run(&node, "blixard exec web -- sh -c 'until [ -e /tmp/done ]; do sleep 1; done; md5sum </tmp/block'");
    let raw = node.dir().join("raw");
    run(&node, &format!("blixard kill web && qemu-img convert {:?}/vms/{id}/disk.qcow2 {raw:?}", disk.0));
    assert_eq!(run(&node, &format!("head -c 100M {raw:?} | split -b 1M --filter=md5sum | uniq")), block);
}
