//! What each user was answered last in `jobs/ctl`: whoever reads it back without having kept the file open finds it there.

use crate::fs::access::per_user::OfUsers;
use crate::fs::core::tree::Caller;
use std::sync::{Mutex, MutexGuard, PoisonError};

/// Users of whom an answer is kept, the newest.
const USERS_MAX: usize = 256;
/// The longest answer that is kept, in bytes.
const BYTES_MAX: usize = 64 * 1024;

/// The last answers of all users.
#[derive(Debug, Default)]
pub(crate) struct Explained(Mutex<OfUsers<String, USERS_MAX>>);

impl Explained {
    fn kept(&self) -> MutexGuard<'_, OfUsers<String, USERS_MAX>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Keeps an answer in place of the one before; one that is too long is not kept, nor is the older one taken for it.
    pub(crate) fn keep(&self, who: &Caller, answer: &str) {
        let is_kept = answer.len() <= BYTES_MAX;
        *self.kept().renew(who) = if is_kept { answer.to_owned() } else { String::new() };
    }

    /// Empty: there is none.
    pub(crate) fn of(&self, who: &Caller) -> String {
        self.kept().get(who).cloned().unwrap_or_default()
    }

    /// See [`OfUsers::forget`].
    pub(crate) fn forget(&self, user: &str) {
        self.kept().forget(user);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_older_answer_is_taken_for_one_that_is_too_long() {
        let (explained, ann) = (Explained::default(), Caller { user: "ann".into(), ..Caller::default() });
        explained.keep(&ann, "queue ci");
        assert_eq!(explained.of(&ann), "queue ci");
        explained.keep(&ann, &"x".repeat(BYTES_MAX + 1));
        assert_eq!(explained.of(&ann), "");
    }
}
