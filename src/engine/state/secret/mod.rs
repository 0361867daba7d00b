//! Secrets, and the record of the cluster keys that protect them. The state holds only ciphertext and key ids.
//!
//! A value is encrypted with a data key of its own, which is stored wrapped by a cluster key. A rotation therefore
//! rewrites only the data keys. A value can exceed a log record, so it is staged in chunks and then committed; the
//! previous value stays in use until then.

pub(super) mod apply;
pub(super) mod invariants;
pub(super) mod keys;
pub(super) mod table;

use super::SecretId;
use blixard_text::comma_list;
use blixard_text::host::{HTTPS_PORT, HostPattern};
use blixard_text::url_place::UrlPlace;
use blixard_text::{Code, Refusal};
use blixard_util::added;
use blixard_util::clock::HybridTime;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::fmt;

/// The largest value, before encryption.
pub const VALUE_BYTES_MAX: usize = 1 << 20;
/// The most chunks in a value. Each write makes at least one.
pub const CHUNKS_MAX: usize = 4_096;
/// The bytes that encryption adds to a chunk: a nonce and a tag.
pub const CHUNK_OVERHEAD_BYTES: usize = 28;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Secret {
    pub id: SecretId,
    /// Unique among secrets.
    pub name: String,
    pub owner: String,
    /// How many values it has had.
    pub version: u64,
    pub value: Option<SealedValue>,
    /// The value that is being written.
    pub staged: Option<SealedValue>,
    pub changed: HybridTime,
    /// The entry that last changed it.
    pub changed_seq: u64,
    /// With any, guests get only a placeholder, which the gateway replaces in requests to these hosts.
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    pub hosts: Vec<HostPattern>,
    /// The cluster key from which its certificate authority derives. It outlasts rotations and new values, because
    /// running programs keep the authorities that they have loaded.
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    pub authority_key: Option<String>,
    /// Where the gateway also replaces the placeholder in URLs.
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    pub url_place: Option<UrlPlace>,
}

impl Secret {
    /// Refuses a guest with these rules if it could do nothing with the secret.
    pub fn check_reachable<'h>(&self, mut rules: impl Iterator<Item = &'h HostPattern>) -> Result<(), Refusal> {
        let Some(first) = self.hosts.first() else { return Ok(()) };
        let leads_to = |rule: &HostPattern, host: &HostPattern| {
            rule.shares_name_with(host) && rule.matches_port(host.port.unwrap_or(HTTPS_PORT))
        };
        if rules.any(|rule| self.hosts.iter().any(|host| leads_to(rule, host))) {
            return Ok(());
        }
        Err(Refusal::invalid(format!(
            "invalid secret '{}': none of its hosts is in egress=; add egress={first}",
            self.name
        )))
    }

    fn stored_bytes(&self) -> usize {
        self.value.iter().chain(&self.staged).map(|value| value.bytes).sum()
    }
}

/// An encrypted value.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SealedValue {
    /// A random number that its writer chose.
    pub upload: u64,
    pub data_key: WrappedKey,
    pub chunks: Vec<Bytes>,
    /// The total length of the chunks.
    bytes: usize,
}

/// A data key, encrypted with a cluster key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WrappedKey {
    pub key_id: String,
    pub sealed: Bytes,
}

/// A change to a secret. The order of variants is part of the stored format: only append.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum SecretVerb {
    Create,
    /// Starts a new value, and discards any other that is staged. The ciphertext is bound to `id`.
    Begin {
        id: SecretId,
        upload: u64,
        data_key: WrappedKey,
    },
    Append {
        upload: u64,
        index: usize,
        chunk: Bytes,
    },
    /// Makes the staged value the secret's value.
    Commit {
        upload: u64,
    },
    /// Discards the staged value.
    Abort {
        upload: u64,
    },
    /// Replaces the value's data key with one that the current cluster key wraps. Submitted by an agent.
    Rewrap {
        upload: u64,
        data_key: WrappedKey,
    },
    Delete,
    CreateFor {
        hosts: Vec<HostPattern>,
    },
    SetHosts {
        hosts: Vec<HostPattern>,
    },
    CreateForUrls {
        hosts: Vec<HostPattern>,
        place: UrlPlace,
    },
    /// Sets or removes its place in URLs. Without `hosts`, it keeps those.
    SetUrlPlace {
        hosts: Option<Vec<HostPattern>>,
        place: Option<UrlPlace>,
    },
}

/// The text for the audit trail. It omits the length of a chunk, which would reveal that of the value.
impl fmt::Display for SecretVerb {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            SecretVerb::Create => f.write_str("create"),
            SecretVerb::Begin { data_key, .. } => write!(f, "value begin key={}", data_key.key_id),
            SecretVerb::Append { index, .. } => write!(f, "value append chunk={index}"),
            SecretVerb::Commit { .. } => f.write_str("value commit"),
            SecretVerb::Abort { .. } => f.write_str("value abort"),
            SecretVerb::Rewrap { data_key, .. } => write!(f, "value rewrap key={}", data_key.key_id),
            SecretVerb::Delete => f.write_str("delete"),
            SecretVerb::CreateFor { hosts } => write!(f, "create hosts={}", comma_list::print(hosts)),
            SecretVerb::SetHosts { hosts } => write!(f, "set hosts={}", comma_list::print(hosts)),
            SecretVerb::CreateForUrls { hosts, place } => {
                write!(f, "create hosts={} {place}", comma_list::print(hosts))
            }
            SecretVerb::SetUrlPlace { hosts, place } => {
                f.write_str("set")?;
                if let Some(hosts) = hosts {
                    write!(f, " hosts={}", comma_list::print(hosts))?;
                }
                match place {
                    Some(place) => write!(f, " {place}"),
                    None => f.write_str(" query= path="),
                }
            }
        }
    }
}

/// The error for a value that exceeds [`VALUE_BYTES_MAX`].
pub fn value_too_long(name: &str) -> Refusal {
    let message = format!(
        "the value of secret '{name}' exceeds the limit of 1 MiB and was not saved; encrypt a larger file yourself, \
         pass it as job input, and keep its key in the secret"
    );
    Refusal::new(Code::TooLong, message)
}
