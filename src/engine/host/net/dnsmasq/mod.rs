//! DHCP, router advertisements and DNS: one dnsmasq process per pool that has a guest on this host.
//!
//! dnsmasq keeps no state. Every lease is a fixed entry from IPAM, so a restart loses nothing but the DNS cache.

mod config;
mod process;
mod saved;

pub use saved::SavedServers;

use super::links;
use super::names::Names;
use super::topology::{Guest, HostNames, Pool, Topology};
use crate::HostError;
use crate::files::ignore_missing;
use process::Dnsmasq;
use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

/// The dnsmasq of one pool.
#[derive(Debug)]
struct Server {
    process: Dnsmasq,
    arguments: Vec<String>,
    /// The index of the bridge that its sockets are bound to.
    bridge: u32,
    /// The contents of its DHCP hosts file.
    dhcp_hosts: String,
    /// The version of the names that it has read.
    names_version: Option<u64>,
    /// Every address that it may have leased since it started, with the client's MAC.
    leased: BTreeMap<IpAddr, String>,
}

impl Server {
    /// dnsmasq withholds an address until its previous lease expires, so an address that moved requires a restart.
    fn can_serve(&self, guests: &[&Guest]) -> bool {
        guests.iter().all(|guest| self.leased.get(&guest.address).is_none_or(|mac| *mac == guest.mac))
    }
}

/// The dnsmasq processes of one node.
#[derive(Debug)]
pub(super) struct Servers {
    names: Names,
    upstream: Vec<SocketAddr>,
    running: BTreeMap<u64, Server>,
}

impl Servers {
    pub(super) fn new(names: Names, upstream: Vec<SocketAddr>) -> Servers {
        Servers { names, upstream, running: BTreeMap::new() }
    }

    /// Starts, reloads and stops processes to match the topology. Returns a warning for each pool that is not served.
    pub(super) async fn update(&mut self, topology: &Topology, hosts: &HostNames) -> Vec<String> {
        let is_served = |pool: &Pool| pool.gateway.is_some() && (pool.dhcp || pool.dns);
        let served: BTreeMap<u64, &Pool> = topology.active_pools().filter(|(_, pool)| is_served(pool)).collect();
        let unneeded: Vec<u64> = self.running.keys().copied().filter(|id| !served.contains_key(id)).collect();
        for id in unneeded {
            self.stop(id).await;
            // A file that stays only makes the next run serve a pool without guests.
            let _ = std::fs::remove_file(saved::command_file(&self.names, id));
        }
        if served.is_empty() {
            self.remove_files();
        }
        let mut warnings = Vec::new();
        for (id, pool) in served {
            if let Err(error) = self.serve(id, pool, topology, hosts).await {
                warnings.push(format!("no DHCP or DNS for {}: {error}", pool.network));
            }
        }
        warnings
    }

    /// Keeps the files, for [`SavedServers`].
    pub(super) async fn stop_all(&mut self) {
        while let Some((_, server)) = self.running.pop_first() {
            server.process.stop().await;
        }
    }

    /// Resolves when a process has exited.
    pub(super) async fn exited(&mut self) {
        if self.running.is_empty() {
            return std::future::pending().await;
        }
        let exits = self.running.iter_mut().map(|(id, server)| {
            Box::pin(async move {
                server.process.exited().await;
                *id
            })
        });
        let id = futures::future::select_all(exits).await.0;
        blixard_util::warn!(pool = id, "dnsmasq exited; restarting it");
        self.running.remove(&id);
    }

    async fn serve(&mut self, id: u64, pool: &Pool, topology: &Topology, hosts: &HostNames) -> Result<(), HostError> {
        let members = || topology.guests.iter().filter(|(_, guest)| guest.pool == id);
        let guests: Vec<&Guest> = members().map(|(_, guest)| guest).collect();
        let Some(bridge) = links::index_of(&self.names.bridge(id))? else { return Ok(()) };
        let arguments = config::arguments(&self.names, id, pool, &self.upstream);
        let is_current = |server: &Server| server.arguments == arguments && server.bridge == bridge;
        if !self.running.get(&id).is_some_and(|server| is_current(server) && server.can_serve(&guests)) {
            self.stop(id).await;
            // dnsmasq binds DHCP to the bridge only if that is fully configured, which it is once it has a tap.
            if !members().any(|(vm, _)| matches!(links::index_of(&self.names.tap(*vm)), Ok(Some(_)))) {
                return Ok(());
            }
        }
        let dhcp_hosts = config::dhcp_hosts(members());
        let names_version = pool.dns.then_some(hosts.version);
        if pool.dns && self.running.get(&id).is_none_or(|server| server.names_version != names_version) {
            self.write(&config::hosts_file(&self.names, id), &config::hosts(hosts, pool))?;
        }
        let hosts_changed = self.running.get(&id).is_none_or(|server| server.dhcp_hosts != dhcp_hosts);
        if hosts_changed {
            self.write(&config::dhcp_hosts_file(&self.names, id), &dhcp_hosts)?;
        }
        let leased = guests.iter().map(|guest| (guest.address, guest.mac.clone()));
        if let Some(server) = self.running.get_mut(&id) {
            if hosts_changed || server.names_version != names_version {
                server.process.reload();
            }
            (server.dhcp_hosts, server.names_version) = (dhcp_hosts, names_version);
            server.leased.extend(leased);
        } else {
            let leased = leased.collect();
            let capabilities = config::capabilities(pool);
            self.write(&saved::command_file(&self.names, id), &saved::command_text(&arguments, capabilities))?;
            let process = Dnsmasq::start(&arguments, capabilities).await?;
            self.running.insert(id, Server { process, arguments, bridge, dhcp_hosts, names_version, leased });
        }
        Ok(())
    }

    async fn stop(&mut self, id: u64) {
        if let Some(server) = self.running.remove(&id) {
            server.process.stop().await;
        }
    }

    /// Replaces a file atomically. Only root and dnsmasq's group can enter the directory.
    fn write(&self, path: &Path, text: &str) -> Result<(), HostError> {
        let (directory, temporary) = (self.names.run_dir(), path.with_extension("new"));
        let write = || -> io::Result<()> {
            std::fs::create_dir_all(&directory)?;
            std::os::unix::fs::chown(&directory, None, Some(process::UID))?;
            std::fs::set_permissions(&directory, PermissionsExt::from_mode(0o750))?;
            blixard_util::disk_reserve::write(&temporary, text)?;
            std::fs::set_permissions(&temporary, PermissionsExt::from_mode(0o644))?;
            std::fs::rename(&temporary, path)
        };
        write().map_err(|error| HostError::io(path.display(), error))
    }

    fn remove_files(&mut self) {
        if let Err(error) = ignore_missing(std::fs::remove_dir_all(self.names.run_dir())) {
            blixard_util::warn!(directory = %self.names.run_dir().display(), %error, "cannot remove dnsmasq's files");
        }
    }
}
