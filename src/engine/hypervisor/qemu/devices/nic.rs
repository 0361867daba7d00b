//! Network cards, backed by a tap or by user-mode networking.

use super::{Argument, plug};
use crate::qemu::{Accelerator, kvm};
use crate::{Device, LaunchSpec, Nic};
use ipnetwork::{IpNetwork, Ipv4Network, Ipv6Network};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::os::unix::fs::MetadataExt;

const VHOST_NET: &str = "/dev/vhost-net";
/// Machine types from this version on offload UDP tunnels. That breaks VXLAN inside guests, and needs Linux 6.17 on
/// every host that the VM migrates to.
const TUNNEL_OFFLOAD_SINCE: (u32, u32) = (10, 2);

pub(super) fn arguments(device: &Device, nic: &Nic, accelerator: Accelerator, spec: &LaunchSpec) -> Vec<Argument> {
    let id = &device.name;
    // vhost serves only virtio.
    let wants_vhost = accelerator == Accelerator::Kvm && !nic.is_e1000e;
    let mut backend = nic.tap.as_ref().map_or_else(|| user_network(id, nic), |name| tap(id, name, wants_vhost));
    if nic.is_e1000e {
        return vec![
            ("-netdev", backend),
            plug(&format!("e1000e,netdev={id},mac={},romfile=", nic.mac), device.address),
        ];
    }
    let mtu = nic.mtu.map(|mtu| format!(",host_mtu={mtu}")).unwrap_or_default();
    // No option ROM: network boot is not used.
    let mut card = format!("virtio-net-pci,netdev={id},mac={}{mtu},romfile=", nic.mac);
    if let Some(queues) = nic.queues.filter(|_| nic.tap.is_some()) {
        backend += &format!(",queues={queues}");
        card += ",mq=on";
    }
    if spec.devices.layout > 0 && machine_version(spec) >= Some(TUNNEL_OFFLOAD_SINCE) {
        card += ",host_tunnel=off,host_tunnel_csum=off,guest_tunnel=off,guest_tunnel_csum=off";
    }
    vec![("-netdev", backend), plug(&card, device.address)]
}

fn machine_version(spec: &LaunchSpec) -> Option<(u32, u32)> {
    let (major, minor) = spec.machine_type.as_ref()?.strip_prefix("pc-q35-")?.split_once('.')?;
    Some((major.parse().ok()?, minor.parse().ok()?))
}

/// The network configuration of a kernel image.
pub(in crate::qemu) fn kernel_arguments(nic: &Nic) -> Vec<String> {
    let mut kernel_args = Vec::new();
    kernel_args.extend(nic.addresses.iter().map(|(address, prefix)| format!("blixard.ip={address}/{prefix}")));
    kernel_args.extend(nic.gateways.iter().map(|gateway| format!("blixard.gw={gateway}")));
    kernel_args.extend(nic.mtu.map(|mtu| format!("blixard.mtu={mtu}")));
    kernel_args.extend(nic.dns.iter().map(|server| format!("blixard.dns={server}")));
    kernel_args.extend(nic.search.iter().map(|domain| format!("blixard.search={domain}")));
    let servers = if nic.tap.is_none() { user_networks(nic) } else { Vec::new() };
    kernel_args.extend(servers.iter().map(|(_, _, dns)| format!("blixard.dns={dns}")));
    kernel_args
}

/// The value of `-netdev` for a tap.
fn tap(id: &str, name: &str, wants_vhost: bool) -> String {
    let vhost = if wants_vhost && has_vhost_net() { "on" } else { "off" };
    format!("tap,id={id},ifname={name},script=no,downscript=no,vhost={vhost}")
}

/// Opening the device loads its module, and fails if the kernel has none.
fn has_vhost_net() -> bool {
    let device = std::fs::File::options().read(true).write(true).open(VHOST_NET).and_then(|file| file.metadata());
    device.is_ok_and(|device| guest_may_open(device.mode(), device.gid(), kvm::kvm_group()))
}

/// A guest's QEMU owns no file, and its only supplementary group is that of /dev/kvm.
fn guest_may_open(mode: u32, group: u32, kvm_group: Option<u32>) -> bool {
    let read_write = if Some(group) == kvm_group { 0o060 } else { 0o006 };
    mode & read_write == read_write
}

