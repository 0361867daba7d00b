//! `/risks`.

use super::declare::is_default;
use serde::{Deserialize, Serialize};

/// An element of `/risks.json`: a standing condition that may lose data, expose something or cause an outage later.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Risk {
    /// The name of its rule, such as `unverified`.
    pub name: String,
    /// The kind of its object, such as `plan` or `cluster`.
    pub kind: String,
    /// That object's name, or else its number. The cluster has neither.
    #[serde(skip_serializing_if = "is_default")]
    pub object: Option<String>,
    /// The kind and the object, such as `plan nightly`.
    pub subject: String,
    pub cause: String,
    #[serde(skip_serializing_if = "is_default")]
    pub remedy: Option<String>,
    /// The cause and the remedy.
    pub message: String,
    /// An owner or an admin has accepted it, so only this file lists it.
    pub accepted: bool,
}
