//! The users of the cluster and their indexes.

use crate::support::sub_state::stored_as;
use crate::{Quota, User, UserAccess, UserId};
use blixard_text::Refusal;
use blixard_text::attrs::shown;
use imbl::{OrdMap, OrdSet};
use std::ops::Bound;

/// All users, and the access records of present and former users.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Users {
    pub(super) all: OrdMap<String, User>,
    pub(super) ids: OrdMap<UserId, String>,
    pub(super) uids: OrdMap<u32, String>,
    pub(super) last_id: u64,
    pub(super) access: OrdMap<String, UserAccess>,
    /// The former uids of confined and disabled users. No user has them.
    pub(super) locked_uids: OrdSet<u32>,
    /// The quota that a new user starts with.
    pub(super) default_quota: Quota,
}

stored_as!(Users {
    all: users,
    ids: user_ids,
    uids: user_uids,
    last_id: last_user,
    access: access,
    locked_uids: locked_uids,
    default_quota: default_quota,
});

impl Users {
    pub fn get(&self, id: UserId) -> Option<&User> {
        self.all.get(self.ids.get(&id)?)
    }

    pub fn named(&self, name: &str) -> Option<&User> {
        self.all.get(name)
    }

    /// The user with this Unix uid on the nodes.
    pub fn with_uid(&self, uid: u32) -> Option<&User> {
        self.all.get(self.uids.get(&uid)?)
    }

    /// All users, in name order.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = &User> {
        self.all.values()
    }

    /// The user ids greater than `after`, in order.
    pub fn ids_after(&self, after: UserId) -> impl Iterator<Item = UserId> {
        self.ids.range((Bound::Excluded(after), Bound::Unbounded)).map(|(id, _)| *id)
    }

    pub(crate) fn existing(&self, name: &str) -> Result<User, Refusal> {
        let missing = || Refusal::not_found(format!("user '{}' was not found", shown(name)));
        self.all.get(name).cloned().ok_or_else(missing)
    }

    pub(crate) fn skip_ids(&mut self, count: u64) {
        self.last_id += count;
    }
}
