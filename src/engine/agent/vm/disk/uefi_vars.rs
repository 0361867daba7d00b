//! Reads and replaces a VM's UEFI variable store, for backups.

use super::{admit_reader, open, unreadable};
use crate::AgentShared;
use crate::vm::boot::UEFI_VARS;
use blixard_engine::local::vm_disks::UEFI_VARS_BYTES_MAX;
use blixard_engine_state::VmId;
use blixard_text::Refusal;
use blixard_util::{atomic_file, blocking};
use std::fs::File;
use std::io::{self, Read};

/// Empty if the VM has none.
pub(super) async fn read(shared: &AgentShared, id: VmId) -> Result<Vec<u8>, Refusal> {
    let (vm, dir) = open(shared, id).await?;
    let file = match File::open(dir.path.join(UEFI_VARS)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        opened => opened.map_err(|error| unreadable(id, error))?,
    };
    // The store belongs with the disk, which may be another VM's.
    let (_slot, mut store) = (admit_reader(shared, &vm, &dir)?, Vec::new());
    file.take(UEFI_VARS_BYTES_MAX).read_to_end(&mut store).map_err(|error| unreadable(id, error))?;
    Ok(store)
}

/// The next start gives the file to the VM's uid.
pub(super) async fn replace(shared: &AgentShared, id: VmId, store: &[u8]) -> Result<(), Refusal> {
    let (vm, dir) = open(shared, id).await?;
    let _slot = admit_reader(shared, &vm, &dir)?;
    let (path, store) = (dir.path.join(UEFI_VARS), store.to_vec());
    let replaced = blocking::run(move || atomic_file::replace(&path, 0o600, &store)).await.map_err(Refusal::fault)?;
    replaced.map_err(|error| Refusal::fault(format!("the UEFI variables of vm {id} cannot be written: {error}")))
}
