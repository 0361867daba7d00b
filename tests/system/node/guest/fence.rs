//! Guests of a single node whose daemon cannot renew the lease. No other node could start them, so they keep running,
//! even with `ha=restart`.

use crate::node::fixture::{Node, images};
use crate::support::wait::wait_for;
use blixard::engine::host::fence_deadline::{LeaseTerm, UNBOUNDED_RECHECK_NS, open, read};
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

    /// Waits until the last deadline has passed and the fence has checked again.
    fn outlast_lease(&self) {
        wait_for("the deadline to pass", || HostClock.now_ns() > self.term().expires_ns + 2 * UNBOUNDED_RECHECK_NS);
    }
}

#[test]
fn guests_of_a_single_node_outlive_a_frozen_or_killed_daemon() {
    let mut fixture = Fixture::new(6);
    let pids = |fixture: &Fixture| [fixture.fenced, fixture.unfenced].map(|id| fixture.pid(id).unwrap());
    let (before, epoch) = (pids(&fixture), fixture.term().epoch);
    let frozen = fixture.node.freeze();
    fixture.outlast_lease();
    assert_eq!(pids(&fixture), before);
    drop(frozen);
    wait_for("a renewal", || fixture.term().expires_ns > HostClock.now_ns());
    fixture.node.kill();
    fixture.outlast_lease();
    fixture.node.start();
    wait_for("a renewal", || fixture.term().expires_ns > HostClock.now_ns());
    assert_eq!((pids(&fixture), fixture.term().epoch), (before, epoch));
    assert_eq!(fixture.node.value(&format!("vms/{}/status", fixture.fenced), "generation").unwrap(), "1");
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

mod soak {
    use super::*;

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
        wait_for("the leases of previous daemon runs to expire", || {
            HostClock.now_ns() > old_deadline_ns + 1_000_000_000
        });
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
}
