//! Guests when the daemon cannot renew the node's lease. With `ha=restart` a guest is killed at expiry; with `ha=stay`
//! it keeps running.

use crate::node::fixture::{Node, images};
use crate::support::wait::wait_for;
use blixard::engine::host::fence_deadline::{LeaseTerm, open, read};
use blixard::engine::host::process::parent;
use blixard::engine::host::{BootClock, HostClock};
use rustix::process::Signal;

/// A node with a short lease, one fenced guest and one unfenced guest.
struct Fixture {
    node: Node,
    fenced: u64,
    unfenced: u64,
}

impl Fixture {
    fn new(lease_s: u64) -> Fixture {
        let node = Node::prepared(|dir| {
            let config = dir.join("config.toml");
            std::fs::write(&config, format!("[lease]\nlength = \"{lease_s}s\"\n")).unwrap();
            let (config, images) = (config.display().to_string(), images().display().to_string());
            ["--hypervisor", "qemu", "--images", &images, "--config", &config].map(str::to_owned).to_vec()
        });
        let fenced = node.new_vm("name=fenced image=tiny memory=128M ha=restart").unwrap();
        let unfenced = node.new_vm("name=stays image=tiny memory=128M ha=stay").unwrap();
        for id in [fenced, unfenced] {
            node.write(&format!("vms/{id}/ctl"), "start\n").unwrap();
            assert_eq!(node.wait(id), "running");
        }
        Fixture { node, fenced, unfenced }
    }

    fn pid(&self, id: u64) -> Option<u32> {
        self.node.qemu_processes().into_iter().find(|(_, vm)| *vm == id).map(|(pid, _)| pid)
    }

    fn term(&self) -> LeaseTerm {
        read(&open(&self.node.data().join("deadline")).unwrap()).unwrap()
    }

    /// Asserts that the fenced guest is killed at lease expiry and not before, and that the other keeps running.
    fn assert_fenced_at_expiry(&self, initial: LeaseTerm) {
        let unfenced = self.pid(self.unfenced);
        assert!(unfenced.is_some());
        wait_for("the fenced guest to exit", || self.pid(self.fenced).is_none());
        let (now_ns, term) = (HostClock.now_ns(), self.term());
        assert!(now_ns >= term.expires_ns, "fenced {} ns too early", term.expires_ns - now_ns);
        assert_eq!(term.epoch, initial.epoch);
        assert_eq!(self.pid(self.unfenced), unfenced, "the unfenced guest keeps running");
    }

    /// Asserts that the fenced guest is restarted without counting as a failure.
    fn assert_restarted(&self) {
        let status = |key: &str| self.node.value(&format!("vms/{}/status", self.fenced), key);
        wait_for("the next generation", || status("generation").as_deref() == Some("2"));
        assert_eq!(self.node.wait(self.fenced), "running");
        assert!(self.pid(self.fenced).is_some());
        self.node.wait_line(&format!("vms/{}/events", self.fenced), "killed by its fence");
        assert!(matches!(status("failures").as_deref(), None | Some("0")), "{:?}", status("failures"));
    }
}

#[test]
fn guest_of_a_frozen_daemon_is_fenced_and_restarted() {
    let fixture = Fixture::new(6);
    let frozen = fixture.node.freeze();
    fixture.assert_fenced_at_expiry(fixture.term());
    drop(frozen);
    fixture.assert_restarted();
}

#[test]
fn guest_of_a_killed_daemon_is_fenced_and_restarted() {
    let mut fixture = Fixture::new(6);
    fixture.node.kill();
    fixture.assert_fenced_at_expiry(fixture.term());
    let unfenced = fixture.pid(fixture.unfenced);
    fixture.node.start();
    fixture.assert_restarted();
    assert_eq!(fixture.pid(fixture.unfenced), unfenced);
}

#[test]
fn guest_survives_a_quick_daemon_restart() {
    let mut fixture = Fixture::new(15);
    let (pid, initial) = (fixture.pid(fixture.fenced), fixture.term());
    let mut old_deadline_ns = 0;
    for end in [Node::kill, Node::stop] {
        end(&mut fixture.node);
        old_deadline_ns = fixture.term().expires_ns;
        fixture.node.start();
        let before = fixture.term();
        wait_for("a renewal", || fixture.term().expires_ns > before.expires_ns);
    }
    wait_for("the leases of previous daemon runs to expire", || HostClock.now_ns() > old_deadline_ns + 1_000_000_000);
    assert_eq!(fixture.term().epoch, initial.epoch);
    assert_eq!(fixture.pid(fixture.fenced), pid);
    // The fence is not mistaken for the VM: a stop reaches QEMU and leaves nothing behind.
    fixture.node.write(&format!("vms/{}/ctl", fixture.fenced), "stop\n").unwrap();
    assert_eq!(fixture.node.wait(fixture.fenced), "stopped");
    assert_eq!(fixture.pid(fixture.fenced), None);
    fixture.node.delete(fixture.fenced);
    let host = fixture.node.read("nodes/list");
    let name = host.lines().nth(1).unwrap().split(' ').next().unwrap();
    let status = fixture.node.read(&format!("nodes/{name}/status"));
    assert!(!status.lines().any(|line| line.starts_with("leftover ")), "{status}");
}

#[test]
fn guest_dies_with_its_fence_and_is_retried() {
    let fixture = Fixture::new(6);
    let fence = parent(fixture.pid(fixture.fenced).unwrap()).unwrap().unwrap();
    let pid = rustix::process::Pid::from_raw(fence as i32).unwrap();
    rustix::process::kill_process(pid, Signal::KILL).unwrap();
    fixture.node.wait_line(&format!("vms/{}/events", fixture.fenced), "killed externally");
    let generation = || fixture.node.value(&format!("vms/{}/status", fixture.fenced), "generation");
    wait_for("the next generation", || generation().as_deref() == Some("2"));
    assert_eq!(fixture.node.wait(fixture.fenced), "running");
}
