//! A VM's directory, `DATA/vms/ID`.

use super::resources::{Leftovers, Resource};
use crate::record::VmRecords;
use blixard_engine_volumes::create_searchable;
use blixard_util::blocking;
use std::io;

/// Creates the VM's directory if needed.
pub(super) async fn claim_vm_dir(records: &VmRecords, leftovers: &Leftovers, vm: u64) -> io::Result<()> {
    let directory = records.vm_dir(vm);
    // It may be a leftover from when the VM last left this node.
    leftovers.claim(&Resource::Directory(directory.clone())).await;
    blocking::run(move || create_searchable(&directory)).await.map_err(io::Error::other)?
}
