//! Users, roles and the authorization check.

pub mod access;

use super::apply::Transaction;
use super::keyword_enum::words;
use super::{AccessTarget, EventKind, Reply, State, Subject, UserId};
use crate::text::attrs::shown;
use crate::text::{Refusal, name};
use crate::util::clock::HybridTime;
use serde::{Deserialize, Serialize};

/// The user name of unknown clients, who may read only public files.
pub const ANONYMOUS_USER: &str = "none";

words!(
    /// Each role includes the rights of the roles before it.
    Role: "role" {
        /// May read public files.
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
pub enum Operation {
    /// Read public files.
    Read,
    /// Create an object.
    Create,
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
}

impl State {
    /// True if the user may perform the operation on the object. File modes are derived from this, and `apply` checks
    /// it again.
    pub fn may(&self, user: &str, about: AccessTarget, operation: Operation) -> bool {
        if !self.confinement_allows(user, about) {
            return false;
        }
        let role = self.users.get(user).map(|u| u.role);
        let owner = match about {
            AccessTarget::Vm(id) => self.owner_of_vm(id),
            AccessTarget::Job(id) => self.owner_of_job(id),
            AccessTarget::Image(id) => self.owner_of_image(id),
            AccessTarget::Cluster => None,
        };
        match operation {
            Operation::Read => true,
            Operation::Create => role >= Some(Role::Operator),
            Operation::Control => role == Some(Role::Admin) || (role == Some(Role::Operator) && owner == Some(user)),
            Operation::Administer => role == Some(Role::Admin),
        }
    }
}

impl Transaction<'_> {
    pub(super) fn user_new(&mut self, user_name: &str, role: Role, uid: Option<u32>) -> Result<Reply, Refusal> {
        name::check(user_name)?;
        if self.state.users.contains_key(user_name) {
            return Err(Refusal::exists(format!(
                "user '{user_name}' exists already; use users/{user_name}/ctl to change it"
            )));
        }
        self.user_set(user_name, role, uid)
    }

    pub(super) fn user_set(&mut self, user_name: &str, role: Role, uid: Option<u32>) -> Result<Reply, Refusal> {
        name::check(user_name)?;
        if user_name == ANONYMOUS_USER {
            let message = format!("invalid name '{ANONYMOUS_USER}': it is reserved for unknown users");
            return Err(Refusal::invalid(message));
        }
        if let Some(other) = uid.and_then(|uid| self.state.user_with_uid(uid)).filter(|u| u.name != user_name) {
            return Err(Refusal::exists(format!(
                "the uid exists already: it belongs to user '{}'",
                shown(&other.name)
            )));
        }
        let existing = self.state.users.get(user_name).cloned();
        if existing.as_ref().is_some_and(|u| u.role == role && u.uid == uid) {
            return Ok(Reply::Unchanged);
        }
        if let Some(user) = existing.as_ref().filter(|_| role != Role::Admin || uid.is_none()) {
            self.check_not_last_admin(user)?;
        }
        if role == Role::Admin && self.state.confined_vms(user_name).is_some() {
            return Err(Refusal::invalid(format!(
                "invalid role=admin: user '{user_name}' is confined; use 'set role=admin within=' to lift the \
                 confinement"
            )));
        }
        if existing.is_none() && self.state.users.len() >= USERS_MAX {
            return Err(Refusal::no_space(format!("no capacity: the limit is {USERS_MAX} users")));
        }
        let id = existing.as_ref().map_or(UserId(self.state.last_user + 1), |u| u.id);
        self.state.last_user = self.state.last_user.max(id.0);
        let user = User { id, name: user_name.to_owned(), role, uid, changed: self.state.now, changed_seq: self.seq };
        self.state.users.insert(user_name.to_owned(), user);
        self.state.user_ids.insert(id, user_name.to_owned());
        if let Some(before) = existing.as_ref().and_then(|u| u.uid) {
            self.state.user_uids.remove(&before);
        }
        if let Some(uid) = uid {
            self.state.user_uids.insert(uid, user_name.to_owned());
        }
        let (event, reply) =
            if existing.is_some() { (EventKind::Set, Reply::Done) } else { (EventKind::Created, Reply::Created(id.0)) };
        self.event(Subject::User(user_name.into()), event);
        Ok(reply)
    }

    /// A cluster must keep an admin with a uid, whom its nodes can authenticate without a certificate.
    pub(super) fn check_not_last_admin(&self, user: &User) -> Result<(), Refusal> {
        let is_admin = |u: &User| u.role == Role::Admin && u.uid.is_some();
        if is_admin(user) && self.state.users.values().filter(|u| is_admin(u)).count() == 1 {
            let message = "is busy: it is the last admin with a uid; create another one first";
            return Err(Refusal::busy(format!("user '{}' {message}", user.name)));
        }
        Ok(())
    }
}
