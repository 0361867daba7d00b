//! Evaluates other programs' firewall rules for the first packet of a connection from or to a guest. Pure.
//!
//! Only conditions on interfaces, the guest's address, the connection's state and the ports of DHCP and DNS are
//! understood. A rule with any other condition concerns only some connections, and is treated as not matching.

use ipnetwork::IpNetwork;
use serde_json::Value;
use std::collections::BTreeMap;
use std::fmt;

/// The prefix of every node's devices and tables.
const PREFIX: &str = "bx";
/// The kernel's limit on nested jumps.
const JUMPS_MAX: u32 = 16;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Direction {
    FromGuest,
    ToGuest,
}

/// The path of a packet: through the host, or to it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Hook {
    Forward,
    Input,
}

/// A packet that enters or leaves a pool's bridge.
#[derive(Debug, Clone, Copy)]
pub(super) struct Packet {
    pub(super) direction: Direction,
    pub(super) pool: IpNetwork,
    /// The UDP port, if it is for a service of the host.
    pub(super) port: Option<u64>,
}

/// A table of nftables, or the filter table of legacy iptables.
#[derive(Debug, Default)]
pub(super) struct Table {
    family: String,
    name: String,
    legacy_program: Option<&'static str>,
    chains: BTreeMap<String, Chain>,
}

#[derive(Debug, Default)]
struct Chain {
    /// The hook and the policy of a base chain.
    base: Option<(Hook, Action)>,
    rules: Vec<Rule>,
}

#[derive(Debug)]
struct Rule {
    conditions: Vec<Condition>,
    action: Action,
}

#[derive(Debug)]
enum Condition {
    /// The interface on the side where the guest is in this direction has one of these names, or none if negated.
    Interface {
        side: Direction,
        names: Vec<String>,
        is_negated: bool,
    },
    /// The address on that side is in one of these networks.
    Address {
        side: Direction,
        networks: Vec<IpNetwork>,
    },
    Udp,
    Ports(Vec<u64>),
    Always,
    Unknown,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Action {
    Accept,
    Drop,
    Return,
    Jump(String),
    Goto(String),
}

impl Condition {
    fn matches(&self, packet: Packet) -> bool {
        match self {
            Condition::Interface { side, names, is_negated } if *side == packet.direction => {
                names.iter().any(|name| name.starts_with(PREFIX) || name == "b*") != *is_negated
            }
            // The other interface could be any, but a rule for a named one does not serve all connections.
            Condition::Interface { is_negated, .. } => *is_negated,
            Condition::Address { side, networks } => {
                let covers = |net: &IpNetwork| net.contains(packet.pool.ip()) && net.prefix() <= packet.pool.prefix();
                // A DHCP client has no address yet.
                *side == packet.direction && networks.iter().any(covers) && packet.port.is_none_or(|port| port == 53)
            }
            Condition::Udp => packet.port.is_some(),
            Condition::Ports(ports) => packet.port.is_some_and(|port| ports.contains(&port)),
            Condition::Always => true,
            Condition::Unknown => false,
        }
    }
}

impl Table {
    pub(super) fn base_chains(&self) -> impl Iterator<Item = (&str, Hook)> {
        self.chains.iter().filter_map(|(name, chain)| Some((name.as_str(), chain.base.as_ref()?.0)))
    }

    pub(super) fn drops(&self, chain: &str, packet: Packet) -> bool {
        let family = if packet.pool.is_ipv4() { "ip" } else { "ip6" };
        let policy = || self.chains.get(chain)?.base.as_ref().map(|(_, policy)| policy);
        [family, "inet"].contains(&self.family.as_str())
            && self.verdict(chain, packet, 0).or_else(policy) == Some(&Action::Drop)
    }

    /// `Accept` or `Drop`, or None if the packet returns from the chain.
    fn verdict(&self, chain: &str, packet: Packet, depth: u32) -> Option<&Action> {
        let rules = &self.chains.get(chain).filter(|_| depth <= JUMPS_MAX)?.rules;
        for rule in rules.iter().filter(|rule| rule.conditions.iter().all(|condition| condition.matches(packet))) {
            match &rule.action {
                Action::Accept | Action::Drop => return Some(&rule.action),
                Action::Return => return None,
                Action::Goto(target) => return self.verdict(target, packet, depth + 1),
                // It drops packets for other hosts, by a condition that nft does not show.
                Action::Jump(target) if target == "ufw-not-local" => {}
                Action::Jump(target) => {
                    if let Some(verdict) = self.verdict(target, packet, depth + 1) {
                        return Some(verdict);
                    }
                }
            }
        }
        None
    }

