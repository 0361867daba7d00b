//! `/err`: the last errors of each user, in whole sentences. Who reads it over the connection on which something was refused sees what was refused
//! there: of programs that a user runs side by side each finds its own.

use super::access::per_user::OfUsers;
use super::core::tree::Caller;
use crate::text::{Refusal, time::rfc3339};
use std::collections::VecDeque;
use std::sync::{Mutex, PoisonError};

/// Sentences that are kept of each user.
const SENTENCES_MAX: usize = 64;
/// Users of whom sentences are kept; beyond it those of the one that erred longest ago go.
const USERS_MAX: usize = 1_024;
/// A sentence, in bytes.
const SENTENCE_BYTES_MAX: usize = 2_048;

#[derive(Debug, Default)]
struct Kept {
    last_ms: u64,
    /// Where each was refused, and the sentence.
    sentences: VecDeque<(String, String)>,
}

/// The last errors of all users.
#[derive(Debug, Default)]
pub(super) struct Errors(Mutex<OfUsers<Kept, USERS_MAX>>);

impl Errors {
    /// Keeps a refusal, at the time that the node's clock shows; None: it shows none.
    pub(super) fn note(&self, who: &Caller, refusal: &Refusal, now_ms: Option<u64>) {
        let mut users = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let kept = users.renew(who);
        // Later than the one before, if by a millisecond that has not come yet: a reader who compares sees that there is a new one.
        kept.last_ms = now_ms.unwrap_or(0).max(kept.last_ms.saturating_add(1));
        let time = now_ms.map_or_else(|| format!("unknown-time-{}", kept.last_ms), |_| rfc3339(kept.last_ms));
        if kept.sentences.len() >= SENTENCES_MAX {
            kept.sentences.pop_front();
        }
        let sentence = refusal.sentence.replace(['\n', '\r'], " ");
        let shown: String = sentence.chars().take(SENTENCE_BYTES_MAX / 4).collect();
        kept.sentences.push_back((who.from.clone(), format!("{time} {shown}\n")));
    }

    /// A user is no more; the next one of this name is somebody else.
    pub(super) fn forget(&self, user: &str) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).forget(user);
    }

    pub(super) fn of(&self, who: &Caller) -> String {
        let users = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let Some(kept) = users.get(who) else { return String::new() };
        let is_here = |from: &str| !from.is_empty() && from == who.from;
        let here = kept.sentences.iter().any(|(from, _)| is_here(from));
        kept.sentences
            .iter()
            .filter(|(from, _)| !here || is_here(from))
            .map(|(_, sentence)| sentence.as_str())
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn everybody_sees_their_own_and_it_is_bounded() {
        let errors = Errors::default();
        let user = |n: u32| Caller { uid: Some(n), user: "none".into(), ..Caller::default() };
        for n in 0..2_000 {
            errors.note(&user(n), &Refusal::busy("one\ntwo"), Some(u64::from(n)));
        }
        assert_eq!((0..2_000).filter(|n| !errors.of(&user(*n)).is_empty()).count(), USERS_MAX);
        for n in 0..100 {
            errors.note(&user(1_999), &Refusal::busy(format!("number {n}")), Some(1_000_000 + n));
        }
        let mine = errors.of(&user(1_999));
        assert_eq!(mine.lines().count(), SENTENCES_MAX);
        assert_eq!(mine.lines().last(), Some("1970-01-01T00:16:40.099Z number 99"));
        assert_eq!(errors.of(&user(1_500)), "1970-01-01T00:00:01.500Z one two\n");
        assert_eq!(errors.of(&user(0)), "", "long ago");
        errors.forget("ann");
        assert_ne!(errors.of(&user(1_500)), "");
        errors.forget("none");
        assert_eq!(errors.of(&user(1_500)), "");
    }

    #[test]
    fn of_programs_side_by_side_each_finds_its_own() {
        let errors = Errors::default();
        let ann = |from: &str| Caller { uid: Some(1), user: "ann".into(), from: from.into(), ..Caller::default() };
        for from in ["pid:1", "", "pid:2"] {
            errors.note(&ann(from), &Refusal::busy(format!("to {from}")), Some(1));
        }
        let lines = |from| errors.of(&ann(from)).lines().map(|line| line[25..].to_owned()).collect::<Vec<_>>();
        assert_eq!((lines("pid:1"), lines("pid:2")), (vec!["to pid:1".to_owned()], vec!["to pid:2".to_owned()]));
        assert_eq!((lines("").len(), lines("pid:3").len()), (3, 3), "who looks around sees all");
    }

    #[test]
    fn a_repeated_refusal_is_seen_to_be_a_new_one_whatever_the_clock_does() {
        let (errors, mut before) = (Errors::default(), String::new());
        let who = Caller { uid: Some(1), user: "ann".into(), ..Caller::default() };
        for now_ms in [Some(5_000), None, Some(4_000)].into_iter().flat_map(|now_ms| [now_ms; 2 * SENTENCES_MAX]) {
            errors.note(&who, &Refusal::busy("as before"), now_ms);
            let now = errors.of(&who);
            assert_ne!(now, before);
            before = now;
        }
    }
}
