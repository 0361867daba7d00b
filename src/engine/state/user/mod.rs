//! Users, roles and the authorization check.

pub mod access;
mod apply;
pub mod external;
pub(super) mod invariants;
pub(super) mod lockout;
pub mod names;
pub(super) mod quota;
pub(super) mod table;
pub mod token;
pub(super) mod usage;
pub(super) mod verb;

use super::{AccessTarget, State, UserId, Users};
use crate::Guest;
use crate::support::keyword_enum::words;
use blixard_util::added;
use blixard_util::clock::HybridTime;
use serde::{Deserialize, Serialize};

/// The user name of unknown clients, who may change nothing.
pub const ANONYMOUS_USER: &str = "none";

words!(
    /// Each role includes the rights of the roles before it.
    Role: "role" {
        /// May read everything but the private data of VMs and jobs.
        Viewer = "viewer",
        /// May create objects and change their own.
        Operator = "operator",
        /// May do everything.
        Admin = "admin",
    }
);

pub const USERS_MAX: usize = 65_536;

/// The kinds of access that are authorized.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Permission {
    /// Read public files.
    Read,
    /// Create an object.
    Create,
    /// Start, stop, snapshot and enter a VM. For other objects it equals `Control`.
    Use,
    /// Change an object.
    Control,
    /// Change cluster-wide objects: nodes, images, pools and users.
    Administer,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct User {
    pub id: UserId,
    /// Unique among users.
    pub name: String,
    pub role: Role,
    /// Their uid on the nodes.
    pub uid: Option<u32>,
    pub changed: HybridTime,
    /// The entry that last changed them.
    pub changed_seq: u64,
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    pub quota: quota::Quota,
    /// Oldest first.
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    pub tokens: Vec<token::Token>,
    /// The account at an OpenID provider that logs in as this user.
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    pub external: Option<external::ExternalId>,
    /// A disabled user keeps their objects and credentials, and can use neither.
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    pub is_disabled: bool,
}

impl State {
    /// True if the user may perform the operation on the object. File modes are derived from this, and `apply` checks
    /// it again.
    pub fn may(&self, user: &str, target: AccessTarget, permission: Permission) -> bool {
        if let Some(guest) = Guest::named(user) {
            return guest.may(self, target, permission);
        }
        self.users.allows(user, target, self.owner_of(target), permission)
            || permission == Permission::Use && self.is_shared_with(user, target)
    }

    /// True for a confined user, a guest, and a caller who is locked out and so confined to nothing.
    pub fn is_confined(&self, user: &str) -> bool {
        Guest::named(user).is_some() || self.users.confined_vms(user).is_some() || self.users.is_locked_out(user)
    }

    /// False if a confinement hides the object.
    pub fn is_visible_to(&self, user: &str, target: AccessTarget) -> bool {
        match Guest::named(user) {
            Some(guest) => guest.sees(self, target),
            None => self.users.confinement_allows(user, target),
        }
    }

    /// The owner of a guest, or else the user.
    pub fn account_of<'a>(&'a self, user: &'a str) -> &'a str {
        Guest::named(user).and_then(|guest| self.owner_of(guest.target())).unwrap_or(user)
    }

    /// Whether the target is a VM whose `users=` names the user.
    pub fn is_shared_with(&self, user: &str, target: AccessTarget) -> bool {
        let AccessTarget::Vm(id) = target else { return false };
        let is_named = self.vms.get(id).is_some_and(|vm| vm.spec.users.iter().any(|named| named == user));
        is_named && user != ANONYMOUS_USER && self.users.confinement_allows(user, target)
    }

    /// The owner of the object; `None` if it is gone or belongs to the cluster.
    pub fn owner_of(&self, target: AccessTarget) -> Option<&str> {
        match target {
            AccessTarget::Vm(id) => Some(&self.vms.get(id)?.owner),
            AccessTarget::Job(id) => self.jobs.owner_of(id),
            AccessTarget::Image(id) => Some(&self.images.get(id)?.import.as_ref()?.owner),
            AccessTarget::Secret(id) => Some(&self.secrets.get(id)?.owner),
            AccessTarget::Hook(id) => Some(&self.hooks.get(id)?.owner),
            AccessTarget::Volume(id) => Some(&self.volumes.get(id)?.owner),
            AccessTarget::Workspace(id) => Some(&self.workspaces.get(id)?.owner),
            AccessTarget::Operation(id) => self.owner_of(self.operations.get(id)?.subject()),
            AccessTarget::Cluster => None,
        }
    }
}

impl Users {
    /// Like [`State::may`], given the owner of the target.
    pub(super) fn allows(&self, user: &str, target: AccessTarget, owner: Option<&str>, permission: Permission) -> bool {
        !self.is_locked_out(user) && self.allows_if_enabled(user, target, owner, permission)
    }

    /// The rights on which a user's existing objects depend. They keep working while the user is disabled.
    pub(super) fn allows_if_enabled(
        &self,
        user: &str,
        target: AccessTarget,
        owner: Option<&str>,
        permission: Permission,
    ) -> bool {
        if !self.is_within_confinement(user, target) {
            return false;
        }
        let role = self.all.get(user).map(|u| u.role);
        match permission {
            Permission::Read => true,
            Permission::Create => role >= Some(Role::Operator),
            Permission::Use | Permission::Control => {
                role == Some(Role::Admin) || (role == Some(Role::Operator) && owner == Some(user))
            }
            Permission::Administer => role == Some(Role::Admin),
        }
    }
}
