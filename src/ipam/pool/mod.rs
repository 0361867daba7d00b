//! An address pool: a network, its reserved addresses and its leases.

mod attachment;

pub use attachment::{Attachment, ETHERNET_MTU, Underlay};

use super::addresses::AddressSet;
use super::{IpamError, PoolSettings, QUARANTINE_MS, RESERVED_MAX, next_available_suffix};
use blixard_util::added;
use blixard_util::clock::HybridTime;
use blixard_util::mutants::{Mutant, injected};
use imbl::{OrdMap, OrdSet};
use ipnetwork::IpNetwork;
use serde::{Deserialize, Serialize};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// A VM's lease on an address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lease {
    /// The VM's id.
    pub holder: u64,
    pub since: HybridTime,
}

/// A pool of addresses.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pool {
    id: u64,
    name: String,
    network: IpNetwork,
    gateway: Option<IpAddr>,
    reserved: Vec<(IpAddr, IpAddr)>,
    /// Addresses that are leased, quarantined or reserved.
    used: AddressSet,
    leases: OrdMap<u128, Lease>,
    /// An index of `leases` by (holder, address).
    holders: OrdSet<(u64, u128)>,
    /// Maps an address to the end of its quarantine, in milliseconds. `quarantine_ends` is the reverse index.
    quarantine: OrdMap<u128, u64>,
    quarantine_ends: OrdSet<(u64, u128)>,
    changed: HybridTime,
    changed_seq: u64,
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    settings: PoolSettings,
    /// Each node's address on the overlay, by node id.
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    nodes: OrdMap<u64, u128>,
    /// The MTU that fits into the overlay's tunnels. It never grows, and stays when the overlay is turned off, because
    /// running guests keep theirs.
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    tunnel_mtu: Option<u16>,
}

/// Special-purpose networks, which cannot hold guest addresses.
const SPECIAL_NETWORKS: &[(IpAddr, u8, &str)] = &[
    (IpAddr::V4(Ipv4Addr::new(0, 0, 0, 0)), 8, "this network, RFC 791"),
    (IpAddr::V4(Ipv4Addr::new(127, 0, 0, 0)), 8, "loopback, RFC 1122"),
    (IpAddr::V4(Ipv4Addr::new(224, 0, 0, 0)), 3, "multicast, broadcast and reserved, RFC 1112"),
    (IpAddr::V6(Ipv6Addr::new(0, 0, 0, 0, 0, 0, 0, 0)), 8, "unspecified, loopback and mapped IPv4, RFC 4291"),
    (IpAddr::V6(Ipv6Addr::new(0xff00, 0, 0, 0, 0, 0, 0, 0)), 8, "multicast, RFC 4291"),
];

/// The special-purpose network that `network` overlaps, with its description.
fn overlapping_special_network(network: IpNetwork) -> Option<(IpNetwork, &'static str)> {
    let networks = SPECIAL_NETWORKS
        .iter()
        .filter_map(|(ip, prefix, description)| Some((IpNetwork::new(*ip, *prefix).ok()?, *description)));
    // If two networks overlap, one contains the other.
    networks.into_iter().find(|(special, _)| special.contains(network.network()) || network.contains(special.network()))
}

fn address_bits(address: IpAddr) -> u128 {
    match address {
        IpAddr::V4(v4) => u128::from(v4.to_bits()),
        IpAddr::V6(v6) => v6.to_bits(),
    }
}

