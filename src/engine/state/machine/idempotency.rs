//! Idempotency keys (`id=KEY`). A repeated command gets the original reply. A key is kept for a day, and for as long as
//! the job that it created is unfinished.

use crate::job::spec::InputMode;
use crate::{CallId, Command, JobId, JobRequest, JobSpec, Reply};
use blixard_text::{Refusal, attrs::shown};
use blixard_util::added;
use blixard_util::clock::HybridTime;
use imbl::{OrdMap, OrdSet};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

/// How long a key is kept, in cluster time: one day.
pub const KEY_RETENTION_MS: u64 = 86_400_000;
/// The most keys kept. Beyond this, the user with the most keys loses their oldest.
pub const KEYS_MAX: usize = 100_000;
/// How many keys of unfinished jobs one eviction may skip.
const EVICTION_SKIPS_MAX: usize = 64;
pub const KEY_BYTES_MAX: usize = 128;

type UserKey = (String, String);

/// The command digest and reply stored for a key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct KeyRecord {
    at_ms: u64,
    command: [u8; 16],
    reply: Reply,
    /// The job that the command created.
    job: Option<JobId>,
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    call: Option<CallId>,
}

/// The idempotency keys of all users.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct IdempotencyKeys {
    #[serde(rename = "kept")]
    records: OrdMap<UserKey, KeyRecord>,
    by_age: OrdSet<(u64, UserKey)>,
    /// Each user's keys, by age.
    #[serde(rename = "of_users")]
    by_user: OrdMap<String, OrdSet<(u64, String)>>,
}

fn digest(command: &Command) -> [u8; 16] {
    let hash: [u8; 32] = match command {
        Command::JobNew { request, key } => {
            let mut request = request.clone();
            if !std::mem::take(&mut request.input_given) {
                request.spec.input = InputMode::None;
            }
            // The node's defaults may change between two submissions.
            if std::mem::take(&mut request.has_default_keep) {
                request.spec.keep_ms = JobSpec::default().keep_ms;
            }
            request.default_timeout_ms = None;
            // A relative time resolves differently on each submission, so hash its text instead.
            if !request.times.is_empty() {
                (request.spec.at_ms, request.spec.deadline_ms, request.spec.schedule) = (None, None, None);
            }
            Sha256::digest(Command::JobNew { request, key: key.clone() }.canonical_bytes())
        }
        command => Sha256::digest(command.canonical_bytes()),
    }
    .into();
    let (first, _) = hash.split_first_chunk::<16>().unwrap_or((&[0; 16], &[]));
    *first
}

/// None unless the command creates a job with `input-id=`.
fn without_input_id(command: &Command) -> Option<Command> {
    let Command::JobNew { request, key } = command else { return None };
    request.input_id.as_ref()?;
    let request = Box::new(JobRequest { input_id: None, ..JobRequest::clone(request) });
    Some(Command::JobNew { request, key: key.clone() })
}

impl IdempotencyKeys {
    /// The stored reply for this key, if any.
    ///
    /// # Errors
    /// EINVAL if the key is malformed; EEXIST if it was used for a different command.
    pub(crate) fn lookup(&self, user: &str, key: &str, command: &Command) -> Result<Option<Reply>, Refusal> {
        if key.is_empty() || key.len() > KEY_BYTES_MAX || key.chars().any(char::is_control) {
            return Err(Refusal::invalid(format!(
                "invalid id='{}': a key must be 1 to {KEY_BYTES_MAX} bytes long, without control characters",
                shown(key)
            )));
        }
        let Some(record) = self.records.get(&(user.to_owned(), key.to_owned())) else { return Ok(None) };
        if record.command == digest(command) {
            return Ok(Some(record.reply.clone()));
        }
        let difference = match without_input_id(command) {
            // The first submission did not identify its input, as before an upgrade.
            Some(plain) if record.command == digest(&plain) => return Ok(Some(record.reply.clone())),
            Some(_) => "command or input",
            None => "command",
        };
        Err(Refusal::exists(format!("the key id='{}' exists already for a different {difference}", shown(key))))
    }

    /// Stores a reply. Above [`KEYS_MAX`], evicts the oldest keys, skipping those of unfinished jobs.
    pub(crate) fn insert(
        &mut self,
        (user, key): (&str, &str),
        command: &Command,
        reply: Reply,
        now: HybridTime,
        is_unfinished: impl Fn(JobId) -> bool,
    ) {
        let (name, at_ms) = ((user.to_owned(), key.to_owned()), now.millis());
        let job = match (command, &reply) {
            (Command::JobNew { .. }, Reply::Created(id)) => Some(JobId(*id)),
            _ => None,
        };
        if let Some(before) =
            self.records.insert(name.clone(), KeyRecord { at_ms, command: digest(command), reply, job, call: None })
        {
            self.unindex(before.at_ms, &name);
        }
        self.index(at_ms, user, key);
        let mut skipped = 0;
        while self.records.len() > KEYS_MAX {
            // Evict from the heaviest user, so that one user cannot displace the keys of others.
            let Some((user, keys)) = self.by_user.iter().max_by_key(|(_, keys)| keys.len()) else { return };
            let Some((at_ms, key)) = keys.get_min().cloned() else { return };
            let name = (user.clone(), key);
            self.unindex(at_ms, &name);
            match self.records.get_mut(&name) {
                Some(record) if skipped < EVICTION_SKIPS_MAX && record.job.is_some_and(&is_unfinished) => {
                    (skipped, record.at_ms) = (skipped + 1, now.millis());
                    self.index(now.millis(), &name.0, &name.1);
                }
                _ => drop(self.records.remove(&name)),
            }
        }
    }

