//! Renders the chains that lead the packets which [`super::egress`] has marked to their guest's entrance. Pure.
//!
//! Such a packet goes nowhere else, so a guest reaches nothing more while the daemon is down.

use super::egress;
use super::entrance::{IS_GATEWAY_MARK, IS_NO_GATEWAY_MARK, REFUSALS, Targets};
use super::names::{DEVICE_PREFIX, Names};
use super::nft_syntax::{base_chain, family};
use super::topology::Topology;

/// The chains for the `inet` table; None if no guest on this host has names.
pub(super) fn chains(names: &Names, topology: &Topology, entrances: &Targets) -> Option<String> {
    if !topology.has_guest_with_names() {
        return None;
    }
    let marked = format!("iifname \"{}*\" meta mark {IS_GATEWAY_MARK}", names.prefix());
    let mut translate = Vec::new();
    let mut forward = vec![format!("{marked} drop")];
    for (vm, (address, mark)) in entrances {
        let guest = topology.guests.get(vm)?;
        let (bridge, ip) = (names.bridge(guest.pool), family(guest.address));
        let own = format!("iifname \"{bridge}\" meta mark {mark}");
        translate.push(format!("{own} meta l4proto {{ tcp, udp }} ct mark set {mark} dnat {ip} to {address}"));
        // The stateless filter would let a connection from before the rules go on for as long as its server sends.
        let outbound = format!(
            "{ip} saddr {} oifname != \"{DEVICE_PREFIX}*\" ct direction original ct status snat",
            guest.address
        );
        let allowed = egress::allowed(topology, guest).into_iter().filter(|rule| rule.starts_with(&format!("{ip} ")));
        forward.extend(allowed.map(|rule| format!("{outbound} {rule} accept")));
        forward.push(format!("{outbound} drop"));
    }
    // Another program may have taken the port of a daemon that is down. A socket has no mark to compare during its
    // handshake and in TIME_WAIT, and without a socket the kernel refuses the packet.
    let input = vec![
        format!("{marked} ct mark {IS_NO_GATEWAY_MARK} drop"),
        format!("{marked} socket mark {IS_NO_GATEWAY_MARK} drop"),
    ];
    let mut output = Vec::from(REFUSALS.map(|refusal| format!("ct mark {IS_GATEWAY_MARK} {refusal} drop")));
    // The kernel's own replies must not count as traffic from the address that the guest has asked for.
    output.push(format!("ct mark {IS_GATEWAY_MARK} meta mark set ct mark"));
    let chains = [
        // Before the published ports.
        base_chain("divert", "nat hook prerouting priority -110", translate),
        base_chain("diverted_input", "filter hook input priority -10", input),
        base_chain("diverted_forward", "filter hook forward priority -10", forward),
        base_chain("diverted_output", "filter hook output priority -10", output),
    ];
    Some(chains.concat())
}