impl Pool {
    pub(super) fn new(
        id: u64,
        name: &str,
        network: IpNetwork,
        gateway: Option<IpAddr>,
        reserved: &[(IpAddr, IpAddr)],
        now: HybridTime,
        seq: u64,
    ) -> Result<Pool, IpamError> {
        let invalid = |reason: String| Err(IpamError::Invalid(reason));
        if network.ip() != network.network() {
            return invalid(format!(
                "invalid network {network}: host bits are set; the network address is {}",
                network.network()
            ));
        }
        if let Some((special, description)) = overlapping_special_network(network) {
            return invalid(format!(
                "invalid network {network}: guests cannot have addresses in {special} ({description})"
            ));
        }
        if reserved.len() > RESERVED_MAX {
            return invalid(format!(
                "invalid pool: it has {} reserved ranges; the limit is {RESERVED_MAX}",
                reserved.len()
            ));
        }
        let mut pool = Pool {
            id,
            name: name.to_owned(),
            network,
            gateway: None,
            reserved: reserved.to_vec(),
            used: AddressSet::default(),
            leases: OrdMap::new(),
            holders: OrdSet::new(),
            quarantine: OrdMap::new(),
            quarantine_ends: OrdSet::new(),
            changed: now,
            changed_seq: seq,
            settings: PoolSettings::default(),
            nodes: OrdMap::new(),
            tunnel_mtu: None,
        };
        let (first, last) = pool.host_range();
        if let Some((from, to)) = reserved.iter().find(|(f, t)| !network.contains(*f) || !network.contains(*t) || f > t)
        {
            return invalid(format!(
                "invalid reserved range {from}-{to}: it must be within {network} and run from low to high"
            ));
        }
        if let Some(gateway) = gateway.filter(|g| !network.contains(*g) || !(first..=last).contains(&address_bits(*g)))
        {
            return invalid(format!("invalid gateway {gateway}: it is not a host address of {network}"));
        }
        // A single-address network has no address left for a gateway.
        pool.gateway = gateway.or_else(|| (first < last).then(|| pool.address(first)));
        pool.used = pool.never_leased();
        Ok(pool)
    }

    /// The reserved ranges, the gateway and the addresses of nodes.
    fn never_leased(&self) -> AddressSet {
        let mut never = AddressSet::default();
        for (from, to) in &self.reserved {
            never.insert(address_bits(*from), address_bits(*to));
        }
        if let Some(gateway) = self.gateway {
            never.insert(address_bits(gateway), address_bits(gateway));
        }
        self.nodes.values().for_each(|bits| never.insert(*bits, *bits));
        never
    }

    /// The first and last host address.
    fn host_range(&self) -> (u128, u128) {
        let (first, last) = (address_bits(self.network.network()), address_bits(self.network.broadcast()));
        match self.network {
            // RFC 3021: both addresses of a /31 are host addresses.
            IpNetwork::V4(v4) if v4.prefix() >= 31 => (first, last),
            IpNetwork::V4(_) => (first + 1, last - 1),
            // RFC 4291: the first address is the subnet-router anycast address, except on a /127 (RFC 6164).
            IpNetwork::V6(v6) if v6.prefix() >= 127 => (first, last),
            IpNetwork::V6(_) => (first + 1, last),
        }
    }

    fn address(&self, bits: u128) -> IpAddr {
        match self.network {
            IpNetwork::V4(_) => IpAddr::V4(Ipv4Addr::from_bits(u32::try_from(bits).unwrap_or(u32::MAX))),
            IpNetwork::V6(_) => IpAddr::V6(Ipv6Addr::from_bits(bits)),
        }
    }

    pub(super) fn allocate(
        &mut self,
        holder: u64,
        wanted: Option<IpAddr>,
        now: HybridTime,
        seq: u64,
    ) -> Result<IpAddr, IpamError> {
        self.expire_quarantines(now);
        let bits = match wanted {
            Some(address) => self.check_requested(address)?,
            None => {
                let (first, last) = self.host_range();
                self.used.lowest_free(first, last).ok_or_else(|| self.exhausted(now))?
            }
        };
        // An explicit request may take a quarantined address.
        self.leave_quarantine(bits);
        self.used.insert(bits, bits);
        self.leases.insert(bits, Lease { holder, since: now });
        self.holders.insert((holder, bits));
        (self.changed, self.changed_seq) = (now, seq);
        Ok(self.address(bits))
    }

