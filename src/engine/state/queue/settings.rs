//! Queue settings, and their syntax in `jobs/queues/NAME/ctl`.

use crate::Isolation;
use blixard_text::attrs::{Attr, check_no_duplicates, shown};
use blixard_text::{Refusal, unknown};
use serde::{Deserialize, Serialize};
use std::fmt;
use std::ops::RangeInclusive;

/// The allowed values of `running-max=` and `per-user-max=`.
pub const RUNNING_RANGE: RangeInclusive<u64> = 1..=1_000_000;
/// The allowed values of `per-second=`.
pub const PER_SECOND_RANGE: RangeInclusive<u64> = 1..=10_000;
/// The allowed values of `weight=`.
pub const WEIGHT_RANGE: RangeInclusive<u64> = 1..=1_000;
/// The allowed values of `waiting-max=`.
pub const WAITING_RANGE: RangeInclusive<u64> = 1..=1_000_000;
pub const WAITING_MAX_DEFAULT: u64 = 100_000;

/// The value that removes a limit.
const NO_LIMIT: &str = "none";
/// The attributes that `set` accepts.
pub const SETTABLE: &[&str] =
    &["running-max", "per-user-max", "per-second", "weight", "waiting-max", "allow-isolation"];

/// A set of isolation levels.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct IsolationSet(u8);

impl IsolationSet {
    fn bit(level: Isolation) -> u8 {
        1 << Isolation::ALL.iter().position(|known| *known == level).unwrap_or_default()
    }

    fn has(self, level: Isolation) -> bool {
        self.0 & IsolationSet::bit(level) != 0
    }

    fn parse(text: &str) -> Result<IsolationSet, Refusal> {
        let levels = text.split(',').map(str::parse::<Isolation>);
        levels.map(|level| level.map(IsolationSet::bit)).try_fold(0, |all, bit| Ok(all | bit?)).map(IsolationSet)
    }
}

/// A comma-separated list.
impl fmt::Display for IsolationSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut separator = "";
        for level in Isolation::ALL.iter().filter(|level| self.has(**level)) {
            write!(f, "{separator}{level}")?;
            separator = ",";
        }
        Ok(())
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct QueueSettings {
    /// The most concurrent jobs, within [`RUNNING_RANGE`]; None means no limit.
    pub running_max: Option<u64>,
    /// The most concurrent jobs of one user, within [`RUNNING_RANGE`]; None means no limit.
    pub per_user_max: Option<u64>,
    /// The rate and burst size of job starts, within [`PER_SECOND_RANGE`]; None means no limit.
    pub per_second: Option<u64>,
    /// Its share of job starts relative to other queues with waiting jobs, within [`WEIGHT_RANGE`].
    pub weight: u64,
    /// The most waiting jobs, within [`WAITING_RANGE`].
    pub waiting_max: u64,
    /// The isolation levels that its jobs may use; None allows all.
    pub allowed: Option<IsolationSet>,
    /// A paused queue starts no jobs.
    pub paused: bool,
}

impl Default for QueueSettings {
    fn default() -> QueueSettings {
        QueueSettings {
            running_max: None,
            per_user_max: None,
            per_second: None,
            weight: 1,
            waiting_max: WAITING_MAX_DEFAULT,
            allowed: None,
            paused: false,
        }
    }
}

/// Changes to [`QueueSettings`] made by `set`. An outer None keeps a value; an inner None removes a limit.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct QueueChanges {
    #[serde(with = "crate::support::nested_option")]
    pub running_max: Option<Option<u64>>,
    #[serde(with = "crate::support::nested_option")]
    pub per_user_max: Option<Option<u64>>,
    #[serde(with = "crate::support::nested_option")]
    pub per_second: Option<Option<u64>>,
    pub weight: Option<u64>,
    pub waiting_max: Option<u64>,
    #[serde(with = "crate::support::nested_option")]
    pub allowed: Option<Option<IsolationSet>>,
}

/// The ctl verbs of a queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum QueueVerb {
    /// `set running-max=10 ...`
    Set(QueueChanges),
    Pause,
    Resume,
    /// Cancels the waiting jobs.
    Purge,
    /// Retries the dead-letter jobs.
    Retry,
    Delete,
}

