//! One routing rule: the conditions that must all hold, and what then becomes of the job.
//!
//! A condition looks at what the job says, and not at what it would get: `memory>=4G` does not hold for a job that says
//! nothing of memory. `memory=` (nothing behind it) holds for that one alone.

use super::{DEFAULT_QUEUE, Matched, Question, Route, Routed};
use crate::engine::state::keyword_enum::words;
use crate::text::attrs::quote;
use crate::text::{duration, size};
use serde::{Deserialize, Serialize};
use std::fmt;

words!(
    /// `isolation=`: what a job is apart in from the host and from other jobs.
    Isolation: "isolation" {
        /// A microVM of its own, made for each attempt.
        Vm = "vm",
        /// A warm microVM out of a pool, used once and thrown away.
        Pool = "pool",
        /// A VM that lives long, and that jobs share.
        Shared = "shared",
        /// A process of the host, in namespaces and a cgroup of its own.
        Process = "process",
    }
);

words!(
    /// What a condition compares as words.
    Word: "condition" {
        /// Whose job it is.
        User = "user",
        /// The queue that it asks for.
        Queue = "queue",
        /// The image that it asks for.
        Image = "image",
        /// The isolation that it asks for.
        Isolation = "isolation",
    }
);

words!(
    /// What a condition compares as a number.
    Number: "condition" {
        /// Virtual CPUs.
        Cpus = "cpus",
        /// Bytes of memory.
        Memory = "memory",
        /// Bytes of disk.
        Disk = "disk",
        /// How many of an array.
        Count = "count",
        /// Milliseconds that it may run.
        Timeout = "timeout",
    }
);

/// What is compared with a number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Comparison {
    /// `memory=`: the job says nothing of it.
    Unsaid,
    /// `memory=4G`.
    Exactly(u64),
    /// `memory>=4G`.
    AtLeast(u64),
    /// `memory<=4G`.
    AtMost(u64),
}

/// What must hold.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Condition {
    /// `user=ann,b*`: one of the patterns fits; `user!=...`: none does. An empty pattern fits what is not said.
    Word { word: Word, not: bool, patterns: Vec<String> },
    /// `labels=gpu,rack:*`: each pattern fits one of the labels; `labels!=...`: no pattern fits any. `labels=`: it has none.
    Labels { not: bool, patterns: Vec<String> },
    /// `memory>=4G`.
    Number { number: Number, comparison: Comparison },
}

/// What a job gets where neither it nor an action says anything.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Defaults {
    pub(crate) queue: Option<String>,
    pub(crate) image: Option<String>,
    pub(crate) isolation: Option<Isolation>,
    pub(crate) cpus: Option<u32>,
    pub(crate) memory_bytes: Option<u64>,
    pub(crate) disk_bytes: Option<u64>,
    pub(crate) timeout_ms: Option<u64>,
}

/// What is the most that a job may ask for.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Limits {
    /// Virtual CPUs.
    pub cpus: Option<u32>,
    /// Memory in bytes.
    pub memory_bytes: Option<u64>,
    /// Disk in bytes.
    pub disk_bytes: Option<u64>,
    /// How long it may run, in milliseconds.
    pub timeout_ms: Option<u64>,
    /// How many of an array.
    pub count: Option<u32>,
}

/// What becomes of the job.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Actions {
    pub(crate) queue: Option<String>,
    pub(crate) isolation: Option<Isolation>,
    pub(crate) adapter: Option<String>,
    pub(crate) nodes: Vec<String>,
    pub(crate) node_labels: Vec<String>,
    pub(crate) defaults: Defaults,
    pub(crate) limits: Limits,
    /// None: all of them.
    pub(crate) allowed: Vec<Isolation>,
    /// It is refused with this sentence, and nothing else is said.
    pub(super) reject: Option<String>,
}

/// One line of the rules.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Rule {
    pub(crate) conditions: Vec<Condition>,
    pub(super) actions: Actions,
}

impl Rule {
    /// What holds where no rule does.
    pub(super) fn no_rule() -> Rule {
        Rule::default()
    }

