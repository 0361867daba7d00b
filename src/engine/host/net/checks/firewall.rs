//! Finds the other firewalls on the host that drop traffic which the node needs.

use super::finding::{Check, Finding};
use super::needs::Needs;
use super::rules::{Hook, Table};
use super::traffic::{self, Host, Traffic};
use super::{iptables, nftables, remedy};
use crate::HostError;
use crate::command::run;
use crate::net::names::DEVICE_PREFIX;
use crate::net::{blocking, links, sysctl};
use std::collections::{BTreeMap, BTreeSet};

const CHECK: Check = Check("firewall");
const RUN_FIX: &str = "run 'blixard doctor --fix' on the node's host";
/// The beginnings of the names of interfaces that lead only to containers and VMs of this host.
const LOCAL_INTERFACES: [&str; 9] =
    [DEVICE_PREFIX, "br-", "cni", "docker", "incusbr", "lxcbr", "lxdbr", "podman", "virbr"];

/// The program that manages a chain. Fixes are applied in this order, because a reload of firewalld flushes iptables.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Manager {
    Firewalld,
    Ufw,
    Iptables,
    /// The administrator's own file. This has `FAMILY TABLE`, and the chain.
    Nftables(String, String),
}

pub(super) async fn check(needs: &Needs) -> Vec<Finding> {
    match (tables().await, blocking(host).await) {
        (Ok(tables), Ok(host)) => judge(&tables, needs, &host),
        (Err(error), _) | (_, Err(error)) => vec![CHECK.skipped(format!("cannot list the rules: {error}"))],
    }
}

/// Gives one finding for each program that drops something.
pub(super) fn judge(tables: &[Table], needs: &Needs, host: &Host) -> Vec<Finding> {
    let probes = traffic::probes(needs, host);
    let mut dropped: BTreeMap<Manager, BTreeSet<Traffic>> = BTreeMap::new();
    for table in tables {
        for chain in table.base_chains() {
            for probe in probes.iter().filter(|probe| probe.packets.iter().all(|packet| table.drops(chain, packet))) {
                dropped.entry(manager(table, chain)).or_default().insert(probe.traffic.clone());
            }
        }
    }
    let problems = dropped.iter().map(|(manager, traffic)| explain(manager, traffic, tables, host));
    CHECK.all(problems, "no other firewall drops the traffic of guests or of this node")
}

fn manager(table: &Table, chain: &str) -> Manager {
    if table.name.starts_with("firewalld") || table.has_chain("INPUT_ZONES") {
        return Manager::Firewalld;
    }
    if table.program.is_none() || !matches!(chain, "INPUT" | "FORWARD") {
        return Manager::Nftables(format!("{} {}", table.family, table.name), chain.to_owned());
    }
    // ufw deletes these chains when it is disabled, and leaves others.
    if table.has_chain("ufw-user-input") || table.has_chain("ufw6-user-input") {
        Manager::Ufw
    } else {
        Manager::Iptables
    }
}

fn explain(culprit: &Manager, dropped: &BTreeSet<Traffic>, tables: &[Table], host: &Host) -> Finding {
    // A fix covers both address families, so that it also serves the pools that are created later.
    let own = Vec::from_iter(tables.iter().filter(|table| manager(table, "FORWARD") == *culprit));
    let is_dockers = own.iter().any(|table| table.has_chain("DOCKER-USER"))
        && dropped.iter().all(|traffic| traffic.hook() == Hook::Forward);
    let (name, fix) = match culprit {
        Manager::Firewalld => ("firewalld", remedy::firewalld(&own, dropped, host)),
        Manager::Ufw => ("ufw", remedy::ufw(&own, dropped, host)),
        Manager::Iptables if is_dockers => ("Docker's FORWARD policy", remedy::iptables(&own, dropped, host)),
        Manager::Iptables => ("iptables", remedy::iptables(&own, dropped, host)),
        Manager::Nftables(table, chain) => {
            let name = format!("chain {chain} of table {table}");
            return problem(&name, dropped, &remedy::nftables(table, chain, dropped));
        }
    };
    Finding { fix: Some(fix), ..problem(name, dropped, RUN_FIX) }
}

fn problem(culprit: &str, dropped: &BTreeSet<Traffic>, remedy: &str) -> Finding {
    let kinds = Vec::from_iter(dropped.iter().map(Traffic::to_string));
    let listed = match kinds.split_last() {
        Some((last, others)) if !others.is_empty() => format!("{} and {last}", others.join(", ")),
        _ => kinds.concat(),
    };
    CHECK.problem(dropped.iter().any(Traffic::is_essential), format!("{culprit} blocks {listed}"), remedy)
}

async fn tables() -> Result<Vec<Table>, HostError> {
    let ruleset = run("nft", &["--json", "--terse", "list", "ruleset"]).await?;
    let mut tables = nftables::parse(&ruleset).map_err(|error| HostError::io("invalid output of nft", error))?;
    for table in &mut tables {
        let program = match (table.family.as_str(), table.name.as_str()) {
            ("ip", "filter") => "iptables-nft",
            ("ip6", "filter") => "ip6tables-nft",
            _ => continue,
        };
        if !table.has_chain("INPUT") && !table.has_chain("FORWARD") {
            continue;
        }
        // nft does not show the conditions of iptables' extensions. iptables refuses a table that nft has written.
        if let Ok(listed) = list_iptables(program).await {
            table.program = listed.program;
            table.chains.extend(listed.chains);
        }
    }
    for (file, program) in [("ip_tables_names", "iptables-legacy"), ("ip6_tables_names", "ip6tables-legacy")] {
        // Listing a legacy table that does not exist would create it.
        let names = std::fs::read_to_string(format!("/proc/net/{file}")).unwrap_or_default();
        if names.lines().any(|name| name == "filter") {
            tables.push(list_iptables(program).await?);
        }
    }
    Ok(tables)
}

async fn list_iptables(program: &'static str) -> Result<Table, HostError> {
    let rules = run(program, &["--wait", "--list-rules"]).await?;
    Ok(iptables::parse(program, &String::from_utf8_lossy(&rules)))
}

/// Blocks.
fn host() -> Result<Host, HostError> {
    let addressed = BTreeSet::from_iter(links::addresses()?.into_iter().map(|(index, _)| index));
    let mut other_interfaces = Vec::new();
    for link in links::all()? {
        let is_local = link.name == "lo" || LOCAL_INTERFACES.iter().any(|prefix| link.name.starts_with(prefix));
        if !is_local && link.controller.is_none() && addressed.contains(&link.index) {
            other_interfaces.push(link.name);
        }
    }
    // Their names become part of commands.
    let bridges = links::bridges()?.into_iter().map(|link| link.name).filter(|name| sysctl::is_plain(name));
    Ok(Host {
        uplink: default_interface().or_else(|| other_interfaces.pop()).unwrap_or_default(),
        other_interfaces,
        bridges: bridges.collect(),
        filters_bridges: sysctl::read("bridge/bridge-nf-call-iptables").as_deref() == Some("1"),
    })
}

/// The interface of IPv4's default route.
fn default_interface() -> Option<String> {
    for route in std::fs::read_to_string("/proc/net/route").ok()?.lines() {
        if let [name, "00000000", _, _, _, _, _, "00000000", ..] = *Vec::from_iter(route.split_whitespace()) {
            return Some(name.to_owned());
        }
    }
    None
}
