//! Joins the bridges of a pool on all nodes into one Ethernet segment, over VXLAN (RFC 7348).
//!
//! Each bridge gets a tunnel: a VXLAN device that learns nothing, because the state says where each VM runs. All the
//! bridges have the gateway's address and MAC, so a guest's router is always its own host. A node is known to guests
//! elsewhere by its node address and by its tunnel's MAC, which replaces the gateway's in the frames that it sends.
//!
//! - `underlay`: the nodes' addresses; `tunnel`: the desired state of one tunnel; `devices`: its state in the kernel
//! - `rules`: the firewall rules, which must be loaded for as long as a tunnel exists

mod devices;
pub(super) mod rules;
mod tunnel;
mod underlay;

use super::names::Names;
use super::tap_watch::TapWatch;
use super::topology::{Endpoints, Topology};
use super::{blocking, links};
use crate::HostError;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use tunnel::Tunnel;
use underlay::Resolver;

/// The UDP port of all tunnels. It is not VXLAN's usual one, because the rules close it to all but the cluster's nodes,
/// which would break the host's other VXLAN networks.
pub const VXLAN_PORT: u16 = 5640;
/// The tunnels' source ports. Only root can bind them, so a node's other users cannot pose as its tunnel.
const SOURCE_PORTS: (u16, u16) = (512, 1023);

/// The tunnels of one node.
#[derive(Debug)]
pub(super) struct Tunnels {
    names: Names,
    resolver: Resolver,
    /// The tunnels whose state in the kernel is known, by pool.
    applied: BTreeMap<u64, (Tunnel, Endpoints)>,
    /// True if the host may have other tunnels: from a previous run, or half made.
    may_have_others: bool,
    deletions: Option<TapWatch>,
}

impl Tunnels {
    pub(super) fn new(names: &Names) -> Tunnels {
        Tunnels {
            names: names.clone(),
            resolver: Resolver::default(),
            applied: BTreeMap::new(),
            may_have_others: true,
            deletions: None,
        }
    }

    /// Brings the nodes' addresses up to date. Returns a warning for each node that cannot be reached.
    pub(super) async fn locate_nodes(&mut self, topology: &Topology) -> Vec<String> {
        let overlay = &topology.overlay;
        let none = BTreeMap::new();
        let hosts = if topology.guards_tunnel_port() { &overlay.hosts } else { &none };
        self.resolver.update(overlay.node, hosts).await
    }

    /// The addresses from which other nodes may send.
    pub(super) fn senders(&self) -> Vec<IpAddr> {
        self.resolver.underlay().senders.iter().copied().collect()
    }

    /// Removes the tunnels of all other pools.
    pub(super) async fn retain(&mut self, pools: BTreeSet<u64>) -> Result<(), HostError> {
        if pools.is_empty() {
            self.deletions = None;
        }
        self.may_have_others |= self.applied.keys().any(|pool| !pools.contains(pool));
        self.applied.retain(|pool, _| pools.contains(pool));
        if self.may_have_others {
            let names = self.names.clone();
            blocking(move || {
                let existing = links::all()?.into_iter().filter_map(|link| names.pool_of_tunnel(&link.name));
                let removed = existing.filter(|pool| !pools.contains(pool)).map(|pool| devices::remove(&names, pool));
                removed.collect::<Vec<_>>().into_iter().collect::<Result<(), HostError>>()
            })
            .await?;
            self.may_have_others = false;
        }
        Ok(())
    }

    /// Creates and updates the topology's tunnels. Returns a warning for each that does not work.
    pub(super) async fn update(&mut self, topology: &Topology) -> Vec<String> {
        let mut warnings = Vec::new();
        let underlay = self.resolver.underlay();
        let tunnels: Vec<Tunnel> =
            topology.tunnelled_pools().filter_map(|(id, _)| Tunnel::new(topology, id, underlay)).collect();
        for tunnel in tunnels {
            let network = tunnel.network;
            let endpoints = topology.overlay.endpoints.get(&tunnel.pool).cloned().unwrap_or_default();
            if let Err(error) = self.update_one(tunnel, endpoints).await {
                self.may_have_others = true;
                warnings.push(format!("{network} does not reach other nodes: {error}"));
            }
        }
        warnings
    }

    /// Updates only the VMs' entries, in the tunnels that are in place. `update` repairs and reports one that fails.
    pub(super) async fn follow_vms(&mut self, topology: &Topology) {
        let tunnels: Vec<Tunnel> = self.applied.values().map(|(tunnel, _)| tunnel.clone()).collect();
        for tunnel in tunnels {
            let Some(endpoints) = topology.overlay.endpoints.get(&tunnel.pool) else { continue };
            self.may_have_others |= self.update_one(tunnel, endpoints.clone()).await.is_err();
        }
    }

    /// Resolves when a device has been deleted or a host name is due to be looked up again. Cancel safe.
    pub(super) async fn disturbed(&mut self) {
        let is_own = |name: &str| self.names.pool_of_tunnel(name).or(self.names.pool_of_bridge(name)).is_some();
        let deleted = async {
            let Some(deletions) = &self.deletions else { return std::future::pending().await };
            while deletions.deleted_links().await.is_some_and(|links| !links.iter().any(|name| is_own(name))) {}
        };
        tokio::select! {
            () = deleted => {}
            () = self.resolver.expired() => return,
        }
        self.applied.clear();
        self.may_have_others = true;
    }

    async fn update_one(&mut self, tunnel: Tunnel, endpoints: Endpoints) -> Result<(), HostError> {
        if self.deletions.is_none() {
            self.deletions = Some(TapWatch::open(&self.names)?);
        }
        let known = self.applied.remove(&tunnel.pool).filter(|(applied, _)| *applied == tunnel);
        let (names, wanted) = (self.names.clone(), tunnel.clone());
        match known.map(|(_, before)| tunnel.changes(&before, &endpoints)) {
            Some(changes) if changes.is_empty() => {}
            Some(changes) => blocking(move || devices::change(&names, wanted.pool, &changes)).await?,
            None => {
                let entries = tunnel.entries(&endpoints);
                blocking(move || devices::reconcile(&names, &wanted, &entries)).await?;
            }
        }
        self.applied.insert(tunnel.pool, (tunnel, endpoints));
        Ok(())
    }
}
