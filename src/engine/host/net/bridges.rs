//! Bridges and taps in the kernel.

use super::names::{DEVICE_PREFIX, GATEWAY_MAC, Names, SLOTS, card_id, vm_of_card};
use super::tap::{self, TUN};
use super::{Net, Network, blocking, host_bridge, links, sysctl};
use crate::HostError;
use async_trait::async_trait;
use ipnetwork::IpNetwork;
use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::os::unix::fs::PermissionsExt;
use std::sync::Arc;
use tokio::sync::Mutex;

/// The remedy for a pool whose network the host already uses.
pub const USE_ANOTHER_POOL: &str = "create another pool with a different network, and give the VM an 'address' there";

/// The host's own use of a pool's network.
#[derive(Debug, thiserror::Error)]
pub enum Clash {
    #[error("this host is in the pool's network already: '{interface}' has {address}")]
    Address { interface: String, address: IpNetwork },
    #[error("this host reaches the pool's network elsewhere, by a route over '{interface}'")]
    Route { interface: String },
}

/// The bridges and taps of one node.
#[derive(Debug)]
pub struct Bridges {
    /// Locked for each operation. One whose caller was cancelled finishes before its undo starts.
    names: Arc<Mutex<Names>>,
    description: String,
}

impl Bridges {
    /// Checks that taps can be created here.
    ///
    /// # Errors
    /// /dev/net/tun is missing, or rtnetlink is not available.
    pub async fn detect(tag: &str) -> Result<Bridges, HostError> {
        let mode = std::fs::metadata(TUN).map_err(|e| HostError::io(TUN, e))?.permissions();
        if mode.mode() & 0o006 != 0o006 {
            // udev's own rule sets this mode on Debian: access to a tap depends on the tap's owner.
            std::fs::set_permissions(TUN, PermissionsExt::from_mode(0o666)).map_err(|e| HostError::io(TUN, e))?;
        }
        blocking(links::all).await?;
        let names = Names::new(tag);
        Ok(Bridges { description: format!("bridges {}p*", names.prefix()), names: Arc::new(Mutex::new(names)) })
    }

    async fn exclusively<T: Send + 'static>(
        &self,
        operation: impl FnOnce(&Names) -> Result<T, HostError> + Send + 'static,
    ) -> Result<T, HostError> {
        let names = self.names.clone().lock_owned().await;
        blocking(move || operation(&names)).await
    }
}

#[async_trait]
impl Net for Bridges {
    async fn create_tap(&self, card: u64, network: &Network, uid: Option<u32>) -> Result<Option<String>, HostError> {
        let owner = uid.unwrap_or_else(|| rustix::process::geteuid().as_raw());
        let settings = network.clone();
        let tap = self.exclusively(move |names| create_tap(names, card, &settings, owner)).await?;
        if let Some((bridge, vlan)) = network.host_bridge.as_ref().zip(network.vlan) {
            host_bridge::join_vlan(&tap, bridge, vlan).await?;
        }
        Ok(Some(tap))
    }

    async fn remove_tap(&self, card: u64) -> Result<(), HostError> {
        let further = (1..SLOTS).filter(move |_| card == vm_of_card(card)).map(move |slot| card_id(card, slot));
        self.exclusively(move |names| further.chain([card]).try_for_each(|card| links::delete(&names.tap(card)))).await
    }

    async fn taps(&self) -> Result<Vec<u64>, HostError> {
        self.exclusively(|names| Ok(links::all()?.iter().filter_map(|link| names.vm_of_tap(&link.name)).collect()))
            .await
    }

    async fn remove_bridge(&self, pool: u64) -> Result<(), HostError> {
        self.exclusively(move |names| links::delete(&names.bridge(pool))).await
    }

    async fn prune_bridges(&self, pools: &[u64]) -> Result<(), HostError> {
        let pools = pools.to_vec();
        self.exclusively(move |names| prune(names, &pools)).await
    }

    fn describe(&self) -> String {
        self.description.clone()
    }
}

fn create_tap(names: &Names, card: u64, network: &Network, owner: u32) -> Result<String, HostError> {
    let name = names.tap(card);
    if let Some(bridge) = &network.host_bridge {
        let bridge = host_bridge::find(bridge, network.mtu)?;
        replace_tap(&name, owner, network)?;
        return host_bridge::attach(&name, &bridge).map(|()| name);
    }
    let bridge = create_bridge(names, network)?;
    replace_tap(&name, owner, network)?;
    if let Some(mtu) = network.mtu {
        // The bridge takes the lowest MTU of its ports.
        links::set_mtu(&name, mtu.into())?;
    }
    links::set_up(&name, Some(bridge))?;
    if let Some(address) = network.guest {
        // The address may have belonged to a VM with another MAC.
        links::delete_neighbour(bridge, address)?;
    }
    Ok(name)
}