    /// Do all of its conditions hold?
    pub(crate) fn holds(&self, question: &Question) -> bool {
        self.conditions.iter().all(|condition| condition.holds(question))
    }

    /// The first of its conditions that does not hold.
    pub(crate) fn fails(&self, question: &Question) -> Option<&Condition> {
        self.conditions.iter().find(|condition| !condition.holds(question))
    }

    /// What becomes of a job for which it holds.
    pub(crate) fn routed(&self, question: &Question, rule: Option<Matched>) -> Routed {
        let route = self.route(question, rule);
        match (self.objection(&route, question), route.rule.clone()) {
            (Some(sentence), Some(rule)) => Routed::Rejected { rule, sentence },
            // Where no rule is there is nothing to object to.
            _ => Routed::To(Box::new(route)),
        }
    }

    fn route(&self, question: &Question, rule: Option<Matched>) -> Route {
        let actions = &self.actions;
        let Actions { defaults, limits, .. } = actions;
        let image = question.image.as_ref().or(defaults.image.as_ref()).cloned();
        let usual = if image.is_some() { Isolation::Vm } else { Isolation::Process };
        let isolation = actions.isolation.or(question.isolation).or(defaults.isolation).unwrap_or(usual);
        let queue = actions.queue.as_ref().or(question.queue.as_ref()).or(defaults.queue.as_ref());
        Route {
            rule,
            queue: queue.map_or(DEFAULT_QUEUE, String::as_str).to_owned(),
            isolation,
            adapter: actions.adapter.clone(),
            nodes: actions.nodes.clone(),
            node_labels: actions.node_labels.clone(),
            image,
            cpus: question.cpus.or(defaults.cpus),
            memory_bytes: question.memory_bytes.or(defaults.memory_bytes),
            disk_bytes: question.disk_bytes.or(defaults.disk_bytes),
            // What may run for ever is more than any limit: so the limit is what it gets.
            timeout_ms: question.timeout_ms.or(defaults.timeout_ms).or(limits.timeout_ms),
            limits: limits.clone(),
        }
    }

    /// Why the job can't have what it would get, as a sentence.
    fn objection(&self, route: &Route, question: &Question) -> Option<String> {
        let (actions, limits) = (&self.actions, &self.actions.limits);
        if actions.reject.is_some() {
            return actions.reject.clone();
        }
        if !actions.allowed.is_empty() && !actions.allowed.contains(&route.isolation) {
            let (given, allowed) = (route.isolation, list(&actions.allowed));
            return Some(format!("isolation={given} is not among what it allows: allow-isolation={allowed}"));
        }
        let cpus = over("cpus", route.cpus.map(u64::from), limits.cpus.map(u64::from), |n| n.to_string());
        let memory = || over("memory", route.memory_bytes, limits.memory_bytes, size::print);
        let disk = || over("disk", route.disk_bytes, limits.disk_bytes, size::print);
        let timeout = || over("timeout", route.timeout_ms, limits.timeout_ms, duration::print);
        let count = || over("count", question.count.map(u64::from), limits.count.map(u64::from), |n| n.to_string());
        cpus.or_else(memory).or_else(disk).or_else(timeout).or_else(count)
    }
}

fn over(key: &str, given: Option<u64>, most: Option<u64>, print: fn(u64) -> String) -> Option<String> {
    let (given, most) = (given?, most?);
    (given > most).then(|| format!("{key}={} is more than max-{key}={}", print(given), print(most)))
}

/// With commas between them.
pub(crate) fn list(items: &[impl ToString]) -> String {
    items.iter().map(ToString::to_string).collect::<Vec<_>>().join(",")
}

