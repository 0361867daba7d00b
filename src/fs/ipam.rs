//! `/ipam`: address pools and their leases.

use super::access::privacy::Readers;
use super::core::qid::kind;
use super::core::row;
use super::core::table::FileContent::{Live, Text};
use super::core::table::{CallFile, CloneFile, FileDef, KindTable, ObjectMeta, RequestContext};
use super::core::verbs::{Attributes, Verb, VerbAction};
use crate::core::facts::KindFacts;
use crate::core::json;
use crate::core::views::{build, cell, owned};
use blixard_api::view;
use blixard_engine_state::user::names;
use blixard_engine_state::{Command, NodeId, ObjectKind, Permission, State};
use blixard_fs_tree::OpenMode;
use blixard_ipam::{Attachment, ETHERNET_MTU, Pool, PoolSettings};
use blixard_text::{
    Attr, Message, Refusal, attrs::shown, columns::Table, comma_list, kv::KeyValues, message, name, time::rfc3339,
    yes_no,
};
use ipnetwork::IpNetwork;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

#[rustfmt::skip]
static FILES: &[FileDef] = &[
    row::list(1, Text(list), "one line per address pool"),
    row::new(2, &CLONE_FILE, "write attributes, read the new pool's number"),
    row::json(3, Live(|request| json::array(request, &KIND, one_json)), "all pools as a JSON array"),
];

static CLONE_FILE: CloneFile = CloneFile { right: Permission::Administer, command: new, usage };

#[rustfmt::skip]
static OBJECT_FILES: &[FileDef] = &[
    row::ctl(1, VERBS),
    row::status(2, Text(status), "the pool's network and services, as `key value` lines"),
    row::file(3, "leases", Text(leases), Readers::USERS, "one line per lease"),
    row::json(4, Live(one_json), "its status as a JSON object"),
    CALL.numbered(5),
];

static CALL: CallFile = CallFile::immediate(VERBS);

pub(super) fn by_id(state: &State, id: u64) -> Option<&Pool> {
    state.ipam.pools().find(|p| p.id() == id)
}

pub(super) static KIND: KindTable = KindTable {
    number: kind::IPAM,
    name: "ipam",
    facts: KindFacts::of("pool"),
    parent: None,
    files: FILES,
    object_files: OBJECT_FILES,
    subdirectories: &[],
    numbered: false,
    find: |state, name| state.ipam.pool(name).map(Pool::id),
    object: |state, id| {
        let pool = by_id(state, id)?;
        Some(ObjectMeta {
            name: Some(pool.name().to_owned()),
            owner: None,
            changed: pool.changed(),
            changed_seq: pool.changed_seq(),
        })
    },
    after: |state, after| {
        let pools = state.ipam.pools().map(|pool| (pool.id(), Some(pool.name())));
        let mut later: Vec<_> = pools.filter(|(id, _)| *id > after).collect();
        later.sort_unstable();
        Box::new(later.into_iter())
    },
    linked_after: |_, _| Box::new(std::iter::empty()),
    entity: ObjectKind::Pool,
    delete: |state, id| by_id(state, id).map(|p| Command::PoolDelete { name: p.name().to_owned() }),
};

/// The attributes that `set` can change.
const SETTINGS: &[&str] = &[
    "dhcp",
    "dns",
    "nat",
    "anti-spoofing",
    "isolate-pools",
    "isolate-host",
    "egress-names",
    "overlay",
    "bridge",
    "mtu",
    "nameservers",
    "users",
    "vlan",
];

static VERBS: &[Verb] = &[
    Verb {
        name: "delete",
        attributes: &[],
        help: "remove the pool; fails while it has leases",
        action: VerbAction::Command(|request, _| Ok(Command::PoolDelete { name: pool(request)?.name().to_owned() })),
    },
    Verb {
        name: "set",
        attributes: SETTINGS,
        help: "change the pool, also for running VMs; another bridge or MTU needs them stopped",
        action: VerbAction::Command(set),
    },
];

