//! The mount points of a VM's shares with `--keep`. A container's entry point starts only when they are mounted.
//!
//! The guest has its own record of each share that it has mounted. These records add the shares that it has not seen
//! yet, and let a user end a wait while the guest is off. They are not part of the spec, so copies do not get them.

use super::VmTransition;
use crate::{ActualState, EventKind, VmDraft};
use blixard_text::Refusal;
use blixard_text::attrs::shown;
use serde::{Deserialize, Serialize};

pub const SHARES_MAX: usize = 16;
const PATH_BYTES_MAX: usize = 256;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Shares {
    pub(crate) awaited: Vec<String>,
    /// Given up by a user. The VM's node has yet to remove the guest's own record.
    pub(crate) ended: Vec<String>,
}

impl Shares {
    pub fn awaited(&self) -> &[String] {
        &self.awaited
    }

    pub fn ended(&self) -> &[String] {
        &self.ended
    }
}

/// Returns the path without repeated or trailing slashes.
pub fn parse_mount_point(text: &str) -> Result<String, Refusal> {
    let invalid = |rule: &str| Err(Refusal::invalid(format!("invalid path '{}': {rule}", shown(text))));
    let names = Vec::from_iter(text.split('/').filter(|name| !["", "."].contains(name)));
    if !text.starts_with('/') || names.is_empty() || names.contains(&"..") {
        return invalid("give a directory of the guest below /, without '..'");
    }
    if text.len() > PATH_BYTES_MAX || text.contains(char::is_control) {
        return invalid(&format!("it may have {PATH_BYTES_MAX} bytes, and no control characters"));
    }
    Ok(format!("/{}", names.join("/")))
}

pub(super) fn await_share(vm: &mut VmDraft, path: &str) -> Result<VmTransition, Refusal> {
    let path = parse_mount_point(path)?;
    if vm.power.actual == ActualState::Deleting {
        return vm.being_deleted();
    }
    if vm.shares.awaited.contains(&path) {
        return Ok(VmTransition::Unchanged);
    }
    if vm.shares.awaited.len() >= SHARES_MAX {
        return Err(Refusal::invalid(format!(
            "invalid path: {} awaits {SHARES_MAX} shares, which is the limit; 'forget-share' removes one",
            vm.display_name()
        )));
    }
    vm.shares.ended.retain(|ended| *ended != path);
    vm.shares.awaited.push(path);
    Ok(VmTransition::Changed(EventKind::Set))
}

/// Accepts any path, because the guest may have a record from an older client.
pub(super) fn forget_share(vm: &mut VmDraft, path: &str) -> Result<VmTransition, Refusal> {
    let path = parse_mount_point(path)?;
    if vm.power.actual == ActualState::Deleting {
        return vm.being_deleted();
    }
    if vm.shares.ended.contains(&path) {
        return Ok(VmTransition::Unchanged);
    }
    vm.shares.awaited.retain(|awaited| *awaited != path);
    if vm.shares.ended.len() >= SHARES_MAX {
        vm.shares.ended.remove(0);
    }
    vm.shares.ended.push(path);
    Ok(VmTransition::Changed(EventKind::Set))
}

/// The guest no longer has a record of this path.
pub(super) fn guest_has_forgotten(vm: &mut VmDraft, path: &str, by_itself: bool) -> VmTransition {
    // After the node's request, an awaited path belongs to a newer share, and must stay.
    let list = if by_itself { &mut vm.shares.awaited } else { &mut vm.shares.ended };
    let Some(index) = list.iter().position(|known| known == path) else { return VmTransition::Unchanged };
    list.remove(index);
    VmTransition::Observed
}