    /// The call that first used the key.
    pub(crate) fn call(&self, user: &str, key: &str) -> Option<CallId> {
        self.records.get(&(user.to_owned(), key.to_owned()))?.call
    }

    pub(crate) fn set_call(&mut self, user: &str, key: &str, call: CallId) {
        if let Some(record) = self.records.get_mut(&(user.to_owned(), key.to_owned())) {
            record.call = Some(call);
        }
    }

    fn index(&mut self, at_ms: u64, user: &str, key: &str) {
        self.by_age.insert((at_ms, (user.to_owned(), key.to_owned())));
        self.by_user.entry(user.to_owned()).or_default().insert((at_ms, key.to_owned()));
    }

    fn unindex(&mut self, at_ms: u64, name: &UserKey) {
        self.by_age.remove(&(at_ms, name.clone()));
        if let Some(keys) = self.by_user.get_mut(&name.0) {
            keys.remove(&(at_ms, name.1.clone()));
            if keys.is_empty() {
                self.by_user.remove(&name.0);
            }
        }
    }

    /// Removes expired keys. The key of an unfinished job is renewed for another day.
    pub(crate) fn expire(&mut self, now: HybridTime, is_unfinished: impl Fn(JobId) -> bool) {
        let is_expired = |at_ms: u64| at_ms.saturating_add(KEY_RETENTION_MS) <= now.millis();
        while let Some((at_ms, name)) = self.by_age.get_min().filter(|(at, _)| is_expired(*at)).cloned() {
            self.unindex(at_ms, &name);
            match self.records.get_mut(&name) {
                Some(record) if record.job.is_some_and(&is_unfinished) => {
                    record.at_ms = now.millis();
                    self.index(now.millis(), &name.0, &name.1);
                }
                _ => drop(self.records.remove(&name)),
            }
        }
    }

    pub(crate) fn check(&self) -> Result<(), String> {
        let mut by_age: Vec<_> = self.records.iter().map(|(name, record)| (record.at_ms, name)).collect();
        by_age.sort_unstable();
        let mut by_user: Vec<_> = by_age.iter().map(|(at_ms, (user, key))| (user, *at_ms, key)).collect();
        by_user.sort_unstable();
        let users =
            self.by_user.iter().flat_map(|(user, keys)| keys.iter().map(move |(at_ms, key)| (user, *at_ms, key)));
        if self.by_age.iter().map(|(at_ms, name)| (*at_ms, name)).eq(by_age) && users.eq(by_user) {
            Ok(())
        } else {
            Err("the idempotency key indexes do not match the keys".to_owned())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_of_an_unfinished_job_survives_eviction() {
        let mut keys = IdempotencyKeys::default();
        let job = Command::JobNew { request: Box::new(crate::JobSpec::default().into()), key: None };
        keys.insert(("ann", "nightly"), &job, Reply::Created(7), HybridTime::from_millis(1), |_| true);
        for n in 0..KEYS_MAX + 10 {
            let now = HybridTime::from_millis(n as u64 + 2);
            keys.insert(("ann", &n.to_string()), &Command::NodeDown, Reply::Done, now, |_| true);
        }
        assert_eq!(keys.lookup("ann", "nightly", &job), Ok(Some(Reply::Created(7))));
        assert_eq!((keys.records.len(), keys.check()), (KEYS_MAX, Ok(())));
    }

    #[test]
    fn eviction_takes_keys_from_the_heaviest_user() {
        let mut keys = IdempotencyKeys::default();
        let key = |n: usize| format!("{n:06}");
        let insert = |keys: &mut IdempotencyKeys, user: &str, n: usize| {
            let now = HybridTime::from_millis(n as u64);
            keys.insert((user, &key(n)), &Command::NodeDown, Reply::Done, now, |_| false);
        };
        insert(&mut keys, "bob", 0);
        (1..=KEYS_MAX).for_each(|n| insert(&mut keys, "ann", n));
        assert_eq!(keys.records.len(), KEYS_MAX);
        assert_eq!(
            keys.lookup("bob", &key(0), &Command::NodeDown),
            Ok(Some(Reply::Done)),
            "bob keeps the oldest key of all"
        );
        assert_eq!(keys.lookup("ann", &key(1), &Command::NodeDown), Ok(None));
        assert_eq!(keys.lookup("ann", &key(2), &Command::NodeDown), Ok(Some(Reply::Done)));
        assert_eq!(keys.check(), Ok(()));
        keys.expire(HybridTime::from_millis(KEY_RETENTION_MS + 99_000), |_| false);
        assert_eq!(keys.records.len(), 1_000, "only the keys of the last second remain");
        assert_eq!(keys.check(), Ok(()));
    }
}
