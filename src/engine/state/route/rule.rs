//! One routing rule: conditions that must all hold, and the actions to apply to a matching job.
//!
//! Conditions test a [`Seen`] request, in which omitted attributes have their defaults. Only an empty value, as in
//! `memory=`, asks whether the request omits the attribute.

use super::{DEFAULT_QUEUE, MatchedRule, Route, RouteQuery, RoutingDecision};
use crate::JobSpec;
use crate::support::keyword_enum::words;
use blixard_text::attrs::quote;
use blixard_text::{duration, size};
use serde::{Deserialize, Serialize};
use std::borrow::Cow;
use std::fmt;

words!(
    /// `isolation=`: how a job is isolated from the host and from other jobs.
    Isolation: "isolation" {
        /// A dedicated microVM, created for each attempt.
        Vm = "vm",
        /// A warm microVM from a pool, used once and discarded.
        Pool = "pool",
        /// A long-lived VM that jobs share.
        Shared = "shared",
        /// A host process with its own namespaces and cgroup.
        Process = "process",
    }
);

words!(
    /// The request attributes that conditions match as text.
    TextAttribute: "condition" {
        /// The job's owner.
        User = "user",
        Queue = "queue",
        Image = "image",
        Isolation = "isolation",
    }
);

words!(
    /// The request attributes that conditions compare as numbers.
    NumericAttribute: "condition" {
        Cpus = "cpus",
        /// In bytes.
        Memory = "memory",
        /// In bytes.
        Disk = "disk",
        /// The array size.
        Count = "count",
        /// In milliseconds.
        Timeout = "timeout",
    }
);

/// A test of a numeric attribute.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Comparison {
    /// `memory=`: the request does not set it.
    #[serde(rename = "Unsaid")]
    Unset,
    /// `memory=4G`.
    Exactly(u64),
    /// `memory>=4G`.
    AtLeast(u64),
    /// `memory<=4G`.
    AtMost(u64),
}

/// One condition of a rule.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum RuleCondition {
    /// `user=ann,b*`: some pattern matches. `user!=...`: none does. An empty pattern matches an unset attribute.
    Word { word: TextAttribute, not: bool, patterns: Vec<String> },
    /// `labels=gpu,rack:*`: every pattern matches some label. `labels!=...`: no pattern matches any. `labels=`: the job
    /// has no labels.
    Labels { not: bool, patterns: Vec<String> },
    /// `memory>=4G`.
    Number { number: NumericAttribute, comparison: Comparison },
}

/// Values for attributes that neither the request nor another action sets.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct RuleDefaults {
    pub(super) queue: Option<String>,
    pub(super) image: Option<String>,
    pub(super) isolation: Option<Isolation>,
    pub(super) cpus: Option<u32>,
    pub(super) memory_bytes: Option<u64>,
    pub(super) disk_bytes: Option<u64>,
    pub(super) timeout_ms: Option<u64>,
}

/// Upper bounds on a job's request.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RuleLimits {
    pub cpus: Option<u32>,
    pub memory_bytes: Option<u64>,
    pub disk_bytes: Option<u64>,
    pub timeout_ms: Option<u64>,
    /// The array size.
    pub count: Option<u32>,
}

/// The effect of a rule on a matching job.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct RuleActions {
    pub(super) queue: Option<String>,
    pub(super) isolation: Option<Isolation>,
    pub(super) adapter: Option<String>,
    pub(super) nodes: Vec<String>,
    pub(super) node_labels: Vec<String>,
    pub(super) defaults: RuleDefaults,
    pub(super) limits: RuleLimits,
    /// The allowed isolation levels; empty allows all.
    pub(super) allowed: Vec<Isolation>,
    /// Rejects the job with this message. Excludes all other actions.
    pub(super) reject: Option<String>,
}

/// One line of the routing table.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct RoutingRule {
    pub(super) conditions: Vec<RuleCondition>,
    pub(super) actions: RuleActions,
}

/// A request as conditions see it.
#[derive(Clone, Copy)]
pub(super) struct Seen<'q> {
    pub(super) given: &'q RouteQuery,
    /// The same request, with values for the attributes that it omits.
    pub(super) filled: &'q RouteQuery,
}

impl RoutingRule {
    /// The rule that applies when none matches.
    pub(super) fn fallback() -> RoutingRule {
        RoutingRule::default()
    }

    /// The first condition that does not hold.
    pub(super) fn first_failing_condition(&self, request: Seen<'_>) -> Option<&RuleCondition> {
        self.conditions.iter().find(|condition| !condition.holds(request))
    }

    /// True if one of its conditions holds for only one of the two requests.
    pub(super) fn tells_apart(&self, one: Seen<'_>, other: Seen<'_>) -> bool {
        self.conditions.iter().any(|condition| condition.holds(one) != condition.holds(other))
    }

