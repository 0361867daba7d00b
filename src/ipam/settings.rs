//! The changeable attributes of a pool: its attachment, and the services that hosts provide to its guests.

use blixard_text::attrs::{quote, shown};
use blixard_text::yes_no;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::net::IpAddr;
use std::ops::RangeInclusive;

/// From the minimum of IPv6 to the usual limit of jumbo frames.
const MTU_RANGE: RangeInclusive<u16> = 1_280..=9_216;
/// IEEE 802.1Q reserves 4095.
const VLAN_MAX: u16 = 4_094;
/// IFNAMSIZ without the terminating NUL.
const BRIDGE_NAME_BYTES_MAX: usize = 15;
/// A guest's resolver uses no more (MAXNS).
const NAMESERVERS_MAX: usize = 3;

/// The attributes that an admin has set for one pool. A service with None follows the cluster's default.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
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
    /// See [`PoolServices::isolate_pools`]. None means no, whatever the cluster's default.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub isolate_pools: Option<bool>,
    /// See [`PoolServices::isolate_host`]. None means no, whatever the cluster's default.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub isolate_host: Option<bool>,
    /// Whether the pool spans the cluster. None means no.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub overlay: Option<bool>,
    /// The existing bridge that taps join. Empty means none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bridge: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub mtu: Option<u16>,
    /// The DNS servers of the LAN behind `bridge`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub nameservers: Option<Vec<IpAddr>>,
    /// The only users, besides admins, who may put VMs into the pool. Empty means all.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub users: Option<Vec<String>>,
    /// The VLAN of the guests on `bridge`. 0 means none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub vlan: Option<u16>,
    /// See [`PoolServices::egress_names`]. None follows `nat`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub egress_names: Option<bool>,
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
    /// No traffic is routed between this pool and the others, except to published ports.
    pub isolate_pools: bool,
    /// Guests reach no service of their host except DHCP and DNS.
    pub isolate_host: bool,
    /// Guests may reach the names in their `egress=`.
    pub egress_names: bool,
}

/// The attributes that are set, each after a space.
impl fmt::Display for PoolSettings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let flag = |flag: Option<bool>| flag.map(|flag| yes_no::print(flag).to_owned());
        let nameservers = self.nameservers.as_ref().map(|all| Vec::from_iter(all.iter().map(ToString::to_string)));
        let attributes = [
            ("dhcp", flag(self.dhcp)),
            ("dns", flag(self.dns)),
            ("nat", flag(self.nat)),
            ("anti-spoofing", flag(self.anti_spoofing)),
            ("isolate-pools", flag(self.isolate_pools)),
            ("isolate-host", flag(self.isolate_host)),
            ("egress-names", flag(self.egress_names)),
            ("overlay", flag(self.overlay)),
            ("bridge", self.bridge().map(|bridge| quote(bridge).into_owned())),
            ("vlan", self.vlan.map(|vlan| vlan.to_string())),
            ("mtu", self.mtu.map(|mtu| mtu.to_string())),
            ("nameservers", nameservers.map(|all| all.join(","))),
            ("users", self.users.as_ref().map(|all| all.join(","))),
        ];
        attributes.iter().try_for_each(|(key, value)| value.iter().try_for_each(|value| write!(f, " {key}={value}")))
    }
}

impl PoolSettings {
    /// These settings, overridden by the ones that `changes` has.
    #[must_use]
    pub fn with(&self, changes: &PoolSettings) -> PoolSettings {
        PoolSettings {
            dhcp: changes.dhcp.or(self.dhcp),
            dns: changes.dns.or(self.dns),
            nat: changes.nat.or(self.nat),
            anti_spoofing: changes.anti_spoofing.or(self.anti_spoofing),
            isolate_pools: changes.isolate_pools.or(self.isolate_pools),
            isolate_host: changes.isolate_host.or(self.isolate_host),
            egress_names: changes.egress_names.or(self.egress_names),
            overlay: changes.overlay.or(self.overlay),
            bridge: changes.bridge.as_ref().or(self.bridge.as_ref()).filter(|name| !name.is_empty()).cloned(),
            vlan: changes.vlan.or(self.vlan).filter(|vlan| *vlan != 0),
            mtu: changes.mtu.or(self.mtu),
            nameservers: changes
                .nameservers
                .as_ref()
                .or(self.nameservers.as_ref())
                .filter(|all| !all.is_empty())
                .cloned(),
            users: changes.users.as_ref().or(self.users.as_ref()).filter(|all| !all.is_empty()).cloned(),
        }
    }

