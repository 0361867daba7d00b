//! IP address management (IPAM): pools and leases. Pure: there is no clock and no I/O, and time is passed as an
//! argument.
//!
//! Invariants: an address is leased at most once; a lease has one holder; reserved ranges, the gateway, the addresses
//! of nodes and the network and broadcast addresses are never leased; memory use is proportional to the number of
//! leases, not to the network's size.
//!
//! A released address is quarantined for [`QUARANTINE_MS`]. It is not allocated automatically in that time, even if no
//! other address is free, because packets for its old holder could reach the new one. It can still be requested
//! explicitly, which is how a recreated VM keeps its address.

#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

mod addresses;
mod pool;
mod settings;

pub use pool::{Attachment, ETHERNET_MTU, Lease, Pool, Underlay};
pub use settings::{PoolServices, PoolSettings};

use blixard_text::{Code, Message, Refusal, duration, message, name};
use blixard_util::clock::HybridTime;
use imbl::OrdMap;
use ipnetwork::IpNetwork;
use serde::{Deserialize, Serialize};
use std::net::IpAddr;

/// How long a released address is withheld from automatic allocation. ARP and neighbour caches may remember its old
/// holder for a minute.
pub const QUARANTINE_MS: u64 = 60_000;
/// The maximum number of pools in a cluster.
pub const POOLS_MAX: usize = 1_024;
/// The maximum number of reserved ranges in a pool.
pub const RESERVED_MAX: usize = 64;

/// An error from a pool or lease operation.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum IpamError {
    #[error("not found: there is no pool '{0}'")]
    NoPool(String),
    #[error("the pool '{0}' already exists")]
    PoolExists(String),
    #[error("invalid network {network}: it overlaps {other} of the pool '{pool}'")]
    Overlap {
        /// The requested network.
        network: IpNetwork,
        /// The existing pool's network.
        other: IpNetwork,
        /// The existing pool.
        pool: String,
    },
    /// The pool's definition is invalid.
    #[error("{0}")]
    Invalid(String),
    /// The pool still has leases.
    #[error("the pool '{pool}' is busy: {leases} of its addresses are leased")]
    Busy { pool: String, leases: usize },
    #[error("the pool '{pool}' is exhausted: all {size} addresses are in use{next_available}")]
    Exhausted {
        pool: String,
        /// The number of usable addresses.
        size: u128,
        /// A message suffix with the time until the next quarantine ends; empty if there is none.
        next_available: String,
    },
    /// The requested address is already leased.
    #[error("a lease on {address} already exists in the pool '{pool}': vms/{holder} holds it")]
    AlreadyLeased {
        address: IpAddr,
        pool: String,
        /// The id of the VM that holds the lease.
        holder: u64,
    },
    /// The requested address can never be leased from this pool.
    #[error("invalid address {address}: {reason}")]
    NotLeasable { address: IpAddr, reason: String },
    #[error("no capacity: the limit is {POOLS_MAX} pools")]
    TooManyPools,
    #[error(
        "no capacity: the pool '{0}' needs an address for each node to span the cluster; free some, or use overlay=no"
    )]
    NoNodeAddress(String),
}

impl From<IpamError> for Refusal {
    fn from(error: IpamError) -> Refusal {
        let code = match &error {
            IpamError::NoPool(_) => Code::NotFound,
            IpamError::PoolExists(_) | IpamError::AlreadyLeased { .. } => Code::Exists,
            IpamError::Overlap { .. } | IpamError::Invalid(_) | IpamError::NotLeasable { .. } => Code::Invalid,
            IpamError::Busy { .. } => Code::Busy,
            IpamError::Exhausted { .. } | IpamError::TooManyPools | IpamError::NoNodeAddress(_) => Code::NoSpace,
        };
        let details = match &error {
            IpamError::NoPool(_) => "ipam/list".to_owned(),
            IpamError::Busy { pool, .. } => format!("ipam/{pool}/leases"),
            _ => return Refusal::new(code, error.to_string()),
        };
        Refusal::new(code, message!("{error} (see ", Message::read(details), ")"))
    }
}

/// All pools. Cloning is O(1).
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ipam {
    pools: OrdMap<String, Pool>,
    last_id: u64,
    /// Quarantined addresses of deleted pools, with their expiry in milliseconds. A new pool may cover the same
    /// addresses.
    #[serde(rename = "left")]
    orphaned_quarantine: OrdMap<IpAddr, u64>,
}

