//! The routing rules of jobs (`jobs/routes`): which queue, which isolation, which nodes a job gets, or why it is refused.
//!
//! One rule a line, the first whose conditions all hold is the one. The text is kept as it was written, comments too:
//! what is read is what was written. A rule is called by the number of its line, so `sed -n 3p jobs/routes` shows rule 3.
//!
//! `rule.rs` has what a rule is and does, `rule_text.rs` how it is written. Pure; imported by whoever makes jobs and by
//! the tree.

pub mod rule;
mod syntax;

use crate::text::attrs::{TEXT_BYTES_MAX, quote};
use crate::text::kv::KeyValues;
use crate::text::{Code, Refusal, duration, size};
use rule::{Isolation, RoutingRule, RuleLimits};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// The most rules: a job that is made looks at each of them at worst.
pub const RULES_MAX: usize = 1_000;
/// The longest line of the rules, in bytes.
pub const RULE_BYTES_MAX: usize = 4 * 1024;
/// The longest text of rules, in bytes: what is read can be written again in one write.
pub const ROUTES_BYTES_MAX: usize = TEXT_BYTES_MAX;
/// The queue of a job that nobody gave another one.
pub const DEFAULT_QUEUE: &str = "default";

/// All rules. A clone costs nothing.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Routes {
    version: u64,
    text: Arc<str>,
    rules: Arc<[NumberedRule]>,
}

/// A rule, and where it stands in the text.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct NumberedRule {
    /// The number of its line, from 1.
    line: u32,
    rule: RoutingRule,
}

/// What is asked for a job. None: the job says nothing about it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RouteQuery {
    /// Whose job it is.
    pub user: String,
    /// The queue that it asks for.
    pub queue: Option<String>,
    /// What it is labelled with.
    pub labels: Vec<String>,
    /// The image that it asks for.
    pub image: Option<String>,
    /// Virtual CPUs.
    pub cpus: Option<u32>,
    /// Memory in bytes.
    pub memory_bytes: Option<u64>,
    /// Disk in bytes.
    pub disk_bytes: Option<u64>,
    /// The isolation that it asks for.
    pub isolation: Option<Isolation>,
    /// How many of an array; None is 1.
    pub count: Option<u32>,
    /// How long it may run, in milliseconds.
    pub timeout_ms: Option<u64>,
}

/// What a job gets.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Route {
    /// The rule that says so; None: none matched.
    pub rule: Option<MatchedRule>,
    /// Its queue.
    pub queue: String,
    /// Its isolation.
    pub isolation: Isolation,
    /// The adapter that executes it; None: one that can.
    pub adapter: Option<String>,
    /// The nodes that will do, by name; none: all.
    pub nodes: Vec<String>,
    /// Labels that its node must have, all of them.
    pub node_labels: Vec<String>,
    /// Its image: its own, else the rule's default.
    pub image: Option<String>,
    /// Virtual CPUs: its own, else the rule's default.
    pub cpus: Option<u32>,
    /// Memory in bytes: its own, else the rule's default.
    pub memory_bytes: Option<u64>,
    /// Disk in bytes: its own, else the rule's default.
    pub disk_bytes: Option<u64>,
    /// How long it may run, in milliseconds: its own, else the rule's default, else the rule's limit.
    pub timeout_ms: Option<u64>,
    /// The rule's limits, for what is still None: see [`Route::cpus_or`] and its like.
    pub limits: RuleLimits,
}

/// The rule that matched.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MatchedRule {
    /// The number of its line, from 1.
    pub line: u32,
    /// The line.
    pub text: String,
}

/// Where a job goes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RoutingDecision {
    /// There.
    Accepted(Box<Route>),
    /// Nowhere.
    Rejected {
        /// The rule that says so.
        rule: MatchedRule,
        /// Why, for whoever wanted the job.
        message: String,
    },
}

