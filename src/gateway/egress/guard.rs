//! The addresses that a listed name may lead to. Whoever controls a name chooses its address. Pure.

use blixard_util::address::{is_public, unwrapped};
use ipnetwork::IpNetwork;
use serde::{Deserialize, Serialize};
use std::net::IpAddr;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AddressGuard {
    /// The cluster's `egress-private=`.
    pub private: Vec<IpNetwork>,
    /// Its nodes and pools.
    pub cluster: Vec<IpNetwork>,
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Forbidden {
    #[error("it leads to a loopback or link-local address")]
    Local,
    #[error("it leads to an address of this cluster")]
    Cluster,
    #[error("it leads to a private address, which an admin must add to the cluster's egress-private=")]
    Private,
}

impl AddressGuard {
    pub(super) fn check(&self, address: IpAddr) -> Result<(), Forbidden> {
        let address = unwrapped(address);
        let is_link_local = match address {
            IpAddr::V4(address) => address.is_link_local(),
            IpAddr::V6(address) => address.is_unicast_link_local(),
        };
        if is_link_local || address.is_loopback() || address.is_unspecified() {
            return Err(Forbidden::Local);
        }
        if self.cluster.iter().any(|network| network.contains(address)) {
            return Err(Forbidden::Cluster);
        }
        if !is_public(address) && !self.private.iter().any(|network| network.contains(address)) {
            return Err(Forbidden::Private);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_admin_opens_private_networks_but_never_the_host_or_the_cluster() {
        let networks = |text: &str| text.split(' ').map(|network| network.parse().unwrap()).collect();
        let closed = AddressGuard { private: Vec::new(), cluster: networks("10.42.0.0/16 11.0.0.1") };
        let open = AddressGuard { private: networks("0.0.0.0/0 ::/0"), ..closed.clone() };
        for text in "127.0.0.2 0.0.0.0 169.254.169.254 ::1 :: fe80::1 ::ffff:127.0.0.1 64:ff9b::a9fe:1".split(' ') {
            assert_eq!(open.check(text.parse().unwrap()), Err(Forbidden::Local), "{text}");
        }
        for text in ["10.42.0.7", "11.0.0.1", "::ffff:11.0.0.1"] {
            assert_eq!(open.check(text.parse().unwrap()), Err(Forbidden::Cluster), "{text}");
        }
        for address in ["10.1.0.1", "100.100.100.200", "fd00::1"].map(|text| text.parse().unwrap()) {
            assert_eq!((closed.check(address), open.check(address)), (Err(Forbidden::Private), Ok(())));
        }
        assert_eq!(closed.check("11.0.0.2".parse().unwrap()), Ok(()));
    }
}
