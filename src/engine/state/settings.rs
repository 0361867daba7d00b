//! Cluster settings. Every default is the behaviour of the first release, so an upgrade changes nothing by itself.

use super::apply::Work;
use super::{Kind, Reply, State, Subject, What};
use serde::{Deserialize, Serialize};

/// The settings of a cluster.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Settings {
    /// Whether DHCP, DNS, NAT and anti-spoofing are on in pools that do not say otherwise.
    pub network_services: bool,
}

impl Settings {
    /// The settings of a newly created cluster.
    pub(super) const NEW_CLUSTER: Settings = Settings { network_services: true };
}

/// What `set` in the root's `ctl` changes. None leaves a setting as it is.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SettingsChanges {
    /// See [`Settings::network_services`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub network_services: Option<bool>,
}

impl State {
    /// The cluster's settings.
    pub fn settings(&self) -> Settings {
        self.settings
    }
}

impl Work<'_> {
    pub(super) fn settings_set(&mut self, changes: SettingsChanges) -> Reply {
        let old = self.state.settings;
        let new = Settings { network_services: changes.network_services.unwrap_or(old.network_services) };
        if new == old {
            return Reply::Unchanged;
        }
        self.state.settings = new;
        // A pool's status shows the services that result from the default.
        self.state.ipam.touch_pools(self.state.now, self.seq);
        self.touch(Kind::Pool);
        self.event(Subject::Cluster, What::Set);
        Reply::Done
    }
}