fn settings(attributes: &Attributes<'_>) -> Result<PoolSettings, Refusal> {
    Ok(PoolSettings {
        dhcp: attributes.parsed("dhcp", yes_no::parse)?,
        dns: attributes.parsed("dns", yes_no::parse)?,
        nat: attributes.parsed("nat", yes_no::parse)?,
        anti_spoofing: attributes.parsed("anti-spoofing", yes_no::parse)?,
        isolate_pools: attributes.parsed("isolate-pools", yes_no::parse)?,
        isolate_host: attributes.parsed("isolate-host", yes_no::parse)?,
        egress_names: attributes.parsed("egress-names", yes_no::parse)?,
        overlay: attributes.parsed("overlay", yes_no::parse)?,
        bridge: attributes.parsed("bridge", |text| Ok(text.to_owned()))?,
        vlan: if attributes.text("vlan") == Some("") { Some(0) } else { attributes.number("vlan")? },
        mtu: attributes.number("mtu")?,
        nameservers: attributes
            .parsed("nameservers", |text| text.split_terminator(',').map(parse_address).collect())?,
        users: attributes.parsed("users", names::parse)?,
    })
}

fn set(request: &RequestContext<'_>, attributes: &Attributes<'_>) -> Result<Command, Refusal> {
    let changes = settings(attributes)?;
    if changes == PoolSettings::default() {
        return Err(Refusal::invalid(format!("invalid set: give at least one of {}", SETTINGS.join(", "))));
    }
    Ok(Command::PoolSet { name: pool(request)?.name().to_owned(), changes })
}

fn pool<'a>(request: &'a RequestContext<'_>) -> Result<&'a Pool, Refusal> {
    by_id(request.state, request.object).ok_or_else(blixard_fs_tree::gone)
}

fn format_range((from, to): &(IpAddr, IpAddr)) -> String {
    if from == to { from.to_string() } else { format!("{from}-{to}") }
}

fn view(state: &State, pool: &Pool) -> view::Pool {
    let node_addresses = pool
        .node_addresses()
        .filter_map(|(node, address)| state.nodes.get(NodeId(node)).map(|node| format!("{}={address}", node.name)));
    let services = state.pool_services(pool);
    build!(view::Pool {
        id: pool.id(),
        name: pool.name().to_owned(),
        network: pool.network().to_string(),
        gateway: pool.gateway(),
        reserved: pool.reserved().iter().map(format_range).collect(),
        size: pool.size(),
        used: pool.leases().len() as u64,
        quarantined: pool.quarantined() as u64,
        changed: rfc3339(pool.changed().millis()),
        dhcp: services.dhcp,
        dns: services.dns,
        nat: services.nat,
        anti_spoofing: services.anti_spoofing,
        isolate_pools: services.isolate_pools,
        isolate_host: services.isolate_host,
        egress_names: services.egress_names,
        overlay: pool.attachment() == Attachment::Overlay,
        bridge: owned(pool.settings().bridge()),
        vlan: pool.settings().vlan,
        mtu: pool.mtu().unwrap_or(ETHERNET_MTU).into(),
        nameservers: pool.nameservers().to_vec(),
        node_addresses: node_addresses.collect(),
        users: pool.settings().users().to_vec(),
    })
}

