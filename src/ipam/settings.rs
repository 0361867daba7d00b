//! The network services that hosts provide to the guests of a pool.

use serde::{Deserialize, Serialize};

/// The services that an admin has set for one pool. None follows the cluster's default.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PoolSettings {
    /// See [`PoolServices::dhcp`].
    pub dhcp: Option<bool>,
    /// See [`PoolServices::dns`].
    pub dns: Option<bool>,
    /// See [`PoolServices::nat`].
    pub nat: Option<bool>,
    /// See [`PoolServices::anti_spoofing`].
    pub anti_spoofing: Option<bool>,
}

/// The services in effect for one pool.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PoolServices {
    /// DHCP, or router advertisements with DHCPv6.
    pub dhcp: bool,
    /// A resolver on the gateway address.
    pub dns: bool,
    /// Masquerading of traffic that leaves the pools.
    pub nat: bool,
    /// Guests can send only from their own MAC and address, and cannot answer DHCP.
    pub anti_spoofing: bool,
}

impl PoolSettings {
    /// These settings, overridden by the ones that `changes` has.
    #[must_use]
    pub fn with(self, changes: PoolSettings) -> PoolSettings {
        PoolSettings {
            dhcp: changes.dhcp.or(self.dhcp),
            dns: changes.dns.or(self.dns),
            nat: changes.nat.or(self.nat),
            anti_spoofing: changes.anti_spoofing.or(self.anti_spoofing),
        }
    }

    /// The services in effect when the cluster's default is `default`.
    pub fn or_default(self, default: bool) -> PoolServices {
        PoolServices {
            dhcp: self.dhcp.unwrap_or(default),
            dns: self.dns.unwrap_or(default),
            nat: self.nat.unwrap_or(default),
            anti_spoofing: self.anti_spoofing.unwrap_or(default),
        }
    }
}
