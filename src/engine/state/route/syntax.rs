//! The parser for routing rules: `user=ann image=debian-* memory>=4G -> queue=big isolation=vm`.
//!
//! Words follow the attribute syntax used throughout the tree, and a lone `->` separates conditions from actions.
//! `memory>=4G` needs no extra grammar: it is the attribute `memory>` with the value `4G`. Blank lines and comments are
//! ignored.

use super::RULE_BYTES_MAX;
use super::rule::{
    Comparison, Isolation, NumericAttribute, RoutingRule, RuleActions, RuleCondition, TextAttribute, list,
};
use crate::labels::parse_labels;
use blixard_text::attrs::{Attr, Escapes, check_no_duplicates, parse_words_with, shown};
use blixard_text::{Refusal, duration, name, size, unknown};
use std::str::FromStr;

/// Separates conditions from actions.
const ARROW: &str = "->";
/// The keys of conditions.
const CONDITIONS: &[&str] =
    &["user", "queue", "labels", "image", "cpus", "memory", "disk", "isolation", "count", "timeout"];
/// The keys of actions.
const ACTIONS: &[&str] = &[
    "queue",
    "isolation",
    "adapter",
    "nodes",
    "labels",
    "default-queue",
    "default-image",
    "default-isolation",
    "default-cpus",
    "default-memory",
    "default-disk",
    "default-timeout",
    "max-cpus",
    "max-memory",
    "max-disk",
    "max-timeout",
    "max-count",
    "allow-isolation",
    "reject",
];
/// The most nodes in one `nodes=` action.
const NODES_MAX: usize = 64;

/// Parses one line, given without its newline. Returns None for a blank line or a comment.
///
/// # Errors
/// EINVAL, with the column.
pub(super) fn parse(line: &str) -> Result<Option<RoutingRule>, Refusal> {
    if line.len() > RULE_BYTES_MAX {
        let message =
            format!("column 1: invalid rule: its length of {} bytes exceeds the limit of {RULE_BYTES_MAX}", line.len());
        return Err(Refusal::invalid(message));
    }
    // This includes comments, because the rules are displayed on terminals.
    if let Some(column) = line.chars().position(|c| c.is_control() && c != '\t') {
        return Err(Refusal::invalid(format!("column {}: invalid rule: it has a control character", column + 1)));
    }
    let words = parse_words_with(line, Escapes::Basic)?;
    let Some(first) = words.first() else { return Ok(None) };
    let is_arrow = |word: &Attr| word.key == ARROW && word.value.is_none();
    let mut sides = words.split(is_arrow);
    let (Some(conditions), Some(actions), None) = (sides.next(), sides.next(), sides.next()) else {
        let message =
            "invalid rule: expected exactly one '->' between conditions and actions, as in user=ann -> queue=big";
        return Err(invalid_at(first, message));
    };
    if actions.is_empty() {
        let message = "invalid rule: it has no action; write default-queue=default after '->' to leave jobs unchanged";
        return Err(invalid_at(first, message));
    }
    check_no_duplicates(conditions)?;
    check_no_duplicates(actions)?;
    let conditions = conditions
        .iter()
        .map(|word| parse_condition(word).map_err(|r| with_column(word, r)))
        .collect::<Result<_, _>>()?;
    let mut parsed = RuleActions::default();
    for word in actions {
        parse_action(&mut parsed, word).map_err(|r| with_column(word, r))?;
    }
    check_actions(&parsed, actions.len()).map_err(|r| with_column(first, r))?;
    Ok(Some(RoutingRule { conditions, actions: parsed }))
}

fn invalid_at(word: &Attr, message: &str) -> Refusal {
    with_column(word, Refusal::invalid(message))
}

fn with_column(word: &Attr, refusal: Refusal) -> Refusal {
    Refusal::new(refusal.code, format!("column {}: {}", word.column, refusal.message))
}

/// The value of a word whose key is known. `kind` is "condition" or "action".
fn required_value<'w>(word: &'w Attr, kind: &str) -> Result<&'w str, Refusal> {
    let key = &word.key;
    if word.secret {
        return Err(Refusal::invalid(format!("invalid {kind} '!{key}': it is not a secret, so write it without '!'")));
    }
    let missing = || Refusal::invalid(format!("invalid {kind} '{key}': a value is missing, as in {key}=VALUE"));
    word.value.as_deref().ok_or_else(missing)
}