    /// The commands that let guests' traffic through, for the program that manages the table. The high ports and
    /// the mark are those of the gateway.
    pub(super) fn remedy(&self, chain: &str, hook: Hook) -> String {
        let Table { family, name, .. } = self;
        let has_chain = |name: &str| self.chains.contains_key(name);
        let rules = |forward: &[&str], input: &[&str], command: &dyn Fn(&&str) -> String| {
            if hook == Hook::Input { input } else { forward }.iter().map(command).collect::<Vec<_>>().join("; ")
        };
        if has_chain("ufw-user-forward") || has_chain("ufw6-user-forward") {
            let ports = ["53", "67 proto udp", "547 proto udp", "61000:65095 proto tcp", "61000:65095 proto udp"];
            let input = ports.map(|to| format!("allow in on bx+ to any port {to}"));
            format!("ufw route allow in on bx+; ufw route allow out on bx+; ufw {}", input.join("; ufw "))
        } else if name == "firewalld" {
            "firewall-cmd --permanent --zone=trusted --add-interface=bx+; firewall-cmd --reload".to_owned()
        } else if name == "filter" && ["FORWARD", "INPUT"].contains(&chain) && family != "inet" {
            let iptables = self.legacy_program.unwrap_or(if family == "ip6" { "ip6tables" } else { "iptables" });
            let chain = if hook == Hook::Forward && has_chain("DOCKER-USER") { "DOCKER-USER" } else { chain };
            let dhcp = if family == "ip6" { "-i bx+ -p udp --dport 547" } else { "-i bx+ -p udp --dport 67" };
            let input = [
                dhcp,
                "-i bx+ -p udp --dport 53",
                "-i bx+ -p tcp --dport 53",
                "-i bx+ -m mark --mark 0x42000000/0xfffff000",
            ];
            rules(&["-i bx+", "-o bx+"], &input, &|rule| format!("{iptables} -I {chain} {rule} -j ACCEPT"))
        } else {
            let forward = [r#"iifname "bx*""#, r#"oifname "bx*""#];
            let input = [
                r#"iifname "bx*" udp dport { 53, 67, 547 }"#,
                r#"iifname "bx*" tcp dport 53"#,
                r#"iifname "bx*" meta mark & 0xfffff000 == 0x42000000"#,
            ];
            rules(&forward, &input, &|rule| format!("nft 'insert rule {family} {name} {chain} {rule} accept'"))
        }
    }

    fn chain(&mut self, name: &str) -> &mut Chain {
        self.chains.entry(name.to_owned()).or_default()
    }
}

impl fmt::Display for Table {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.legacy_program {
            Some(program) => f.write_str(program),
            None => write!(f, "table {} {}", self.family, self.name),
        }
    }
}

/// Parses the output of `nft --json list ruleset` (libnftables-json(5)), without the tables of Blixard nodes.
pub(super) fn parse_nftables(json: &[u8]) -> Result<Vec<Table>, String> {
    let ruleset: Value = serde_json::from_slice(json).map_err(|error| format!("invalid output of nft: {error}"))?;
    let mut tables = BTreeMap::new();
    let objects = list(ruleset.get("nftables")).iter().filter_map(Value::as_object).flatten();
    for (kind, object) in objects.filter(|(kind, _)| matches!(kind.as_str(), "chain" | "rule")) {
        let (family, name) = (text(object, "/family"), text(object, "/table"));
        if name.starts_with(PREFIX) {
            continue;
        }
        let new_table = || Table { family: family.to_owned(), name: name.to_owned(), ..Table::default() };
        let table = tables.entry((family, name)).or_insert_with(new_table);
        if kind == "rule" {
            table.chain(text(object, "/chain")).rules.extend(parse_rule(list(object.get("expr"))));
        } else {
            let policy = if text(object, "/policy") == "drop" { Action::Drop } else { Action::Accept };
            table.chain(text(object, "/name")).base = hook_named(text(object, "/hook")).map(|hook| (hook, policy));
        }
    }
    Ok(tables.into_values().collect())
}

fn hook_named(name: &str) -> Option<Hook> {
    match name {
        "forward" | "FORWARD" => Some(Hook::Forward),
        "input" | "INPUT" => Some(Hook::Input),
        _ => None,
    }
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

/// None for a rule without a verdict.
fn parse_rule(statements: &[Value]) -> Option<Rule> {
    let (mut conditions, mut action) = (Vec::new(), None);
    for (kind, body) in statements.iter().filter_map(Value::as_object).flatten() {
        match (kind.as_str(), text(body, "/name")) {
            ("counter" | "log", _) | ("xt", "comment") => {}
            ("accept", _) => action = Some(Action::Accept),
            ("drop" | "reject", _) | ("xt", "REJECT") => action = Some(Action::Drop),
            ("return", _) => action = Some(Action::Return),
            ("jump", _) => action = Some(Action::Jump(text(body, "/target").to_owned())),
            ("goto", _) => action = Some(Action::Goto(text(body, "/target").to_owned())),
            ("match", _) => conditions.push(parse_match(body)),
            _ => conditions.push(Condition::Unknown),
        }
    }
    Some(Rule { conditions, action: action? })
}

fn parse_match(body: &Value) -> Condition {
    let (values, is_negated) = (list(body.get("right")), text(body, "/op") == "!=");
    let names: Vec<String> = values.iter().filter_map(Value::as_str).map(str::to_owned).collect();
    let prefix =
        |value: &Value| format!("{}/{}", text(value, "/prefix/addr"), value.pointer("/prefix/len")?).parse().ok();
    let networks = values.iter().filter_map(prefix).collect();
    match (text(body, "/left/meta/key"), text(body, "/left/payload/field"), text(body, "/left/ct/key")) {
        ("iifname" | "iif", ..) => Condition::Interface { side: Direction::FromGuest, names, is_negated },
        ("oifname" | "oif", ..) => Condition::Interface { side: Direction::ToGuest, names, is_negated },
        (_, "saddr", _) if !is_negated => Condition::Address { side: Direction::FromGuest, networks },
        (_, "daddr", _) if !is_negated => Condition::Address { side: Direction::ToGuest, networks },
        ("l4proto", ..) | (_, "protocol", _) if names.iter().any(|name| name == "udp") != is_negated => Condition::Udp,
        (_, "dport", _) if !is_negated && matches!(text(body, "/left/payload/protocol"), "udp" | "th") => {
            Condition::Ports(values.iter().filter_map(Value::as_u64).collect())
        }
        (.., "state") if names.iter().any(|state| state == "new") != is_negated => Condition::Always,
        _ => Condition::Unknown,
    }
}

/// Parses the output of `iptables-legacy --list-rules`, or of its IPv6 counterpart.
pub(super) fn parse_legacy(program: &'static str, rules: &str) -> Table {
    let family = if program.starts_with("ip6") { "ip6" } else { "ip" }.to_owned();
    let mut table = Table { family, name: "filter".to_owned(), legacy_program: Some(program), ..Table::default() };
    for line in rules.lines() {
        match line.split_whitespace().collect::<Vec<_>>().as_slice() {
            ["-P", chain, policy] => table.chain(chain).base = hook_named(chain).zip(Some(legacy_action(policy))),
            ["-N", chain] => _ = table.chain(chain),
            ["-A", chain, words @ ..] => table.chain(chain).rules.extend(parse_legacy_rule(words)),
            _ => {}
        }
    }
    table
}

fn legacy_action(target: &str) -> Action {
    match target {
        "ACCEPT" => Action::Accept,
        "DROP" | "REJECT" => Action::Drop,
        "RETURN" => Action::Return,
        chain => Action::Jump(chain.to_owned()),
    }
}

fn parse_legacy_rule(mut words: &[&str]) -> Option<Rule> {
    let mut conditions = Vec::new();
    loop {
        let is_negated = words.first() == Some(&"!");
        let [option, value, rest @ ..] = words.get(usize::from(is_negated)..)? else { return None };
        let side = if matches!(*option, "-i" | "-s") { Direction::FromGuest } else { Direction::ToGuest };
        conditions.push(match *option {
            "-j" => return Some(Rule { conditions, action: legacy_action(value) }),
            "-g" => return Some(Rule { conditions, action: Action::Goto((*value).to_owned()) }),
            "-i" | "-o" => Condition::Interface { side, names: vec![value.replace('+', "*")], is_negated },
            "-s" | "-d" if !is_negated => Condition::Address { side, networks: value.parse().into_iter().collect() },
            "-p" if *value == "udp" && !is_negated => Condition::Udp,
            "--dport" | "--dports" if !is_negated => Condition::Ports(value.split(',').flat_map(str::parse).collect()),
            "-m" | "--comment" => Condition::Always,
            // The rule can never match.
            _ => return None,
        });
        words = rest;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether connections from and to guests are dropped.
    fn drops(rules: &str) -> [bool; 2] {
        let (table, pool) = (parse_legacy("iptables-legacy", rules), "10.42.0.1/16".parse().unwrap());
        [Direction::FromGuest, Direction::ToGuest]
            .map(|direction| table.drops("FORWARD", Packet { direction, pool, port: None }))
    }

    #[test]
    fn rules_are_followed_in_order_and_through_jumps() {
        let docker = "-P FORWARD DROP\n-A FORWARD -j DOCKER-USER\n-A FORWARD -i docker0 ! -o docker0 -j ACCEPT\n";
        assert_eq!(drops(docker), [true, true]);
        assert_eq!(drops(&format!("{docker}-A DOCKER-USER -i bx+ -j ACCEPT")), [false, true]);
        assert_eq!(drops(&format!("{docker}-A DOCKER-USER -j RETURN\n-A DOCKER-USER -i bx+ -j ACCEPT")), [true, true]);
        assert_eq!(drops(&format!("{docker}-A FORWARD -d 10.0.0.0/8 -j ACCEPT")), [true, false]);
        assert_eq!(drops(&format!("{docker}-A FORWARD -s 10.42.0.0/24 -j ACCEPT")), [true, true]);
        assert_eq!(drops("-P FORWARD ACCEPT\n-A FORWARD -p tcp -m tcp --dport 25 -j DROP"), [false, false]);
        assert_eq!(drops("-P FORWARD ACCEPT\n-A FORWARD ! -i bx+ -j REJECT --reject-with x"), [false, true]);
    }
}