fn status(request: &RequestContext<'_>) -> Result<String, Refusal> {
    let view = view(request.state, pool(request)?);
    let text = KeyValues::new()
        .line("id", view.id)
        .line("name", view.name)
        .line("network", view.network)
        .optional_line("gateway", view.gateway)
        .optional_line("reserved", comma_list::print_any(&view.reserved))
        .line("size", view.size)
        .line("used", view.used)
        .line("quarantined", view.quarantined)
        .line("changed", view.changed)
        .line("dhcp", yes_no::print(view.dhcp))
        .line("dns", yes_no::print(view.dns))
        .line("nat", yes_no::print(view.nat))
        .line("anti-spoofing", yes_no::print(view.anti_spoofing))
        .line("isolate-pools", yes_no::print(view.isolate_pools))
        .line("isolate-host", yes_no::print(view.isolate_host))
        .line("egress-names", yes_no::print(view.egress_names))
        .line("overlay", yes_no::print(view.overlay))
        .optional_line("bridge", view.bridge)
        .optional_line("vlan", view.vlan)
        .line("mtu", view.mtu)
        .optional_line("nameservers", comma_list::print_any(&view.nameservers))
        .optional_line("node-addresses", comma_list::print_any(&view.node_addresses))
        .optional_line("users", comma_list::print_any(&view.users));
    Ok(text.print())
}

/// The attributes that create the pool, but for its name.
pub(super) fn spec(pool: &Pool) -> String {
    let network = pool.network();
    let gateway = pool.gateway().map(|address| format!(" gateway={address}")).unwrap_or_default();
    let addresses = match comma_list::print_any(&Vec::from_iter(pool.reserved().iter().map(format_range))) {
        Some(ranges) => format!(" reserved={ranges}"),
        None if pool.settings().bridge.is_some() => format!(" range={}-{}", network.network(), network.broadcast()),
        None => String::new(),
    };
    // The default of `overlay=` depends on the cluster.
    let settings = PoolSettings { overlay: Some(pool.attachment() == Attachment::Overlay), ..pool.settings().clone() };
    format!("network={network}{gateway}{addresses}{settings}")
}

fn leases(request: &RequestContext<'_>) -> Result<String, Refusal> {
    let mut table = Table::new(&["address", "holder", "since"]);
    for (address, lease) in pool(request)?.leases() {
        table.row([address.to_string(), format!("vms/{}", lease.holder), rfc3339(lease.since.millis())]);
    }
    Ok(table.print())
}

fn list(request: &RequestContext<'_>) -> Result<String, Refusal> {
    let mut table = Table::new(&["name", "id", "network", "gateway", "used", "quarantined", "size"]);
    for pool in request.state.ipam.pools() {
        let view = view(request.state, pool);
        table.row([
            view.name,
            view.id.to_string(),
            view.network,
            cell(view.gateway),
            view.used.to_string(),
            view.quarantined.to_string(),
            view.size.to_string(),
        ]);
    }
    Ok(table.print())
}

fn usage(_state: &State) -> String {
    "# Write attr=value here, one pool per line; read its number back from the same open file.\n\
     # name=NAME          letters a-z, digits, '.' and '-'; required\n\
     # network=NETWORK    such as 10.43.0.0/16 or fd00::/64; required\n\
     # gateway=ADDRESS    the router's address; default: the first in the network\n\
     # reserved=RANGES    never leased, such as 10.43.0.2-10.43.0.9,10.43.1.1; default: none\n\
     # range=FROM-TO      reserve all other addresses; default: the whole network\n\
     # overlay=yes|no     span the cluster over VXLAN; default: yes, except in small pools and upgraded clusters\n\
     # bridge=NAME        put guests on this existing bridge of each host; needs range= or reserved=\n\
     # nameservers=LIST   with bridge=: up to 3 DNS servers; default: the gateway\n\
     # vlan=NUMBER        the VLAN of the guests on that bridge, 1 to 4094; 0 removes it\n\
     # mtu=BYTES          1280 to 9216; default: 1500, or 1450 on an overlay\n\
     # dhcp=yes|no        serve leases by DHCP or DHCPv6; default: network-services in /status\n\
     # dns=yes|no         run a resolver on the gateway address; same default\n\
     # nat=yes|no         masquerade traffic that leaves the host; same default\n\
     # anti-spoofing=yes|no  restrict each guest to its own MAC and address; same default\n\
     # isolate-pools=yes|no  route nothing to or from other pools, except to published ports; default: no\n\
     # isolate-host=yes|no   close the host's services to guests, except DHCP and DNS; default: no\n\
     # egress-names=yes|no   let guests reach the names in their egress=; default: as nat=\n\
     # users=USER,...     only they and admins may put VMs into it; none: only admins; default: everyone\n"
        .to_owned()
}

