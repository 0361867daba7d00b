//! Links, addresses and routes through rtnetlink.
//!
//! The kernel executes a request inside sendmsg(2), and deleting a link waits for an RCU grace period. The requests are
//! therefore blocking functions, to be called from [`super::blocking`].

use crate::HostError;
use futures::TryStreamExt;
use ipnetwork::IpNetwork;
use rtnetlink::RouteMessageBuilder;
use rtnetlink::packet_route::AddressFamily;
use rtnetlink::packet_route::address::{AddressAttribute, AddressHeaderFlags, AddressMessage};
use rtnetlink::packet_route::link::{InfoKind, LinkAttribute, LinkFlags, LinkInfo, LinkMessage};
use rtnetlink::packet_route::neighbour::{
    NeighbourAddress, NeighbourAttribute, NeighbourFlags, NeighbourMessage, NeighbourState,
};
use rtnetlink::packet_route::route::{RouteAddress, RouteAttribute, RouteHeader, RouteMessage};
use rtnetlink::{Error, Handle, LinkBridge, LinkBridgePort, LinkUnspec};
use rustix::io::Errno;
use rustix::net::{SocketFlags, SocketType, netdevice, socket_with};
use std::io;
use std::net::IpAddr;
use std::net::Ipv4Addr;
use std::os::fd::OwnedFd;
use std::time::Duration;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);

/// A network interface.
#[derive(Debug, Default)]
pub(super) struct Link {
    pub(super) index: u32,
    pub(super) name: String,
    /// The bridge that it is a port of.
    pub(super) controller: Option<u32>,
    /// The administrative state.
    pub(super) is_up: bool,
    pub(super) mac: Vec<u8>,
    pub(super) alias: String,
    pub(super) mtu: u32,
}

impl Link {
    fn parse(message: LinkMessage) -> Link {
        let is_up = message.header.flags.contains(LinkFlags::Up);
        let mut link = Link { index: message.header.index, is_up, ..Link::default() };
        for attribute in message.attributes {
            match attribute {
                LinkAttribute::Address(mac) => link.mac = mac,
                LinkAttribute::IfAlias(alias) => link.alias = alias,
                LinkAttribute::IfName(name) => link.name = name,
                LinkAttribute::Mtu(mtu) => link.mtu = mtu,
                LinkAttribute::Controller(index) => link.controller = Some(index),
                _ => {}
            }
        }
        link
    }
}

/// Sends one request on a connection of its own, so that no background task is needed.
pub(super) fn request<T, F>(send: impl FnOnce(Handle) -> F) -> io::Result<T>
where
    F: Future<Output = Result<T, Error>>,
{
    tokio::runtime::Handle::current().block_on(async {
        let (connection, handle, _notifications) = rtnetlink::new_connection()?;
        let response = tokio::select! {
            response = tokio::time::timeout(REQUEST_TIMEOUT, send(handle.clone())) => response?,
            () = connection => return Err(io::Error::other("the netlink connection was closed")),
        };
        response.map_err(|error| match error {
            Error::NetlinkError(message) => message.to_io(),
            other => io::Error::other(other),
        })
    })
}

pub(super) fn failed(what: impl std::fmt::Display) -> impl FnOnce(io::Error) -> HostError {
    move |error| HostError::io(format_args!("cannot {what}"), error)
}

/// Treats one errno as success.
fn ignoring(errno: Errno, result: io::Result<()>) -> io::Result<()> {
    result.or_else(|error| if Errno::from_io_error(&error) == Some(errno) { Ok(()) } else { Err(error) })
}

pub(super) fn family(address: IpAddr) -> AddressFamily {
    if address.is_ipv4() { AddressFamily::Inet } else { AddressFamily::Inet6 }
}

fn ioctl_socket() -> Result<OwnedFd, Errno> {
    socket_with(rustix::net::AddressFamily::UNIX, SocketType::DGRAM, SocketFlags::CLOEXEC, None)
}