impl RoutingDecision {
    /// The route, or the refusal that the job's writer gets.
    ///
    /// # Errors
    /// EACCES with the rule's number and its sentence.
    pub fn into_result(self) -> Result<Route, Refusal> {
        match self {
            RoutingDecision::Accepted(route) => Ok(*route),
            RoutingDecision::Rejected { rule, message } => {
                Err(Refusal::denied(format!("permission denied by line {} of jobs/routes: {message}", rule.line)))
            }
        }
    }
}

impl Route {
    /// Virtual CPUs, where `built_in` is what a job has that says nothing; never over the rule's limit.
    pub fn cpus_or(&self, built_in: u32) -> u32 {
        self.cpus.unwrap_or_else(|| built_in.min(self.limits.cpus.unwrap_or(u32::MAX)))
    }

    /// Memory in bytes, likewise.
    pub fn memory_bytes_or(&self, built_in: u64) -> u64 {
        self.memory_bytes.unwrap_or_else(|| built_in.min(self.limits.memory_bytes.unwrap_or(u64::MAX)))
    }

    /// Disk in bytes, likewise.
    pub fn disk_bytes_or(&self, built_in: u64) -> u64 {
        self.disk_bytes.unwrap_or_else(|| built_in.min(self.limits.disk_bytes.unwrap_or(u64::MAX)))
    }

    fn lines(&self, text: KeyValues) -> KeyValues {
        let list = |items: &[String]| Some(items.join(",")).filter(|list| !list.is_empty());
        text.line("queue", &self.queue)
            .line("isolation", self.isolation)
            .optional_line("adapter", self.adapter.as_deref())
            .optional_line("nodes", list(&self.nodes))
            .optional_line("node-labels", list(&self.node_labels))
            .optional_line("image", self.image.as_deref())
            .optional_line("cpus", self.cpus)
            .optional_line("memory", self.memory_bytes.map(size::print))
            .optional_line("disk", self.disk_bytes.map(size::print))
            .optional_line("timeout", self.timeout_ms.map(duration::print))
            .optional_line("limits", Some(self.limits.to_string()).filter(|limits| !limits.is_empty()))
    }
}

impl Routes {
    /// Counts the changes of the text; 0: it was never written.
    pub fn version(&self) -> u64 {
        self.version
    }

    /// The text, as it was written.
    pub fn text(&self) -> &str {
        &self.text
    }

    /// How many rules there are.
    pub fn len(&self) -> usize {
        self.rules.len()
    }

    /// Is there none?
    pub fn is_empty(&self) -> bool {
        self.rules.is_empty()
    }

    /// These rules, and no others: what `>` does. The same text is the same version.
    ///
    /// # Errors
    /// EINVAL: the number of the first bad line, what is wrong with it and what would be right; EMSGSIZE, ENOSPC: beyond
    /// [`ROUTES_BYTES_MAX`], [`RULES_MAX`].
    pub fn replaced(&self, text: &str) -> Result<Routes, Refusal> {
        check_bytes(text.len())?;
        self.changed(text.to_owned(), parse_rules(text, 0)?)
    }

    /// These rules behind those that are there: what `>>` does. Nothing written is the same version.
    ///
    /// # Errors
    /// As [`Routes::replaced`]; lines are counted from the first of `text`.
    pub fn appended(&self, text: &str) -> Result<Routes, Refusal> {
        let separator = if self.text.is_empty() || self.text.ends_with('\n') || text.is_empty() { "" } else { "\n" };
        let before = [&*self.text, separator].concat();
        check_bytes(before.len().saturating_add(text.len()))?;
        let first = before.bytes().filter(|b| *b == b'\n').count();
        let rules = [self.rules.to_vec(), parse_rules(text, first)?].concat();
        self.changed([&before, text].concat(), rules)
    }

