//! A tunnel in the kernel: its VXLAN device, the node address on its bridge, and its entries. All functions block.

use super::tunnel::{Changes, Entry, Tunnel};
use super::{SOURCE_PORTS, VXLAN_PORT};
use crate::HostError;
use crate::net::links::{self, failed, family, request};
use crate::net::names::Names;
use crate::net::{Network, bridges};
use futures::{StreamExt, TryStreamExt};
use ipnetwork::IpNetwork;
use rtnetlink::packet_core::{
    NLM_F_ACK, NLM_F_APPEND, NLM_F_CREATE, NLM_F_REPLACE, NLM_F_REQUEST, NetlinkMessage, NetlinkPayload,
};
use rtnetlink::packet_route::address::{AddressAttribute, AddressMessage};
use rtnetlink::packet_route::neighbour::{
    NeighbourAddress, NeighbourAttribute, NeighbourFlags, NeighbourMessage, NeighbourState,
};
use rtnetlink::packet_route::route::{
    RouteAddress, RouteAttribute, RouteHeader, RouteMessage, RouteProtocol, RouteScope, RouteType,
};
use rtnetlink::packet_route::{AddressFamily, RouteNetlinkMessage};
use rtnetlink::{Error, LinkBridgePort, LinkUnspec, LinkVxlan};
use rustix::io::Errno;
use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;

/// The MAC under which a VXLAN device lists its flood destinations.
const FLOOD_MAC: [u8; 6] = [0; 6];
/// One below the metric of the kernel's route to an IPv6 prefix.
const IPV6_ROUTE_METRIC: u32 = 255;
/// The number of requests that share a connection and its deadline.
const BATCH_SIZE: usize = 1000;

/// A netlink request with its flags.
type Request = (RouteNetlinkMessage, u16);

/// The interface indexes of a pool's devices.
#[derive(Clone, Copy)]
struct Devices {
    bridge: u32,
    tunnel: u32,
}

impl Devices {
    fn find(names: &Names, pool: u64) -> Result<Option<Devices>, HostError> {
        let indexes = links::index_of(&names.bridge(pool))?.zip(links::index_of(&names.tunnel(pool))?);
        Ok(indexes.map(|(bridge, tunnel)| Devices { bridge, tunnel }))
    }
}

/// Creates or repairs a tunnel and its bridge. Whatever is right already stays untouched, and keeps carrying traffic.
pub(super) fn reconcile(names: &Names, tunnel: &Tunnel, entries: &BTreeSet<Entry>) -> Result<(), HostError> {
    let gateway = tunnel.gateway.map(|gateway| (gateway, tunnel.network.prefix()));
    let network = Network { pool: tunnel.pool, gateway, is_overlay: true, ..Network::default() };
    let bridge = bridges::create_bridge(names, &network)?;
    let devices = Devices { bridge, tunnel: create_device(&names.tunnel(tunnel.pool), tunnel, bridge)? };
    remove_node_addresses(bridge, tunnel.node_address)?;
    if let Some(address) = tunnel.node_address {
        links::replace_address(bridge, address.into())?;
        send(&[source_route(bridge, tunnel.network, address)]).map_err(failed("add the route to the pool"))?;
    }
    apply(devices, &Changes::between(&list(devices)?, entries))
}

/// Changes the entries of a tunnel that exists.
pub(super) fn change(names: &Names, pool: u64, changes: &Changes) -> Result<(), HostError> {
    let removed = || HostError(format!("{} or its bridge was removed", names.tunnel(pool)));
    apply(Devices::find(names, pool)?.ok_or_else(removed)?, changes)
}

/// Removes a tunnel, and all that it added to its bridge.
pub(super) fn remove(names: &Names, pool: u64) -> Result<(), HostError> {
    let clean_bridge = || {
        let Some(devices) = Devices::find(names, pool)? else { return Ok(()) };
        remove_node_addresses(devices.bridge, None)?;
        apply(devices, &Changes::between(&list(devices)?, &BTreeSet::new()))
    };
    // The device must go in any case, because its firewall rules go next.
    let cleaned = clean_bridge();
    links::delete(&names.tunnel(pool)).and(cleaned)
}