fn parse_condition(word: &Attr) -> Result<RuleCondition, Refusal> {
    let (key, sign) = match word.key.char_indices().next_back() {
        Some((end, sign @ ('!' | '<' | '>'))) => (word.key.get(..end).unwrap_or_default(), Some(sign)),
        _ => (word.key.as_str(), None),
    };
    if !CONDITIONS.contains(&key) {
        return Err(unknown_condition(key));
    }
    let text = required_value(word, "condition")?;
    let number = NumericAttribute::from_str(key).ok();
    if let (Some(sign @ ('<' | '>')), None) | (Some(sign @ '!'), Some(_)) = (sign, number) {
        let signs = if number.is_some() { "'=', '>=' or '<='" } else { "'=' or '!='" };
        return Err(Refusal::invalid(format!(
            "invalid condition '{key}{sign}=': {key} can only be compared with {signs}"
        )));
    }
    let negated = sign == Some('!');
    if let Some(number) = number {
        return parse_comparison(number, sign, text).map(|comparison| RuleCondition::Number { number, comparison });
    }
    let patterns: Vec<String> = text.split(',').map(str::to_owned).collect();
    patterns.iter().try_for_each(|pattern| check_pattern(key, pattern, patterns.len()))?;
    Ok(match TextAttribute::from_str(key) {
        Ok(word) => RuleCondition::Word { word, not: negated, patterns },
        Err(_labels) => RuleCondition::Labels { not: negated, patterns },
    })
}

fn unknown_condition(key: &str) -> Refusal {
    if ACTIONS.contains(&key) {
        return Refusal::invalid(format!("invalid condition '{key}': it is an action and belongs after '->'"));
    }
    if let Some((before, _)) = key.split_once(['<', '>']).filter(|(before, _)| CONDITIONS.contains(before)) {
        let key = shown(key);
        return Refusal::invalid(format!(
            "invalid condition '{key}': {before} can only be compared with '=', '>=' or '<='"
        ));
    }
    unknown("condition", key, CONDITIONS)
}

fn parse_comparison(number: NumericAttribute, sign: Option<char>, text: &str) -> Result<Comparison, Refusal> {
    if text.is_empty() && sign.is_none() && number != NumericAttribute::Count {
        return Ok(Comparison::Unset);
    }
    let value = match number {
        NumericAttribute::Cpus | NumericAttribute::Count => parse_positive(number, text),
        NumericAttribute::Memory | NumericAttribute::Disk => size::parse_strict(text),
        NumericAttribute::Timeout => duration::parse_strict(text),
    };
    let value = value.map_err(|r| with_key(number, &r))?;
    Ok(match sign {
        Some('>') => Comparison::AtLeast(value),
        Some(_) => Comparison::AtMost(value),
        None => Comparison::Exactly(value),
    })
}

/// Rejects a pattern that can never match. `pattern_count` is the length of its list.
fn check_pattern(key: &str, pattern: &str, pattern_count: usize) -> Result<(), Refusal> {
    let labels = key == "labels";
    let legal =
        |b: u8| b.is_ascii_lowercase() || b.is_ascii_digit() || b".-*".contains(&b) || (labels && b"_:".contains(&b));
    let invalid = |reason: &str| Err(Refusal::invalid(format!("invalid {key}='{}': {reason}", shown(pattern))));
    match pattern {
        "" if key == "user" => invalid("every job has a user; omit the condition to match all users"),
        "" if labels && pattern_count > 1 => invalid("the list has an empty element"),
        "" => Ok(()),
        _ if !pattern.bytes().all(legal) => {
            invalid("a pattern may contain only a-z, 0-9, '.', '-' and the wildcard '*'")
        }
        _ if key == "isolation" && !pattern.contains('*') => Isolation::from_str(pattern).map(|_| ()),
        _ => Ok(()),
    }
}

fn with_key(key: impl std::fmt::Display, refusal: &Refusal) -> Refusal {
    Refusal::new(refusal.code, format!("{key}: {}", refusal.message))
}

/// Parses a positive integer.
fn parse_positive(key: impl std::fmt::Display, text: &str) -> Result<u64, Refusal> {
    let digits = !text.is_empty() && text.bytes().all(|b| b.is_ascii_digit());
    let number = digits.then(|| text.parse::<u32>().ok()).flatten().filter(|number| *number > 0);
    let invalid = || Refusal::invalid(format!("invalid {key}={}: expected a positive integer", shown(text)));
    number.map(u64::from).ok_or_else(invalid)
}

fn parse_action(actions: &mut RuleActions, word: &Attr) -> Result<(), Refusal> {
    let key = word.key.as_str();
    if !ACTIONS.contains(&key) {
        return Err(unknown_action(key));
    }
    let text = required_value(word, "action")?;
    let add_key = |r: Refusal| with_key(key, &r);
    let legal = || name::check(text).map(|()| Some(text.to_owned())).map_err(add_key);
    let level = || text.parse().map(Some).map_err(add_key);
    let count = || parse_positive(key, text).map(|count| u32::try_from(count).ok());
    let bytes = || size::parse_strict(text).map_err(add_key).and_then(|bytes| require_nonzero(key, text, bytes));
    let millis = || duration::parse_strict(text).map_err(add_key).and_then(|millis| require_nonzero(key, text, millis));
    let RuleActions { defaults, limits, .. } = actions;
    match key {
        "queue" => actions.queue = legal()?,
        "isolation" => actions.isolation = level()?,
        "adapter" => actions.adapter = legal()?,
        "nodes" => actions.set_nodes(text)?,
        "labels" => actions.node_labels = parse_labels(text).and_then(|labels| require_nonempty(key, labels))?,
        "default-queue" => defaults.queue = legal()?,
        "default-image" => defaults.image = legal()?,
        "default-isolation" => defaults.isolation = level()?,
        "default-cpus" => defaults.cpus = count()?,
        "default-memory" => defaults.memory_bytes = bytes()?,
        "default-disk" => defaults.disk_bytes = bytes()?,
        "default-timeout" => defaults.timeout_ms = millis()?,
        "max-cpus" => limits.cpus = count()?,
        "max-memory" => limits.memory_bytes = bytes()?,
        "max-disk" => limits.disk_bytes = bytes()?,
        "max-timeout" => limits.timeout_ms = millis()?,
        "max-count" => limits.count = count()?,
        "allow-isolation" => actions.set_allowed(text)?,
        _reject => actions.reject(text)?,
    }
    Ok(())
}

