//! Between nodes: one port, mutual TLS with certificates of the cluster's own authority, and several things carried by it.
//!
//! What a connection is for is said by its protocol (ALPN, RFC 7301): a [`Service`]. Who may begin one is [`entrance`]'s to say. Knows `ninep` (TLS,
//! identities), `text` and `clock`; what is asked of a node beside the log is in [`ask`], what of the one that leads the log in [`lead`], and what
//! members of Raft say to each other goes by [`wires`].

pub mod connect;
pub mod leader_client;
pub mod listener;
pub mod raft_transport;
pub mod rpc;

use crate::text::{Dial, Refusal};
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// How long a connection to another node may take, the handshake included.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the other side of a connection may leave what was sent unacknowledged (TCP_USER_TIMEOUT): a node that is cut off is not
/// waited for longer.
pub const UNACKED_TIMEOUT: Duration = Duration::from_secs(5);

/// What a connection between nodes is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Service {
    /// The tree, in 9P; also what a connection without a protocol gets.
    Ninep,
    /// What members of Raft say to each other.
    Raft,
    /// Questions of a member to the one that leads the log, one after the other.
    Leader,
    /// One question of a member, one answer: see [`ask`].
    Rpc,
    /// The same of a machine that is not in yet, and so has no certificate.
    Join,
}

impl Service {
    /// All of them.
    pub const ALL: [Service; 5] = [Service::Ninep, Service::Raft, Service::Leader, Service::Rpc, Service::Join];

    /// Its name in ALPN.
    pub fn protocol(self) -> &'static [u8] {
        match self {
            Service::Ninep => b"9p",
            Service::Raft => b"blixard-raft3",
            Service::Leader => b"blixard-lead",
            Service::Rpc => b"blixard-ask",
            Service::Join => b"blixard-join",
        }
    }

    /// Which one a protocol is; none is 9P.
    pub fn from_alpn(protocol: Option<&[u8]>) -> Option<Service> {
        match protocol {
            None => Some(Service::Ninep),
            Some(name) => Service::ALL.into_iter().find(|service| service.protocol() == name),
        }
    }
}

/// Another member.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Peer {
    /// Its identity in Raft.
    pub raft: u64,
    /// Where it is reached, as `HOST!PORT`.
    pub address: String,
}

/// Host and port of an address `HOST!PORT`.
///
/// # Errors
/// It is none.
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
        assert_eq!(Service::from_alpn(None), Some(Service::Ninep));
        assert_eq!(Service::from_alpn(Some(b"h2")), None);
    }
}
