//! Access restrictions of users: confinement to a set of VMs, and revoked certificates.

use crate::engine::state::apply::Transaction;
use crate::engine::state::{EventKind, JobId, Reply, Role, State, Subject, User, VmId};
use crate::text::Refusal;
use crate::text::attrs::shown;
use crate::util::clock::HybridTime;
use serde::{Deserialize, Serialize};

/// The most VMs that a user can be confined to. Each `ls` checks all of them, and confinement is the wrong tool for
/// more.
pub const CONFINED_VMS_MAX: usize = 64;
/// The most revoked certificates per user. Beyond that, the user must be deleted and recreated.
pub const REVOKED_MAX: usize = 256;
/// The longest certificate serial number, in hexadecimal digits (RFC 5280: 20 bytes).
pub const SERIAL_DIGITS_MAX: usize = 40;
/// The most user names with an access record, including those of deleted users.
pub const ACCESS_RECORDS_MAX: usize = 131_072;

/// The access restrictions of a user name. The record outlives the user, so that old certificates do not work for a
/// later user with the same name.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UserAccess {
    /// The VMs that the user is confined to, in id order. Empty if the user is not confined.
    pub within: Vec<VmId>,
    /// The serial numbers of revoked certificates, oldest first.
    pub revoked: Vec<String>,
    /// Certificates issued before this time belong to an earlier user with this name.
    pub issued_from: HybridTime,
}

/// The object that an operation acts on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AccessTarget {
    /// The cluster, or its nodes, images, pools or users.
    Cluster,
    Vm(VmId),
    Job(JobId),
    /// An image. Only an imported one has an owner.
    Image(crate::engine::state::ImageId),
}

impl State {
    /// The access record of this user name, if there is one.
    pub fn access(&self, user: &str) -> Option<&UserAccess> {
        self.access.get(user)
    }

    /// The VMs that a user is confined to. None if the user is not confined.
    pub fn confined_vms(&self, user: &str) -> Option<&[VmId]> {
        self.access.get(user).map(|access| access.within.as_slice()).filter(|within| !within.is_empty())
    }

    /// Whether the user's confinement, if any, allows access to this object.
    pub fn confinement_allows(&self, user: &str, target: AccessTarget) -> bool {
        match (self.confined_vms(user), target) {
            (None, _) => true,
            (Some(within), AccessTarget::Vm(id)) => within.contains(&id),
            (Some(_), AccessTarget::Cluster | AccessTarget::Job(_) | AccessTarget::Image(_)) => false,
        }
    }

    /// Checks that a certificate signed by the cluster's CA may log in as this user. Fails with EACCES and the reason.
    pub fn check_user_certificate(&self, name: &str, serial: &str, issued_ms: u64) -> Result<(), Refusal> {
        let (access, known, name) = (self.access.get(name), self.users.contains_key(name), shown(name));
        if !known {
            let message =
                format!("no permission: there is no user '{name}'; an admin can create one by writing to users/new");
            return Err(Refusal::denied(message));
        }
        let Some(access) = access else { return Ok(()) };
        if access.revoked.iter().any(|revoked| revoked == serial) {
            return Err(Refusal::denied(format!(
                "no permission: the certificate {serial} of user '{name}' is revoked"
            )));
        }
        if issued_ms < access.issued_from.millis() {
            return Err(Refusal::denied(format!(
                "no permission: the certificate {serial} was issued for an earlier user '{name}', who was deleted; \
                 issue a new one"
            )));
        }
        Ok(())
    }

    /// Checks the invariants of the access records.
    pub(crate) fn check_access(&self) -> Result<(), String> {
        for (name, access) in &self.access {
            let user = self.users.get(name);
            let confined = !access.within.is_empty();
            let rules = [
                (access.within.is_sorted_by(|a, b| a < b), "a user's confinement list is sorted and has no duplicates"),
                (
                    access.within.iter().all(|id| (1..=self.last_vm).contains(&id.0)),
                    "a user is confined only to VMs that have existed",
                ),
                (
                    access.within.len() <= CONFINED_VMS_MAX && access.revoked.len() <= REVOKED_MAX,
                    "the confinement and revocation lists are bounded",
                ),
                (
                    user.is_some() || (!confined && access.revoked.is_empty()),
                    "a deleted user has no confinement or revocations",
                ),
                (!confined || user.is_some_and(|u| u.role != Role::Admin), "no admin is confined"),
                (access.issued_from <= self.now, "its timestamp is not in the future"),
            ];
            if let Some((_, rule)) = rules.iter().find(|(holds, _)| !holds) {
                return Err(format!("broken: {rule}: access of {name}"));
            }
        }
        if self.access.len() > ACCESS_RECORDS_MAX {
            Err("broken: the number of access records is bounded".to_owned())
        } else {
            Ok(())
        }
    }
}