fn unknown_action(key: &str) -> Refusal {
    let bare_key = key.trim_end_matches(['!', '<', '>']);
    match CONDITIONS.contains(&bare_key) {
        true if ACTIONS.contains(&bare_key) => {
            Refusal::invalid(format!("invalid action '{}=': an action takes a plain '='", shown(key)))
        }
        true => Refusal::invalid(format!("invalid action '{bare_key}': it is a condition and belongs before '->'")),
        false => unknown("action", key, ACTIONS),
    }
}

/// Rejects zero, which no job could satisfy; `reject=` is the explicit way to do that.
fn require_nonzero(key: &str, text: &str, value: u64) -> Result<Option<u64>, Refusal> {
    let zero_error = || {
        Refusal::invalid(format!(
            "invalid {key}={}: it must be greater than zero; use reject= to refuse all jobs",
            shown(text)
        ))
    };
    (value > 0).then_some(Some(value)).ok_or_else(zero_error)
}

fn require_nonempty<T>(key: &str, items: Vec<T>) -> Result<Vec<T>, Refusal> {
    if items.is_empty() { Err(Refusal::invalid(format!("invalid {key}=: the list is empty"))) } else { Ok(items) }
}

impl RuleActions {
    fn set_nodes(&mut self, text: &str) -> Result<(), Refusal> {
        let names: Vec<String> = text.split(',').filter(|name| !name.is_empty()).map(str::to_owned).collect();
        names.iter().try_for_each(|node| name::check(node).map_err(|r| with_key("nodes", &r)))?;
        if names.len() > NODES_MAX {
            let message = format!("invalid nodes=: the limit is {NODES_MAX} nodes; give them a label and use labels=");
            return Err(Refusal::invalid(message));
        }
        self.nodes = require_nonempty("nodes", names)?;
        Ok(())
    }

    fn set_allowed(&mut self, text: &str) -> Result<(), Refusal> {
        let levels = text.split(',').filter(|level| !level.is_empty()).map(str::parse);
        let levels = levels.collect::<Result<_, _>>().map_err(|r| with_key("allow-isolation", &r))?;
        self.allowed = require_nonempty("allow-isolation", levels)?;
        Ok(())
    }

    fn reject(&mut self, text: &str) -> Result<(), Refusal> {
        if text.trim().is_empty() || text.contains(char::is_control) {
            return Err(Refusal::invalid("invalid reject=: expected a one-line message, as in reject='ask ann first'"));
        }
        self.reject = Some(text.to_owned());
        Ok(())
    }
}

/// Checks that a rule's actions are consistent with each other.
fn check_actions(actions: &RuleActions, words: usize) -> Result<(), Refusal> {
    let RuleActions { defaults, limits, .. } = actions;
    if actions.reject.is_some() && words > 1 {
        return Err(Refusal::invalid("invalid rule: reject= cannot be combined with other actions"));
    }
    for (key, is_redundant) in [
        ("queue", actions.queue.is_some() && defaults.queue.is_some()),
        ("isolation", actions.isolation.is_some() && defaults.isolation.is_some()),
    ] {
        if is_redundant {
            return Err(Refusal::invalid(format!(
                "invalid rule: {key}= applies to every job, so default-{key}= has no effect"
            )));
        }
    }
    let level = actions.isolation.or(defaults.isolation);
    if let Some(level) = level.filter(|level| !actions.allowed.is_empty() && !actions.allowed.contains(level)) {
        let allowed = list(&actions.allowed);
        let message =
            format!("invalid rule: it sets isolation={level}, which allow-isolation={allowed} does not allow");
        return Err(Refusal::invalid(message));
    }
    for (key, default, limit) in [
        ("cpus", defaults.cpus.map(u64::from), limits.cpus.map(u64::from)),
        ("memory", defaults.memory_bytes, limits.memory_bytes),
        ("disk", defaults.disk_bytes, limits.disk_bytes),
        ("timeout", defaults.timeout_ms, limits.timeout_ms),
    ] {
        if default > limit && limit.is_some() {
            return Err(Refusal::invalid(format!("invalid rule: default-{key}= exceeds max-{key}=")));
        }
    }
    Ok(())
}
