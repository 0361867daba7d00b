//! Daemon startup: interruption at any time, readiness notification, image discovery, and stale disks.

use super::fixture::{Node, await_exit, simulated};
use crate::support::images::images as build_images;
use crate::support::wait::{TEST_TIMEOUT, wait_for};
use rustix::process::{Pid, PidfdFlags, Signal, kill_process, pidfd_open};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus};
use std::time::Duration;

/// Sends a signal and waits for the exit, with a timeout.
fn stop_with(mut child: Child, signal: Signal) -> ExitStatus {
    let pid = Pid::from_child(&child);
    let handle = pidfd_open(pid, PidfdFlags::empty()).unwrap();
    kill_process(pid, signal).unwrap();
    await_exit(&handle);
    if child.try_wait().unwrap().is_none() {
        child.kill().unwrap();
        panic!("still running after {signal:?}");
    }
    child.wait().unwrap()
}

/// Hashing a 1 TiB image would keep startup busy for an hour.
#[test]
fn signal_interrupts_a_slow_startup() {
    let images = tempfile::tempdir().unwrap();
    let image = images.path().join("huge");
    std::fs::create_dir(&image).unwrap();
    std::fs::write(image.join("image.toml"), "kernel = \"kernel\"\ninitrd = \"kernel\"\n").unwrap();
    std::fs::File::create(image.join("kernel")).unwrap().set_len(1 << 40).unwrap();
    let node = Node::unstarted(&["--hypervisor", "simulated", "--images", images.path().to_str().unwrap()]);
    for signal in [Signal::TERM, Signal::INT] {
        let child = node.spawn();
        wait_for("the vms directory", || node.data().join("vms").exists());
        let status = stop_with(child, signal);
        assert!(status.success(), "{signal:?}: {status}; log:\n{}", node.log_text());
        std::fs::remove_dir(node.data().join("vms")).unwrap();
    }
}

/// sd_notify(3): units that systemd starts after the notification find the tree mounted.
#[test]
fn readiness_is_notified_once_the_tree_is_mounted() {
    let node = Node::unstarted(&["--hypervisor", "simulated"]);
    let socket = node.dir().join("notify");
    let manager = std::os::unix::net::UnixDatagram::bind(&socket).unwrap();
    manager.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
    let child = node.command().env("NOTIFY_SOCKET", &socket).spawn().unwrap();
    let mut message = [0; 64];
    let length = manager.recv(&mut message);
    let is_mounted = node.mount().join("status").exists();
    assert!(stop_with(child, Signal::TERM).success());
    assert_eq!((&message[..length.unwrap()], is_mounted), (&b"READY=1\n"[..], true));
}

#[test]
fn startup_interrupted_at_any_time_loses_nothing() {
    let mut node = simulated();
    let id = node.new_vm("name=kept image=tiny").unwrap();
    node.stop();
    for delay_ms in [20, 60, 120, 200, 300, 450, 700] {
        let child = node.spawn();
        std::thread::sleep(Duration::from_millis(delay_ms));
        let status = stop_with(child, Signal::TERM);
        // Before the handler is installed, the signal itself terminates the process.
        let early = std::os::unix::process::ExitStatusExt::signal(&status) == Some(Signal::TERM.as_raw());
        assert!(status.success() || early, "after {delay_ms} ms: {status}; log:\n{}", node.log_text());
    }
    node.start();
    assert_eq!(node.read(&format!("vms/{id}/state")), "defined\n");
    node.stop();
}

#[test]
fn new_images_are_discovered_promptly() {
    let dir = tempfile::tempdir().unwrap();
    let images = dir.path().to_str().unwrap();
    let node = Node::with_args(&["--hypervisor", "simulated", "--images", images]);
    assert!(node.new_vm("image=late").is_err());
    let copy = format!("cp -r {}/tiny {images}/.late && mv {images}/.late {images}/late", build_images().display());
    assert!(node.shell("sh", &copy).status.success());
    wait_for("the image", || node.read("images/list").contains("late"));
    node.new_vm("image=late").unwrap();
    assert!(node.shell("sh", &format!("cp -r {images}/late {images}/other && rm -r {images}/late")).status.success());
    wait_for("the second image", || node.read("images/list").contains("other"));
    assert!(node.read("vms/1/why").contains("late"), "no node has the image any more");
    let _mounted = TmpfsMount::over(dir.path());
    wait_for("the images to disappear", || !node.read("images/list").contains("other"));
    assert!(node.shell("sh", &format!("cp -r {}/tiny {images}/far", build_images().display())).status.success());
    wait_for("an image on the new mount", || node.read("images/list").contains("far"));
}

/// An empty file system mounted over a directory, like a network share that appears late.
struct TmpfsMount(PathBuf);

impl TmpfsMount {
    fn over(dir: &Path) -> TmpfsMount {
        let mounted = Command::new("mount").args(["-t", "tmpfs", "images"]).arg(dir).status().unwrap();
        assert!(mounted.success());
        TmpfsMount(dir.to_owned())
    }
}

