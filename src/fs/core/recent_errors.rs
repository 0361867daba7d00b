//! `/err` and `/errors`: the recent errors of each user, as text and as data.

use crate::access::per_user::PerUser;
use blixard_fs_tree::Caller;
use blixard_text::error_record::{ErrorRecord, Subject};
use blixard_text::{Refusal, time::rfc3339};
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::Arc;

/// Errors kept per user.
const MESSAGES_MAX: usize = 64;
/// Users whose errors are kept. Beyond this, the user with the least recent error is evicted.
const USERS_MAX: usize = 1_024;
/// A longer message is cut.
const MESSAGE_CHARS_MAX: usize = 512;

#[derive(Debug, Default)]
struct UserErrors {
    last_ms: u64,
    errors: VecDeque<Arc<RecentError>>,
}

#[derive(Debug)]
struct RecentError {
    /// Empty if the frontend does not identify it.
    connection: String,
    record: ErrorRecord,
}

/// The recent errors of all users.
#[derive(Debug, Default)]
pub(crate) struct RecentErrors(Mutex<PerUser<UserErrors, USERS_MAX>>);

impl RecentErrors {
    /// Records an error. `now_ms` is `None` if the node's clock is unusable.
    pub(super) fn record(&self, caller: &Caller, subject: Option<Subject>, refusal: &Refusal, now_ms: Option<u64>) {
        let parts = refusal.to_message().on_one_line();
        let whole = parts.to_string();
        let message: String = whole.chars().take(MESSAGE_CHARS_MAX).collect();
        let parts = if parts.is_plain() || message != whole { None } else { Some(parts) };

        let mut users = self.0.lock();
        let user_errors = users.touch(caller);
        // Timestamps strictly increase, even if that runs ahead of the clock, so a reader can detect a new error by
        // comparing contents.
        user_errors.last_ms = now_ms.unwrap_or(0).max(user_errors.last_ms.saturating_add(1));
        let time =
            now_ms.map_or_else(|| format!("unknown-time-{}", user_errors.last_ms), |_| rfc3339(user_errors.last_ms));
        if user_errors.errors.len() >= MESSAGES_MAX {
            user_errors.errors.pop_front();
        }
        let errno = refusal.code.errno_name().to_owned();
        let record = ErrorRecord { time, errno, message, subject, parts, own: false };
        user_errors.errors.push_back(Arc::new(RecentError { connection: caller.from.clone(), record }));
    }

    /// Drops the errors of a deleted user, so that a new user with the same name does not see them.
    pub(super) fn forget(&self, user: &str) {
        self.0.lock().forget(user);
    }

    /// The text of `/err`. If errors occurred on the reader's own connection, it has only those, so each of a user's
    /// concurrent programs finds its own.
    pub(crate) fn text_for(&self, caller: &Caller) -> String {
        let mut errors = self.of_user(caller);
        if errors.iter().any(|error| error.is_own(caller)) {
            errors.retain(|error| error.is_own(caller));
        }
        let mut text = String::new();
        for error in errors {
            let ErrorRecord { time, message, .. } = &error.record;
            text += &format!("{time} {message}\n");
        }
        text
    }

    /// The text of `/errors`. It has those of all connections, because a browser does not choose its connection.
    pub(crate) fn records_for(&self, caller: &Caller) -> String {
        let mut text = String::new();
        for error in self.of_user(caller) {
            let record = ErrorRecord { own: error.is_own(caller), ..error.record.clone() };
            // A record has only strings and numbers, so this cannot fail.
            text += &serde_json::to_string(&record).unwrap_or_default();
            text.push('\n');
        }
        text
    }

    fn of_user(&self, caller: &Caller) -> VecDeque<Arc<RecentError>> {
        self.0.lock().get(caller).map(|user| user.errors.clone()).unwrap_or_default()
    }
}

impl RecentError {
    fn is_own(&self, caller: &Caller) -> bool {
        !self.connection.is_empty() && self.connection == caller.from
    }
}

