//! Applies the commands of users.

use super::USERS_MAX;
use super::access::{ACCESS_RECORDS_MAX, CONFINED_VMS_MAX, REVOKED_MAX, SERIAL_DIGITS_MAX};
use super::lockout::check_root_is_enabled;
use crate::transaction::context::Context;
use crate::{
    ANONYMOUS_USER, EventKind, QuotaChanges, Reply, Role, Subject, User, UserAccess, UserId, Users, VmId, Vms,
};
use blixard_text::attrs::shown;
use blixard_text::{Refusal, name};

impl Users {
    pub(crate) fn create(
        &mut self,
        cx: &mut Context,
        user_name: &str,
        role: Role,
        uid: Option<u32>,
    ) -> Result<Reply, Refusal> {
        name::check(user_name)?;
        if self.all.contains_key(user_name) {
            return Err(Refusal::exists(format!(
                "user '{user_name}' exists already; use users/{user_name}/ctl to change it"
            )));
        }
        self.set(cx, user_name, role, uid)
    }

    pub(crate) fn set(
        &mut self,
        cx: &mut Context,
        user_name: &str,
        role: Role,
        uid: Option<u32>,
    ) -> Result<Reply, Refusal> {
        name::check(user_name)?;
        if user_name == ANONYMOUS_USER {
            let message = format!("invalid name '{ANONYMOUS_USER}': it is reserved for unknown users");
            return Err(Refusal::invalid(message));
        }
        if let Some(other) = uid.and_then(|uid| self.with_uid(uid)).filter(|u| u.name != user_name) {
            return Err(Refusal::exists(format!(
                "the uid exists already: it belongs to user '{}'",
                shown(&other.name)
            )));
        }
        let existing = self.all.get(user_name).cloned();
        if existing.as_ref().is_some_and(|u| u.role == role && u.uid == uid) {
            return Ok(Reply::Unchanged);
        }
        if let Some(user) = existing.as_ref().filter(|_| role != Role::Admin || uid.is_none()) {
            self.check_not_last_admin(user)?;
        }
        if role == Role::Admin && self.confined_vms(user_name).is_some() {
            return Err(Refusal::invalid(format!(
                "invalid role=admin: user '{user_name}' is confined; use 'set role=admin within=' to lift the \
                 confinement"
            )));
        }
        if existing.is_none() && self.all.len() >= USERS_MAX {
            return Err(Refusal::no_space(format!("no capacity: the limit is {USERS_MAX} users")));
        }
        let id = existing.as_ref().map_or(UserId(self.last_id + 1), |u| u.id);
        self.last_id = self.last_id.max(id.0);
        let user = match existing.clone() {
            Some(old) => {
                self.release_uid(cx, &old)?;
                User { role, uid, changed: cx.now, changed_seq: cx.seq, ..old }
            }
            None => User {
                id,
                name: user_name.to_owned(),
                role,
                uid,
                changed: cx.now,
                changed_seq: cx.seq,
                quota: self.default_quota.clone(),
                tokens: Vec::new(),
                external: None,
                is_disabled: false,
            },
        };
        check_root_is_enabled(&user)?;
        let user = self.without_orphaned_tokens(user);
        self.all.insert(user_name.to_owned(), user);
        self.ids.insert(id, user_name.to_owned());
        if let Some(uid) = uid {
            self.locked_uids.remove(&uid);
            self.uids.insert(uid, user_name.to_owned());
        }
        let (event, reply) =
            if existing.is_some() { (EventKind::Set, Reply::Done) } else { (EventKind::Created, Reply::Created(id.0)) };
        cx.event(Subject::User(user_name.into()), event);
        Ok(reply)
    }

    /// Creates or updates a user together with the user's confinement.
    pub(crate) fn set_confined(
        &mut self,
        cx: &mut Context,
        vms: &Vms,
        name: &str,
        (role, uid): (Role, Option<u32>),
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
        if let Some(id) = within.iter().find(|id| !vms.contains(**id)) {
            return Err(Refusal::not_found(format!("vm {id} was not found, so no user can be confined to it")));
        }
        self.store_confined(cx, name, (role, uid), within, is_new)
    }

    /// `within` is sorted.
    pub(crate) fn store_confined(
        &mut self,
        cx: &mut Context,
        name: &str,
        (role, uid): (Role, Option<u32>),
        within: Vec<VmId>,
        is_new: bool,
    ) -> Result<Reply, Refusal> {
        if role == Role::Admin && !within.is_empty() {
            return Err(Refusal::invalid("invalid within=: an admin cannot be confined; choose another role"));
        }
        let mut access = self.access.get(name).cloned().unwrap_or_default();
        let is_same = access.within == within;
        access.within = within;
        // Store the confinement first, so that a change to the admin role is checked against the new confinement.
        self.store_access(name, access)?;
        let reply = if is_new { self.create(cx, name, role, uid)? } else { self.set(cx, name, role, uid)? };
        match reply {
            Reply::Unchanged if !is_same => {
                self.touch(cx, name);
                Ok(Reply::Done)
            }
            reply => Ok(reply),
        }
    }

