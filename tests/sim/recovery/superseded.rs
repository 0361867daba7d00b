//! Processes on a lost node whose VM has been recovered elsewhere. Only a false `host-off=yes` excuses one that runs.

use crate::disks::Storage;
use crate::run::Simulation;
use crate::vm_processes::VmProcess;
use crate::world::World;
use std::collections::BTreeMap;

/// How long a node whose hypervisor works may take to end such a process, once it has applied the recovery.
const END_TIMEOUT_MS: u64 = 5_000;

#[derive(Debug, Clone, Copy)]
pub struct Superseded {
    /// The entry that committed the recovery.
    pub seq: u64,
    /// An admin has stated that the host was off while it was on.
    pub was_stated_falsely: bool,
}

/// The guest goes on writing to its old disks.
pub fn run_guest(world: &World, process: &VmProcess) {
    if !process.is_excused() {
        world.violation(format!("{process} runs, although it was recovered on another node"));
    }
    // On shared storage, a false statement lets two guests corrupt one disk. Nothing can prevent that.
    for copy in process.disk.into_iter().chain(process.volumes()).filter(|copy| copy.storage != Storage::Shared) {
        world.reference().recoveries.write_old_disk(&mut world.disks(), copy);
    }
}

/// Checks that a node that has caught up ends these processes.
#[derive(Default)]
pub struct SupersededWatch {
    /// Since when each process's node has been able to end it, by pid.
    known_since: BTreeMap<u32, u64>,
}

impl SupersededWatch {
    pub fn step(&mut self, simulation: &Simulation) {
        let world = &simulation.world;
        let earlier = std::mem::take(&mut self.known_since);
        let processes = world.vms().superseded();
        for process in processes.iter().filter(|process| can_be_ended(simulation, process)) {
            let since = earlier.get(&process.record.pid).copied().unwrap_or(world.now());
            self.known_since.insert(process.record.pid, since);
            if world.now() > since + END_TIMEOUT_MS {
                world.violation(format!("{process} still runs {END_TIMEOUT_MS} ms after its node saw its recovery"));
            }
        }
    }
}

fn can_be_ended(simulation: &Simulation, process: &VmProcess) -> bool {
    let world = &simulation.world;
    let node = &simulation.nodes[process.host];
    let Some((engine, superseded)) = node.engine().zip(process.superseded()) else { return false };
    let has_agent = node.tree().is_some() && node.frozen_until <= world.now();
    let has_caught_up = engine.state().seq() >= superseded.seq;
    has_agent && has_caught_up && !world.vms().has_had_faults(process.host)
}
