//! Address pools.

use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::net::IpAddr;

/// `ipam/NAME/json`. The file `ipam/new` describes the settings.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Pool {
    pub id: u64,
    pub name: String,
    /// Such as `10.42.0.0/16`.
    pub network: String,
    pub gateway: Option<IpAddr>,
    /// Addresses and ranges that are never leased.
    pub reserved: Vec<String>,
    /// The number of addresses. A client gets it rounded if it is above 2^53.
    #[serde(serialize_with = "serialize_size", deserialize_with = "deserialize_size")]
    pub size: u128,
    pub used: u64,
    /// Released addresses that are not leased again yet.
    pub quarantined: u64,
    pub changed: String,
    pub dhcp: bool,
    pub dns: bool,
    pub nat: bool,
    pub anti_spoofing: bool,
    pub isolate_pools: bool,
    pub isolate_host: bool,
    pub egress_names: bool,
    pub overlay: bool,
    pub bridge: Option<String>,
    pub vlan: Option<u16>,
    pub mtu: u32,
    pub nameservers: Vec<IpAddr>,
    /// Each is `NODE=ADDRESS`.
    pub node_addresses: Vec<String>,
    pub users: Vec<String>,
}

/// The size of an IPv6 pool can exceed 64 bits, and then is a floating-point number.
fn serialize_size<S: Serializer>(size: &u128, serializer: S) -> Result<S::Ok, S::Error> {
    match u64::try_from(*size) {
        Ok(size) => serializer.serialize_u64(size),
        Err(_) => serializer.serialize_f64(*size as f64),
    }
}

fn deserialize_size<'de, D: Deserializer<'de>>(deserializer: D) -> Result<u128, D::Error> {
    Ok(f64::deserialize(deserializer)? as u128)
}
