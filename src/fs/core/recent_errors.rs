//! `/err`: the full messages of each user's recent errors. If errors occurred on the reader's own connection, only
//! those are shown, so each of a user's concurrent programs finds its own.

use crate::access::per_user::PerUser;
use blixard_fs_tree::Caller;
use blixard_text::{Refusal, one_line, time::rfc3339};
use parking_lot::Mutex;
use std::collections::VecDeque;

/// Messages kept per user.
const MESSAGES_MAX: usize = 64;
/// Users whose messages are kept. Beyond this, the user with the least recent error is evicted.
const USERS_MAX: usize = 1_024;
/// Maximum length of a message.
const MESSAGE_BYTES_MAX: usize = 2_048;

#[derive(Debug, Default)]
struct UserErrors {
    last_ms: u64,
    /// Pairs of the originating connection and the message.
    messages: VecDeque<(String, String)>,
}

/// The recent errors of all users.
#[derive(Debug, Default)]
pub(super) struct RecentErrors(Mutex<PerUser<UserErrors, USERS_MAX>>);

impl RecentErrors {
    /// Records an error. `now_ms` is `None` if the node's clock is unusable.
    pub(super) fn record(&self, caller: &Caller, refusal: &Refusal, now_ms: Option<u64>) {
        let mut users = self.0.lock();
        let user_errors = users.touch(caller);
        // Timestamps strictly increase, even if that runs ahead of the clock, so a reader can detect a new error by
        // comparing contents.
        user_errors.last_ms = now_ms.unwrap_or(0).max(user_errors.last_ms.saturating_add(1));
        let time =
            now_ms.map_or_else(|| format!("unknown-time-{}", user_errors.last_ms), |_| rfc3339(user_errors.last_ms));
        if user_errors.messages.len() >= MESSAGES_MAX {
            user_errors.messages.pop_front();
        }
        let message = one_line(&refusal.message);
        let truncated: String = message.chars().take(MESSAGE_BYTES_MAX / 4).collect();
        user_errors.messages.push_back((caller.from.clone(), format!("{time} {truncated}\n")));
    }

    /// Drops the errors of a deleted user, so that a new user with the same name does not see them.
    pub(super) fn forget(&self, user: &str) {
        self.0.lock().forget(user);
    }

    pub(super) fn text_for(&self, caller: &Caller) -> String {
        let users = self.0.lock();
        let Some(user_errors) = users.get(caller) else { return String::new() };
        let is_own_connection = |from: &str| !from.is_empty() && from == caller.from;
        let has_own_errors = user_errors.messages.iter().any(|(from, _)| is_own_connection(from));
        user_errors
            .messages
            .iter()
            .filter(|(from, _)| !has_own_errors || is_own_connection(from))
            .map(|(_, message)| message.as_str())
            .collect()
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
            errors.record(&user(n), &Refusal::busy("one\ntwo"), Some(u64::from(n)));
        }
        assert_eq!((0..2_000).filter(|n| !errors.text_for(&user(*n)).is_empty()).count(), USERS_MAX);
        for n in 0..100 {
            errors.record(&user(1_999), &Refusal::busy(format!("number {n}")), Some(1_000_000 + n));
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
            errors.record(&ann(from), &Refusal::busy(format!("to {from}")), Some(1));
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
            errors.record(&caller, &Refusal::busy("as before"), now_ms);
            let now = errors.text_for(&caller);
            assert_ne!(now, before);
            before = now;
        }
    }
}
