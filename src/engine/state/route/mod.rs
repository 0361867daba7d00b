//! The job routing table (`jobs/routes`), which assigns each job a queue, an isolation level and nodes, or rejects it.
//!
//! There is one rule per line, and the first rule whose conditions all hold wins. The text is stored verbatim, comments
//! included, so it reads back as written. Rules are identified by line number: `sed -n 3p jobs/routes` shows rule 3.
//!
//! [`RoutingRule`] evaluates a rule and `syntax` parses one. All of it is pure, and is used both by job creation
//! and by the file tree.

mod apply;
pub mod rule;
mod syntax;

use blixard_text::attrs::{TEXT_BYTES_MAX, quote};
use blixard_text::kv::KeyValues;
use blixard_text::{Code, Refusal, duration, size};
use rule::{Isolation, RoutingRule, RuleCondition, RuleLimits, Seen};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::sync::Arc;

/// Creating a job evaluates every rule.
pub const RULES_MAX: usize = 1_000;
/// The longest line.
pub const RULE_BYTES_MAX: usize = 4 * 1024;
/// The limit on the whole text, so that it can always be written back in one write.
pub const ROUTES_BYTES_MAX: usize = TEXT_BYTES_MAX;
/// The queue of a job for which neither the request nor a rule names one.
pub const DEFAULT_QUEUE: &str = "default";

/// All routing rules. Cheap to clone.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Routes {
    version: u64,
    text: Arc<str>,
    rules: Arc<[NumberedRule]>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct NumberedRule {
    /// The line number, from 1.
    line: u32,
    rule: RoutingRule,
}

/// The attributes of a job request that rules can match. None means that the request does not set the attribute.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RouteQuery {
    /// The job's owner.
    pub user: String,
    pub queue: Option<String>,
    pub labels: Vec<String>,
    pub image: Option<String>,
    pub cpus: Option<u32>,
    pub memory_bytes: Option<u64>,
    pub disk_bytes: Option<u64>,
    pub isolation: Option<Isolation>,
    /// The array size; None counts as 1.
    pub count: Option<u32>,
    pub timeout_ms: Option<u64>,
    /// The timeout if neither the request nor its rule has one.
    pub default_timeout_ms: Option<u64>,
    /// Before rules 29, conditions see only what the request gives.
    pub hides_defaults: bool,
}

/// The outcome of testing every rule.
struct Search<'r> {
    /// The first rule that matches.
    found: Option<&'r NumberedRule>,
    /// The line and the first failing condition of each earlier rule, last line first.
    passed_over: Vec<(u32, &'r RuleCondition)>,
}

/// The result of routing an accepted job.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Route {
    /// The rule that matched, if any.
    pub rule: Option<MatchedRule>,
    pub queue: String,
    pub isolation: Isolation,
    /// The adapter to run it with; None allows any suitable one.
    pub adapter: Option<String>,
    /// The names of the allowed nodes; empty allows all.
    pub nodes: Vec<String>,
    /// Its node must have all of these labels.
    pub node_labels: Vec<String>,
    /// As requested, or else the rule's default.
    pub image: Option<String>,
    /// As requested, or else the rule's default.
    pub cpus: Option<u32>,
    /// As requested, or else the rule's default.
    pub memory_bytes: Option<u64>,
    /// As requested, or else the rule's default.
    pub disk_bytes: Option<u64>,
    /// As requested, or else the rule's default, or else the lower of the request's default and the rule's limit.
    pub timeout_ms: Option<u64>,
    /// The rule's limits, which cap the built-in defaults of fields that are still None; see [`Route::cpus_or`].
    pub limits: RuleLimits,
}

/// The rule that matched.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MatchedRule {
    /// The line number, from 1.
    pub line: u32,
    /// The text of the line.
    pub text: String,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RoutingDecision {
    Accepted(Box<Route>),
    Rejected {
        rule: MatchedRule,
        /// The reason shown to the submitter.
        message: String,
    },
}

impl RoutingDecision {
    /// Converts a rejection to EACCES, with the rule's line number and message.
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
    /// The job's vCPUs. If unset, the `built_in` default capped at the rule's limit.
    pub fn cpus_or(&self, built_in: u32) -> u32 {
        self.cpus.unwrap_or_else(|| built_in.min(self.limits.cpus.unwrap_or(u32::MAX)))
    }

    /// Like [`Route::cpus_or`], for memory.
    pub fn memory_bytes_or(&self, built_in: u64) -> u64 {
        self.memory_bytes.unwrap_or_else(|| built_in.min(self.limits.memory_bytes.unwrap_or(u64::MAX)))
    }

    /// Like [`Route::cpus_or`], for disk space.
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
    /// Incremented whenever the text changes; 0 if it has never been written.
    pub fn version(&self) -> u64 {
        self.version
    }

