//! Interfaces through which the tree reaches resources of this host that are not in the replicated state.

pub(super) mod guest_access;
pub(super) mod port_check;
pub mod upload;
pub mod vm_disks;