    pub(crate) fn change(
        &mut self,
        cx: &mut Context,
        vms: &Vms,
        name: &str,
        role: Option<Role>,
        uid: Option<u32>,
        within: Option<&[VmId]>,
    ) -> Result<Reply, Refusal> {
        let user = self.existing(name)?;
        let (role, uid) = (role.unwrap_or(user.role), uid.or(user.uid));
        match within {
            Some(within) => self.set_confined(cx, vms, name, (role, uid), within, false),
            None => self.set(cx, name, role, uid),
        }
    }

    /// Applies the quota part of a command whose other attributes have given `reply`.
    pub(crate) fn set_quota(&mut self, cx: &mut Context, name: &str, changes: &QuotaChanges, reply: Reply) -> Reply {
        let Some(user) = self.all.get_mut(name) else { return reply };
        let quota = user.quota.with_changes(changes);
        let is_same = quota == user.quota;
        user.quota = quota;
        if is_same || reply != Reply::Unchanged {
            return reply;
        }
        self.touch(cx, name);
        Reply::Done
    }

    pub(crate) fn delete(&mut self, cx: &mut Context, name: &str) -> Result<Reply, Refusal> {
        let user = self.existing(name)?;
        self.check_not_last_admin(&user)?;
        self.release_uid(cx, &user)?;
        let issued_from = cx.now;
        self.store_access(name, UserAccess { issued_from, ..UserAccess::default() })?;
        self.all.remove(name);
        self.ids.remove(&user.id);
        cx.event(Subject::User(name.into()), EventKind::Removed);
        Ok(Reply::Done)
    }

    pub(crate) fn revoke_certificate(&mut self, cx: &mut Context, name: &str, serial: &str) -> Result<Reply, Refusal> {
        let user = self.existing(name)?;
        let is_digit = |b: u8| b.is_ascii_digit() || (b'a'..=b'f').contains(&b);
        if serial.is_empty() || serial.len() > SERIAL_DIGITS_MAX || !serial.bytes().all(is_digit) {
            return Err(Refusal::invalid(format!(
                "invalid cert='{}': expected a serial number as shown by 'blixard ca list', up to \
                 {SERIAL_DIGITS_MAX} hexadecimal digits",
                shown(serial)
            )));
        }
        let mut access = self.access.get(name).cloned().unwrap_or_default();
        if access.revoked.iter().any(|revoked| revoked == serial) {
            return Ok(Reply::Unchanged);
        }
        if access.revoked.len() >= REVOKED_MAX {
            return Err(Refusal::no_space(format!(
                "no capacity: a user can have at most {REVOKED_MAX} revoked certificates; revoke all of them with \
                 cert=all"
            )));
        }
        access.revoked.push(serial.to_owned());
        self.store_access(name, access)?;
        self.store_tokens(cx, user);
        Ok(Reply::Done)
    }

    /// A cluster must keep an admin with a uid, whom its nodes can authenticate without a certificate.
    pub(super) fn check_not_last_admin(&self, user: &User) -> Result<(), Refusal> {
        let is_admin = |u: &User| u.role == Role::Admin && u.uid.is_some() && !u.is_disabled;
        if is_admin(user) && self.all.values().filter(|u| is_admin(u)).count() == 1 {
            let message = "is the last admin with a uid; create another one first";
            return Err(Refusal::busy(format!("user '{}' {message}", user.name)));
        }
        Ok(())
    }

    /// Stores an access record, or removes it if it is empty.
    pub(super) fn store_access(&mut self, name: &str, access: UserAccess) -> Result<(), Refusal> {
        if access == UserAccess::default() {
            self.access.remove(name);
            return Ok(());
        }
        if self.access.len() >= ACCESS_RECORDS_MAX && !self.access.contains_key(name) {
            return Err(Refusal::no_space(format!(
                "no capacity: at most {ACCESS_RECORDS_MAX} user names can have access records"
            )));
        }
        self.access.insert(name.to_owned(), access);
        Ok(())
    }

    /// Marks the user as changed after a change to the access record, the quota or the tokens.
    pub(super) fn touch(&mut self, cx: &mut Context, name: &str) {
        if let Some(user) = self.all.get_mut(name) {
            (user.changed, user.changed_seq) = (cx.now, cx.seq);
            cx.event(Subject::User(name.into()), EventKind::Set);
        }
    }
}