/// Configures user-mode networking with the guest's own subnet, so that its address and gateway are the same as on a
/// bridge. If the subnet is too small for the four addresses that QEMU needs, QEMU's default subnet is used and the
/// guest has no connectivity.
fn user_network(id: &str, nic: &Nic) -> String {
    let networks = user_networks(nic).into_iter().map(|(guest, host, dns)| {
        let (net, prefix) = (guest.network(), guest.prefix());
        match guest {
            IpNetwork::V4(_) => format!(",net={net}/{prefix},host={host},dhcpstart={},dns={dns}", guest.ip()),
            IpNetwork::V6(_) => format!(",ipv6-prefix={net},ipv6-prefixlen={prefix},ipv6-host={host},ipv6-dns={dns}"),
        }
    });
    std::iter::once(format!("user,id={id}")).chain(networks).collect()
}

/// The guest, gateway and DNS server addresses of each subnet that is large enough.
fn user_networks(nic: &Nic) -> Vec<(IpNetwork, IpAddr, IpAddr)> {
    let gateway_of = |network: IpNetwork| nic.gateways.iter().find(|g| network.contains(**g)).copied();
    let network = |(address, prefix): &(IpAddr, u8)| {
        let guest = IpNetwork::new(*address, *prefix).ok()?;
        match (guest, gateway_of(guest)?) {
            (IpNetwork::V4(v4), host @ IpAddr::V4(gateway)) if *prefix <= 29 => {
                Some((guest, host, spare_v4(v4, gateway).into()))
            }
            (IpNetwork::V6(v6), host @ IpAddr::V6(gateway)) if *prefix <= 125 => {
                Some((guest, host, spare_v6(v6, gateway).into()))
            }
            _ => None,
        }
    };
    nic.addresses.iter().filter_map(network).collect()
}

/// An address for QEMU's DNS server: the last one in the subnet that neither the guest nor the gateway has.
fn spare_v4(guest_network: Ipv4Network, gateway: Ipv4Addr) -> Ipv4Addr {
    let last = u32::from(guest_network.broadcast());
    let free = |a: &Ipv4Addr| *a != guest_network.ip() && *a != gateway;
    (1..=3).map(|back| Ipv4Addr::from(last.wrapping_sub(back))).find(free).unwrap_or(gateway)
}

/// The IPv6 version of [`spare_v4`].
fn spare_v6(guest_network: Ipv6Network, gateway: Ipv6Addr) -> Ipv6Addr {
    let last = u128::from(guest_network.broadcast());
    let free = |a: &Ipv6Addr| *a != guest_network.ip() && *a != gateway;
    (1..=3).map(|back| Ipv6Addr::from(last.wrapping_sub(back))).find(free).unwrap_or(gateway)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_user_network_uses_the_guest_subnet() {
        let nic = |addresses: &[(&str, u8)], gateways: &[&str]| Nic {
            tap: None,
            mac: "52:54:00:00:00:01".into(),
            addresses: addresses.iter().map(|(a, prefix)| (a.parse().unwrap(), *prefix)).collect(),
            gateways: gateways.iter().map(|g| g.parse().unwrap()).collect(),
            ..Nic::default()
        };
        let v4 = "user,id=net,net=10.42.0.0/16,host=10.42.0.1,dhcpstart=10.42.0.7,dns=10.42.255.254";
        assert_eq!(user_network("net", &nic(&[("10.42.0.7", 16)], &["10.42.0.1"])), v4);
        let crowded = "user,id=net,net=10.0.0.0/29,host=10.0.0.6,dhcpstart=10.0.0.5,dns=10.0.0.4";
        assert_eq!(user_network("net", &nic(&[("10.0.0.5", 29)], &["10.0.0.6"])), crowded);
        let v6 = "user,id=net,ipv6-prefix=fd00:1::,ipv6-prefixlen=64,ipv6-host=fd00:1::1,\
                  ipv6-dns=fd00:1::ffff:ffff:ffff:fffe";
        assert_eq!(user_network("net", &nic(&[("fd00:1::2", 64)], &["fd00:1::1"])), v6);
        assert_eq!(user_network("net", &nic(&[("10.0.0.1", 31)], &["10.0.0.0"])), "user,id=net");
        assert_eq!(user_network("net", &nic(&[("10.0.0.5", 24)], &[])), "user,id=net");
    }

    #[test]
    fn vhost_net_needs_the_kvm_group_or_world_access() {
        assert!(guest_may_open(0o660, 104, Some(104)) && guest_may_open(0o666, 0, None));
        assert!(!guest_may_open(0o600, 104, Some(104)) && !guest_may_open(0o660, 0, Some(104)));
        assert!(tap("net", "bx-1", false).ends_with("vhost=off"));
    }
}