    fn changed(&self, text: String, rules: Vec<NumberedRule>) -> Result<Routes, Refusal> {
        if rules.len() > RULES_MAX {
            let message = format!("no capacity: {} rules together, and {RULES_MAX} are the most", rules.len());
            return Err(Refusal::no_space(message));
        }
        let version = if *text == *self.text { self.version } else { self.version.saturating_add(1) };
        Ok(Routes { version, text: text.into(), rules: rules.into() })
    }

    /// Where this job goes. It costs at most a look at each rule.
    pub fn route(&self, query: &RouteQuery) -> RoutingDecision {
        match self.rules.iter().find(|numbered| numbered.rule.matches(query)) {
            None => RoutingRule::fallback().decide(query, None),
            Some(numbered) => numbered.rule.decide(query, Some(self.matched(numbered))),
        }
    }

    /// Where this job would go, and why, in `key value` lines: the rule and what it gives, then of each rule before it the
    /// first condition that does not hold.
    pub fn explain(&self, query: &RouteQuery) -> String {
        let text = KeyValues::new().line("asked", query);
        let text = match self.route(query) {
            RoutingDecision::Accepted(route) => match &route.rule {
                Some(rule) => route.lines(text.line("rule", rule.line).line("text", &rule.text)),
                None => route.lines(text.line("rule", "none")),
            },
            RoutingDecision::Rejected { rule, message } => {
                text.line("rule", rule.line).line("text", rule.text).line("rejected", message)
            }
        };
        let skipped = self
            .rules
            .iter()
            .map_while(|numbered| Some((numbered.line, numbered.rule.first_failing_condition(query)?)));
        skipped
            .fold(text, |text, (line, condition)| text.line("passed-over", format_args!("{line} {condition}")))
            .print()
    }

    fn matched(&self, numbered: &NumberedRule) -> MatchedRule {
        let line = self.text.split('\n').nth(numbered.line.saturating_sub(1) as usize);
        MatchedRule { line: numbered.line, text: line.unwrap_or_default().trim().to_owned() }
    }
}

fn check_bytes(bytes: usize) -> Result<(), Refusal> {
    if bytes <= ROUTES_BYTES_MAX {
        return Ok(());
    }
    let message = format!("the rules are too long: {bytes} bytes together, and {ROUTES_BYTES_MAX} are the most");
    Err(Refusal::new(Code::TooLong, message))
}

/// The rules of a text whose first line has `before` lines before it.
fn parse_rules(text: &str, before: usize) -> Result<Vec<NumberedRule>, Refusal> {
    let mut rules = Vec::new();
    for (index, line) in text.split('\n').enumerate() {
        let line = line.strip_suffix('\r').unwrap_or(line);
        let with_line_number = |r: Refusal| Refusal::new(r.code, format!("line {}, {}", index + 1, r.message));
        if let Some(rule) = syntax::parse(line).map_err(with_line_number)? {
            // No text has as many lines: a longer one is refused.
            let line = u32::try_from(before + index + 1).unwrap_or(u32::MAX);
            rules.push(NumberedRule { line, rule });
        }
    }
    Ok(rules)
}

/// The question as it might have been written into `jobs/new`, and who asks.
impl std::fmt::Display for RouteQuery {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "user={}", quote(&self.user))?;
        let attributes = [
            ("queue", self.queue.clone()),
            ("labels", Some(self.labels.join(",")).filter(|labels| !labels.is_empty())),
            ("image", self.image.clone()),
            ("cpus", self.cpus.map(|cpus| cpus.to_string())),
            ("memory", self.memory_bytes.map(size::print)),
            ("disk", self.disk_bytes.map(size::print)),
            ("isolation", self.isolation.map(|isolation| isolation.to_string())),
            ("count", self.count.map(|count| count.to_string())),
            ("timeout", self.timeout_ms.map(duration::print)),
        ];
        attributes
            .iter()
            .filter_map(|(key, value)| Some((key, value.as_ref()?)))
            .try_for_each(|(key, value)| write!(f, " {key}={}", quote(value)))
    }
}