impl Condition {
    fn holds(&self, question: &Question) -> bool {
        match self {
            Condition::Word { word, not, patterns } => {
                let isolation;
                let said = match word {
                    Word::User => Some(question.user.as_str()),
                    Word::Queue => question.queue.as_deref(),
                    Word::Image => question.image.as_deref(),
                    Word::Isolation => {
                        isolation = question.isolation.map(|isolation| isolation.to_string());
                        isolation.as_deref()
                    }
                };
                patterns.iter().any(|pattern| fits_said(pattern, said)) != *not
            }
            Condition::Labels { not: false, patterns } => {
                patterns.iter().all(|pattern| fits_any(pattern, &question.labels))
            }
            Condition::Labels { not: true, patterns } => {
                !patterns.iter().any(|pattern| fits_any(pattern, &question.labels))
            }
            Condition::Number { number, comparison } => comparison.holds(match number {
                Number::Cpus => question.cpus.map(u64::from),
                Number::Memory => question.memory_bytes,
                Number::Disk => question.disk_bytes,
                Number::Count => Some(question.count.map_or(1, u64::from)),
                Number::Timeout => question.timeout_ms,
            }),
        }
    }
}

impl Comparison {
    fn holds(self, said: Option<u64>) -> bool {
        match (self, said) {
            (Comparison::Unsaid, said) => said.is_none(),
            (_, None) => false,
            (Comparison::Exactly(value), Some(said)) => said == value,
            (Comparison::AtLeast(value), Some(said)) => said >= value,
            (Comparison::AtMost(value), Some(said)) => said <= value,
        }
    }
}

fn fits_said(pattern: &str, said: Option<&str>) -> bool {
    said.map_or(pattern.is_empty(), |said| fits(pattern, said))
}

fn fits_any(pattern: &str, labels: &[String]) -> bool {
    if pattern.is_empty() { labels.is_empty() } else { labels.iter().any(|label| fits(pattern, label)) }
}

/// Does the pattern fit the whole text? `*` stands for any letters, or none. Each piece is looked for once, from left to
/// right: the first place where one fits leaves the most for those after it.
pub(crate) fn fits(pattern: &str, text: &str) -> bool {
    let Some((head, rest)) = pattern.split_once('*') else { return pattern == text };
    let Some(mut text) = text.strip_prefix(head) else { return false };
    let (middle, tail) = rest.rsplit_once('*').unwrap_or(("", rest));
    for piece in middle.split('*') {
        match text.split_once(piece) {
            Some((_, after)) => text = after,
            None => return false,
        }
    }
    text.ends_with(tail)
}

impl fmt::Display for Condition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let sign = |not: &bool| if *not { "!" } else { "" };
        match self {
            Condition::Word { word, not, patterns } => {
                write!(f, "{word}{}={}", sign(not), quote_value(&list(patterns)))
            }
            Condition::Labels { not, patterns } => write!(f, "labels{}={}", sign(not), quote_value(&list(patterns))),
            Condition::Number { number, comparison } => {
                let (sign, value) = match comparison {
                    Comparison::Unsaid => return write!(f, "{number}="),
                    Comparison::Exactly(value) => ("", *value),
                    Comparison::AtLeast(value) => (">", *value),
                    Comparison::AtMost(value) => ("<", *value),
                };
                write!(f, "{number}{sign}={}", number.print(value))
            }
        }
    }
}

impl Number {
    fn print(self, value: u64) -> String {
        match self {
            Number::Cpus | Number::Count => value.to_string(),
            Number::Memory | Number::Disk => size::print(value),
            Number::Timeout => duration::print(value),
        }
    }
}

/// As [`quote`], but nothing at all where there is nothing: `image=`.
fn quote_value(value: &str) -> std::borrow::Cow<'_, str> {
    if value.is_empty() { value.into() } else { quote(value) }
}

/// `max-cpus=4 max-memory=8G`.
impl fmt::Display for Limits {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let limits = [
            ("cpus", self.cpus.map(|cpus| cpus.to_string())),
            ("memory", self.memory_bytes.map(size::print)),
            ("disk", self.disk_bytes.map(size::print)),
            ("timeout", self.timeout_ms.map(duration::print)),
            ("count", self.count.map(|count| count.to_string())),
        ];
        let said: Vec<_> = limits.iter().filter_map(|(key, n)| Some(format!("max-{key}={}", n.as_ref()?))).collect();
        f.write_str(&said.join(" "))
    }
}
