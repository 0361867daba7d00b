//! What one guest may reach. Pure.

use super::guard::AddressGuard;
use blixard_text::host::{HTTP_PORT, HostPattern};
use blixard_text::url_place::UrlPlace;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Policy {
    pub hosts: Vec<HostPattern>,
    /// The name and the hosts of each secret that it may use.
    pub secrets: Vec<(String, Vec<HostPattern>)>,
    /// By the name of the secret.
    #[serde(default)]
    pub url_places: BTreeMap<String, UrlPlace>,
    pub guard: AddressGuard,
    /// Empty means the host's resolver.
    pub resolvers: Vec<SocketAddr>,
    pub proxy: Option<Proxy>,
    /// The addresses of the VMs that its rules name, for its lookups while the daemon is away.
    #[serde(default)]
    pub vm_addresses: BTreeMap<String, IpAddr>,
}

/// The cluster's upstream HTTP proxy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Proxy {
    /// `HOST:PORT`.
    pub address: String,
    /// Whether it is given names, so that its own rules replace the [`AddressGuard`].
    pub resolves: bool,
    /// The names that are reached without it.
    pub exceptions: Vec<HostPattern>,
}

impl Proxy {
    pub fn is_for(&self, name: &str) -> bool {
        !self.exceptions.iter().any(|exception| exception.matches_name(name))
    }
}

impl Policy {
    pub(super) fn allows(&self, name: &str, port: u16) -> bool {
        self.hosts.iter().any(|host| host.matches(name, port))
    }

    pub(super) fn lists(&self, name: &str) -> bool {
        self.hosts.iter().any(|host| host.matches_name(name))
    }

    pub(super) fn proxy_for(&self, name: &str) -> Option<&Proxy> {
        self.proxy.as_ref().filter(|proxy| proxy.is_for(name))
    }

    pub(super) fn is_resolved_by_proxy(&self, name: &str) -> bool {
        self.proxy_for(name).is_some_and(|proxy| proxy.resolves)
    }

    /// The secrets that go into requests to this host. None is ever sent without TLS.
    pub fn secrets_for(&self, name: &str, port: u16) -> Vec<String> {
        if port == HTTP_PORT || !self.allows(name, port) {
            return Vec::new();
        }
        let bound = self.secrets.iter().filter(|(_, hosts)| hosts.iter().any(|host| host.matches(name, port)));
        bound.map(|(secret, _)| secret.clone()).collect()
    }
}