/// The index of an interface, or None if there is no such interface. Does not block.
pub(super) fn index_of(name: &str) -> Result<Option<u32>, HostError> {
    match ioctl_socket().and_then(|socket| netdevice::name_to_index(socket, name)) {
        Ok(index) => Ok(Some(index)),
        Err(Errno::NODEV) => Ok(None),
        Err(error) => Err(HostError::io(format_args!("cannot look up {name}"), error)),
    }
}

/// The name of an interface, unless it has been removed.
pub(super) fn name_of(index: u32) -> Option<String> {
    ioctl_socket().and_then(|socket| netdevice::index_to_name(socket, index)).ok()
}

pub(super) fn get(name: &str) -> Result<Option<Link>, HostError> {
    let Some(index) = index_of(name)? else { return Ok(None) };
    let links: io::Result<Vec<_>> = request(|handle| handle.link().get().match_index(index).execute().try_collect());
    Ok(links.map_err(failed(format_args!("look up {name}")))?.pop().map(Link::parse))
}

pub(super) fn all() -> Result<Vec<Link>, HostError> {
    dump(Vec::new())
}

pub(super) fn bridges() -> Result<Vec<Link>, HostError> {
    dump(vec![LinkAttribute::LinkInfo(vec![LinkInfo::Kind(InfoKind::Bridge)])])
}

fn dump(filter: Vec<LinkAttribute>) -> Result<Vec<Link>, HostError> {
    let links = request(|handle| {
        let mut get = handle.link().get();
        get.message_mut().attributes = filter;
        get.execute().map_ok(Link::parse).try_collect()
    });
    links.map_err(failed("list the network interfaces"))
}

/// Creates a bridge that is down, unless it exists.
pub(super) fn add_bridge(name: &str, mac: [u8; 6]) -> Result<(), HostError> {
    let bridge = LinkBridge::new(name).down().address(mac.to_vec()).build();
    let added = request(|handle| handle.link().add(bridge).execute());
    ignoring(Errno::EXIST, added).map_err(failed(format_args!("create the bridge {name}")))
}

/// Brings a link up, as a port of `bridge` if that is given.
pub(super) fn set_up(name: &str, bridge: Option<u32>) -> Result<(), HostError> {
    let link = LinkUnspec::new_with_name(name).up();
    let link = match bridge {
        Some(index) => link.controller(index),
        None => link,
    };
    request(|handle| handle.link().set(link.build()).execute()).map_err(failed(format_args!("bring {name} up")))
}

pub(super) fn set_mtu(name: &str, mtu: u32) -> Result<(), HostError> {
    let link = LinkUnspec::new_with_name(name).mtu(mtu).build();
    request(|handle| handle.link().set(link).execute()).map_err(failed(format_args!("set the MTU of {name}")))
}

pub(super) fn set_mac(name: &str, mac: [u8; 6]) -> Result<(), HostError> {
    let link = LinkUnspec::new_with_name(name).address(mac.to_vec()).build();
    request(|handle| handle.link().set(link).execute()).map_err(failed(format_args!("set the address of {name}")))
}

/// Brings a link up or down, if it exists.
pub(super) fn set_state(name: &str, up: bool) -> Result<(), HostError> {
    let link = LinkUnspec::new_with_name(name);
    let link = if up { link.up() } else { link.down() };
    let changed = request(|handle| handle.link().set(link.build()).execute());
    ignoring(Errno::NODEV, changed).map_err(failed(format_args!("bring {name} {}", if up { "up" } else { "down" })))
}

/// Sets whether a bridge sends a frame back through the port on which it arrived, if that port exists.
pub(super) fn set_hairpin(name: &str, is_on: bool) -> Result<(), HostError> {
    let Some(link) = get(name).ok().flatten().filter(|link| link.controller.is_some()) else { return Ok(()) };
    let changed =
        request(|handle| handle.link().set_port(LinkBridgePort::new(link.index).hairpin(is_on).build()).execute());
    ignoring(Errno::NODEV, changed).map_err(failed(format_args!("set the hairpin mode of {name}")))
}