/// Whether editors try to create a file of this name on their own, and do without it. Such a failure is not recorded,
/// because the last line of `/err` must be the user's last mistake.
pub(super) fn is_editor_scratch_file(name: &str) -> bool {
    let is_swap = name.starts_with('.') && name.rsplit('.').next().is_some_and(|suffix| suffix.starts_with("sw"));
    let is_backup = name.ends_with('~');
    let is_emacs_lock_or_autosave = name.starts_with(".#") || (name.starts_with('#') && name.ends_with('#'));
    // vim tests whether it can create files with the first unused name of 4913, 5036, 5159 and so on.
    let is_vim_probe = name.parse::<u64>().is_ok_and(|number| number >= 4_913 && (number - 4_913).is_multiple_of(123));
    is_swap || is_backup || is_emacs_lock_or_autosave || is_vim_probe
}

/// The file for which vim would create a swap file of this name.
pub(super) fn file_of_swap_file(name: &str) -> Option<&str> {
    name.strip_prefix('.')?.strip_suffix(".swp")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn editor_scratch_files_are_told_from_mistakes() {
        for name in [".routes.swp", ".routes.swpx", ".swo", "routes~", ".#routes", "#routes#", "4913", "5036"] {
            assert!(is_editor_scratch_file(name), "{name}");
        }
        for name in ["web", "rotues", "7", "4914", "a.swp", ".routes.Xa81Qz", "sedAb12Cd", ""] {
            assert!(!is_editor_scratch_file(name), "{name}");
        }
    }

    #[test]
    fn errors_are_per_user_and_bounded() {
        let errors = RecentErrors::default();
        let user = |n: u32| Caller { uid: Some(n), user: "none".into(), ..Caller::default() };
        for n in 0..2_000 {
            errors.record(&user(n), None, &Refusal::invalid("one\ntwo"), Some(u64::from(n)));
        }
        assert_eq!((0..2_000).filter(|n| !errors.text_for(&user(*n)).is_empty()).count(), USERS_MAX);
        for n in 0..100 {
            errors.record(&user(1_999), None, &Refusal::invalid(format!("number {n}")), Some(1_000_000 + n));
        }
        let mine = errors.text_for(&user(1_999));
        assert_eq!(mine.lines().count(), MESSAGES_MAX);
        assert_eq!(mine.lines().last(), Some("1970-01-01T00:16:40.099Z number 99"));
        assert_eq!(errors.text_for(&user(1_500)), "1970-01-01T00:00:01.500Z one two\n");
        assert_eq!(errors.text_for(&user(0)), "", "evicted");
        errors.forget("ann");
        assert_ne!(errors.text_for(&user(1_500)), "");
        errors.forget("none");
        assert_eq!(errors.text_for(&user(1_500)), "");
    }

    #[test]
    fn each_connection_sees_its_own_errors() {
        let errors = RecentErrors::default();
        let ann = |from: &str| Caller { uid: Some(1), user: "ann".into(), from: from.into(), ..Caller::default() };
        for from in ["pid:1", "", "pid:2"] {
            errors.record(&ann(from), None, &Refusal::invalid(format!("to {from}")), Some(1));
        }
        let lines = |from| errors.text_for(&ann(from)).lines().map(|line| line[25..].to_owned()).collect::<Vec<_>>();
        assert_eq!((lines("pid:1"), lines("pid:2")), (vec!["to pid:1".to_owned()], vec!["to pid:2".to_owned()]));
        assert_eq!((lines("").len(), lines("pid:3").len()), (3, 3), "a connection without errors sees all");
    }

    #[test]
    fn a_repeated_error_changes_the_text_regardless_of_the_clock() {
        let (errors, mut before) = (RecentErrors::default(), String::new());
        let caller = Caller { uid: Some(1), user: "ann".into(), ..Caller::default() };
        for now_ms in [Some(5_000), None, Some(4_000)].into_iter().flat_map(|now_ms| [now_ms; 2 * MESSAGES_MAX]) {
            errors.record(&caller, None, &Refusal::invalid("as before"), now_ms);
            let now = errors.text_for(&caller);
            assert_ne!(now, before);
            before = now;
        }
    }
}
