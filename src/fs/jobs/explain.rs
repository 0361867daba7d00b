//! Each user's last reply from `jobs/ctl`, so that it can be read back after the file is reopened.

use crate::access::per_user::PerUser;
use crate::core::server::Extension;
use blixard_fs_tree::Caller;
use parking_lot::{Mutex, MutexGuard};

/// Replies are kept for this many of the most recent users.
const USERS_MAX: usize = 256;
/// Maximum length of a stored reply.
const BYTES_MAX: usize = 64 * 1024;

/// The last reply of each user.
#[derive(Debug, Default)]
pub(crate) struct ExplainCache(Mutex<PerUser<String, USERS_MAX>>);

impl ExplainCache {
    fn lock(&self) -> MutexGuard<'_, PerUser<String, USERS_MAX>> {
        self.0.lock()
    }

    /// Replaces the user's reply. An oversized reply clears it, so that the previous one is not mistaken for the new
    /// one.
    pub(super) fn store(&self, caller: &Caller, reply: &str) {
        let fits = reply.len() <= BYTES_MAX;
        *self.lock().touch(caller) = if fits { reply.to_owned() } else { String::new() };
    }

    /// The user's last reply; empty if there is none.
    pub(super) fn last_reply(&self, caller: &Caller) -> String {
        self.lock().get(caller).cloned().unwrap_or_default()
    }
}

impl Extension for ExplainCache {
    fn forget_user(&self, user: &str) {
        self.lock().forget(user);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_oversized_reply_clears_the_previous_one() {
        let (cache, ann) = (ExplainCache::default(), Caller { user: "ann".into(), ..Caller::default() });
        cache.store(&ann, "queue ci");
        assert_eq!(cache.last_reply(&ann), "queue ci");
        cache.store(&ann, &"x".repeat(BYTES_MAX + 1));
        assert_eq!(cache.last_reply(&ann), "");
    }
}