impl QueueChanges {
    /// Parses the attributes of `set` (EINVAL).
    pub fn parse(attrs: &[Attr]) -> Result<QueueChanges, Refusal> {
        check_no_duplicates(attrs)?;
        let mut changes = QueueChanges::default();
        for attr in attrs {
            let key = attr.key.as_str();
            if !SETTABLE.contains(&key) || attr.secret {
                return Err(unknown("attribute of set", key, SETTABLE));
            }
            let example = if key == "allow-isolation" { "vm" } else { "10" };
            let missing =
                || Refusal::invalid(format!("invalid attribute '{key}': a value is missing, as in {key}={example}"));
            let text = attr.value.as_deref().ok_or_else(missing)?;
            match key {
                "running-max" => changes.running_max = Some(limit(key, text, RUNNING_RANGE)?),
                "per-user-max" => changes.per_user_max = Some(limit(key, text, RUNNING_RANGE)?),
                "per-second" => changes.per_second = Some(limit(key, text, PER_SECOND_RANGE)?),
                "allow-isolation" if text == NO_LIMIT => changes.allowed = Some(None),
                "allow-isolation" => changes.allowed = Some(Some(IsolationSet::parse(text)?)),
                "weight" => changes.weight = Some(number(key, text, WEIGHT_RANGE)?),
                _waiting_max => changes.waiting_max = Some(number(key, text, WAITING_RANGE)?),
            }
        }
        if changes == QueueChanges::default() {
            return Err(Refusal::invalid(format!(
                "invalid set: no attribute was given; expected one or more of {}",
                SETTABLE.join(", ")
            )));
        }
        Ok(changes)
    }
}

/// The changes that give any queue these settings.
impl From<QueueSettings> for QueueChanges {
    fn from(settings: QueueSettings) -> QueueChanges {
        QueueChanges {
            running_max: Some(settings.running_max),
            per_user_max: Some(settings.per_user_max),
            per_second: Some(settings.per_second),
            weight: Some(settings.weight),
            waiting_max: Some(settings.waiting_max),
            allowed: Some(settings.allowed),
        }
    }
}

fn limit(key: &str, text: &str, range: RangeInclusive<u64>) -> Result<Option<u64>, Refusal> {
    if text == NO_LIMIT {
        return Ok(None);
    }
    let or_none = |r: Refusal| Refusal::invalid(format!("{}, or {NO_LIMIT}", r.message));
    number(key, text, range).map(Some).map_err(or_none)
}

fn number(key: &str, text: &str, range: RangeInclusive<u64>) -> Result<u64, Refusal> {
    let digits = !text.is_empty() && text.bytes().all(|b| b.is_ascii_digit());
    let number = digits.then(|| text.parse().ok()).flatten().filter(|number| range.contains(number));
    let (min, max) = (range.start(), range.end());
    number.ok_or_else(|| Refusal::invalid(format!("invalid {key}={}: it must be between {min} and {max}", shown(text))))
}

impl QueueSettings {
    /// Fails with EACCES if the queue does not allow this isolation level.
    pub fn check_isolation(&self, queue: &str, level: Isolation) -> Result<(), Refusal> {
        match self.allowed.filter(|allowed| !allowed.has(level)) {
            Some(allowed) => Err(Refusal::denied(format!(
                "no permission for isolation={level} in queue '{queue}': it has allow-isolation={allowed}"
            ))),
            None => Ok(()),
        }
    }

    /// Returns a copy with the changes applied.
    #[must_use]
    pub fn with_changes(&self, changes: &QueueChanges) -> QueueSettings {
        QueueSettings {
            running_max: changes.running_max.unwrap_or(self.running_max),
            per_user_max: changes.per_user_max.unwrap_or(self.per_user_max),
            per_second: changes.per_second.unwrap_or(self.per_second),
            weight: changes.weight.unwrap_or(self.weight),
            waiting_max: changes.waiting_max.unwrap_or(self.waiting_max),
            allowed: changes.allowed.unwrap_or(self.allowed),
            paused: self.paused,
        }
    }
}

/// In the syntax of `set`.
impl fmt::Display for QueueChanges {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let limit =
            |limit: Option<Option<u64>>| limit.map(|limit| limit.map_or(NO_LIMIT.to_owned(), |n| n.to_string()));
        let number = |number: Option<u64>| number.map(|number| number.to_string());
        let values = [
            limit(self.running_max),
            limit(self.per_user_max),
            limit(self.per_second),
            number(self.weight),
            number(self.waiting_max),
            self.allowed.map(|allowed| allowed.map_or(NO_LIMIT.to_owned(), |levels| levels.to_string())),
        ];
        let mut given = SETTABLE.iter().zip(values).filter_map(|(key, value)| Some((key, value?)));
        given.try_for_each(|(key, value)| write!(f, " {key}={value}"))
    }
}

/// In the syntax of `ctl`.
impl fmt::Display for QueueVerb {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            QueueVerb::Set(changes) => write!(f, "set{changes}"),
            QueueVerb::Pause => f.write_str("pause"),
            QueueVerb::Resume => f.write_str("resume"),
            QueueVerb::Purge => f.write_str("purge"),
            QueueVerb::Retry => f.write_str("retry"),
            QueueVerb::Delete => f.write_str("delete"),
        }
    }
}
