//! What each user was answered last in `jobs/ctl`: whoever reads it back without having kept the file open finds it there.

use crate::fs::access::per_user::PerUser;
use crate::fs::core::tree::Caller;
use std::sync::{Mutex, MutexGuard, PoisonError};

/// Users of whom an answer is kept, the newest.
const USERS_MAX: usize = 256;
/// The longest answer that is kept, in bytes.
const BYTES_MAX: usize = 64 * 1024;

/// The last answers of all users.
#[derive(Debug, Default)]
pub(crate) struct ExplainCache(Mutex<PerUser<String, USERS_MAX>>);

impl ExplainCache {
    fn lock(&self) -> MutexGuard<'_, PerUser<String, USERS_MAX>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Keeps an answer in place of the one before; one that is too long is not kept, nor is the older one taken for it.
    pub(crate) fn store(&self, caller: &Caller, reply: &str) {
        let fits = reply.len() <= BYTES_MAX;
        *self.lock().touch(caller) = if fits { reply.to_owned() } else { String::new() };
    }

    /// Empty: there is none.
    pub(crate) fn last_reply(&self, caller: &Caller) -> String {
        self.lock().get(caller).cloned().unwrap_or_default()
    }

    /// See [`PerUser::forget`].
    pub(crate) fn forget(&self, user: &str) {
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