    fn check_requested(&self, address: IpAddr) -> Result<u128, IpamError> {
        let not_leasable = |reason: String| Err(IpamError::NotLeasable { address, reason });
        let bits = address_bits(address);
        let (first, last) = self.host_range();
        if !self.network.contains(address) {
            return not_leasable(format!("it is outside the network {} of the pool '{}'", self.network, self.name));
        }
        if let Some(lease) = self.leases.get(&bits) {
            return Err(IpamError::AlreadyLeased { address, pool: self.name.clone(), holder: lease.holder });
        }
        if bits < first || bits > last {
            return not_leasable(format!("it is the network or broadcast address of {}", self.network));
        }
        if self.nodes.values().any(|taken| *taken == bits) {
            return not_leasable(format!("it is a node's address (see ipam/{}/status)", self.name));
        }
        if self.used.contains(bits) && !self.quarantine.contains_key(&bits) {
            return not_leasable(format!("it is reserved in the pool '{}'", self.name));
        }
        Ok(bits)
    }

    fn exhausted(&self, now: HybridTime) -> IpamError {
        let next = self.quarantine_ends.get_min().map(|(end_ms, _)| end_ms.saturating_sub(now.millis()));
        IpamError::Exhausted { pool: self.name.clone(), size: self.size(), next_available: next_available_suffix(next) }
    }

    pub(super) fn replace_settings(
        &mut self,
        settings: PoolSettings,
        now: HybridTime,
        seq: u64,
    ) -> Result<bool, IpamError> {
        if settings == self.settings {
            return Ok(false);
        }
        settings.check().map_err(IpamError::Invalid)?;
        self.settings = settings;
        self.touch(now, seq);
        Ok(true)
    }

    pub(super) fn touch(&mut self, now: HybridTime, seq: u64) {
        (self.changed, self.changed_seq) = (now, seq);
    }

    /// The attributes that an admin has set for it.
    pub fn settings(&self) -> &PoolSettings {
        &self.settings
    }

    pub(super) fn holds(&self, holder: u64) -> bool {
        self.holders.range((holder, 0)..=(holder, u128::MAX)).next().is_some()
    }

    pub(super) fn release_holder(&mut self, holder: u64, now: HybridTime, seq: u64) {
        let held: Vec<_> = self.holders.range((holder, 0)..=(holder, u128::MAX)).copied().collect();
        let end_ms = now.millis() + QUARANTINE_MS;
        for (holder, bits) in held {
            self.holders.remove(&(holder, bits));
            self.leases.remove(&bits);
            if injected(Mutant::Quarantine) {
                self.used.remove(bits);
                continue;
            }
            self.quarantine.insert(bits, end_ms);
            self.quarantine_ends.insert((end_ms, bits));
            (self.changed, self.changed_seq) = (now, seq);
        }
        self.expire_quarantines(now);
    }

    fn expire_quarantines(&mut self, now: HybridTime) {
        while let Some((end_ms, bits)) = self.quarantine_ends.get_min().copied().filter(|(end, _)| *end <= now.millis())
        {
            self.quarantine_ends.remove(&(end_ms, bits));
            self.quarantine.remove(&bits);
            self.used.remove(bits);
        }
    }

    /// The quarantined addresses, with their expiry in milliseconds.
    pub(super) fn quarantine(&self) -> impl Iterator<Item = (IpAddr, u64)> {
        self.quarantine.iter().map(|(bits, end_ms)| (self.address(*bits), *end_ms))
    }

    /// Quarantines those of `addresses` that this pool could otherwise lease.
    pub(super) fn inherit_quarantine(&mut self, addresses: impl Iterator<Item = (IpAddr, u64)>) {
        let (first, last) = self.host_range();
        for (address, end_ms) in addresses.filter(|(address, _)| self.network.contains(*address)).collect::<Vec<_>>() {
            let bits = address_bits(address);
            if (first..=last).contains(&bits) && !self.used.contains(bits) {
                self.used.insert(bits, bits);
                self.quarantine.insert(bits, end_ms);
                self.quarantine_ends.insert((end_ms, bits));
            }
        }
    }

