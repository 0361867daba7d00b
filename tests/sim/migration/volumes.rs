//! What `--volumes` adds to a guest: it opens and closes named volumes, and its memory is saved and loaded.

use super::guest::Memory;
use crate::disks::DiskCopy;
use crate::vm_processes::{Stage, VmProcess};
use crate::world::World;
use blixard::engine::hypervisor::{BlockSource, Device, DeviceKind};
use blixard::engine::state::{ResumeCause, VmId};
use std::fs::File;
use std::io::{self, Write};
use std::os::fd::OwnedFd;

/// Does nothing for another device. A volume that `is_new` to the guest must have the last write of any guest.
pub fn open(world: &World, process: &VmProcess, device: &Device, is_new: bool) {
    let DeviceKind::Volume { source: BlockSource::Qcow2(chain), .. } = &device.kind else { return };
    if process.disk_named(&device.name).is_some() {
        return;
    }
    let copy = DiskCopy::at(process.host, &chain.active);
    let found = world.disks().read(copy);
    let disk = world.reference().state.disk(copy.disk);
    if let Some(newest) = disk.and_then(|disk| world.disks().newest(&disk))
        && is_new
        && process.superseded().is_none()
        && found != Some(newest)
    {
        world.violation(format!("{process} opens {copy:?} with contents {found:?}, but its last write was {newest}"));
    }
    process.update_quietly(|status| {
        status.volumes.insert(device.name.clone(), copy);
        status.memory.volumes += found.unwrap_or_default();
    });
}

pub fn close(world: &World, process: &VmProcess, device: &str) {
    let Some(copy) = process.disk_named(device) else { return };
    let last = world.disks().read(copy).unwrap_or_default();
    process.update_quietly(|status| {
        status.volumes.remove(device);
        status.memory.volumes = status.memory.volumes.wrapping_sub(last);
    });
}

pub fn save_memory(world: &World, process: &VmProcess, to: OwnedFd) -> io::Result<()> {
    if process.is_executing() {
        world.violation(format!("{process} is saved while it runs"));
    }
    File::from(to).write_all(&serde_json::to_vec(&process.status.borrow().memory)?)
}

/// The guest checks its memory against its disks when it runs.
pub fn load_memory(world: &World, process: &VmProcess, from: Box<dyn std::io::Read + Send>) -> io::Result<()> {
    let memory: Memory = serde_json::from_reader(from)?;
    let vm = world.reference().state.vms.get(VmId(process.vm)).cloned();
    let resume = vm.filter(|vm| vm.power.generation() == process.generation).and_then(|vm| vm.power.resume().cloned());
    if resume.is_some_and(|resume| resume.cause != ResumeCause::Suspend) {
        world.vms().guests.rewind(process.vm, memory);
    }
    process.update_quietly(|status| status.memory = memory);
    process.enter(world, Stage::Received);
    Ok(())
}
