//! Parses the output of `nft --json list ruleset` (libnftables-json(5)). Pure.

use super::rules::{Action, Condition, Hook, Rule, Side, Table};
use crate::net::names::DEVICE_PREFIX;
use ipnetwork::IpNetwork;
use serde_json::Value;
use std::collections::BTreeMap;
use std::ops::RangeInclusive;

/// Leaves out the tables of Blixard nodes.
pub(super) fn parse(json: &[u8]) -> Result<Vec<Table>, serde_json::Error> {
    let ruleset: Value = serde_json::from_slice(json)?;
    let mut tables = BTreeMap::new();
    let objects = list(ruleset.get("nftables")).iter().filter_map(Value::as_object).flatten();
    for (kind, object) in objects.filter(|(kind, _)| matches!(kind.as_str(), "chain" | "rule")) {
        let (family, name) = (text(object, "/family"), text(object, "/table"));
        if name.starts_with(DEVICE_PREFIX) {
            continue;
        }
        let new_table = || Table { family: family.to_owned(), name: name.to_owned(), ..Table::default() };
        let table = tables.entry((family, name)).or_insert_with(new_table);
        if kind == "rule" {
            table.chain(text(object, "/chain")).rules.extend(parse_rule(list(object.get("expr"))));
            continue;
        }
        let policy = if text(object, "/policy") == "drop" { Action::Drop } else { Action::Accept };
        table.chain(text(object, "/name")).base = match text(object, "/hook") {
            "forward" => Some((Hook::Forward, policy)),
            "input" => Some((Hook::Input, policy)),
            _ => None,
        };
    }
    Ok(tables.into_values().collect())
}

fn text<'v>(value: &'v Value, pointer: &str) -> &'v str {
    value.pointer(pointer).and_then(Value::as_str).unwrap_or_default()
}

/// The elements of an array or an anonymous set, or a single value.
fn list(value: Option<&Value>) -> &[Value] {
    match value.map(|value| value.get("set").unwrap_or(value)) {
        Some(Value::Array(values)) => values,
        Some(value) => std::slice::from_ref(value),
        None => &[],
    }
}

/// A rule without a verdict gives none, and one with a verdict map gives one for each element.
fn parse_rule(statements: &[Value]) -> Vec<Rule> {
    let mut conditions = Vec::new();
    for statement in statements {
        if let Some(action) = parse_verdict(statement) {
            return vec![Rule { conditions, action }];
        }
        let Some((kind, body)) = statement.as_object().and_then(|object| object.iter().next()) else { continue };
        match (kind.as_str(), text(body, "/name")) {
            ("counter" | "log" | "mangle", _) | ("xt", "comment") => {}
            ("vmap", _) => return parse_verdict_map(&conditions, body),
            ("match", _) => {
                let left = body.get("left").unwrap_or(&Value::Null);
                conditions.extend(parse_match(left, text(body, "/op"), list(body.get("right"))));
            }
            _ => conditions.push(Condition::Unknown),
        }
    }
    Vec::new()
}

fn parse_verdict(statement: &Value) -> Option<Action> {
    let (kind, body) = statement.as_object()?.iter().next()?;
    match (kind.as_str(), text(body, "/name")) {
        // A program decides on a queued packet.
        ("accept" | "queue", _) => Some(Action::Accept),
        ("drop" | "reject", _) | ("xt", "REJECT") => Some(Action::Drop),
        ("return", _) => Some(Action::Return),
        ("jump", _) => Some(Action::Jump(text(body, "/target").to_owned())),
        ("goto", _) => Some(Action::Goto(text(body, "/target").to_owned())),
        _ => None,
    }
}

