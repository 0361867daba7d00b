//! Checks that migrations leave nothing behind after the faults have stopped.

use crate::disks::{DiskCopy, Storage};
use crate::operator::id_of;
use crate::run::Simulation;
use crate::vm_processes::Stage;
use blixard::engine::state::{ActualState, Disk, Vm};

/// Describes something that has not settled yet. The caller has checked that only the expected processes exist.
pub fn unsettled(simulation: &Simulation) -> Option<String> {
    let world = &simulation.world;
    world.config.migration?;
    let (state, members) = (world.reference().state.clone(), simulation.members());
    let lost = world.reference().snapshots.lost.clone();
    let restored = world.reference().recoveries.restored_disks.clone();
    let abandoned = world.reference().recoveries.abandoned.clone();
    let was_lost = |disk: &Disk| disk.id.since != 0 && !restored.contains(&(disk.key, disk.id.since));
    let is_kept = |key: &DiskCopy| match key.storage {
        Storage::Host(host) if !members.contains(&host) => true,
        _ if abandoned.contains(key) => true,
        // Once a disk was lost with its node, agents keep any other copy for the operator.
        _ => match state.disk(key.disk) {
            Some(disk) => was_lost(&disk) || DiskCopy::of(&disk) == Some(*key),
            None => lost.contains(&key.disk),
        },
    };
    if let Some(key) = world.disks().keys().find(|key| !is_kept(key)) {
        return Some(format!("a copy of {:?} remains on {}", key.disk, key.storage));
    }
    for volume in state.volumes.iter() {
        if volume.work.is_some() {
            return Some(format!("a volume is still busy: {volume:?}"));
        }
        if !world.disks().is_current(&volume.disk(&state)) {
            return Some(format!("volume {} lacks its last write", volume.id));
        }
    }
    state.vms.iter().find_map(|vm| {
        if !vm.operations.is_empty() {
            return Some(format!("vm {} is still busy: {:?}", vm.id, vm.operations));
        }
        if state.calls.has_caller(vm.id) && vm.power.actual() != ActualState::Waiting {
            return Some(format!("a call still waits for vm {}", vm.id));
        }
        if !world.disks().is_current(&vm.disk()) {
            return Some(format!("the disk of vm {} lacks its last write", vm.id));
        }
        members.iter().find_map(|host| unsettled_on(simulation, vm, *host))
    })
}

fn unsettled_on(simulation: &Simulation, vm: &Vm, host: usize) -> Option<String> {
    let run_dir = simulation.nodes[host].dir.join(format!("vms/{}/{}", vm.id, vm.power.generation()));
    if vm.power.is_running() && vm.power.node() != Some(id_of(host)) && run_dir.exists() {
        return Some(format!("the directory of vm {} remains on node {}", vm.id, host + 1));
    }
    let process = simulation.world.vms().of_vm(host, vm.id.0)?;
    let is_settled = match vm.power.actual() {
        // A guest that is paused right after a migration has not been resumed yet.
        ActualState::Paused => !process.is_executing(),
        _ => process.is_executing() && process.stage() == Stage::Live,
    };
    (!is_settled || vm.power.run().pid != Some(process.record.pid)).then(|| {
        format!(
            "{process} should be {} as pid {:?}: {:?}",
            vm.power.actual(),
            vm.power.run().pid,
            *process.status.borrow()
        )
    })
}