    /// The text, as written.
    pub fn text(&self) -> &str {
        &self.text
    }

    /// The number of rules.
    pub fn len(&self) -> usize {
        self.rules.len()
    }

    pub fn is_empty(&self) -> bool {
        self.rules.is_empty()
    }

    /// Checks one line, given without its newline.
    ///
    /// # Errors
    /// EINVAL, with the column.
    pub fn check_rule(line: &str) -> Result<(), Refusal> {
        syntax::parse(line).map(drop)
    }

    /// Replaces all rules, as `>` does. Identical text keeps the version.
    ///
    /// # Errors
    /// EINVAL for the first invalid line, with its number; EMSGSIZE beyond [`ROUTES_BYTES_MAX`]; ENOSPC beyond
    /// [`RULES_MAX`].
    pub fn replaced(&self, text: &str) -> Result<Routes, Refusal> {
        check_bytes(text.len())?;
        self.changed(text.to_owned(), parse_rules(text, 0)?)
    }

    /// Appends rules, as `>>` does. Empty text keeps the version.
    ///
    /// # Errors
    /// As for [`Routes::replaced`], with line numbers relative to `text`.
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
            let message = format!("no capacity: there would be {} rules, and the limit is {RULES_MAX}", rules.len());
            return Err(Refusal::no_space(message));
        }
        let version = if *text == *self.text { self.version } else { self.version.saturating_add(1) };
        Ok(Routes { version, text: text.into(), rules: rules.into() })
    }

    pub fn route(&self, query: &RouteQuery) -> RoutingDecision {
        match self.search(query).found {
            None => RoutingRule::fallback().decide(query, None),
            Some(numbered) => numbered.rule.decide(query, Some(self.matched(numbered))),
        }
    }

    /// A rule sees an omitted attribute with the value that the job would get without that rule. Later rules may supply
    /// the value, so the search starts at the last one. `timeout>=1h -> reject` then lets a job pass that gets
    /// `default-timeout=10m` from the next line.
    fn search(&self, given: &RouteQuery) -> Search<'_> {
        let built_in = RoutingRule::fallback().fill(given);
        let mut from_later_rules = built_in.clone();
        let mut search = Search { found: None, passed_over: Vec::new() };
        for numbered in self.rules.iter().rev() {
            let rule = &numbered.rule;
            let mut failing = rule.first_failing_condition(Seen { given, filled: &from_later_rules });
            // A job that this rule accepts does not get those values, so it must match without them too.
            if failing.is_none() && rule.actions.reject.is_none() {
                failing = rule.first_failing_condition(Seen { given, filled: &built_in });
            }
            if let Some(condition) = failing {
                search.passed_over.push((numbered.line, condition));
                continue;
            }
            search.found = Some(numbered);
            search.passed_over.clear();
            from_later_rules = rule.fill(given);
        }
        search
    }

    /// The lines with a condition that a job's built-in defaults decide differently since rules 29.
    pub fn lines_that_see_defaults(&self) -> Vec<u32> {
        let with_image = RouteQuery { image: Some("any".to_owned()), ..RouteQuery::default() };
        let mut lines = BTreeSet::new();
        for given in &[RouteQuery::default(), with_image] {
            let filled = &RoutingRule::fallback().fill(given);
            let (before, now) = (Seen { given, filled: given }, Seen { given, filled });
            let changed = self.rules.iter().filter(|numbered| numbered.rule.tells_apart(before, now));
            lines.extend(changed.map(|numbered| numbered.line));
        }
        lines.into_iter().collect()
    }

    /// Explains a job's route in `key value` lines: the matching rule and its result, then the first failing condition
    /// of each earlier rule.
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
        let skipped = self.search(query).passed_over.into_iter().rev();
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
    let message = format!("the rules are too long: {bytes} bytes exceed the limit of {ROUTES_BYTES_MAX}");
    Err(Refusal::new(Code::TooLong, message))
}

/// Parses rules, numbering the lines as if `before` lines preceded them.
fn parse_rules(text: &str, before: usize) -> Result<Vec<NumberedRule>, Refusal> {
    let mut rules = Vec::new();
    for (index, line) in text.split('\n').enumerate() {
        let line = line.strip_suffix('\r').unwrap_or(line);
        let with_line_number = |r: Refusal| Refusal::new(r.code, format!("line {}, {}", index + 1, r.message));
        if let Some(rule) = syntax::parse(line).map_err(with_line_number)? {
            // Cannot overflow: the text's length is limited.
            let line = u32::try_from(before + index + 1).unwrap_or(u32::MAX);
            rules.push(NumberedRule { line, rule });
        }
    }
    Ok(rules)
}

/// The user, then the attributes in the syntax of `jobs/new`.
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