impl Transaction<'_> {
    /// Creates or updates a user together with the user's confinement.
    pub(crate) fn user_upsert_confined(
        &mut self,
        name: &str,
        role: Role,
        uid: Option<u32>,
        within: &[VmId],
        is_new: bool,
    ) -> Result<Reply, Refusal> {
        let mut within = within.to_vec();
        within.sort_unstable();
        within.dedup();
        if within.len() > CONFINED_VMS_MAX {
            return Err(Refusal::no_space(format!(
                "no capacity: a user can be confined to at most {CONFINED_VMS_MAX} VMs"
            )));
        }
        if let Some(id) = within.iter().find(|id| !self.state.vms.contains_key(*id)) {
            return Err(Refusal::not_found(format!("vm {id} was not found, so no user can be confined to it")));
        }
        if role == Role::Admin && !within.is_empty() {
            return Err(Refusal::invalid("invalid within=: an admin cannot be confined; choose another role"));
        }
        let mut access = self.state.access.get(name).cloned().unwrap_or_default();
        let is_same = access.within == within;
        access.within = within;
        // Store the confinement first, so that a change to the admin role is checked against the new confinement.
        self.store_access(name, access)?;
        let reply = if is_new { self.user_new(name, role, uid)? } else { self.user_set(name, role, uid)? };
        match reply {
            Reply::Unchanged if !is_same => {
                self.touch_user(name);
                Ok(Reply::Done)
            }
            reply => Ok(reply),
        }
    }

    pub(crate) fn user_change(
        &mut self,
        name: &str,
        role: Option<Role>,
        uid: Option<u32>,
        within: Option<&[VmId]>,
    ) -> Result<Reply, Refusal> {
        let user = self.existing_user(name)?;
        let (role, uid) = (role.unwrap_or(user.role), uid.or(user.uid));
        match within {
            Some(within) => self.user_upsert_confined(name, role, uid, within, false),
            None => self.user_set(name, role, uid),
        }
    }

    pub(crate) fn user_delete(&mut self, name: &str) -> Result<Reply, Refusal> {
        let user = self.existing_user(name)?;
        self.check_not_last_admin(&user)?;
        let issued_from = self.state.now;
        self.store_access(name, UserAccess { issued_from, ..UserAccess::default() })?;
        self.state.users.remove(name);
        self.state.user_ids.remove(&user.id);
        if let Some(uid) = user.uid {
            self.state.user_uids.remove(&uid);
        }
        self.event(Subject::User(name.into()), EventKind::Removed);
        Ok(Reply::Done)
    }

    pub(crate) fn certificate_revoke(&mut self, name: &str, serial: &str) -> Result<Reply, Refusal> {
        self.existing_user(name)?;
        let is_digit = |b: u8| b.is_ascii_digit() || (b'a'..=b'f').contains(&b);
        if serial.is_empty() || serial.len() > SERIAL_DIGITS_MAX || !serial.bytes().all(is_digit) {
            return Err(Refusal::invalid(format!(
                "invalid cert='{}': expected a serial number as shown by 'blixard ca list', up to \
                 {SERIAL_DIGITS_MAX} hexadecimal digits",
                shown(serial)
            )));
        }
        let mut access = self.state.access.get(name).cloned().unwrap_or_default();
        if access.revoked.iter().any(|revoked| revoked == serial) {
            return Ok(Reply::Unchanged);
        }
        if access.revoked.len() >= REVOKED_MAX {
            return Err(Refusal::no_space(format!(
                "no capacity: a user can have at most {REVOKED_MAX} revoked certificates; delete the user, which \
                 revokes all of them, and create the user again"
            )));
        }
        access.revoked.push(serial.to_owned());
        self.store_access(name, access)?;
        self.touch_user(name);
        Ok(Reply::Done)
    }

    fn existing_user(&self, name: &str) -> Result<User, Refusal> {
        let missing = || Refusal::not_found(format!("user '{}' was not found", shown(name)));
        self.state.users.get(name).cloned().ok_or_else(missing)
    }

    /// Stores an access record, or removes it if it is empty.
    fn store_access(&mut self, name: &str, access: UserAccess) -> Result<(), Refusal> {
        if access == UserAccess::default() {
            self.state.access.remove(name);
            return Ok(());
        }
        if self.state.access.len() >= ACCESS_RECORDS_MAX && !self.state.access.contains_key(name) {
            return Err(Refusal::no_space(format!(
                "no capacity: at most {ACCESS_RECORDS_MAX} user names can have access records"
            )));
        }
        self.state.access.insert(name.to_owned(), access);
        Ok(())
    }

    /// Marks the user as changed after a change to the access record.
    fn touch_user(&mut self, name: &str) {
        if let Some(user) = self.state.users.get_mut(name) {
            (user.changed, user.changed_seq) = (self.state.now, self.seq);
            self.event(Subject::User(name.into()), EventKind::Set);
        }
    }
}