fn parse_verdict_map(before: &[Condition], map: &Value) -> Vec<Rule> {
    let key = map.get("key").unwrap_or(&Value::Null);
    let mut rules = Vec::new();
    for element in list(map.get("data")) {
        let Some([value, verdict]) = element.as_array().map(Vec::as_slice) else {
            // The elements of a named map are not listed.
            return vec![Rule { conditions: [before, &[Condition::Unknown]].concat(), action: Action::Accept }];
        };
        let conditions = [before, &parse_match(key, "==", std::slice::from_ref(value))].concat();
        rules.extend(parse_verdict(verdict).map(|action| Rule { conditions, action }));
    }
    rules
}

fn parse_match(left: &Value, operator: &str, values: &[Value]) -> Vec<Condition> {
    let is_named_set = values.iter().any(|value| value.as_str().is_some_and(|name| name.starts_with('@')));
    let is_understood = !is_named_set && matches!(operator, "==" | "!=" | "in");
    let condition = parse_comparison(left, values).filter(|_| is_understood).unwrap_or(Condition::Unknown);
    // A header's field implies the header, also when it is negated.
    let header = match text(left, "/payload/protocol") {
        "" | "th" | "ether" => Condition::Constant(true),
        "ip" => Condition::IsIpv4(true),
        "ip6" => Condition::IsIpv4(false),
        protocol => Condition::Protocols(vec![protocol.to_owned()]),
    };
    vec![header, condition.negated_if(operator == "!=")]
}

/// None if it is not understood.
fn parse_comparison(left: &Value, values: &[Value]) -> Option<Condition> {
    let masked = left.pointer("/&/0").unwrap_or(left);
    if text(masked, "/meta/key") == "mark" || text(masked, "/ct/key") == "mark" {
        // Only other programs' packets have marks.
        return Some(Condition::Constant(values.iter().any(|value| value.as_u64() == Some(0))));
    }
    Some(match (text(left, "/meta/key"), text(left, "/payload/field"), text(left, "/ct/key")) {
        ("iifname" | "iif", ..) => Condition::Interface(Side::Source, each(values, word)?),
        ("oifname" | "oif", ..) => Condition::Interface(Side::Destination, each(values, word)?),
        ("nfproto", ..) => Condition::IsIpv4(values.first().filter(|_| values.len() == 1)? == "ipv4"),
        ("l4proto", ..) | (_, "protocol" | "nexthdr", _) => Condition::Protocols(each(values, protocol)?),
        (_, "saddr", _) => Condition::Address(Side::Source, each(values, network)?),
        (_, "daddr", _) => Condition::Address(Side::Destination, each(values, network)?),
        (_, "sport", _) => Condition::Ports(Side::Source, each(values, ports)?),
        (_, "dport", _) => Condition::Ports(Side::Destination, each(values, ports)?),
        (.., "state" | "status") => Condition::States(each(values, word)?),
        (.., "helper") => Condition::Constant(false),
        _ => return None,
    })
}

fn each<T>(values: &[Value], parse: fn(&Value) -> Option<T>) -> Option<Vec<T>> {
    values.iter().map(parse).collect()
}

fn word(value: &Value) -> Option<String> {
    value.as_str().map(str::to_owned)
}

/// nft prints numbers on a host without /etc/protocols.
fn protocol(value: &Value) -> Option<String> {
    match value.as_u64() {
        Some(6) => Some("tcp".to_owned()),
        Some(17) => Some("udp".to_owned()),
        Some(other) => Some(other.to_string()),
        None => word(value),
    }
}

fn network(value: &Value) -> Option<IpNetwork> {
    match value.as_str() {
        Some(address) => address.parse().ok(),
        None => format!("{}/{}", text(value, "/prefix/addr"), value.pointer("/prefix/len")?).parse().ok(),
    }
}

fn ports(value: &Value) -> Option<RangeInclusive<u16>> {
    let first = value.pointer("/range/0").unwrap_or(value).as_u64()?;
    let last = value.pointer("/range/1").unwrap_or(value).as_u64()?;
    Some(u16::try_from(first).ok()?..=u16::try_from(last).ok()?)
}