    fn leave_quarantine(&mut self, bits: u128) {
        if let Some(end_ms) = self.quarantine.remove(&bits) {
            self.quarantine_ends.remove(&(end_ms, bits));
        }
    }

    pub fn id(&self) -> u64 {
        self.id
    }

    pub fn name(&self) -> &str {
        &self.name
    }

    pub fn network(&self) -> IpNetwork {
        self.network
    }

    pub fn gateway(&self) -> Option<IpAddr> {
        self.gateway
    }

    /// The reserved ranges, as configured.
    pub fn reserved(&self) -> &[(IpAddr, IpAddr)] {
        &self.reserved
    }

    /// The leases, ordered by address.
    pub fn leases(&self) -> impl ExactSizeIterator<Item = (IpAddr, &Lease)> {
        self.leases.iter().map(|(bits, lease)| (self.address(*bits), lease))
    }

    pub fn lease_of(&self, address: IpAddr) -> Option<&Lease> {
        self.leases.get(&address_bits(address)).filter(|_| self.network.contains(address))
    }

    /// The number of quarantined addresses.
    pub fn quarantined(&self) -> usize {
        self.quarantine.len()
    }

    /// The number of host addresses, including reserved ones.
    pub fn size(&self) -> u128 {
        let (first, last) = self.host_range();
        (last - first).saturating_add(1)
    }

    /// The number of host addresses that are not reserved, the gateway or a node's.
    pub fn leasable(&self) -> u128 {
        let (mut never, (first, last)) = (self.never_leased(), self.host_range());
        // A reserved range may include the network and broadcast addresses.
        first.checked_sub(1).into_iter().chain(last.checked_add(1)).for_each(|address| never.remove(address));
        self.size().saturating_sub(never.count())
    }

    /// When the pool or one of its leases last changed.
    pub fn changed(&self) -> HybridTime {
        self.changed
    }

    /// The sequence number of the log entry that last changed the pool.
    pub fn changed_seq(&self) -> u64 {
        self.changed_seq
    }

    /// The number of intervals in `used`, a measure of its memory use.
    #[cfg(test)]
    pub(super) fn used_intervals(&self) -> usize {
        self.used.intervals()
    }

    pub(super) fn check(&self) -> Result<(), String> {
        let violation = |description: &str| Err(format!("pool {}: {description}", self.name));
        if self.leases.len() != self.holders.len() || self.quarantine.len() != self.quarantine_ends.len() {
            return violation("an index is inconsistent");
        }
        let (first, last) = self.host_range();
        for (bits, lease) in &self.leases {
            if *bits < first || *bits > last || !self.used.contains(*bits) || self.quarantine.contains_key(bits) {
                return violation(&format!("{} should not be leased", self.address(*bits)));
            }
            if !self.holders.contains(&(lease.holder, *bits)) {
                return violation(&format!("the lease of {} is missing from the holder index", self.address(*bits)));
            }
        }
        for (bits, end_ms) in &self.quarantine {
            if !self.used.contains(*bits) || !self.quarantine_ends.contains(&(*end_ms, *bits)) {
                return violation(&format!("the quarantine of {} is inconsistent", self.address(*bits)));
            }
        }
        let never = self.never_leased();
        if self.leases.keys().chain(self.quarantine.keys()).any(|bits| never.contains(*bits)) {
            return violation("a reserved address was leased");
        }
        // With the checks above, this shows that every used address is reserved, leased or quarantined.
        if self.used.count() != never.count() + self.leases.len() as u128 + self.quarantine.len() as u128 {
            return violation("an address has leaked: it is not free, leased, quarantined or reserved");
        }
        Ok(())
    }
}