/// Returns the device's index.
fn create_device(name: &str, tunnel: &Tunnel, bridge: u32) -> Result<u32, HostError> {
    // These settings cannot be changed later. The alias records them.
    let alias = format!("vni {} from {} port {VXLAN_PORT} mac {:02x?}", tunnel.vni, tunnel.local, tunnel.mac);
    if links::get(name)?.is_none_or(|link| link.alias != alias) {
        links::delete(name)?;
        let device = LinkVxlan::new(name, tunnel.vni).port(VXLAN_PORT).port_range(SOURCE_PORTS.0, SOURCE_PORTS.1);
        let device = match tunnel.local {
            IpAddr::V4(address) => device.local(address),
            IpAddr::V6(address) => device.local6(address),
        };
        let device = device.learning(false).address(tunnel.mac.to_vec()).build();
        request(|handle| handle.link().add(device).execute())
            .map_err(failed(format_args!("create the VXLAN device {name}")))?;
    }
    let index = links::index_of(name)?.ok_or_else(|| HostError(format!("{name} was removed")))?;
    bridges::configure(&format!("ipv6/conf/{name}/disable_ipv6"), "1", "a tunnel has an IPv6 address of its own")?;
    let link = LinkUnspec::new_with_index(index).alias(alias).mtu(tunnel.mtu.into()).controller(bridge).up().build();
    let port = LinkBridgePort::new(index).neigh_suppress(tunnel.answers_for_peers).build();
    let configured = request(|handle| async move {
        handle.link().set(link).execute().await?;
        handle.link().set_port(port).execute().await
    });
    configured.map_err(failed(format_args!("bring {name} up on UDP port {VXLAN_PORT}")))?;
    Ok(index)
}

/// Node addresses are those without a network.
fn remove_node_addresses(bridge: u32, except: Option<IpAddr>) -> Result<(), HostError> {
    let is_stale = |address: &IpNetwork| *address == IpNetwork::from(address.ip()) && Some(address.ip()) != except;
    let stale = links::addresses()?.into_iter().filter(|(index, address)| *index == bridge && is_stale(address));
    let removal = |(_, address): (u32, IpNetwork)| {
        let mut message = AddressMessage::default();
        (message.header.family, message.header.index) = (family(address.ip()), bridge);
        message.header.prefix_len = address.prefix();
        message.attributes.push(AddressAttribute::Local(address.ip()));
        (RouteNetlinkMessage::DelAddress(message), 0)
    };
    send(&stale.map(removal).collect::<Vec<_>>()).map_err(failed("remove a node address"))
}

/// Makes the host use its node address: replies to the gateway's would stay on the guest's node. The kernel's own route
/// remains behind this one, for when the node address is removed.
fn source_route(bridge: u32, network: IpNetwork, source: IpAddr) -> Request {
    let mut route = RouteMessage::default();
    route.header.address_family = family(source);
    route.header.destination_prefix_length = network.prefix();
    route.header.table = RouteHeader::RT_TABLE_MAIN;
    route.header.protocol = RouteProtocol::Static;
    route.header.scope = RouteScope::Link;
    route.header.kind = RouteType::Unicast;
    route.attributes = vec![
        RouteAttribute::Destination(RouteAddress::from(network.network())),
        RouteAttribute::PrefSource(RouteAddress::from(source)),
        RouteAttribute::Oif(bridge),
    ];
    if source.is_ipv4() {
        // Without further flags, a route goes in front of those with the same metric.
        return (RouteNetlinkMessage::NewRoute(route), NLM_F_CREATE);
    }
    route.attributes.push(RouteAttribute::Priority(IPV6_ROUTE_METRIC));
    (RouteNetlinkMessage::NewRoute(route), NLM_F_CREATE | NLM_F_REPLACE)
}

fn apply(devices: Devices, changes: &Changes) -> Result<(), HostError> {
    let removals = changes.removed.iter().map(|entry| (RouteNetlinkMessage::DelNeighbour(encode(devices, *entry)), 0));
    let additions = changes.added.iter().map(|entry| {
        let mode = if matches!(entry, Entry::Flood(_)) { NLM_F_APPEND } else { NLM_F_REPLACE };
        (RouteNetlinkMessage::NewNeighbour(encode(devices, *entry)), NLM_F_CREATE | mode)
    });
    let requests: Vec<Request> = removals.chain(additions).collect();
    requests.chunks(BATCH_SIZE).try_for_each(send).map_err(failed("change the forwarding entries"))
}