    /// The request, with the values that this rule would give to the attributes that it omits.
    pub(super) fn fill(&self, query: &RouteQuery) -> RouteQuery {
        if query.hides_defaults {
            return query.clone();
        }
        let (route, built_in) = (self.route(query, None), JobSpec::default());
        RouteQuery {
            cpus: Some(route.cpus_or(built_in.cpus)),
            memory_bytes: Some(route.memory_bytes_or(built_in.memory_bytes)),
            disk_bytes: Some(route.disk_bytes_or(built_in.disk_bytes)),
            // A job without a timeout may run longer than any that a condition names.
            timeout_ms: Some(route.timeout_ms.unwrap_or(u64::MAX)),
            isolation: Some(query.isolation.unwrap_or(route.isolation)),
            queue: Some(query.queue.clone().unwrap_or(route.queue)),
            image: route.image,
            ..query.clone()
        }
    }

    /// Applies the rule to a matching job.
    pub(super) fn decide(&self, query: &RouteQuery, rule: Option<MatchedRule>) -> RoutingDecision {
        let route = self.route(query, rule);
        match (self.rejection_reason(&route, query), route.rule.clone()) {
            (Some(message), Some(rule)) => RoutingDecision::Rejected { rule, message },
            // The fallback rule never rejects a job.
            _ => RoutingDecision::Accepted(Box::new(route)),
        }
    }

    fn route(&self, query: &RouteQuery, rule: Option<MatchedRule>) -> Route {
        let actions = &self.actions;
        let RuleActions { defaults, limits, .. } = actions;
        let image = query.image.as_ref().or(defaults.image.as_ref()).cloned();
        let default_isolation = if image.is_some() { Isolation::Vm } else { Isolation::Process };
        let isolation = actions.isolation.or(query.isolation).or(defaults.isolation).unwrap_or(default_isolation);
        let queue = actions.queue.as_ref().or(query.queue.as_ref()).or(defaults.queue.as_ref());
        // No timeout would exceed any limit, so default to the limit.
        let capped_timeout_ms = [query.default_timeout_ms, limits.timeout_ms].into_iter().flatten().min();
        Route {
            rule,
            queue: queue.map_or(DEFAULT_QUEUE, String::as_str).to_owned(),
            isolation,
            adapter: actions.adapter.clone(),
            nodes: actions.nodes.clone(),
            node_labels: actions.node_labels.clone(),
            image,
            cpus: query.cpus.or(defaults.cpus),
            memory_bytes: query.memory_bytes.or(defaults.memory_bytes),
            disk_bytes: query.disk_bytes.or(defaults.disk_bytes),
            timeout_ms: query.timeout_ms.or(defaults.timeout_ms).or(capped_timeout_ms),
            limits: limits.clone(),
        }
    }

    /// The reason to reject the job, if the rule does not allow this route.
    fn rejection_reason(&self, route: &Route, query: &RouteQuery) -> Option<String> {
        let (actions, limits) = (&self.actions, &self.actions.limits);
        if actions.reject.is_some() {
            return actions.reject.clone();
        }
        if !actions.allowed.is_empty() && !actions.allowed.contains(&route.isolation) {
            let (given, allowed) = (route.isolation, list(&actions.allowed));
            return Some(format!("isolation={given} is not allowed: the rule has allow-isolation={allowed}"));
        }
        let cpus = limit_violation("cpus", route.cpus.map(u64::from), limits.cpus.map(u64::from), |n| n.to_string());
        let memory = || limit_violation("memory", route.memory_bytes, limits.memory_bytes, size::print);
        let disk = || limit_violation("disk", route.disk_bytes, limits.disk_bytes, size::print);
        let timeout = || limit_violation("timeout", route.timeout_ms, limits.timeout_ms, duration::print);
        let count =
            || limit_violation("count", query.count.map(u64::from), limits.count.map(u64::from), |n| n.to_string());
        cpus.or_else(memory).or_else(disk).or_else(timeout).or_else(count)
    }
}

fn limit_violation(key: &str, given: Option<u64>, limit: Option<u64>, print: fn(u64) -> String) -> Option<String> {
    let (given, limit) = (given?, limit?);
    (given > limit).then(|| format!("{key}={} exceeds max-{key}={}", print(given), print(limit)))
}

/// Joins the items with commas.
pub(super) fn list(items: &[impl ToString]) -> String {
    items.iter().map(ToString::to_string).collect::<Vec<_>>().join(",")
}

