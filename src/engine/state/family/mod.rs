//! Guests as principals (`tree=`), and the VMs and jobs that they create.
//!
//! A guest acts under a user name such as `vms/42`. No account can have that name, so every check that asks for a role
//! refuses it. It has its owner's rights, but only over itself and its descendants, and only for the commands that
//! `rights` lists. `inherit` bounds a child by its parent, and `settle` makes children follow their parents.

pub(crate) mod inherit;
pub(crate) mod rights;
pub(crate) mod settle;

use crate::support::keyword_enum::words;
use crate::{AccessTarget, JobId, Permission, SnapshotId, State, Vm, VmId};
use imbl::{OrdMap, OrdSet};
use serde::{Deserialize, Serialize};
use std::fmt;

words!(
    /// `tree=`: what a guest may do through its mount of the tree. Each level includes those before it.
    TreeAccess: "tree access" {
        None = "none",
        /// Read its own files, take snapshots of itself, and stop.
        Own = "self",
        /// Create and control VMs and jobs.
        Children = "children",
    }
);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Guest {
    Vm(VmId),
    Job(JobId),
}

impl Guest {
    /// The guest that acts under this user name.
    pub fn named(user: &str) -> Option<Guest> {
        match user.split_once('/')? {
            ("vms", id) => Some(Guest::Vm(VmId(id.parse().ok()?))),
            ("jobs", id) => Some(Guest::Job(JobId(id.parse().ok()?))),
            _ => None,
        }
    }

    pub fn of(target: AccessTarget) -> Option<Guest> {
        match target {
            AccessTarget::Vm(id) => Some(Guest::Vm(id)),
            AccessTarget::Job(id) => Some(Guest::Job(id)),
            _ => None,
        }
    }

    pub fn target(self) -> AccessTarget {
        match self {
            Guest::Vm(id) => AccessTarget::Vm(id),
            Guest::Job(id) => AccessTarget::Job(id),
        }
    }

    pub fn vm(self, state: &State) -> Option<&Vm> {
        match self {
            Guest::Vm(id) => state.vms.get(id).map(AsRef::as_ref),
            Guest::Job(_) => None,
        }
    }

    pub fn tree(self, state: &State) -> TreeAccess {
        let given = match self {
            Guest::Vm(_) => self.vm(state).and_then(|vm| vm.spec.tree),
            Guest::Job(id) => state.jobs.get(id).and_then(|job| job.spec.tree),
        };
        let own = given.unwrap_or(TreeAccess::None);
        // A job's spec cannot follow its parent's.
        state.families.parent(self).map_or(own, |parent| own.min(parent.tree(state)))
    }

    /// True for a job that has finished, and a VM that is deleted.
    fn has_ended(self, state: &State) -> bool {
        match self {
            Guest::Vm(_) => self.vm(state).is_none_or(|vm| vm.power.desired == crate::DesiredState::Deleted),
            Guest::Job(id) => !state.jobs.is_unfinished(id),
        }
    }

    pub(crate) fn sees(self, state: &State, target: AccessTarget) -> bool {
        let Some(other) = Guest::of(target) else { return false };
        if state.owner_of(self.target()).is_some_and(|owner| state.users.is_locked_out(owner)) {
            return false;
        }
        match self.tree(state) {
            TreeAccess::None => false,
            TreeAccess::Own => other == self,
            TreeAccess::Children => state.families.lineage(other).any(|ancestor| ancestor == self),
        }
    }

    pub(crate) fn may(self, state: &State, target: AccessTarget, permission: Permission) -> bool {
        let is_in_reach = match permission {
            Permission::Read | Permission::Use | Permission::Control => self.sees(state, target),
            Permission::Create => self.tree(state) == TreeAccess::Children && !self.has_ended(state),
            Permission::Administer => false,
        };
        let Some(owner) = state.owner_of(self.target()) else { return false };
        is_in_reach && state.users.allows(owner, target, state.owner_of(target), permission)
    }
}

/// Its path in the tree, which is also its user name.
impl fmt::Display for Guest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Guest::Vm(id) => write!(f, "vms/{id}"),
            Guest::Job(id) => write!(f, "jobs/{id}"),
        }
    }
}

/// What guests have created. It is kept apart from the objects, because a finished job leaves the state.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Families {
    parents: OrdMap<Guest, Guest>,
    /// (parent, child).
    children: OrdSet<(Guest, Guest)>,
    /// The snapshots that each VM has taken of itself. Some may have been removed since.
    snapshots: OrdMap<VmId, Vec<SnapshotId>>,
}

impl Families {
    pub fn parent(&self, child: Guest) -> Option<Guest> {
        self.parents.get(&child).copied()
    }

    pub fn children(&self, parent: Guest) -> impl Iterator<Item = Guest> {
        let all = (parent, Guest::Vm(VmId(0)))..=(parent, Guest::Job(JobId(u64::MAX)));
        self.children.range(all).map(|(_, child)| *child)
    }

    /// Parents come before their children.
    pub fn descendants(&self, ancestor: Guest) -> Vec<Guest> {
        self.children(ancestor).flat_map(|child| [vec![child], self.descendants(child)].concat()).collect()
    }

    /// The guest, its parent, and so on.
    fn lineage(&self, guest: Guest) -> impl Iterator<Item = Guest> {
        std::iter::successors(Some(guest), |guest| self.parent(*guest))
    }
}