/// Deletes a link, if it exists.
pub(super) fn delete(name: &str) -> Result<(), HostError> {
    let Some(index) = index_of(name)? else { return Ok(()) };
    let deleted = request(|handle| handle.link().del(index).execute());
    ignoring(Errno::NODEV, deleted).map_err(failed(format_args!("delete {name}")))
}

/// Assigns an address that is usable at once: IPAM has already ruled out duplicates.
pub(super) fn replace_address(index: u32, address: IpNetwork) -> Result<(), HostError> {
    let added = request(|handle| {
        let mut add = handle.address().add(index, address.ip(), address.prefix()).replace();
        add.message_mut().header.flags.set(AddressHeaderFlags::Nodad, address.is_ipv6());
        add.execute()
    });
    added.map_err(failed(format_args!("assign the address {address}")))
}

pub(super) fn add_default_route(index: u32) -> Result<(), HostError> {
    let route = RouteMessageBuilder::<Ipv4Addr>::new().output_interface(index).build();
    request(|handle| handle.route().add(route).execute()).map_err(failed("add a default route"))
}

/// Removes an address from the neighbour cache of a link.
pub(super) fn delete_neighbour(index: u32, address: IpAddr) -> Result<(), HostError> {
    let mut message = NeighbourMessage::default();
    (message.header.family, message.header.ifindex) = (family(address), index);
    message.attributes.push(NeighbourAttribute::Destination(match address {
        IpAddr::V4(address) => NeighbourAddress::Inet(address),
        IpAddr::V6(address) => NeighbourAddress::Inet6(address),
    }));
    let deleted = request(|handle| handle.neighbours().del(message).execute());
    ignoring(Errno::NOENT, deleted).map_err(failed(format_args!("delete the neighbour entry of {address}")))
}

/// Sends an ARP request or a neighbour solicitation, unless the link is missing.
pub(super) fn resolve_neighbour(name: &str, address: IpAddr) -> Result<(), HostError> {
    let Some(index) = index_of(name)? else { return Ok(()) };
    delete_neighbour(index, address)?;
    let requested = request(|handle| {
        handle
            .neighbours()
            .add(index, address)
            .state(NeighbourState::None)
            .flags(NeighbourFlags::Use)
            .replace()
            .execute()
    });
    requested.map_err(failed(format_args!("resolve {address}")))
}

/// The host's addresses, each with the index of its interface.
pub(crate) fn addresses() -> Result<Vec<(u32, IpNetwork)>, HostError> {
    let messages: io::Result<Vec<_>> = request(|handle| handle.address().get().execute().try_collect());
    Ok(messages.map_err(failed("list the host's addresses"))?.iter().filter_map(parse_address).collect())
}

fn parse_address(message: &AddressMessage) -> Option<(u32, IpNetwork)> {
    let (mut local, mut address) = (None, None);
    for attribute in &message.attributes {
        match attribute {
            AddressAttribute::Local(found) => local = Some(*found),
            AddressAttribute::Address(found) => address = Some(*found),
            _ => {}
        }
    }
    // On a point-to-point link, `Address` is the peer's.
    Some((message.header.index, IpNetwork::new(local.or(address)?, message.header.prefix_len).ok()?))
}

/// The routes to exactly this network in the main table, each as its output interface if it has one.
pub(super) fn routes_to(network: IpNetwork) -> Result<Vec<Option<u32>>, HostError> {
    let destination = RouteAttribute::Destination(RouteAddress::from(network.network()));
    let output = |route: RouteMessage| {
        let matches = route.header.table == RouteHeader::RT_TABLE_MAIN
            && route.header.destination_prefix_length == network.prefix()
            && route.attributes.contains(&destination);
        let output = route.attributes.iter().find_map(|attribute| match attribute {
            RouteAttribute::Oif(index) => Some(*index),
            _ => None,
        });
        std::future::ready(Ok(matches.then_some(output)))
    };
    let mut all = RouteMessage::default();
    all.header.address_family = family(network.ip());
    let routes = request(|handle| handle.route().get(all).execute().try_filter_map(output).try_collect());
    routes.map_err(failed("list the host's routes"))
}
