//! What one guest may reach. Pure.

use super::guard::AddressGuard;
use blixard_text::host::{HTTP_PORT, HostPattern};
use serde::{Deserialize, Serialize};
use std::net::SocketAddr;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Policy {
    pub hosts: Vec<HostPattern>,
    /// The name and the hosts of each secret that it may use.
    pub secrets: Vec<(String, Vec<HostPattern>)>,
    pub guard: AddressGuard,
    /// Empty means the host's resolver.
    pub resolvers: Vec<SocketAddr>,
}

impl Policy {
    pub(super) fn allows(&self, name: &str, port: u16) -> bool {
        self.hosts.iter().any(|host| host.matches(name, port))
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
