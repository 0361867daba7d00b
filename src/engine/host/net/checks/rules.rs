//! Evaluates other programs' firewall rules for one packet. Pure.
//!
//! A condition that is not understood, or that concerns something unknown about the packet, may match or not. A packet
//! counts as dropped only if it is dropped either way, because a false alarm would degrade a node for good.

use crate::net::names::DEVICE_PREFIX;
use ipnetwork::IpNetwork;
use std::collections::BTreeMap;
use std::ops::RangeInclusive;

/// The kernel's limit on nested jumps.
const JUMPS_MAX: u32 = 16;

/// The path of a packet: through the host, or to it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Hook {
    Forward,
    Input,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Packet<'a> {
    pub(super) hook: Hook,
    pub(super) is_ipv4: bool,
    /// `tcp` or `udp`.
    pub(super) protocol: &'static str,
    pub(super) source: End<'a>,
    pub(super) destination: End<'a>,
    /// The state and status of its connection, such as `new` and `dnat`.
    pub(super) states: &'static [&'static str],
    /// It stays within one bridge, and br_netfilter shows it to the rules.
    pub(super) is_bridged: bool,
}

/// Where a packet comes from or goes to.
#[derive(Debug, Clone, Copy)]
pub(super) struct End<'a> {
    pub(super) interface: Interface<'a>,
    pub(super) address: Address,
    /// None if it could be any.
    pub(super) port: Option<u16>,
}

#[derive(Debug, Clone, Copy)]
pub(super) enum Interface<'a> {
    /// The bridge of any pool.
    Guests,
    Named(&'a str),
    /// The packet is for the host.
    None,
}

#[derive(Debug, Clone, Copy)]
pub(super) enum Address {
    Within(IpNetwork),
    /// A server that no rule names.
    Internet,
    /// Any unicast address except loopback's and these.
    AnyExcept(Option<IpNetwork>),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Side {
    Source,
    Destination,
}

/// A table of nftables, or the filter table of legacy iptables.
#[derive(Debug, Default)]
pub(super) struct Table {
    pub(super) family: String,
    pub(super) name: String,
    /// The variant of iptables that has listed it, such as `ip6tables-nft`.
    pub(super) program: Option<&'static str>,
    pub(super) chains: BTreeMap<String, Chain>,
}

#[derive(Debug, Default)]
pub(super) struct Chain {
    /// The hook and the policy of a base chain.
    pub(super) base: Option<(Hook, Action)>,
    pub(super) rules: Vec<Rule>,
}

#[derive(Debug)]
pub(super) struct Rule {
    pub(super) conditions: Vec<Condition>,
    pub(super) action: Action,
}

/// A condition with a list matches if any element does.
#[derive(Debug, Clone)]
pub(super) enum Condition {
    /// A name may end in `*`.
    Interface(Side, Vec<String>),
    Address(Side, Vec<IpNetwork>),
    Ports(Side, Vec<RangeInclusive<u16>>),
    Protocols(Vec<String>),
    States(Vec<String>),
    IsIpv4(bool),
    Bridged,
    /// The answer is the same for all packets that are evaluated.
    Constant(bool),
    Unknown,
    Not(Box<Condition>),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Action {
    Accept,
    Drop,
    Return,
    Jump(String),
    Goto(String),
}

/// Ordered so that `min` is a conjunction and `max` a disjunction.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Match {
    No,
    Maybe,
    Yes,
}

impl From<bool> for Match {
    fn from(matches: bool) -> Match {
        if matches { Match::Yes } else { Match::No }
    }
}

/// What a chain may do with a packet, other than drop it.
#[derive(Debug, Clone, Copy, Default)]
struct Outcome {
    may_accept: bool,
    may_return: bool,
}

impl Table {
    pub(super) fn has_chain(&self, name: &str) -> bool {
        self.chains.contains_key(name)
    }

    pub(super) fn chain(&mut self, name: &str) -> &mut Chain {
        self.chains.entry(name.to_owned()).or_default()
    }

    pub(super) fn base_chains(&self) -> impl Iterator<Item = &str> {
        self.chains.iter().filter(|(_, chain)| chain.base.is_some()).map(|(name, _)| name.as_str())
    }

    /// Whether this base chain is certain to drop the packet.
    pub(super) fn drops(&self, chain: &str, packet: &Packet<'_>) -> bool {
        let Some((hook, policy)) = self.chains.get(chain).and_then(|chain| chain.base.as_ref()) else { return false };
        let family = if packet.is_ipv4 { "ip" } else { "ip6" };
        if *hook != packet.hook || ![family, "inet"].contains(&self.family.as_str()) {
            return false;
        }
        let outcome = self.follow(chain, packet, 0, &mut BTreeMap::new());
        let may_pass = outcome.may_accept || (outcome.may_return && *policy == Action::Accept);
        !may_pass
    }