impl Ipam {
    /// Creates a pool and returns its id, which is never reused. `gateway` defaults to the network's first usable
    /// address.
    pub fn new_pool(
        &mut self,
        name: &str,
        network: IpNetwork,
        gateway: Option<IpAddr>,
        reserved: &[(IpAddr, IpAddr)],
        now: HybridTime,
        seq: u64,
    ) -> Result<u64, IpamError> {
        name::check(name).map_err(|r| IpamError::Invalid(r.message))?;
        if self.pools.contains_key(name) {
            return Err(IpamError::PoolExists(name.to_owned()));
        }
        if self.pools.len() >= POOLS_MAX {
            return Err(IpamError::TooManyPools);
        }
        // If two networks overlap, one contains the other.
        let overlapping = |pool: &&Pool| pool.network().contains(network.ip()) || network.contains(pool.network().ip());
        if let Some(other) = self.pools.values().find(overlapping) {
            return Err(IpamError::Overlap { network, other: other.network(), pool: other.name().to_owned() });
        }
        let id = self.last_id + 1;
        let mut pool = Pool::new(id, name, network, gateway, reserved, now, seq)?;
        pool.inherit_quarantine(
            self.orphaned_quarantine
                .iter()
                .filter(|(_, end_ms)| **end_ms > now.millis())
                .map(|(address, end_ms)| (*address, *end_ms)),
        );
        self.pools.insert(name.to_owned(), pool);
        self.last_id = id;
        Ok(id)
    }

    /// Changes the settings of a pool. Returns false if nothing changed.
    pub fn change_settings(
        &mut self,
        name: &str,
        changes: &PoolSettings,
        now: HybridTime,
        seq: u64,
    ) -> Result<bool, IpamError> {
        let pool = self.pools.get_mut(name).ok_or_else(|| IpamError::NoPool(name.to_owned()))?;
        pool.replace_settings(pool.settings().with(changes), now, seq)
    }

    /// Like [`Ipam::change_settings`], but the attributes that are not given return to their defaults.
    pub fn replace_settings(
        &mut self,
        name: &str,
        settings: &PoolSettings,
        now: HybridTime,
        seq: u64,
    ) -> Result<bool, IpamError> {
        let pool = self.pools.get_mut(name).ok_or_else(|| IpamError::NoPool(name.to_owned()))?;
        pool.replace_settings(PoolSettings::default().with(settings), now, seq)
    }

    /// Gives each node an address in each pool that spans the cluster, and releases all other node addresses. Returns
    /// false if nothing changed.
    pub fn follow(&mut self, underlay: &Underlay, now: HybridTime, seq: u64) -> Result<bool, IpamError> {
        let mut has_changed = false;
        for (name, mut pool) in self.pools.clone() {
            if pool.follow(underlay, now, seq)? {
                self.pools.insert(name, pool);
                has_changed = true;
            }
        }
        Ok(has_changed)
    }

    /// Marks every pool as changed.
    pub fn touch_pools(&mut self, now: HybridTime, seq: u64) {
        for (name, mut pool) in self.pools.clone() {
            pool.touch(now, seq);
            self.pools.insert(name, pool);
        }
    }

    /// Deletes a pool. Fails if it has leases.
    pub fn delete_pool(&mut self, name: &str, now: HybridTime) -> Result<(), IpamError> {
        let pool = self.pools.get(name).ok_or_else(|| IpamError::NoPool(name.to_owned()))?;
        let leases = pool.leases().len();
        match leases {
            0 => {
                let is_active = |(_, end_ms): &(IpAddr, u64)| *end_ms > now.millis();
                let before = self.orphaned_quarantine.iter().map(|(address, end_ms)| (*address, *end_ms));
                self.orphaned_quarantine = before.chain(pool.quarantine()).filter(is_active).collect();
                self.pools.remove(name);
                Ok(())
            }
            _ => Err(IpamError::Busy { pool: name.to_owned(), leases }),
        }
    }

    /// Leases the `wanted` address, or else the lowest one that is free and not quarantined. On error no lease changes.
    pub fn allocate(
        &mut self,
        pool: &str,
        holder: u64,
        wanted: Option<IpAddr>,
        now: HybridTime,
        seq: u64,
    ) -> Result<IpAddr, IpamError> {
        let pool = self.pools.get_mut(pool).ok_or_else(|| IpamError::NoPool(pool.to_owned()))?;
        pool.allocate(holder, wanted, now, seq)
    }

    /// Releases and quarantines every address of `holder`.
    pub fn release_holder(&mut self, holder: u64, now: HybridTime, seq: u64) {
        let held: Vec<String> = self.pools.values().filter(|p| p.holds(holder)).map(|p| p.name().to_owned()).collect();
        for name in held {
            self.release(&name, holder, now, seq);
        }
    }

    /// Like [`Ipam::release_holder`], in one pool.
    pub fn release(&mut self, pool: &str, holder: u64, now: HybridTime, seq: u64) {
        if let Some(pool) = self.pools.get_mut(pool) {
            pool.release_holder(holder, now, seq);
        }
    }

    pub fn pool(&self, name: &str) -> Option<&Pool> {
        self.pools.get(name)
    }

    /// All pools, ordered by name.
    pub fn pools(&self) -> impl DoubleEndedIterator<Item = &Pool> {
        self.pools.values()
    }

    /// Checks the invariants and describes the first violation.
    pub fn check(&self) -> Result<(), String> {
        self.pools.values().try_for_each(Pool::check)
    }
}

/// The suffix of [`IpamError::Exhausted`], such as "; the next is available in 12s".
fn next_available_suffix(millis: Option<u64>) -> String {
    millis.map(|ms| format!("; the next is available in {}", duration::print(ms))).unwrap_or_default()
}

#[cfg(test)]
mod tests;