impl Drop for TmpfsMount {
    fn drop(&mut self) {
        let _ended = Command::new("umount").arg("--lazy").arg(&self.0).status();
    }
}

/// This happens after the log loses its tail or is replaced by a backup.
#[test]
fn stale_disk_with_the_same_vm_id_is_set_aside() {
    let node = simulated();
    let vms = node.data().join("vms");
    std::fs::create_dir_all(vms.join("1")).unwrap();
    std::fs::write(vms.join("1/disk.qcow2"), "of somebody else").unwrap();
    std::fs::write(vms.join("1/disk.of"), "1 0 0").unwrap();
    let id = node.new_vm("image=tiny disk=64M").unwrap();
    node.write(&format!("vms/{id}/ctl"), "start\n").unwrap();
    assert_eq!(node.wait(id), "running");
    let aside = std::fs::read_to_string(vms.join("1.removed-1/disk.qcow2"));
    assert_eq!((aside.unwrap().as_str(), vms.join("1/disk.qcow2").exists()), ("of somebody else", false));
}

/// The restored backup is older than the disk, which has since been moved.
#[test]
fn disk_newer_than_the_log_is_kept() {
    let node = simulated();
    let id = node.new_vm("image=tiny disk=64M").unwrap();
    let (ctl, dir) = (format!("vms/{id}/ctl"), node.data().join(format!("vms/{id}")));
    let run = || {
        node.write(&ctl, "start\n").unwrap();
        assert_eq!(node.wait(id), "running");
        node.write(&ctl, "kill\n").unwrap();
        assert_eq!(node.wait(id), "stopped");
    };
    run();
    let (disk, owner_file) = (dir.join("disk.qcow2"), dir.join("disk.of"));
    let mark = std::fs::read_to_string(&owner_file).unwrap();
    std::fs::write(&disk, "what it had last").unwrap();
    std::fs::write(&owner_file, mark.replace(" 0 0", " 0 7")).unwrap();
    run();
    assert_eq!(std::fs::read_to_string(&disk).unwrap(), "what it had last");
    // An incoming copy that was never committed is neither used nor deleted.
    std::fs::write(&owner_file, mark.replace(" 0 0", " 0 7 coming")).unwrap();
    node.write(&ctl, "start\n").unwrap();
    assert_eq!(node.wait(id), "failed");
    assert!(disk.exists());
}

/// The new VM has the same id as the disk's owner, but no disk itself.
#[test]
fn deleting_a_diskless_vm_keeps_a_stale_disk() {
    let mut node = simulated();
    let vms = node.data().join("vms");
    let write_stale_disk = |vm: &str| {
        std::fs::create_dir_all(vms.join(vm)).unwrap();
        std::fs::write(vms.join(vm).join("disk.qcow2"), "of somebody else").unwrap();
        std::fs::write(vms.join(vm).join("disk.of"), "1 0 0").unwrap();
    };
    let is_kept = |vm: &str| {
        let aside = std::fs::read_to_string(vms.join(format!("{vm}.removed-1/disk.qcow2")));
        aside.is_ok_and(|text| text == "of somebody else") && !vms.join(vm).join("disk.qcow2").exists()
    };
    write_stale_disk("1");
    let id = node.new_vm("image=tiny").unwrap();
    node.write(&format!("vms/{id}/ctl"), "start\n").unwrap();
    assert_eq!(node.wait(id), "running");
    node.write(&format!("vms/{id}/ctl"), "kill\n").unwrap();
    assert_eq!(node.wait(id), "stopped");
    node.delete(id);
    assert!(is_kept("1"));
    // A VM that the log does not know. The marker that it had a disk is stored elsewhere.
    write_stale_disk("2");
    std::fs::create_dir_all(node.data().join("disks")).unwrap();
    std::fs::write(node.data().join("disks/2"), "").unwrap();
    node.stop();
    node.start();
    assert!(is_kept("2"));
    let id = node.new_vm("image=tiny disk=64M").unwrap();
    node.write(&format!("vms/{id}/ctl"), "start\n").unwrap();
    assert_eq!((id, node.wait(id).as_str()), (2, "running"));
}

#[test]
fn an_event_stream_resumes_across_a_clean_restart() {
    let mut node = super::fixture::simulated();
    let from = node.value("status", "seq").unwrap();
    node.write("users/new", "name=ann\n").unwrap();
    node.stop();
    node.start();
    let script = format!("exec 3<>events; echo from={from} >&3; grep -m 1 -e '^# lost' -e users/ann <&3");
    let line = String::from_utf8(node.shell("sh", &script).stdout).unwrap();
    assert!(line.ends_with(" users/ann created\n"), "{line}");
}

#[test]
fn a_log_filter_selects_the_crates_below_its_path() {
    let node = Node::with_args(&["--hypervisor", "simulated", "--trace", "off,blixard::fs=debug"]);
    assert!(node.shell("sh", "blixard cat status").status.success());
    let has_line = || node.log_text().contains(" blixard::fs::ninep::auth: a 9P connection ended");
    wait_for("the line of the 9P server", has_line);
    assert!(!node.log_text().contains("blixard::serve"), "{}", node.log_text());
}
