//! Parses the output of `iptables --list-rules`, in any of its variants. Pure.

use super::rules::{Action, Condition, Hook, Rule, Side, Table};
use std::ops::RangeInclusive;

pub(super) fn parse(program: &'static str, rules: &str) -> Table {
    let family = if program.starts_with("ip6") { "ip6" } else { "ip" }.to_owned();
    let mut table = Table { family, name: "filter".to_owned(), program: Some(program), ..Table::default() };
    for line in rules.lines() {
        match without_quoted_text(line).split_whitespace().collect::<Vec<_>>().as_slice() {
            ["-P", "FORWARD", policy] => table.chain("FORWARD").base = Some((Hook::Forward, action(policy))),
            ["-P", "INPUT", policy] => table.chain("INPUT").base = Some((Hook::Input, action(policy))),
            ["-N", chain] => _ = table.chain(chain),
            ["-A", chain, words @ ..] => table.chain(chain).rules.extend(parse_rule(words)),
            _ => {}
        }
    }
    table
}

/// Only comments and log prefixes are quoted, and they may contain words that look like options.
fn without_quoted_text(line: &str) -> String {
    let unescaped = line.replace("\\\\", "").replace("\\\"", "");
    unescaped.split('"').step_by(2).collect()
}

fn action(target: &str) -> Action {
    match target {
        // A program decides on a queued packet.
        "ACCEPT" | "NFQUEUE" => Action::Accept,
        "DROP" | "REJECT" => Action::Drop,
        "RETURN" => Action::Return,
        chain => Action::Jump(chain.to_owned()),
    }
}

/// None for a rule without a target.
fn parse_rule(words: &[&str]) -> Option<Rule> {
    let mut conditions = Vec::new();
    let mut is_negated = false;
    for (index, word) in words.iter().enumerate() {
        let value = words.get(index + 1).copied().unwrap_or_default();
        match *word {
            "!" => is_negated = true,
            "-j" => return Some(Rule { conditions, action: action(value) }),
            "-g" => return Some(Rule { conditions, action: Action::Goto(value.to_owned()) }),
            option if option.starts_with('-') => {
                let condition = parse_condition(option, value).unwrap_or(Condition::Unknown);
                conditions.push(condition.negated_if(std::mem::take(&mut is_negated)));
            }
            _value => {}
        }
    }
    None
}

/// None if it is not understood.
fn parse_condition(option: &str, value: &str) -> Option<Condition> {
    Some(match option {
        "-i" => Condition::Interface(Side::Source, vec![value.replace('+', "*")]),
        "-o" => Condition::Interface(Side::Destination, vec![value.replace('+', "*")]),
        "-s" => Condition::Address(Side::Source, vec![value.parse().ok()?]),
        "-d" => Condition::Address(Side::Destination, vec![value.parse().ok()?]),
        "-p" => Condition::Protocols(vec![value.to_owned()]),
        "--sport" | "--sports" => Condition::Ports(Side::Source, ports(value)?),
        "--dport" | "--dports" => Condition::Ports(Side::Destination, ports(value)?),
        "--state" | "--ctstate" => Condition::States(value.split(',').map(str::to_lowercase).collect()),
        "--physdev-is-bridged" => Condition::Bridged,
        // Only other programs' packets have marks.
        "--mark" => Condition::Constant(value.split('/').next() == Some("0x0")),
        "--pol" => Condition::Constant(value != "ipsec"),
        "--helper" => Condition::Constant(false),
        "-m" | "--comment" => Condition::Constant(true),
        _ => return None,
    })
}

fn ports(list: &str) -> Option<Vec<RangeInclusive<u16>>> {
    let mut ranges = Vec::new();
    for range in list.split(',') {
        let (first, last) = range.split_once(':').unwrap_or((range, range));
        ranges.push(first.parse().ok()?..=last.parse().ok()?);
    }
    Some(ranges)
}
