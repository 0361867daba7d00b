//! What a container image says about itself, beyond what its disk has.

use blixard_util::added;
use serde::{Deserialize, Serialize};

/// The conversion limits its size.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContainerInfo {
    /// That of its manifest. An archive from `docker save` may have none, and then it is that of its configuration.
    pub digest: String,
    /// The start of its entry point and command, for display.
    pub command: String,
    pub user: String,
    pub ports: Vec<String>,
    pub volumes: Vec<String>,
    /// The program of its `HEALTHCHECK`, with arguments. Empty if it has none.
    pub health_check: Vec<String>,
    /// Its `WORKDIR`. Empty if it has none, or was imported under older rules.
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    pub dir: String,
}
