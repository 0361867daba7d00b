//! The port forwards and the link of a running guest with user-mode networking.

use super::qmp::{self, Monitor};
use crate::HypervisorError;
use blixard_engine_host::net::{Port, Transport};
use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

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
    monitor.execute(qmp::SetLink { name: "net", up }).await?;
    Ok(())
}

async fn human_monitor_command(monitor: &Monitor, command: &str) -> Result<String, HypervisorError> {
    let output = monitor.execute(qmp::HumanMonitorCommand { command_line: command }).await?;
    Ok(output.trim().to_owned())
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