impl RuleCondition {
    fn holds(&self, Seen { given, filled }: Seen<'_>) -> bool {
        match self {
            RuleCondition::Word { word, not: negated, patterns } => {
                let matches = |pattern: &String| {
                    let query = if pattern.is_empty() { given } else { filled };
                    matches_optional(pattern, word.of(query).as_deref())
                };
                patterns.iter().any(matches) != *negated
            }
            RuleCondition::Labels { not: false, patterns } => {
                patterns.iter().all(|pattern| matches_any_label(pattern, &given.labels))
            }
            RuleCondition::Labels { not: true, patterns } => {
                !patterns.iter().any(|pattern| matches_any_label(pattern, &given.labels))
            }
            RuleCondition::Number { number, comparison } => match (*comparison, number.of(filled)) {
                (Comparison::Unset, _) => number.of(given).is_none(),
                (_, None) => false,
                (Comparison::Exactly(wanted), Some(value)) => value == wanted,
                (Comparison::AtLeast(wanted), Some(value)) => value >= wanted,
                (Comparison::AtMost(wanted), Some(value)) => value <= wanted,
            },
        }
    }
}

impl TextAttribute {
    fn of(self, query: &RouteQuery) -> Option<Cow<'_, str>> {
        match self {
            TextAttribute::User => Some(query.user.as_str().into()),
            TextAttribute::Queue => query.queue.as_deref().map(Cow::from),
            TextAttribute::Image => query.image.as_deref().map(Cow::from),
            TextAttribute::Isolation => query.isolation.map(|isolation| isolation.to_string().into()),
        }
    }
}

fn matches_optional(pattern: &str, given: Option<&str>) -> bool {
    given.map_or(pattern.is_empty(), |given| glob_matches(pattern, given))
}

fn matches_any_label(pattern: &str, labels: &[String]) -> bool {
    if pattern.is_empty() { labels.is_empty() } else { labels.iter().any(|label| glob_matches(pattern, label)) }
}

/// Matches a glob against the whole text; `*` matches any sequence of characters. No backtracking is needed, because
/// the leftmost match of each segment leaves the most text for the following ones.
pub(super) fn glob_matches(pattern: &str, text: &str) -> bool {
    let Some((head, rest)) = pattern.split_once('*') else { return pattern == text };
    let Some(mut text) = text.strip_prefix(head) else { return false };
    let (middle, tail) = rest.rsplit_once('*').unwrap_or(("", rest));
    for segment in middle.split('*') {
        match text.split_once(segment) {
            Some((_, after)) => text = after,
            None => return false,
        }
    }
    text.ends_with(tail)
}

impl fmt::Display for RuleCondition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let sign = |negated: &bool| if *negated { "!" } else { "" };
        match self {
            RuleCondition::Word { word, not: negated, patterns } => {
                write!(f, "{word}{}={}", sign(negated), quote_value(&list(patterns)))
            }
            RuleCondition::Labels { not: negated, patterns } => {
                write!(f, "labels{}={}", sign(negated), quote_value(&list(patterns)))
            }
            RuleCondition::Number { number, comparison } => {
                let (sign, value) = match comparison {
                    Comparison::Unset => return write!(f, "{number}="),
                    Comparison::Exactly(value) => ("", *value),
                    Comparison::AtLeast(value) => (">", *value),
                    Comparison::AtMost(value) => ("<", *value),
                };
                write!(f, "{number}{sign}={}", number.print(value))
            }
        }
    }
}

impl NumericAttribute {
    fn of(self, query: &RouteQuery) -> Option<u64> {
        match self {
            NumericAttribute::Cpus => query.cpus.map(u64::from),
            NumericAttribute::Memory => query.memory_bytes,
            NumericAttribute::Disk => query.disk_bytes,
            NumericAttribute::Count => Some(query.count.map_or(1, u64::from)),
            NumericAttribute::Timeout => query.timeout_ms,
        }
    }

    fn print(self, value: u64) -> String {
        match self {
            NumericAttribute::Cpus | NumericAttribute::Count => value.to_string(),
            NumericAttribute::Memory | NumericAttribute::Disk => size::print(value),
            NumericAttribute::Timeout => duration::print(value),
        }
    }
}

/// Like [`quote`], but leaves an empty value unquoted: `image=`.
fn quote_value(value: &str) -> Cow<'_, str> {
    if value.is_empty() { value.into() } else { quote(value) }
}

/// `max-cpus=4 max-memory=8G`.
impl fmt::Display for RuleLimits {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let limits = [
            ("cpus", self.cpus.map(|cpus| cpus.to_string())),
            ("memory", self.memory_bytes.map(size::print)),
            ("disk", self.disk_bytes.map(size::print)),
            ("timeout", self.timeout_ms.map(duration::print)),
            ("count", self.count.map(|count| count.to_string())),
        ];
        let given: Vec<_> = limits.iter().filter_map(|(key, n)| Some(format!("max-{key}={}", n.as_ref()?))).collect();
        f.write_str(&given.join(" "))
    }
}
