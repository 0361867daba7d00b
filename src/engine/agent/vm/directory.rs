//! A VM's directory, `DATA/vms/ID`.

use super::record::VmRecords;
use super::resources::{Leftovers, Resource};
use blixard_engine_host::files::ignore_missing;
use blixard_engine_volumes::{create_searchable, holds_data};
use blixard_util::blocking;
use std::io;
use std::path::Path;

/// Creates the VM's directory if needed.
pub(super) async fn claim_vm_dir(records: &VmRecords, leftovers: &Leftovers, vm: u64) -> io::Result<()> {
    let directory = records.vm_dir(vm);
    // It may be a leftover from when the VM last left this node.
    leftovers.claim(&Resource::Directory(directory.clone())).await;
    blocking::run(move || create_searchable(&directory)).await.map_err(io::Error::other)?
}

/// Removes a VM's directory or a run directory. It blocks.
///
/// A removal may be retried much later, after an operator has put a disk there. Such a directory stays.
pub(super) fn remove_directory(directory: &Path) -> io::Result<()> {
    if directory.parent().is_some_and(|parent| parent.ends_with("vms")) && holds_data(directory)? {
        return Ok(());
    }
    ignore_missing(std::fs::remove_dir_all(directory))
}