    pub fn users(&self) -> &[String] {
        self.users.as_deref().unwrap_or_default()
    }

    pub fn bridge(&self) -> Option<&str> {
        self.bridge.as_deref()
    }

    /// Checks the bounds, and that the attributes work together.
    pub(super) fn check(&self) -> Result<(), String> {
        if let Some(mtu) = self.mtu.filter(|mtu| !MTU_RANGE.contains(mtu)) {
            return Err(format!("invalid mtu={mtu}: it must be between {} and {}", MTU_RANGE.start(), MTU_RANGE.end()));
        }
        if self.nameservers.as_ref().is_some_and(|all| all.len() > NAMESERVERS_MAX) {
            return Err(format!("invalid nameservers: the limit is {NAMESERVERS_MAX} addresses"));
        }
        if let Some(vlan) = self.vlan.filter(|vlan| *vlan > VLAN_MAX || self.bridge.is_none()) {
            return Err(format!("invalid vlan={vlan}: it needs bridge= and a number up to {VLAN_MAX}; 0 removes it"));
        }
        match self.bridge() {
            Some(bridge) => self.check_bridged(bridge),
            None if self.nameservers.is_some() => {
                Err("invalid nameservers: only a pool with bridge= has them; others use their gateway".to_owned())
            }
            None => Ok(()),
        }
    }

    fn check_bridged(&self, bridge: &str) -> Result<(), String> {
        let is_name = bridge.len() <= BRIDGE_NAME_BYTES_MAX
            && bridge.starts_with(|c: char| c.is_ascii_alphanumeric())
            && bridge.chars().all(|c| c.is_ascii_alphanumeric() || "._-".contains(c));
        if !is_name {
            return Err(format!(
                "invalid bridge '{}': expected a name such as br0, of up to {BRIDGE_NAME_BYTES_MAX} letters, digits, \
                 '.', '_' and '-'",
                shown(bridge)
            ));
        }
        let routed = [
            ("overlay", self.overlay),
            ("dhcp", self.dhcp),
            ("dns", self.dns),
            ("nat", self.nat),
            ("isolate-pools", self.isolate_pools),
            ("isolate-host", self.isolate_host),
            ("egress-names", self.egress_names),
        ];
        match routed.into_iter().find(|(_, value)| *value == Some(true)) {
            Some((key, _)) => Err(format!(
                "invalid {key}=yes with bridge={bridge}: the host does not route or serve that network; use {key}=no"
            )),
            None => Ok(()),
        }
    }

    /// True if any attribute of the pool's link is set.
    pub fn sets_attachment(&self) -> bool {
        self.overlay.is_some() || self.bridge.is_some() || self.mtu.is_some() || self.nameservers.is_some()
    }

    /// True if either kind of isolation is set, to yes or to no.
    pub fn sets_isolation(&self) -> bool {
        self.isolate_pools.is_some() || self.isolate_host.is_some()
    }

    /// The services in effect when the cluster's default is `default`.
    pub fn or_default(&self, default: bool) -> PoolServices {
        // The LAN behind a host's bridge has its own router and servers.
        let routed_default = default && self.bridge.is_none();
        PoolServices {
            dhcp: self.dhcp.unwrap_or(routed_default),
            dns: self.dns.unwrap_or(routed_default),
            nat: self.nat.unwrap_or(routed_default),
            anti_spoofing: self.anti_spoofing.unwrap_or(default),
            isolate_pools: self.isolate_pools.unwrap_or(false),
            isolate_host: self.isolate_host.unwrap_or(false),
            egress_names: self.egress_names.or(self.nat).unwrap_or(routed_default),
        }
    }
}
