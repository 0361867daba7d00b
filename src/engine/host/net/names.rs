//! The names of one node's network objects.
//!
//! Each contains the node's tag, which is derived from its data directory, so that two nodes on one host never touch
//! each other's objects. Running guests are adopted by these names: they must not change between releases.

use sha2::{Digest, Sha256};
use std::net::Ipv6Addr;
use std::path::PathBuf;

/// The prefix of the devices of all nodes.
pub(super) const DEVICE_PREFIX: &str = "bx";

/// The names for one tag.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Names {
    tag: String,
}

impl Names {
    pub fn new(tag: &str) -> Names {
        Names { tag: tag.to_owned() }
    }

    /// The name of the node's nftables tables, one in the `inet` family and one in `bridge`.
    pub fn table(&self) -> String {
        format!("{DEVICE_PREFIX}{}", self.tag)
    }

    /// The directory with the files that dnsmasq reads. It cannot reach the data directory.
    pub fn run_dir(&self) -> PathBuf {
        format!("/run/blixard-network-{}", self.tag).into()
    }

    /// The prefix of this node's devices.
    pub(super) fn prefix(&self) -> String {
        format!("{}-", self.table())
    }

    pub(super) fn bridge(&self, pool: u64) -> String {
        format!("{}p{pool}", self.prefix())
    }

    pub(super) fn tap(&self, vm: u64) -> String {
        format!("{}{vm}", self.prefix())
    }

    /// A fixed, locally administered MAC. Without one a bridge borrows a tap's, and changes when that tap is removed.
    pub(super) fn bridge_mac(&self, pool: u64) -> [u8; 6] {
        let [a, b, c, d, e, ..]: [u8; 32] = Sha256::digest(self.bridge(pool)).into();
        [0x06, a, b, c, d, e]
    }

    /// The bridge's link-local address (modified EUI-64, RFC 4291). IPv6 guests use it as their default router.
    pub(super) fn bridge_link_local(&self, pool: u64) -> Ipv6Addr {
        let [a, b, c, d, e, f] = self.bridge_mac(pool);
        Ipv6Addr::from([0xfe, 0x80, 0, 0, 0, 0, 0, 0, a ^ 0x02, b, c, 0xff, 0xfe, d, e, f])
    }
}
