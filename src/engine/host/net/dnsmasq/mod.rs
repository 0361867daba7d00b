//! DHCP, router advertisements and DNS: one dnsmasq process per pool that has a guest on this host.
//!
//! The processes outlive the daemon. The next one finds them in /proc, adopts those that have a record, and stops the
//! others. dnsmasq keeps no state: every lease is a fixed entry from IPAM, so a restart loses only the DNS cache.

mod config;
mod process;

pub use process::{DnsmasqId, dnsmasq_processes};

use super::names::Names;
use super::topology::{Guest, HostNames, Pool, Topology};
use super::{blocking, links};
use crate::HostError;
use crate::files::ignore_missing;
use blixard_util::atomic_file;
use process::Dnsmasq;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

/// The dnsmasq of one pool.
#[derive(Debug)]
struct Server {
    process: Dnsmasq,
    record: Record,
    /// The contents of its DHCP hosts file. Empty after an adoption.
    dhcp_hosts: String,
    /// The version of the names that it has read, if this daemon knows it.
    names_version: Option<u64>,
}

/// What the next daemon must know to adopt a server.
#[derive(Debug, Clone, Serialize, Deserialize)]
struct Record {
    id: DnsmasqId,
    arguments: Vec<String>,
    /// The index of the bridge that its sockets are bound to.
    bridge: u32,
    /// Every address that it may have leased since it started, with the client's MAC.
    leased: BTreeMap<IpAddr, String>,
}

impl Record {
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
    /// False if `running` may lack a process: one of an earlier daemon, or one whose start or stop was not finished.
    knows_all: bool,
}

impl Servers {
    pub(super) fn new(names: Names, upstream: Vec<SocketAddr>) -> Servers {
        Servers { names, upstream, running: BTreeMap::new(), knows_all: false }
    }

    /// Starts, reloads and stops processes to match the topology. Returns a warning for each pool that is not served.
    pub(super) async fn update(&mut self, topology: &Topology, hosts: &HostNames) -> Vec<String> {
        if !self.knows_all
            && let Err(error) = self.adopt().await
        {
            return vec![format!("DHCP and DNS cannot be updated: {error}")];
        }
        // This stays if the pass is cancelled.
        self.knows_all = false;
        let served: BTreeMap<u64, &Pool> = topology.served_pools().collect();
        let unneeded: Vec<u64> = self.running.keys().copied().filter(|id| !served.contains_key(id)).collect();
        for id in unneeded {
            self.stop(id).await;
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
        self.knows_all = warnings.is_empty();
        warnings
    }

    /// Resolves when a process has exited.
    pub(super) async fn exited(&mut self) {
        if self.running.is_empty() {
            return std::future::pending().await;
        }
        let exits = self.running.iter().map(|(id, server)| {
            Box::pin(async move {
                server.process.exited().await;
                *id
            })
        });
        let id = futures::future::select_all(exits).await.0;
        blixard_util::warn!(pool = id, "dnsmasq exited; restarting it");
        self.running.remove(&id);
        // Its children for DNS over TCP may be left.
        self.knows_all = false;
    }

    /// Takes over each unknown process that has a record, and stops the others.
    async fn adopt(&mut self) -> Result<(), HostError> {
        let failed = |error: io::Error| HostError::io("cannot find dnsmasq's processes", error);
        let names = self.names.clone();
        for (pool, id) in blocking(move || dnsmasq_processes(&names).map_err(failed)).await? {
            if self.running.get(&pool).is_some_and(|server| server.process.id == id) {
                continue;
            }
            let Some(process) = Dnsmasq::open(id).map_err(failed)? else { continue };
            match self.read_record(pool) {
                Some(record) if record.id == id && !process.is_outdated() => {
                    let server = Server { process, record, dhcp_hosts: String::new(), names_version: None };
                    self.running.insert(pool, server);
                }
                _ => process.stop().await,
            }
        }
        Ok(())
    }

    async fn serve(&mut self, id: u64, pool: &Pool, topology: &Topology, hosts: &HostNames) -> Result<(), HostError> {
        let members = || topology.guests.iter().filter(|(_, guest)| guest.pool == id);
        let guests: Vec<&Guest> = members().map(|(_, guest)| guest).collect();
        let Some(bridge) = links::index_of(&self.names.bridge(id))? else { return Ok(()) };
        let arguments = config::arguments(&self.names, id, pool, &self.upstream);
        let is_current = |record: &Record| record.arguments == arguments && record.bridge == bridge;
        if !self.running.get(&id).is_some_and(|server| is_current(&server.record) && server.record.can_serve(&guests)) {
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
        let leased: BTreeMap<IpAddr, String> = guests.iter().map(|guest| (guest.address, guest.mac.clone())).collect();
        if let Some(server) = self.running.get(&id).filter(|_| hosts_changed) {
            // Before the reload, so that the record has every lease.
            let mut record = server.record.clone();
            record.leased.extend(leased.clone());
            self.write_record(id, &record)?;
        }
        if let Some(server) = self.running.get_mut(&id) {
            if hosts_changed || server.names_version != names_version {
                server.process.reload();
            }
            (server.dhcp_hosts, server.names_version) = (dhcp_hosts, names_version);
            server.record.leased.extend(leased);
            return Ok(());
        }
        let process = Dnsmasq::start(&arguments, config::capabilities(pool)).await?;
        let record = Record { id: process.id, arguments, bridge, leased };
        let written = self.write_record(id, &record);
        self.running.insert(id, Server { process, record, dhcp_hosts, names_version });
        written
    }

    async fn stop(&mut self, id: u64) {
        if let Some(server) = self.running.remove(&id) {
            server.process.stop().await;
        }
    }

    fn record_file(&self, pool: u64) -> PathBuf {
        self.names.run_dir().join(format!("server-{pool}"))
    }

    fn read_record(&self, pool: u64) -> Option<Record> {
        serde_json::from_slice(&std::fs::read(self.record_file(pool)).ok()?).ok()
    }

    fn write_record(&self, pool: u64, record: &Record) -> Result<(), HostError> {
        let text = serde_json::to_string(record).map_err(|error| HostError(error.to_string()))?;
        self.write(&self.record_file(pool), &text)
    }

    /// Replaces a file atomically. Only root and dnsmasq's group can enter the directory.
    fn write(&self, path: &Path, text: &str) -> Result<(), HostError> {
        let directory = self.names.run_dir();
        let write = || -> io::Result<()> {
            std::fs::create_dir_all(&directory)?;
            std::os::unix::fs::chown(&directory, None, Some(process::UID))?;
            std::fs::set_permissions(&directory, PermissionsExt::from_mode(0o750))?;
            atomic_file::replace_unsynced(path, 0o644, text.as_bytes())
        };
        write().map_err(|error| HostError::io(path.display(), error))
    }

    fn remove_files(&mut self) {
        if let Err(error) = ignore_missing(std::fs::remove_dir_all(self.names.run_dir())) {
            blixard_util::warn!(directory = %self.names.run_dir().display(), %error, "cannot remove dnsmasq's files");
        }
    }
}