    /// `known` keeps a chain that many rules lead to from being followed each time.
    fn follow<'t>(
        &'t self,
        name: &'t str,
        packet: &Packet<'_>,
        depth: u32,
        known: &mut BTreeMap<&'t str, Outcome>,
    ) -> Outcome {
        if let Some(outcome) = known.get(name) {
            return *outcome;
        }
        // A target of iptables that decides nothing, such as LOG, looks like a jump to a chain that does not exist.
        let Some(chain) = self.chains.get(name).filter(|_| depth <= JUMPS_MAX) else {
            return Outcome { may_accept: false, may_return: true };
        };
        let mut outcome = Outcome::default();
        let mut may_reach_end = true;
        for rule in &chain.rules {
            let matched = rule.conditions.iter().map(|condition| condition.matches(packet)).min().unwrap_or(Match::Yes);
            if matched == Match::No {
                continue;
            }
            let mut may_continue = false;
            match &rule.action {
                Action::Accept => outcome.may_accept = true,
                Action::Drop => {}
                Action::Return => outcome.may_return = true,
                Action::Jump(target) => {
                    let inner = self.follow(target, packet, depth + 1, known);
                    outcome.may_accept |= inner.may_accept;
                    may_continue = inner.may_return;
                }
                Action::Goto(target) => {
                    let inner = self.follow(target, packet, depth + 1, known);
                    outcome.may_accept |= inner.may_accept;
                    outcome.may_return |= inner.may_return;
                }
            }
            if matched == Match::Yes && !may_continue {
                may_reach_end = false;
                break;
            }
        }
        outcome.may_return |= may_reach_end;
        known.insert(name, outcome);
        outcome
    }
}

impl Condition {
    pub(super) fn negated_if(self, is_negated: bool) -> Condition {
        if is_negated { Condition::Not(Box::new(self)) } else { self }
    }

    fn matches(&self, packet: &Packet<'_>) -> Match {
        match self {
            Condition::Interface(side, names) => {
                any(names.iter().map(|name| packet.end(*side).interface.matches(name)))
            }
            Condition::Address(side, networks) => {
                any(networks.iter().map(|network| packet.end(*side).address.is_in(*network)))
            }
            Condition::Ports(side, ranges) => match packet.end(*side).port {
                Some(port) => ranges.iter().any(|range| range.contains(&port)).into(),
                None => Match::Maybe,
            },
            Condition::Protocols(names) => names.iter().any(|name| name == packet.protocol).into(),
            Condition::States(names) => names.iter().any(|name| packet.states.contains(&name.as_str())).into(),
            Condition::IsIpv4(is_ipv4) => (packet.is_ipv4 == *is_ipv4).into(),
            Condition::Bridged => packet.is_bridged.into(),
            Condition::Constant(matches) => (*matches).into(),
            Condition::Unknown => Match::Maybe,
            Condition::Not(inner) => match inner.matches(packet) {
                Match::No => Match::Yes,
                Match::Maybe => Match::Maybe,
                Match::Yes => Match::No,
            },
        }
    }
}

fn any(matches: impl Iterator<Item = Match>) -> Match {
    matches.max().unwrap_or(Match::No)
}

impl Packet<'_> {
    fn end(&self, side: Side) -> End<'_> {
        if side == Side::Source { self.source } else { self.destination }
    }
}

impl Interface<'_> {
    fn matches(self, pattern: &str) -> Match {
        match (self, pattern.strip_suffix('*')) {
            (Interface::Named(name), Some(prefix)) => name.starts_with(prefix).into(),
            (Interface::Named(name), None) => (name == pattern).into(),
            (Interface::Guests, Some(prefix)) if DEVICE_PREFIX.starts_with(prefix) => Match::Yes,
            // The rule is for one node or one pool.
            (Interface::Guests, _) if pattern.starts_with(DEVICE_PREFIX) => Match::Maybe,
            (Interface::Guests | Interface::None, _) => Match::No,
        }
    }
}

impl Address {
    fn is_in(self, network: IpNetwork) -> Match {
        if network.prefix() == 0 {
            return Match::Yes;
        }
        match self {
            Address::Within(own) if network.contains(own.ip()) && network.prefix() <= own.prefix() => Match::Yes,
            Address::Within(own) if own.contains(network.ip()) => Match::Maybe,
            Address::Within(_) | Address::Internet => Match::No,
            Address::AnyExcept(_) if network.ip().is_loopback() || network.ip().is_multicast() => Match::No,
            Address::AnyExcept(Some(other)) if other.contains(network.ip()) => Match::No,
            Address::AnyExcept(_) => Match::Maybe,
        }
    }
}
