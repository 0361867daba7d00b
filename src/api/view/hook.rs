//! Webhooks.

use super::declare::keywords;
use serde::{Deserialize, Serialize};

/// `hooks/ID/json`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Hook {
    pub id: u64,
    pub name: Option<String>,
    pub owner: String,
    pub state: HookState,
    /// Only for its owner and admins.
    pub url: Option<String>,
    pub events: Vec<String>,
    pub format: String,
    /// The name of the secret that signs its messages.
    pub secret: Option<String>,
    pub allow_private: bool,
    pub timeout_ms: u64,
    /// None means no limit.
    pub attempts: Option<u32>,
    /// Its circuit breaker: `open` or `closed`.
    pub breaker: String,
    pub backlog: u64,
    /// The time of the oldest message in the backlog.
    pub oldest: Option<String>,
    pub delivered: u64,
    pub dead: u64,
    pub dropped: u64,
    pub error: Option<String>,
    pub changed: String,
    /// Its risks, such as an owner who no longer gets events.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
}

keywords! {
    /// Whether a hook delivers its messages.
    HookState {
        Active = "active",
        Failing = "failing",
        Paused = "paused",
    }
}
