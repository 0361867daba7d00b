//! The steps of a launch that depend on where the VM's disks are.

use super::Volumes;
use super::activate::start_error;
use blixard_engine_hypervisor::qemu::{SystemPartition, check_secure_boot_keys, uefi_template};
use blixard_engine_hypervisor::{
    BlockSource, Boot, Device, HypervisorError, Instance, LaunchSpec, ROOT_DISK, RbdImage, VarStore,
};
use blixard_engine_state::{Contents, Vm};
use blixard_engine_volumes::ceph::{DISK, UEFI_VARS};
use blixard_engine_volumes::{Companion, VolumeError, VolumeRef};
use blixard_util::blocking;
use futures::FutureExt;

/// A disk with only zeros here has no partition table. No disk is smaller.
const DISK_START_BYTES: usize = 1 << 20;

/// The first use of an image in a pool can take longer than a whole start may.
pub(crate) async fn prepare_image(volumes: &Volumes, vm: &Vm) -> Result<(), HypervisorError> {
    if vm.boot.image().is_none() || *vm.volume.contents() == Contents::Present {
        return Ok(());
    }
    let volume = volumes.reach(&vm.disk()).boxed().await.map_err(start_error)?;
    volumes.driver(&volume).prepare_image(&volume).await.map_err(start_error)
}

/// The UEFI variables are beside the first disk, so that they fail over with it.
pub(crate) fn var_store(volume: &VolumeRef, disk: &BlockSource) -> VarStore {
    match disk {
        BlockSource::Qcow2(_) => VarStore::File(volume.companion_path(Companion::UefiVars)),
        BlockSource::Rbd(disk) => VarStore::Rbd(RbdImage { image: UEFI_VARS.to_owned(), ..disk.clone() }.into()),
    }
}

/// Creates the UEFI variables. In Ceph it also checks them, as the hypervisor does for a file.
pub(crate) async fn prepare_uefi(volumes: &Volumes, vm: &Vm, machine: &mut LaunchSpec) -> Result<(), HypervisorError> {
    let Boot::Firmware { firmware } = &mut machine.boot else { return Ok(()) };
    let Some(store) = &mut firmware.uefi_vars else { return Ok(()) };
    let volume = volumes.locate(&vm.disk()).map_err(start_error)?;
    let ceph_disk = machine.devices.get(ROOT_DISK).filter(|disk| disk.is_on_ceph()).and_then(Device::source);
    if let Some(disk) = ceph_disk {
        *store = var_store(&volume, disk);
    } else if machine.is_incoming {
        return Ok(());
    }
    let vars = volume.companion(Companion::UefiVars).await.map_err(start_error)?;
    if !vars.is_empty() {
        return if ceph_disk.is_some() && firmware.has_secure_boot { check_secure_boot_keys(&vars) } else { Ok(()) };
    }
    let partition = SystemPartition::find(&read_disk_start(volumes, vm).await.map_err(start_error)?);
    if partition.is_none() && ceph_disk.is_none() {
        // The hypervisor copies the plain template.
        return Ok(());
    }
    let path = uefi_template(firmware.has_secure_boot)?;
    let template = blocking::run(move || std::fs::read(path)).await.map_err(HypervisorError::Transient)?;
    let template = template.map_err(|error| start_error(error.into()))?;
    let with_entries = partition.and_then(|partition| partition.add_boot_entries(&template));
    volume.set_companion(Companion::UefiVars, with_entries.unwrap_or(template)).await.map_err(start_error)
}

/// The part of the VM's first disk that has the partition table. Its volume must be active.
pub(crate) async fn read_disk_start(volumes: &Volumes, vm: &Vm) -> Result<Vec<u8>, VolumeError> {
    let volume = volumes.locate(&vm.disk())?;
    let mut start = vec![0; DISK_START_BYTES];
    volumes.driver(&volume).read(&volume, None).await?.read_at(0, &mut start).await?;
    Ok(start)
}

/// Records the paused process for fencing, and then lets its guest run.
pub(crate) async fn admit(
    volumes: &Volumes,
    vm: &Vm,
    machine: &LaunchSpec,
    instance: &dyn Instance,
) -> Result<(), HypervisorError> {
    if !machine.devices.uses_ceph() || instance.block().is_none() {
        return Ok(());
    }
    let places = volumes.in_ceph(vm).map_err(start_error)?;
    let has_vars = machine.boot.firmware().is_some_and(|firmware| firmware.uefi_vars.is_some());
    let vars = places.iter().find(|place| has_vars && place.named.is_none()).map(|place| (place, UEFI_VARS));
    let images = Vec::from_iter(places.iter().map(|place| (place, DISK)).chain(vars));
    volumes.admit_writer(vm, &images).await.map_err(start_error)?;
    if machine.is_incoming { Ok(()) } else { instance.resume().await }
}
