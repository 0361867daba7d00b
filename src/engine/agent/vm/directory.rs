//! A VM's directory, `DATA/vms/ID`.

use super::resources::Resource;
use crate::engine::agent::AgentShared;
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

/// Creates the VM's directory if needed, and returns its path.
pub(super) async fn claim_vm_dir(shared: &AgentShared, vm: u64) -> io::Result<PathBuf> {
    let of_vm = shared.records.vm_dir(vm);
    // The directory may be a leftover from when the VM last left this node.
    shared.leftovers.claim(&Resource::Directory(of_vm.clone())).await;
    std::fs::create_dir_all(&of_vm)?;
    // The VM's uid can traverse the directory to reach its disk, but cannot list it.
    std::fs::set_permissions(&of_vm, PermissionsExt::from_mode(0o711))?;
    Ok(of_vm)
}

/// The first unused name of the form `NUMBER.removed-N` next to a VM's directory.
pub(super) fn unused_aside_path(dir: &Path) -> io::Result<PathBuf> {
    let mut asides = (1..=u64::MAX).map(|index| dir.with_extension(format!("removed-{index}")));
    asides.find(|aside| !aside.exists()).ok_or_else(|| io::ErrorKind::AlreadyExists.into())
}
