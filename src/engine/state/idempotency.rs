//! `id=KEY`: a repeated write of what is not idempotent gets the first one's answer: for a day, and of a job as long as it has not ended.

use super::job::spec::Input;
use super::{Command, JobId, Reply};
use crate::text::{Refusal, attrs::shown};
use crate::util::clock::HybridTime;
use imbl::{OrdMap, OrdSet};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

/// How long a key is remembered, in milliseconds of the cluster's time: a day.
pub const KEPT_MS: u64 = 86_400_000;
/// The most keys that are remembered; beyond it whoever has most of them loses the oldest of theirs.
pub const KEYS_MAX: usize = 100_000;
/// So many of jobs that have not ended are passed over for one that is forgotten.
const SPARED_MAX: usize = 64;
/// The longest key, in bytes.
pub const KEY_BYTES_MAX: usize = 128;

type Name = (String, String);

/// What a key stands for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Kept {
    at_ms: u64,
    command: [u8; 16],
    reply: Reply,
    /// The job that it has made.
    job: Option<JobId>,
}

/// The keys of all users.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Keys {
    kept: OrdMap<Name, Kept>,
    by_age: OrdSet<(u64, Name)>,
    /// Each user's, by age.
    of_users: OrdMap<String, OrdSet<(u64, String)>>,
}

fn digest(command: &Command) -> [u8; 16] {
    let hash: [u8; 32] = match command {
        Command::JobNew { ask, key } => {
            let mut ask = ask.clone();
            if !std::mem::take(&mut ask.says_input) {
                ask.spec.input = Input::None;
            }
            // An hour from now is another time each time that it is said.
            if !ask.times.is_empty() {
                (ask.spec.at_ms, ask.spec.deadline_ms, ask.spec.schedule) = (None, None, None);
            }
            Sha256::digest(Command::JobNew { ask, key: key.clone() }.canonical_bytes())
        }
        command => Sha256::digest(command.canonical_bytes()),
    }
    .into();
    let (first, _) = hash.split_first_chunk::<16>().unwrap_or((&[0; 16], &[]));
    *first
}

impl Keys {
    /// The answer that this key got, if it is remembered.
    ///
    /// # Errors
    /// The key is illegal, or stood for another command.
    pub(super) fn answer(&self, user: &str, key: &str, command: &Command) -> Result<Option<Reply>, Refusal> {
        if key.is_empty() || key.len() > KEY_BYTES_MAX || key.chars().any(char::is_control) {
            return Err(Refusal::invalid(format!(
                "invalid id='{}': a key has 1 to {KEY_BYTES_MAX} letters",
                shown(key)
            )));
        }
        match self.kept.get(&(user.to_owned(), key.to_owned())) {
            Some(kept) if kept.command == digest(command) => Ok(Some(kept.reply.clone())),
            Some(_) => Err(Refusal::exists(format!("the key id='{}' exists already, for another command", shown(key)))),
            None => Ok(None),
        }
    }

    /// Remembers an answer, and forgets what is too much: of the oldest what is not of a job that has not ended.
    pub(super) fn keep(
        &mut self,
        (user, key): (&str, &str),
        command: &Command,
        reply: Reply,
        now: HybridTime,
        is_open: impl Fn(JobId) -> bool,
    ) {
        let (name, at_ms) = ((user.to_owned(), key.to_owned()), now.millis());
        let job = match (command, &reply) {
            (Command::JobNew { .. }, Reply::Created(id)) => Some(JobId(*id)),
            _ => None,
        };
        if let Some(before) = self.kept.insert(name.clone(), Kept { at_ms, command: digest(command), reply, job }) {
            self.unindex(before.at_ms, &name);
        }
        self.index(at_ms, user, key);
        let mut spared = 0;
        while self.kept.len() > KEYS_MAX {
            // Nobody's are forgotten for somebody else's many.
            let Some((user, keys)) = self.of_users.iter().max_by_key(|(_, keys)| keys.len()) else { return };
            let Some((at_ms, key)) = keys.get_min().cloned() else { return };
            let name = (user.clone(), key);
            self.unindex(at_ms, &name);
            match self.kept.get_mut(&name) {
                Some(kept) if spared < SPARED_MAX && kept.job.is_some_and(&is_open) => {
                    (spared, kept.at_ms) = (spared + 1, now.millis());
                    self.index(now.millis(), &name.0, &name.1);
                }
                _ => drop(self.kept.remove(&name)),
            }
        }
    }

