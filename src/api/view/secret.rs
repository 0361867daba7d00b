//! Secrets and the cluster key.

use super::declare::{is_default, keywords};
use serde::{Deserialize, Serialize};

/// `secrets/NAME/json`. No file shows the value.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Secret {
    pub id: u64,
    pub name: String,
    pub owner: String,
    pub state: SecretState,
    pub version: u64,
    /// The hosts that the gateway may send it to.
    pub hosts: Vec<String>,
    /// The query parameter in which the gateway may send it.
    #[serde(skip_serializing_if = "is_default")]
    pub query: Option<String>,
    /// The start of the path after which the gateway may send it.
    #[serde(skip_serializing_if = "is_default")]
    pub path: Option<String>,
    /// The cluster key that encrypts it.
    pub key: Option<String>,
    pub writing: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub error: Option<String>,
    pub changed: String,
}

/// `secrets/status`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct KeyStatus {
    /// The current cluster key.
    pub key: Option<String>,
    /// The nodes that have it.
    pub key_nodes: Vec<String>,
    pub keys: u64,
    /// `none`, or a description of the current step.
    pub rotation: String,
    pub secrets: u64,
    /// The number of secrets whose key no node has.
    pub locked: u64,
    /// Whether the current key and all that are in use were exported. None without a key.
    pub exported: Option<bool>,
    pub warnings: Vec<String>,
}

impl KeyStatus {
    /// Whether the change to a new key is unfinished.
    pub fn is_rotating(&self) -> bool {
        self.rotation != "none"
    }
}

keywords! {
    /// Whether a secret can be used.
    SecretState {
        Empty = "empty",
        /// No node has its key.
        Locked = "locked",
        Ready = "ready",
    }
}
