//! The user, and what a role may do.

pub mod access;

use super::apply::Transaction;
use super::keyword_enum::words;
use super::{AccessTarget, EventKind, Reply, State, Subject, UserId};
use crate::text::attrs::shown;
use crate::text::{Refusal, name};
use crate::util::clock::HybridTime;
use serde::{Deserialize, Serialize};

/// The name of whoever the cluster doesn't know: may read what all may read.
pub const ANONYMOUS_USER: &str = "none";

words!(
    /// What a user may do; each role may do what the ones before it may.
    Role: "role" {
        /// Read what all may read.
        Viewer = "viewer",
        /// Make objects, and change their own.
        Operator = "operator",
        /// Everything.
        Admin = "admin",
    }
);

/// The most users of a cluster.
pub const USERS_MAX: usize = 65_536;

/// What somebody wants to do.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Operation {
    /// Read what all may read.
    Read,
    /// Make an object.
    Create,
    /// Change an object.
    Control,
    /// Change what belongs to the cluster: nodes, images, pools, users.
    Administer,
}

/// Somebody whom the cluster knows.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct User {
    /// Their number.
    pub id: UserId,
    /// Unique among users.
    pub name: String,
    /// What they may do.
    pub role: Role,
    /// Their uid on the nodes.
    pub uid: Option<u32>,
    /// When they last changed.
    pub changed: HybridTime,
    /// The entry that last changed them.
    pub changed_seq: u64,
}

impl State {
    /// May this user do this to that? The mode bits are made by this, and `apply` asks it again.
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
                "the user '{user_name}' exists already; users/{user_name}/ctl changes it"
            )));
        }
        self.user_set(user_name, role, uid)
    }

    pub(super) fn user_set(&mut self, user_name: &str, role: Role, uid: Option<u32>) -> Result<Reply, Refusal> {
        name::check(user_name)?;
        if user_name == ANONYMOUS_USER {
            let message = format!("invalid name '{ANONYMOUS_USER}': it stands for whoever the cluster doesn't know");
            return Err(Refusal::invalid(message));
        }
        if let Some(other) = uid.and_then(|uid| self.state.user_with_uid(uid)).filter(|u| u.name != user_name) {
            return Err(Refusal::exists(format!("the uid exists already: it is user '{}'s", shown(&other.name))));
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
                "invalid role=admin: user '{user_name}' is confined; set role=admin within= lifts that"
            )));
        }
        if existing.is_none() && self.state.users.len() >= USERS_MAX {
            return Err(Refusal::no_space(format!("no capacity: {USERS_MAX} users are the most")));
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

    /// A cluster always has somebody who may do everything, and whom its nodes know without a certificate.
    pub(super) fn check_not_last_admin(&self, user: &User) -> Result<(), Refusal> {
        let is_admin = |u: &User| u.role == Role::Admin && u.uid.is_some();
        if is_admin(user) && self.state.users.values().filter(|u| is_admin(u)).count() == 1 {
            let message = "is busy being the last admin with a uid: make another one first";
            return Err(Refusal::busy(format!("user '{}' {message}", user.name)));
        }
        Ok(())
    }
}
