//! Three nodes and the VM `web`, which runs the workload. Commands and the workload's connection come from alpha.

use super::workload::Workload;
use crate::cluster::lab::{Lab, NAMES, Node, await_voters, cluster_with_config};
use crate::cluster::processes::{Leftovers, qemu_processes};
use crate::support::failpoint::Failpoint;
use crate::support::wait::{Lazy, wait_for};
use std::path::PathBuf;

pub const ALPHA: usize = 0;
pub const BETA: usize = 1;
pub const GAMMA: usize = 2;

/// The steps of a migration, in order.
#[derive(Debug, Clone, Copy, PartialEq, PartialOrd)]
pub enum Step {
    /// The source is about to describe the VM.
    Offer,
    /// The target's QEMU has started.
    Launched,
    /// The source is about to send.
    Send,
    MidDisk,
    MidMemory,
    /// The source's guest is stopped and everything is sent, but the target has no confirmation.
    Sent,
    /// The target is about to report that it has everything.
    Received,
    /// The switch-over is in the log, and the target has not resumed the guest.
    Committed,
}

/// The fields are dropped in this order.
pub struct Fixture {
    pub workload: Workload,
    pub nodes: Vec<Node>,
    _leftovers: Leftovers,
    pub lab: Lab,
}

impl Fixture {
    /// Boots the VM on beta. Alpha and beta are voters.
    pub fn new(lab: Lab, config: &str, gamma_role: &str, attributes: &str) -> Fixture {
        let mut nodes = cluster_with_config(config, "qemu", &lab, 2);
        let mut gamma = Node::new(&lab, GAMMA);
        (gamma.hypervisor, gamma.flags) = ("qemu", nodes[ALPHA].flags.clone());
        gamma.join_as(&nodes[ALPHA], gamma_role);
        nodes.push(gamma);
        await_voters(&nodes, if gamma_role == "voter" { 3 } else { 2 });
        let _leftovers = Leftovers::of(&nodes);
        let spec = format!("name=web image=tiny memory=128M disk=32M restart=never node=beta {attributes}");
        nodes[ALPHA].new_object("vms/new", &spec).unwrap();
        nodes[ALPHA].write("vms/web/ctl", "start\n").unwrap();
        let fixture = Fixture { workload: Workload::start(&lab, &nodes[ALPHA]), nodes, _leftovers, lab };
        fixture.ctl("set node=");
        fixture
    }

    pub fn alpha(&self) -> &Node {
        &self.nodes[ALPHA]
    }

    #[track_caller]
    pub fn ctl(&self, line: &str) {
        let written = self.alpha().write("vms/web/ctl", &format!("{line}\n"));
        assert!(written.is_ok(), "{line}: {}", self.alpha().read("err"));
    }

    /// A value in the VM's status. It is empty if the key is absent.
    pub fn status(&self, key: &str) -> String {
        self.alpha().value("vms/web/status", key).unwrap_or_default()
    }

    pub fn await_node(&self, node: usize, key: &str, value: &str) {
        let path = format!("nodes/{}/status", NAMES[node]);
        wait_for(format!("'{key} {value}' in {path}"), || self.alpha().value(&path, key).as_deref() == Some(value));
    }

    /// The VM's node.
    pub fn owner(&self) -> usize {
        let node = self.status("node");
        NAMES.iter().position(|name| *name == node).unwrap()
    }

    pub fn vm_dir(&self, node: usize) -> PathBuf {
        self.nodes[node].data().join("vms").join(self.status("id"))
    }

    /// The pids of the VM's QEMU processes on a node.
    pub fn pids(&self, node: usize) -> Vec<u32> {
        qemu_processes(self.vm_dir(node).to_str().unwrap()).iter().map(|qemu| qemu.pid as u32).collect()
    }

    #[track_caller]
    pub fn migrate(&self, target: usize) {
        self.ctl(&format!("migrate node={}", NAMES[target]));
        assert_eq!(self.alpha().read("vms/web/wait"), "running\n");
        assert_eq!((self.owner(), self.status("migration-error").as_str()), (target, ""));
    }

    /// Starts a migration and returns when it is at this step. A failpoint or a low bandwidth keeps it there.
    pub fn migrate_until(&self, target: usize, step: Step) -> Option<Failpoint> {
        let (node, name) = match step {
            Step::Offer => (self.owner(), "migration-offer"),
            Step::Launched => (target, "migration-launched"),
            Step::Send => (self.owner(), "migration-send"),
            Step::Sent => (self.owner(), "migration-sent"),
            Step::Received => (target, "migration-received"),
            Step::Committed => (target, "migration-committed"),
            Step::MidDisk | Step::MidMemory => {
                let (phase, bandwidth) = if step == Step::MidDisk { ("disk", "1M") } else { ("memory", "5M") };
                self.ctl(&format!("migrate node={} bandwidth={bandwidth}", NAMES[target]));
                // The amount is rounded up, and the files that precede the disk count too.
                let is_under_way = || !["", "0M", "1M"].contains(&self.status("migration-sent").as_str());
                self.await_step(step, || self.status("migration") == phase && is_under_way());
                return None;
            }
        };
        let mut failpoint = Failpoint::set(self.nodes[node].data(), name);
        self.ctl(&format!("migrate node={}", NAMES[target]));
        self.await_step(step, || failpoint.is_reached());
        Some(failpoint)
    }

    fn await_step(&self, step: Step, mut is_reached: impl FnMut() -> bool) {
        wait_for(format!("the step {step:?}"), || {
            assert_eq!(self.status("migration-error"), "", "before the step {step:?}");
            is_reached()
        });
    }

    /// Waits until only the VM's node has a process and files of it.
    pub fn await_single_copy(&self) {
        let owner = self.owner();
        for other in [ALPHA, BETA, GAMMA].into_iter().filter(|node| *node != owner) {
            let what = format!("the removal of the copy on {}", NAMES[other]);
            wait_for(what, || !self.vm_dir(other).exists() && self.pids(other).is_empty());
        }
        assert_eq!(self.pids(owner), [self.status("pid").parse::<u32>().unwrap()]);
    }

    pub fn await_no_leaks(&self) {
        for node in &self.nodes {
            let leaks = || node.try_read(&format!("nodes/{}/leaks", NAMES[node.index]));
            wait_for(Lazy(|| format!("no leaks: {:?}", leaks())), || leaks().is_ok_and(|leaks| leaks.is_empty()));
            assert!(!node.log_text().contains("panicked"));
        }
    }

    pub fn boot_id(&self) -> String {
        assert_eq!(self.alpha().read("vms/web/ready"), "ready\n");
        self.alpha().blixard(&["exec", "web", "cat", "/proc/sys/kernel/random/boot_id"])
    }

    pub fn finish(self) {
        self.ctl("kill");
        assert_eq!(self.alpha().read("vms/web/wait"), "stopped\n");
        self.await_no_leaks();
    }
}

impl Drop for Fixture {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("status of web:\n{}", self.alpha().try_read("vms/web/status").unwrap_or_default());
        }
    }
}