fn parse_address(text: &str) -> Result<IpAddr, Refusal> {
    text.parse().map_err(|_| {
        Refusal::invalid(format!("invalid address '{}': expected an address such as 10.43.0.1 or fd00::1", shown(text)))
    })
}

fn parse_range(text: &str) -> Result<(IpAddr, IpAddr), Refusal> {
    let (from, to) = text.split_once('-').unwrap_or((text, text));
    Ok((parse_address(from)?, parse_address(to)?))
}

/// The parts of `network` below and above the range `text`.
fn outside_range(network: IpNetwork, text: &str) -> Result<Vec<(IpAddr, IpAddr)>, Refusal> {
    let (from, to) = parse_range(text)?;
    if !network.contains(from) || !network.contains(to) || from > to {
        return Err(Refusal::invalid(format!(
            "invalid range {from}-{to}: it must be within {network} and run from low to high"
        )));
    }
    let step = |address: IpAddr, by: i8| match address {
        IpAddr::V4(v4) => IpAddr::V4(Ipv4Addr::from_bits(v4.to_bits().wrapping_add_signed(by.into()))),
        IpAddr::V6(v6) => IpAddr::V6(Ipv6Addr::from_bits(v6.to_bits().wrapping_add_signed(by.into()))),
    };
    let below = (from > network.network()).then(|| (network.network(), step(from, -1)));
    let above = (to < network.broadcast()).then(|| (step(to, 1), network.broadcast()));
    Ok(below.into_iter().chain(above).collect())
}

pub(super) fn new(_request: &RequestContext<'_>, attrs: &[Attr], _mode: OpenMode) -> Result<Command, Refusal> {
    let known = [&["name", "network", "gateway", "reserved", "range"], SETTINGS].concat();
    let attributes = Attributes::new(attrs, &known, "a new pool")?;
    let missing = |key: &str, example: &str| {
        let usage = Message::read("ipam/new");
        Refusal::invalid(message!("invalid pool: {key}= is missing, as in {key}={example}; see ", usage, " for more"))
    };
    let parse_name = |text: &str| name::check(text).map(|()| text.to_owned());
    let parse_network = |text: &str| {
        text.parse().map_err(|_| {
            Refusal::invalid(format!("invalid network '{}': expected a network such as 10.43.0.0/16", shown(text)))
        })
    };
    let name = attributes.parsed("name", parse_name)?.ok_or_else(|| missing("name", "back"))?;
    let network: IpNetwork =
        attributes.parsed("network", parse_network)?.ok_or_else(|| missing("network", "10.43.0.0/16"))?;
    let gateway = attributes.parsed("gateway", parse_address)?;
    let listed: Option<Vec<_>> = attributes.parsed("reserved", |text| text.split(',').map(parse_range).collect())?;
    let outside = attributes.parsed("range", |text| outside_range(network, text))?;
    let settings = settings(&attributes)?;
    // A LAN has other machines, whose addresses must not be leased by oversight.
    if settings.bridge().is_some_and(|bridge| !bridge.is_empty()) && listed.is_none() && outside.is_none() {
        return Err(Refusal::invalid("invalid pool: with bridge=, give the LAN's free addresses as range=FROM-TO"));
    }
    let reserved = listed.into_iter().chain(outside).flatten().collect();
    Ok(Command::PoolNew { name, network, gateway, reserved, settings })
}

fn one_json(request: &RequestContext<'_>) -> Result<String, Refusal> {
    Ok(json::print_escaped(&view(request.state, pool(request)?)))
}
