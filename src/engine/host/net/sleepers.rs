//! The published TCP ports of sleeping guests.
//!
//! The kernel drops their packets and tells the daemon. A client repeats its SYN until the guest has woken, so its
//! connection is an ordinary one, with its own address and without a relay.

use super::netlink::{self, NFGENMSG_BYTES, NLM_F_REQUEST, Subscription};
use super::nft_syntax::{base_chain, chain, family};
use super::{Guest, Names, Port, Topology, Transport};
use rustix::net::netlink::NETFILTER;
use std::collections::BTreeSet;
use std::io;

// From linux/netfilter/nfnetlink_log.h.
const NFULNL_MSG_CONFIG: u16 = 0x401;
const NFULA_CFG_CMD: u16 = 1;
const NFULNL_CFG_CMD_BIND: u8 = 1;
const NFULA_PREFIX: u16 = 10;

pub(super) fn chains(names: &Names, topology: &Topology) -> Option<String> {
    let mut rules = Vec::new();
    for (vm, guest) in &topology.sleepers {
        let log = format!(
            "tcp flags & (fin | rst) == 0 limit rate 2/second log prefix \"{vm}\" group {} queue-threshold 1",
            log_group(names)
        );
        for port in guest.ports.iter().filter(|port| port.transport == Transport::Tcp) {
            rules.extend(allowed_clients(guest, port).iter().map(|from| format!("{} {from}{log}", port.nft_match())));
            rules.push(format!("{} drop", port.nft_match()));
        }
    }
    if rules.is_empty() {
        return None;
    }
    // Before connection tracking, which would remember that the first packet had no translation.
    let hook = |hook: &str| {
        let rule = "meta l4proto tcp fib daddr type local jump asleep".to_owned();
        base_chain(&format!("asleep_{hook}"), &format!("filter hook {hook} priority -290"), vec![rule])
    };
    Some([chain("asleep", rules), hook("prerouting"), hook("output")].concat())
}

/// A match for each group of clients that `allow=` lets in.
fn allowed_clients(guest: &Guest, port: &Port) -> Vec<String> {
    let mut matches = Vec::from_iter(guest.allowed.is_empty().then(String::new));
    for rule in &guest.allowed {
        match rule.source {
            _ if rule.transport != Transport::Tcp || !rule.ports.contains(&port.guest_port) => {}
            None => matches.push(String::new()),
            Some(source) if source.is_ipv4() != port.host.is_ipv4() => {}
            Some(source) => matches.push(format!("{} saddr {source} ", family(source.ip()))),
        }
    }
    matches
}

/// A group has one listener on the host. Other programs use low numbers.
fn log_group(names: &Names) -> u16 {
    names.table().bytes().fold(0_u16, |hash, byte| hash.wrapping_mul(31).wrapping_add(byte.into())) | 0x8000
}

/// Receives the kernel's reports of dropped packets.
pub struct PortWatch(Subscription);

impl PortWatch {
    pub fn open(names: &Names) -> io::Result<PortWatch> {
        let socket = Subscription::open(Some(NETFILTER), &[])?;
        let header = [[0, 0], log_group(names).to_be_bytes()];
        let command = [5_u16.to_ne_bytes(), NFULA_CFG_CMD.to_ne_bytes(), [NFULNL_CFG_CMD_BIND, 0], [0, 0]];
        netlink::request(
            socket.socket(),
            NFULNL_MSG_CONFIG,
            NLM_F_REQUEST,
            &[header.concat(), command.concat()].concat(),
        )?;
        // The kernel has handled the request by now.
        let mut error = None;
        socket.drain(|message| error = error.take().or(message.error()));
        error.map_or(Ok(PortWatch(socket)), Err)
    }

    /// The next VMs that clients try to reach. Cancel safe.
    pub async fn called(&self) -> BTreeSet<u64> {
        self.0.readable().await;
        let mut vms = BTreeSet::new();
        self.0.drain(|message| vms.extend(vm_of(message.payload)));
        vms
    }
}

fn vm_of(report: &[u8]) -> Option<u64> {
    let prefix = netlink::attribute(report.get(NFGENMSG_BYTES..)?, NFULA_PREFIX)?;
    str::from_utf8(prefix).ok()?.trim_end_matches('\0').parse().ok()
}
