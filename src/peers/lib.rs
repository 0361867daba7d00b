//! Node-to-node transport: several services on one port, over mutual TLS with certificates from the cluster's own CA.
//!
//! A connection selects its [`Service`] with ALPN (RFC 7301).
//!
//! - [`listener`]: authorizes and dispatches connections
//! - [`rpc`]: membership RPCs outside the log
//! - [`leader_client`]: requests to the Raft leader
//! - [`raft_transport`]: the transport for Raft's own messages
//! - [`archive`]: copies of the history database

#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

pub mod archive;
pub mod connect;
pub mod leader_client;
pub mod listener;
pub mod raft_transport;
pub mod rpc;

use blixard_text::{Dial, Refusal};
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// The timeout for connecting to another node. It applies to TCP and to the TLS handshake separately.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long sent data may stay unacknowledged (TCP_USER_TIMEOUT). It bounds the wait for a partitioned node.
pub const UNACKED_TIMEOUT: Duration = Duration::from_secs(5);

/// The service that a connection to the peer port uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Service {
    /// The tree, over 9P. Also the default for a connection without ALPN.
    Ninep,
    /// Raft messages between members.
    Raft,
    /// A member's requests to the Raft leader, one at a time.
    Leader,
    /// One membership RPC from a node; see [`rpc`].
    Rpc,
    /// One join RPC from a node that has no certificate yet.
    Join,
    /// One request between members about the history database; see [`archive`].
    Archive,
    /// One channel of a live migration, from its target to its source. The agents define its contents.
    Migration,
    /// One connection to a web server in a guest, from the node that has its client.
    Guest,
}

impl Service {
    pub const ALL: [Service; 8] = [
        Service::Ninep,
        Service::Raft,
        Service::Leader,
        Service::Rpc,
        Service::Join,
        Service::Archive,
        Service::Migration,
        Service::Guest,
    ];

    /// The ALPN protocol name.
    pub fn protocol(self) -> &'static [u8] {
        match self {
            Service::Ninep => b"9p",
            Service::Raft => b"blixard-raft3",
            Service::Leader => b"blixard-lead",
            Service::Rpc => b"blixard-ask",
            Service::Join => b"blixard-join",
            Service::Archive => b"blixard-archive",
            Service::Migration => b"blixard-migration",
            Service::Guest => b"blixard-guest",
        }
    }

    /// The service for an ALPN protocol. No protocol means 9P.
    pub fn from_alpn(protocol: Option<&[u8]>) -> Option<Service> {
        match protocol {
            None => Some(Service::Ninep),
            Some(name) => Service::ALL.into_iter().find(|service| service.protocol() == name),
        }
    }
}

/// Another Raft member.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Peer {
    /// The member's Raft id.
    pub raft: u64,
    /// The member's address, as `HOST!PORT`.
    pub address: String,
}

/// Splits a `HOST!PORT` address.
pub fn host_and_port(address: &str) -> Result<(String, u16), Refusal> {
    match format!("tls!{address}").parse()? {
        Dial::Tls { host, port } => Ok((host, port)),
        other => Err(Refusal::invalid(format!("invalid address: {other}"))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn alpn_names_round_trip() {
        for service in Service::ALL {
            assert_eq!(Service::from_alpn(Some(service.protocol())), Some(service));
        }
        assert_eq!(Service::Raft.protocol(), b"blixard-raft3", "the name carries the version of the wire format");
        assert_eq!(Service::from_alpn(None), Some(Service::Ninep));
        assert_eq!(Service::from_alpn(Some(b"h2")), None);
    }
}