/// A tap from a previous run may have another owner, so it is not reused.
fn replace_tap(name: &str, owner: u32, network: &Network) -> Result<(), HostError> {
    links::delete(name)?;
    tap::create(name, owner, network.is_multiqueue)
        .map_err(|error| HostError::io(format_args!("cannot create the tap {name}"), error))
}

/// Creates or repairs the pool's bridge, and returns its index.
pub(super) fn create_bridge(names: &Names, network: &Network) -> Result<u32, HostError> {
    let bridge = names.bridge(network.pool);
    links::add_bridge(&bridge, if network.is_overlay { GATEWAY_MAC } else { names.bridge_mac(network.pool) })?;
    if network.is_overlay {
        take_gateway_mac(&bridge)?;
    }
    let index = links::index_of(&bridge)?.ok_or_else(|| HostError(format!("the bridge {bridge} was removed")))?;
    // A guest must not become the host's router (CVE-2020-13401).
    configure(&format!("ipv6/conf/{bridge}/accept_ra"), "0", "guests can make themselves this host's router")?;
    // The anti-spoofing rules protect the link-local address that follows from the MAC.
    configure(&format!("ipv6/conf/{bridge}/addr_gen_mode"), "0", "guests can impersonate the IPv6 router")?;
    // The host answers ARP for guests of the pool that it reaches by a route.
    configure(&format!("ipv4/conf/{bridge}/proxy_arp"), "1", "guests here cannot reach guests on other nodes")?;
    if let Some((gateway, prefix)) = network.gateway {
        let address = IpNetwork::new(gateway, prefix).map_err(|error| HostError(error.to_string()))?;
        if let Some(clash) = find_clash(address)? {
            return Err(HostError(format!("{clash}; {USE_ANOTHER_POOL}")));
        }
        links::replace_address(index, address)?;
    }
    links::set_up(&bridge, None)?;
    Ok(index)
}

/// Converts the bridge of a pool that was host-local, and announces the new MAC to its running guests.
fn take_gateway_mac(bridge: &str) -> Result<(), HostError> {
    if links::get(bridge)?.is_none_or(|link| link.mac == GATEWAY_MAC) {
        return Ok(());
    }
    for setting in [format!("ipv4/conf/{bridge}/arp_notify"), format!("ipv6/conf/{bridge}/ndisc_notify")] {
        configure(&setting, "1", "running guests lose their gateway for a minute")?;
    }
    links::set_mac(bridge, GATEWAY_MAC)
}

/// Sets a sysctl of a device. In a container that cannot, the consequence is logged instead.
pub(super) fn configure(setting: &str, value: &str, consequence: &str) -> Result<(), HostError> {
    match sysctl::write(setting, value) {
        Err(error) if error.kind() == ErrorKind::ReadOnlyFilesystem => {
            blixard_util::warn!(setting, "{consequence}: set it to {value}");
            Ok(())
        }
        written => written.map_err(|error| sysctl::failed(setting, &error)),
    }
}

/// The name of an interface that no Blixard node owns. Other nodes on this host may have the same pools.
fn foreign_name(index: u32) -> Option<String> {
    links::name_of(index).filter(|name| !name.starts_with(DEVICE_PREFIX))
}

/// Finds an address of the host in the network or a route to it, whose traffic the bridge would capture.
pub(super) fn find_clash(gateway: IpNetwork) -> Result<Option<Clash>, HostError> {
    for (index, address) in links::addresses()? {
        if (gateway.contains(address.ip()) || address.contains(gateway.ip()))
            && let Some(interface) = foreign_name(index)
        {
            return Ok(Some(Clash::Address { interface, address }));
        }
    }
    // Narrower routes may lead to guests on other nodes, and wider ones keep working beside the bridge.
    let foreign = |output: Option<u32>| output.map_or_else(|| Some("no single interface".to_owned()), foreign_name);
    let interface = links::routes_to(gateway)?.into_iter().find_map(foreign);
    Ok(interface.map(|interface| Clash::Route { interface }))
}

fn prune(names: &Names, pools: &[u64]) -> Result<(), HostError> {
    let (all, prefix) = (links::all()?, names.prefix());
    let own: Vec<_> = all.iter().filter(|link| link.name.starts_with(&prefix)).collect();
    // Ports that an administrator added count too.
    let controllers: BTreeSet<u32> = all.iter().filter_map(|link| link.controller).collect();
    let idle = own.iter().all(|link| link.controller.is_none() && !controllers.contains(&link.index));
    let stale = |name: &str| names.pool_of_bridge(name).is_some_and(|pool| !pools.contains(&pool));
    own.iter().filter(|link| idle || stale(&link.name)).try_for_each(|link| links::delete(&link.name))
}
