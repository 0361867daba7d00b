//! Lockout: disabled users, and uids that no longer have a user but must not become anonymous.

use super::access::ACCESS_RECORDS_MAX;
use crate::transaction::context::Context;
use crate::{ANONYMOUS_USER, Reply, User, Users};
use blixard_text::Refusal;

/// The user name of callers who are locked out. Unlike the anonymous user, they see no object. No account can have it.
pub const LOCKED_OUT_USER: &str = "(locked-out)";
const ROOT_UID: u32 = 0;

impl User {
    /// # Errors
    /// EACCES if the user is disabled.
    pub fn check_enabled(&self) -> Result<(), Refusal> {
        if self.is_disabled {
            return Err(Refusal::denied(format!("no permission: user '{}' is disabled; ask an admin", self.name)));
        }
        Ok(())
    }

    /// The name under which this user's requests run.
    pub fn caller_name(&self) -> &str {
        if self.is_disabled { LOCKED_OUT_USER } else { &self.name }
    }
}

impl Users {
    pub fn is_locked_out(&self, user: &str) -> bool {
        user == LOCKED_OUT_USER || self.named(user).is_some_and(|user| user.is_disabled)
    }

    /// The name under which the requests of this uid run.
    pub fn caller_name_of_uid(&self, uid: u32) -> &str {
        match self.with_uid(uid) {
            Some(user) => user.caller_name(),
            None if self.locked_uids.contains(&uid) => LOCKED_OUT_USER,
            None => ANONYMOUS_USER,
        }
    }

    pub(super) fn set_disabled(&mut self, cx: &mut Context, name: &str, is_disabled: bool) -> Result<Reply, Refusal> {
        let user = self.existing(name)?;
        if user.is_disabled == is_disabled {
            return Ok(Reply::Unchanged);
        }
        let changed = User { is_disabled, ..user.clone() };
        check_root_is_enabled(&changed)?;
        self.check_not_last_admin(&user)?;
        self.all.insert(name.to_owned(), changed);
        self.touch(cx, name);
        Ok(Reply::Done)
    }

    /// Takes the uid from a user. That of a confined or disabled user stays locked out until another user gets it,
    /// because the anonymous user can list all objects.
    pub(super) fn release_uid(&mut self, cx: &Context, user: &User) -> Result<(), Refusal> {
        let Some(uid) = user.uid else { return Ok(()) };
        self.uids.remove(&uid);
        let is_restricted = user.is_disabled || self.confined_vms(&user.name).is_some();
        if !is_restricted || uid == ROOT_UID || !cx.rules.locks_out_released_uids() {
            return Ok(());
        }
        if self.locked_uids.len() >= ACCESS_RECORDS_MAX {
            return Err(Refusal::no_space(format!("no capacity: at most {ACCESS_RECORDS_MAX} uids can be locked out")));
        }
        self.locked_uids.insert(uid);
        Ok(())
    }
}

/// Root on a node is how an admin gets back in, and the daemon's own helpers connect as root.
pub(super) fn check_root_is_enabled(user: &User) -> Result<(), Refusal> {
    if user.is_disabled && user.uid == Some(ROOT_UID) {
        return Err(Refusal::busy(format!("user '{}' has uid 0, and so cannot be disabled", user.name)));
    }
    Ok(())
}
