//! The cluster under test: three voters, each on its own tmpfs, and VMs whose guests halt at once.

use super::invariants::eventually;
use super::schedule::Round;
use crate::cluster::disk_faults::Disk;
use crate::cluster::lab::{Lab, NAMES, Node, form_cluster};
use crate::cluster::processes::Leftovers;
use std::path::Path;
use std::process::Command;

pub const NODES: usize = 3;
/// One VM with a disk is pinned to each node. The others have `ha=restart`.
pub const VMS: [&str; 6] = ["on-alpha", "on-beta", "on-gamma", "ha-1", "ha-2", "ha-3"];
/// Created during each fault, and deleted after it.
const NEW_VM: &str = "newcomer";
/// The guest ignores the power button, so every stop takes the whole grace period.
const VM_SPEC: &str = "image=halt memory=32M restart=always grace=500ms";
/// The other nodes wait eight seconds for a silent one.
const CONFIG: &str = "[lease]\nlength = \"6s\"\ndrift = \"10%\"\ngrace = \"1s\"\n";
const DISK_MIB: u64 = 400;

/// The fields are dropped in this order.
pub struct Testbed {
    pub nodes: Vec<Node>,
    _leftovers: Leftovers,
    _disks: Vec<Disk>,
    pub lab: Lab,
}

impl Testbed {
    /// Forms the cluster and starts the VMs.
    pub fn new() -> Testbed {
        let lab = Lab::new(NODES);
        let (config, images) = (lab.dir().join("config.toml"), lab.dir().join("images"));
        std::fs::write(&config, CONFIG).unwrap();
        write_halt_image(&images.join("halt"));
        let mut nodes: Vec<Node> = (0..NODES).map(|index| Node::new(&lab, index)).collect();
        for node in &mut nodes {
            (node.hypervisor, node.images) = ("qemu", Some(images.clone()));
            node.flags = vec!["--config".to_owned(), config.to_str().unwrap().to_owned()];
        }
        let _disks = nodes.iter().map(|node| Disk::tmpfs(node, DISK_MIB)).collect();
        let _leftovers = Leftovers::of(&nodes);
        let testbed = Testbed { nodes: form_cluster(nodes), _leftovers, _disks, lab };
        for (index, name) in VMS.iter().enumerate() {
            let place = if index < NODES { format!("disk=1M node={}", NAMES[index]) } else { "ha=restart".to_owned() };
            let line = format!("name={name} {VM_SPEC} {place}\n");
            eventually(&format!("create {name}"), || match testbed.nodes[0].write("vms/new", &line) {
                Err(error) if testbed.vm_value(name, "id").is_none() => Err(error.to_string()),
                _ => Ok(()),
            });
        }
        testbed.restore_vms();
        testbed
    }

    /// A value in a VM's status, as the first node has it.
    pub fn vm_value(&self, vm: &str, key: &str) -> Option<String> {
        self.nodes[0].value(&format!("vms/{vm}/status"), key)
    }

    /// Requests the round's changes through a node that has no fault. They may be refused or time out: the invariants
    /// compare each VM with the desired state that the cluster recorded.
    pub fn change_vms(&self, round: &Round) {
        let node = &self.nodes[(round.node + 2) % NODES];
        let _ = node.write("vms/new", &format!("name={NEW_VM} {VM_SPEC} disk=1M node={}\n", NAMES[round.node]));
        let _ = node.write(&format!("vms/{NEW_VM}/ctl"), "start\n");
        if let Some(verb) = round.verb {
            let _ = node.write(&format!("vms/{}/ctl", round.vm), &format!("{verb}\n"));
        }
    }

    /// Prepares the next round: all the permanent VMs run, and no other exists.
    pub fn restore_vms(&self) {
        self.drive(&[NEW_VM], None);
        self.drive(&VMS, Some("running"));
    }

    /// Checks that the daemon still controls this VM's QEMU.
    pub fn check_monitor(&self, vm: &str) {
        self.drive(&[vm], Some("paused"));
        self.drive(&[vm], Some("running"));
    }

    pub fn delete_vms(&self) {
        self.drive(&VMS, None);
    }

    /// Writes verbs until these VMs are in the state `goal`, or are deleted if it is None.
    fn drive(&self, vms: &[&str], goal: Option<&str>) {
        let node = &self.nodes[0];
        eventually(&format!("make {vms:?} {}", goal.unwrap_or("disappear")), || {
            node.try_read("sync")?;
            let mut outcome = Ok(());
            for vm in vms {
                let (state, desired) = (self.vm_value(vm, "state"), self.vm_value(vm, "desired"));
                if state.as_deref() == goal && desired.as_deref() == goal {
                    continue;
                }
                let verb = match (state.as_deref(), goal) {
                    (Some("defined" | "stopped" | "failed"), None) => "delete\n",
                    (_, None) => "kill\n",
                    (Some("paused"), Some("running")) => "resume\n",
                    (Some("running"), Some("paused")) => "pause\n",
                    _ => "start\n",
                };
                let written = node.write(&format!("vms/{vm}/ctl"), verb);
                let status = node.try_read(&format!("vms/{vm}/status")).unwrap_or_default();
                outcome = Err(format!("{verb:?} returned {written:?}; status:\n{status}"));
            }
            outcome
        });
    }
}

/// Builds a kernel image from `halt.s`.
fn write_halt_image(dir: &Path) {
    std::fs::create_dir_all(dir).unwrap();
    std::fs::write(dir.join("halt.s"), include_str!("halt.s")).unwrap();
    let script = "as --32 -o halt.o halt.s && ld -m elf_i386 -n -Ttext 0x100000 -o kernel halt.o";
    assert!(Command::new("sh").args(["-c", script]).current_dir(dir).status().unwrap().success());
    std::fs::write(dir.join("initrd"), [0; 512]).unwrap();
    std::fs::write(dir.join("image.toml"), "kernel = \"kernel\"\ninitrd = \"initrd\"\n").unwrap();
}
