//! Guests that check and rewrite their memory and disk whenever their vCPUs run. Every write counts as acknowledged.

use crate::operator::id_of;
use crate::vm_processes::VmProcess;
use crate::world::World;
use blixard::engine::state::{ActualState, VmId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// A guest's memory.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub struct Memory {
    /// The number of its last write. It rises across all boots of the VM.
    pub serial: u64,
    /// The value that it last wrote to its disk, or 0 without a disk.
    pub disk: u64,
    /// The sum of the values that it last saw on its volumes.
    pub volumes: u64,
}

/// The last write of each VM to its memory, in any process.
#[derive(Default)]
pub struct Guests(BTreeMap<u64, u64>);

impl Guests {
    /// Starts a guest with new memory, which makes every earlier copy stale.
    pub fn boot(&mut self, world: &World, process: &VmProcess) {
        if is_wanted(world, process) {
            world.violation(format!("{process} boots again, which loses its memory"));
        }
        self.write(world, process);
    }

    /// A revert or a fork makes older memory the current one.
    pub fn rewind(&mut self, vm: u64, memory: Memory) {
        self.0.insert(vm, memory.serial);
    }

    pub fn run(&mut self, world: &World, process: &VmProcess) {
        let Memory { serial, disk, volumes } = process.status.borrow().memory;
        let newest = self.0.get(&process.vm).copied().unwrap_or_default();
        if serial != newest {
            world.violation(format!("{process} runs with stale memory: it has write {serial} of {newest}"));
        }
        if let Some(found) = process.disk.map(|key| world.disks().read(key)).filter(|found| *found != Some(disk)) {
            world.violation(format!("{process} reads {found:?} from its disk, but last wrote {disk}"));
        }
        let found: Option<u64> = process.volumes().into_iter().map(|copy| world.disks().read(copy)).sum();
        if found != Some(volumes) {
            world
                .violation(format!("{process} reads {found:?} from {:?}, but last wrote {volumes}", process.volumes()));
        }
        self.write(world, process);
    }

    fn write(&mut self, world: &World, process: &VmProcess) {
        let serial = self.0.entry(process.vm).or_default();
        *serial += 1;
        let volumes = process.volumes().into_iter().map(|copy| world.disks().write(copy)).sum();
        let memory = Memory { serial: *serial, volumes, disk: process.disk.map_or(0, |key| world.disks().write(key)) };
        process.update_quietly(|status| status.memory = memory);
    }
}

/// Checks that an agent does not kill the copy of a guest that the log has chosen.
pub fn check_kill(world: &World, process: &VmProcess) {
    let status = process.status.borrow().clone();
    if status.exit.is_none() && !status.is_reported_dead && is_wanted(world, process) {
        world.violation(format!("{process} is killed, although the log has it running there"));
    }
}

fn is_wanted(world: &World, process: &VmProcess) -> bool {
    let identity = (Some(id_of(process.host)), process.generation, process.migration_epoch);
    world.reference().state.vms.get(VmId(process.vm)).is_some_and(|vm| {
        matches!(vm.power.actual(), ActualState::Running | ActualState::Paused)
            && (vm.power.node(), vm.power.generation(), vm.power.run().migration_epoch) == identity
    })
}