/// Sends requests in order. One whose work is already done succeeds.
fn send(requests: &[Request]) -> io::Result<()> {
    request(|mut handle| async move {
        for (payload, flags) in requests {
            let mut message = NetlinkMessage::from(payload.clone());
            message.header.flags = NLM_F_REQUEST | NLM_F_ACK | flags;
            let done = if flags & NLM_F_CREATE == 0 { Errno::NOENT } else { Errno::EXIST };
            let mut responses = handle.request(message)?;
            while let Some(response) = responses.next().await {
                if let NetlinkPayload::Error(error) = response.payload
                    && Errno::from_io_error(&error.to_io()) != Some(done)
                {
                    return Err(Error::NetlinkError(error));
                }
            }
        }
        Ok(())
    })
}

/// The entries in the kernel, without those that it has learned.
fn list(devices: Devices) -> Result<BTreeSet<Entry>, HostError> {
    let mut entries = BTreeSet::new();
    // The unspecified family stands for IPv4 and IPv6.
    for table in [AddressFamily::Bridge, AddressFamily::Unspec] {
        let messages: io::Result<Vec<_>> =
            request(|handle| handle.neighbours().get().set_address_family(table).execute().try_collect());
        let messages = messages.map_err(failed("list the forwarding entries"))?;
        entries.extend(messages.iter().filter_map(|message| decode(devices, message)));
    }
    Ok(entries)
}

fn encode(devices: Devices, entry: Entry) -> NeighbourMessage {
    let mut message = NeighbourMessage::default();
    let header = &mut message.header;
    (header.family, header.ifindex) = (AddressFamily::Bridge, devices.tunnel);
    (header.state, header.flags) = (NeighbourState::Permanent, NeighbourFlags::Own);
    let (mac, destination) = match entry {
        Entry::Flood(remote) => (FLOOD_MAC, Some(remote)),
        Entry::Remote(mac, remote) => (mac, Some(remote)),
        Entry::Port(mac) => {
            // To a bridge, NOARP means static. PERMANENT would make the MAC one of its own.
            (header.state, header.flags) = (NeighbourState::Noarp, NeighbourFlags::Controller);
            (mac, None)
        }
        Entry::Neighbour(address, mac) => {
            (header.family, header.ifindex, header.flags) = (family(address), devices.bridge, NeighbourFlags::empty());
            (mac, Some(address))
        }
    };
    message.attributes.push(NeighbourAttribute::LinkLayerAddress(mac.to_vec()));
    message.attributes.extend(destination.map(|address| NeighbourAttribute::Destination(address.into())));
    message
}

fn decode(devices: Devices, message: &NeighbourMessage) -> Option<Entry> {
    let (mut mac, mut destination) = (None, None);
    for attribute in &message.attributes {
        match attribute {
            NeighbourAttribute::LinkLayerAddress(bytes) => mac = <[u8; 6]>::try_from(bytes.as_slice()).ok(),
            NeighbourAttribute::Destination(address) => destination = ip_address(address),
            _ => {}
        }
    }
    let (header, mac) = (&message.header, mac?);
    if header.family != AddressFamily::Bridge {
        let is_own = header.ifindex == devices.bridge && header.state == NeighbourState::Permanent;
        return destination.filter(|_| is_own).map(|address| Entry::Neighbour(address, mac));
    }
    match destination {
        _ if header.ifindex != devices.tunnel => None,
        Some(remote) if mac == FLOOD_MAC => Some(Entry::Flood(remote)),
        Some(remote) => Some(Entry::Remote(mac, remote)),
        None => (header.state == NeighbourState::Noarp).then_some(Entry::Port(mac)),
    }
}

fn ip_address(address: &NeighbourAddress) -> Option<IpAddr> {
    match address {
        NeighbourAddress::Inet(address) => Some((*address).into()),
        NeighbourAddress::Inet6(address) => Some((*address).into()),
        // In a forwarding entry, only the length gives the family.
        NeighbourAddress::Other(bytes) => {
            let ipv4 = <[u8; 4]>::try_from(bytes.as_slice()).map(IpAddr::from);
            ipv4.or_else(|_| <[u8; 16]>::try_from(bytes.as_slice()).map(IpAddr::from)).ok()
        }
        _ => None,
    }
}