    fn index(&mut self, at_ms: u64, user: &str, key: &str) {
        self.by_age.insert((at_ms, (user.to_owned(), key.to_owned())));
        self.of_users.entry(user.to_owned()).or_default().insert((at_ms, key.to_owned()));
    }

    fn unindex(&mut self, at_ms: u64, name: &Name) {
        self.by_age.remove(&(at_ms, name.clone()));
        if let Some(keys) = self.of_users.get_mut(&name.0) {
            keys.remove(&(at_ms, name.1.clone()));
            if keys.is_empty() {
                self.of_users.remove(&name.0);
            }
        }
    }

    /// Forgets what is too old. `is_open`: has this job not ended? Its key is kept for another day.
    pub(super) fn forget(&mut self, now: HybridTime, is_open: impl Fn(JobId) -> bool) {
        let old = |at_ms: u64| at_ms.saturating_add(KEPT_MS) <= now.millis();
        while let Some((at_ms, name)) = self.by_age.get_min().filter(|(at, _)| old(*at)).cloned() {
            self.unindex(at_ms, &name);
            match self.kept.get_mut(&name) {
                Some(kept) if kept.job.is_some_and(&is_open) => {
                    kept.at_ms = now.millis();
                    self.index(now.millis(), &name.0, &name.1);
                }
                _ => drop(self.kept.remove(&name)),
            }
        }
    }

    pub(super) fn check(&self) -> Result<(), String> {
        let mut by_age: Vec<_> = self.kept.iter().map(|(name, kept)| (kept.at_ms, name)).collect();
        by_age.sort_unstable();
        let mut of_users: Vec<_> = by_age.iter().map(|(at_ms, (user, key))| (user, *at_ms, key)).collect();
        of_users.sort_unstable();
        let users =
            self.of_users.iter().flat_map(|(user, keys)| keys.iter().map(move |(at_ms, key)| (user, *at_ms, key)));
        if self.by_age.iter().map(|(at_ms, name)| (*at_ms, name)).eq(by_age) && users.eq(of_users) {
            Ok(())
        } else {
            Err("the index of keys does not match".to_owned())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn that_of_a_job_that_has_not_ended_outlives_many() {
        let mut keys = Keys::default();
        let job = Command::JobNew { ask: Box::new(crate::engine::state::JobSpec::default().into()), key: None };
        keys.keep(("ann", "nightly"), &job, Reply::Created(7), HybridTime::from_millis(1), |_| true);
        for n in 0..KEYS_MAX + 10 {
            let now = HybridTime::from_millis(n as u64 + 2);
            keys.keep(("ann", &n.to_string()), &Command::NodeDown, Reply::Done, now, |_| true);
        }
        assert_eq!(keys.answer("ann", "nightly", &job), Ok(Some(Reply::Created(7))));
        assert_eq!((keys.kept.len(), keys.check()), (KEYS_MAX, Ok(())));
    }

    #[test]
    fn they_are_bounded_and_nobody_loses_theirs_for_somebody_elses_many() {
        let mut keys = Keys::default();
        let key = |n: usize| format!("{n:06}");
        let keep = |keys: &mut Keys, user: &str, n: usize| {
            let now = HybridTime::from_millis(n as u64);
            keys.keep((user, &key(n)), &Command::NodeDown, Reply::Done, now, |_| false);
        };
        keep(&mut keys, "bob", 0);
        (1..=KEYS_MAX).for_each(|n| keep(&mut keys, "ann", n));
        assert_eq!(keys.kept.len(), KEYS_MAX);
        assert_eq!(keys.answer("bob", &key(0), &Command::NodeDown), Ok(Some(Reply::Done)), "the oldest of all");
        assert_eq!(keys.answer("ann", &key(1), &Command::NodeDown), Ok(None));
        assert_eq!(keys.answer("ann", &key(2), &Command::NodeDown), Ok(Some(Reply::Done)));
        assert_eq!(keys.check(), Ok(()));
        keys.forget(HybridTime::from_millis(KEPT_MS + 99_000), |_| false);
        assert_eq!(keys.kept.len(), 1_000, "those of the last second");
        assert_eq!(keys.check(), Ok(()));
    }
}
