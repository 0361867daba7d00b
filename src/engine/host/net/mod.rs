//! Guest networking on one host: a bridge per pool, a tap per VM, and the services around them.
//!
//! - `bridges.rs`: the devices, through `links.rs` (rtnetlink) and `tap.rs`; `names.rs`: their names
//! - `services.rs`: reconciles everything below with a [`Topology`]
//! - `ruleset.rs`: the nftables rules, as a pure function; `firewall.rs` loads them
//! - `sysctl.rs`: forwarding; `ports.rs`, `conntrack.rs`: published ports; `dnsmasq.rs`: DHCP and DNS
//! - `netlink.rs`: raw netlink, for notifications and conntrack

mod bridges;
mod conntrack;
mod dnsmasq;
mod firewall;
mod links;
mod names;
mod netlink;
mod ports;
mod ruleset;
mod services;
mod sysctl;
mod tap;
mod topology;

pub use bridges::Bridges;
pub use dnsmasq::DOMAIN;
pub use names::Names;
pub use ports::{Port, PortError, Transport};
pub use services::{Report, ServiceMode, ServiceOptions, Services};
pub use topology::{Guest, HostNames, Pool, Topology};

use super::HostError;
use async_trait::async_trait;
use std::net::IpAddr;

/// The network that a tap is put into.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Network {
    /// The pool's number.
    pub pool: u64,
    /// The router's address with its prefix length: the bridge has it.
    pub gateway: Option<(IpAddr, u8)>,
    /// The address of the guest behind the tap.
    pub guest: Option<IpAddr>,
}

/// Taps and what they hang on.
#[async_trait]
pub trait Net: Send + Sync + 'static {
    /// Makes the VM's tap on the network's bridge, owned by `uid`, and gives its name; None: there are no taps here.
    async fn create_tap(&self, vm: u64, network: &Network, uid: Option<u32>) -> Result<Option<String>, HostError>;
    /// Removes the VM's tap.
    async fn remove_tap(&self, vm: u64) -> Result<(), HostError>;
    /// The VMs for which there are taps.
    async fn taps(&self) -> Result<Vec<u64>, HostError>;
    /// Removes a pool's bridge.
    async fn remove_bridge(&self, pool: u64) -> Result<(), HostError>;
    /// Removes the bridges of deleted pools, and all bridges if none has a port.
    async fn prune_bridges(&self, pools: &[u64]) -> Result<(), HostError>;
    /// For `/nodes/NAME/status`.
    fn describe(&self) -> String;
}

/// A host where we may not make taps: QEMU's own user network.
#[derive(Debug, Clone, Copy)]
pub struct UserNet;

#[async_trait]
impl Net for UserNet {
    async fn create_tap(&self, _vm: u64, _network: &Network, _uid: Option<u32>) -> Result<Option<String>, HostError> {
        Ok(None)
    }
    async fn remove_tap(&self, _vm: u64) -> Result<(), HostError> {
        Ok(())
    }
    async fn taps(&self) -> Result<Vec<u64>, HostError> {
        Ok(Vec::new())
    }
    async fn remove_bridge(&self, _pool: u64) -> Result<(), HostError> {
        Ok(())
    }
    async fn prune_bridges(&self, _pools: &[u64]) -> Result<(), HostError> {
        Ok(())
    }
    fn describe(&self) -> String {
        "user".to_owned()
    }
}

/// Runs blocking system calls off the runtime's worker threads.
async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, HostError> + Send + 'static,
) -> Result<T, HostError> {
    tokio::task::spawn_blocking(work).await.map_err(|error| HostError::io("network configuration", error))?
}
