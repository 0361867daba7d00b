//! Cluster settings. Every switch defaults to the behaviour of the first release, so an upgrade flips none.

use super::archive::emit::switch_history;
use super::rules::{RULES_DISK_IMAGES, RULES_HISTORY, RULES_SHARING, RULES_SNAPSHOTS};
use super::{EventKind, ObjectKind, Reply, State, Subject};
use crate::machine::transaction::Transaction;
use crate::network::ALLOW_RULES_MAX;
use crate::rules::RULES_VOLUME_LIFECYCLE;
use blixard_text::{Refusal, size};
use blixard_util::added;
use ipnetwork::IpNetwork;
use serde::{Deserialize, Serialize};

const HISTORY_KEEP_MS_DEFAULT: u64 = 90 * 86_400_000;
const HISTORY_SIZE_BYTES_DEFAULT: u64 = 2 << 30;
/// Below this, the tables would be over their limit with hardly a row.
const HISTORY_SIZE_BYTES_MIN: u64 = 1 << 20;
const RESIDENT_JOBS_DEFAULT: u64 = 10_000;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ClusterSettings {
    /// Whether DHCP, DNS, NAT and anti-spoofing are on in pools that do not override them.
    pub network_services: bool,
    /// Whether anonymous callers see only states, and the data of jobs and VMs is for their owners and admins.
    #[serde(skip_serializing_if = "added::is_default")]
    pub private: bool,
    /// Whether only admins may publish host ports below 1024.
    #[serde(skip_serializing_if = "added::is_default")]
    pub restrict_low_ports: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    history_keep_ms: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    history_size_bytes: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    resident_jobs: Option<u64>,
    /// Whether new pools span the cluster by default.
    #[serde(skip_serializing_if = "added::is_default")]
    pub(super) overlay_pools: bool,
    /// The private networks that names in `egress=` may lead to.
    #[serde(skip_serializing_if = "added::is_default")]
    pub egress_private: Vec<IpNetwork>,
    /// The DNS domain in which VMs with `http=` have names.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub domain: Option<String>,
    /// The URL of the ACME directory that certificates for those names come from.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub acme: Option<String>,
}

impl ClusterSettings {
    /// The settings of a cluster that is created with these rules.
    pub(super) fn of_new_cluster(rules: u8) -> ClusterSettings {
        ClusterSettings {
            network_services: true,
            private: rules >= RULES_SHARING,
            restrict_low_ports: rules >= RULES_SHARING,
            overlay_pools: rules >= RULES_SNAPSHOTS,
            ..ClusterSettings::default()
        }
    }

    /// How long the archive keeps its public rows. With 0, none are written.
    pub fn history_keep_ms(&self) -> u64 {
        self.history_keep_ms.unwrap_or(HISTORY_KEEP_MS_DEFAULT)
    }

    /// The size of the archive's public tables above which the oldest rows are deleted.
    pub fn history_size_bytes(&self) -> u64 {
        self.history_size_bytes.unwrap_or(HISTORY_SIZE_BYTES_DEFAULT)
    }

    /// How many ended jobs stay in memory before the oldest move to the archive.
    pub fn resident_jobs(&self) -> usize {
        usize::try_from(self.resident_jobs.unwrap_or(RESIDENT_JOBS_DEFAULT)).unwrap_or(usize::MAX)
    }
}

/// Changes made by `set` in the root's `ctl`. None keeps a setting, and an empty string removes it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SettingsChanges {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub network_services: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub private: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub restrict_low_ports: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub history_keep_ms: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub history_size_bytes: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub resident_jobs: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub egress_private: Option<Vec<IpNetwork>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub domain: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub acme: Option<String>,
}

impl SettingsChanges {
    /// Whether they change nothing but how much history is kept.
    pub(super) fn is_retention_only(&self) -> bool {
        SettingsChanges { history_keep_ms: None, history_size_bytes: None, ..self.clone() }
            == SettingsChanges::default()
    }

    /// The rules that these changes need.
    pub(super) fn since(&self) -> u8 {
        if self.egress_private.is_some() || self.domain.is_some() || self.acme.is_some() {
            return RULES_VOLUME_LIFECYCLE;
        }
        if self.history_keep_ms.or(self.history_size_bytes).or(self.resident_jobs).is_some() {
            return RULES_HISTORY;
        }
        if self.private.is_some() || self.restrict_low_ports.is_some() { RULES_SHARING } else { RULES_DISK_IMAGES }
    }
}

impl State {
    pub fn settings(&self) -> &ClusterSettings {
        &self.settings
    }

    /// Whether entries emit the archive's public rows.
    pub fn keeps_history(&self) -> bool {
        self.rules() >= RULES_HISTORY && self.settings.history_keep_ms() > 0
    }
}

pub(super) fn set_settings(tx: &mut Transaction<'_>, changes: SettingsChanges) -> Result<Reply, Refusal> {
    if let Some(bytes) = changes.history_size_bytes.filter(|bytes| *bytes < HISTORY_SIZE_BYTES_MIN) {
        let (given, least) = (size::print(bytes), size::print(HISTORY_SIZE_BYTES_MIN));
        return Err(Refusal::invalid(format!(
            "invalid history-size={given}: the minimum is {least}; history-keep=0 turns the history off"
        )));
    }
    if changes.egress_private.as_ref().is_some_and(|networks| networks.len() > ALLOW_RULES_MAX) {
        return Err(Refusal::invalid(format!("invalid egress-private=: the limit is {ALLOW_RULES_MAX} networks")));
    }
    if let Some(domain) = &changes.domain {
        crate::ingress::check_domain(tx.state, domain)?;
    }
    // Even the same value repeats the failed orders at once.
    let repeats_orders = changes.acme.is_some();
    if repeats_orders {
        tx.state.ingress.forget_failures();
    }
    let old = ClusterSettings::clone(&tx.state.settings);
    let new = ClusterSettings {
        network_services: changes.network_services.unwrap_or(old.network_services),
        private: changes.private.unwrap_or(old.private),
        restrict_low_ports: changes.restrict_low_ports.unwrap_or(old.restrict_low_ports),
        history_keep_ms: changes.history_keep_ms.or(old.history_keep_ms),
        history_size_bytes: changes.history_size_bytes.or(old.history_size_bytes),
        resident_jobs: changes.resident_jobs.or(old.resident_jobs),
        egress_private: changes.egress_private.unwrap_or(old.egress_private),
        domain: changes.domain.or(old.domain).filter(|domain| !domain.is_empty()),
        acme: changes.acme.or(old.acme).filter(|url| !url.is_empty()),
        ..old
    };
    if new == *tx.state.settings && !repeats_orders {
        return Ok(Reply::Unchanged);
    }
    tx.state.settings = new.into();
    switch_history(tx);
    // A pool's status shows the services that result from the default.
    tx.state.ipam.touch_pools(tx.cx.now, tx.cx.seq);
    tx.cx.touch(ObjectKind::Pool);
    tx.cx.event(Subject::Cluster, EventKind::Set);
    Ok(Reply::Done)
}
