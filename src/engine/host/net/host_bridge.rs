//! Attaches taps to a bridge that the host's administrator owns, without changing that bridge.

use super::links::{self, Link};
use crate::HostError;
use crate::command::run;

/// A bridge without an address of its own takes the lowest one of its ports. This is the highest unicast address.
const TAP_MAC: [u8; 6] = [0xfe, 0xff, 0xff, 0xff, 0xff, 0xff];
/// The MTU of a guest that is given none.
const DEFAULT_MTU: u16 = 1_500;

/// Finds the bridge, and checks that it carries the frames of a guest with this MTU.
pub(super) fn find(name: &str, guest_mtu: Option<u16>) -> Result<Link, HostError> {
    let Some(bridge) = links::bridges()?.into_iter().find(|link| link.name == name) else {
        return Err(HostError(format!(
            "this host has no bridge '{name}'; create it in the host's network configuration, with the LAN's \
             interface as a port, or change the pool's bridge="
        )));
    };
    if !bridge.is_up {
        return Err(HostError(format!("the bridge '{name}' is down; run 'ip link set {name} up'")));
    }
    let guest_mtu = guest_mtu.unwrap_or(DEFAULT_MTU);
    if u32::from(guest_mtu) > bridge.mtu {
        return Err(HostError(format!(
            "the pool's MTU of {guest_mtu} exceeds that of the bridge '{name}'; set mtu={} for the pool",
            bridge.mtu
        )));
    }
    Ok(bridge)
}

/// Makes the tap a port of the bridge, and brings it up.
pub(super) fn attach(tap: &str, bridge: &Link) -> Result<(), HostError> {
    links::set_mac(tap, TAP_MAC)?;
    // A bridge also takes the lowest MTU of its ports.
    links::set_mtu(tap, bridge.mtu)?;
    links::set_up(tap, Some(bridge.index))
}

/// Makes a tap that no guest has opened yet an access port of the VLAN.
pub(super) async fn join_vlan(tap: &str, bridge: &str, vlan: u16) -> Result<(), HostError> {
    let details = run("ip", &["-details", "link", "show", "dev", bridge]).await?;
    // Without filtering, the kernel accepts the port's settings and ignores them.
    if !String::from_utf8_lossy(&details).contains(" vlan_filtering 1 ") {
        return Err(HostError(format!(
            "vlan={vlan} needs a VLAN-aware bridge; run 'ip link set {bridge} type bridge vlan_filtering 1'"
        )));
    }
    run("bridge", &["vlan", "del", "dev", tap, "vid", "1-4094"]).await?;
    run("bridge", &["vlan", "add", "dev", tap, "vid", &vlan.to_string(), "pvid", "untagged"]).await.map(drop)
}
