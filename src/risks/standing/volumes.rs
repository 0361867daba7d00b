//! The risks of named volumes.

use crate::warning::Warning;
use blixard_engine_state::vm::file_systems::FileSystem;
use blixard_engine_state::{NamedVolume, State};
use blixard_guest::usage::plain_path;

/// Guests report their file systems by path, so only a `mount=` tells which one is on this volume.
pub fn volume_file_system<'a>(state: &'a State, volume: &NamedVolume) -> Option<&'a FileSystem> {
    let vm = state.vms.get(volume.vm?)?;
    let serial = vm.devices.plug_of(volume.id)?.name();
    let mount = vm.effective_spec().service.mounts.iter().find(|mount| mount.volume == serial)?;
    let path = plain_path(&mount.path);
    vm.power.file_systems().iter().find(|one| *one.path == *path)
}

pub(super) fn full(state: &State, volume: &NamedVolume) -> Option<Warning> {
    let file_system = volume_file_system(state, volume)?;
    if !file_system.is_full {
        return None;
    }
    Some(Warning::new(file_system.describe(), "delete files, or raise size="))
}
