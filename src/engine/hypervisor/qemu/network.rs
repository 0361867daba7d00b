//! QEMU's network backends: vhost-net for taps, and port forwards for user-mode networking.

use super::qmp::Monitor;
use super::{Accelerator, kvm};
use crate::HypervisorError;
use blixard_engine_host::net::{Port, Transport};
use serde_json::json;
use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::unix::fs::MetadataExt;

const VHOST_NET: &str = "/dev/vhost-net";

/// The value of `-netdev` for a tap.
pub(super) fn tap(name: &str, accelerator: Accelerator) -> String {
    let vhost = if accelerator == Accelerator::Kvm && has_vhost_net() { "on" } else { "off" };
    format!("tap,id=net,ifname={name},script=no,downscript=no,vhost={vhost}")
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

/// Makes a user-mode network forward exactly these ports. QMP has no commands for this; the human monitor has.
pub(super) async fn forward_ports(monitor: &Monitor, ports: &[Port]) -> Result<(), HypervisorError> {
    let current = parse_forwards(&human_monitor_command(monitor, "info usernet").await?);
    for port in current.iter().filter(|port| !ports.contains(port)) {
        human_monitor_command(monitor, &format!("hostfwd_remove net {}:{}", port.transport, port.host)).await?;
    }
    let mut outcome = Ok(());
    for port in ports.iter().filter(|port| !current.contains(port)) {
        // Without a guest address QEMU uses the first one of its DHCP range, which is the guest's.
        let add = format!("hostfwd_add net {}:{}-:{}", port.transport, port.host, port.guest_port);
        let error = human_monitor_command(monitor, &add).await?;
        if !error.is_empty() {
            outcome = Err(HypervisorError::Transient(format!("QEMU cannot listen on {port}: {error}")));
        }
    }
    outcome
}

/// Plugs or unplugs the guest's network cable.
pub(super) async fn set_link(monitor: &Monitor, up: bool) -> Result<(), HypervisorError> {
    monitor.execute_with("set_link", json!({ "name": "net", "up": up })).await?;
    Ok(())
}

async fn human_monitor_command(monitor: &Monitor, command: &str) -> Result<String, HypervisorError> {
    let output = monitor.execute_with("human-monitor-command", json!({ "command-line": command })).await?;
    Ok(output.as_str().unwrap_or_default().trim().to_owned())
}

/// The listeners in the output of `info usernet`.
fn parse_forwards(table: &str) -> BTreeSet<Port> {
    let parse = |line: &str| {
        let columns: Vec<&str> = line.split_whitespace().collect();
        let [kind, _descriptor, address, host_port, _guest, guest_port, ..] = columns.as_slice() else { return None };
        let transport = match *kind {
            "TCP[HOST_FORWARD]" => Transport::Tcp,
            "UDP[HOST_FORWARD]" => Transport::Udp,
            _ => return None,
        };
        let address: IpAddr = if *address == "*" { Ipv4Addr::UNSPECIFIED.into() } else { address.parse().ok()? };
        Some(Port {
            host: SocketAddr::new(address, host_port.parse().ok()?),
            guest_port: guest_port.parse().ok()?,
            transport,
        })
    };
    table.lines().filter_map(parse).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn vhost_net_needs_the_kvm_group_or_world_access() {
        assert!(guest_may_open(0o660, 104, Some(104)) && guest_may_open(0o666, 0, None));
        assert!(!guest_may_open(0o600, 104, Some(104)) && !guest_may_open(0o660, 0, Some(104)));
        assert!(tap("bx-1", Accelerator::Tcg).ends_with("vhost=off"));
    }
}
