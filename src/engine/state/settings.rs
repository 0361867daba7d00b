//! Cluster settings. Every switch defaults to the behaviour of the first release, so an upgrade flips none.

use super::archive::emit::switch_history;
use super::rules::{RULES_CALLS, RULES_DISK_IMAGES, RULES_HISTORY, RULES_RISKS, RULES_SHARING, RULES_SWEEPS};
use super::{AccessTarget, EventKind, ObjectKind, Permission, Quota, Reply, State, Subject};
use crate::ingress::ExternalAccount;
use crate::network::ALLOW_RULES_MAX;
use crate::rules::{RULES_VOLUME_LIFECYCLE, Rules};
use crate::transaction::Transaction;
use blixard_text::host::HostPattern;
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
    #[serde(skip_serializing_if = "Option::is_none")]
    pub acme_eab: Option<ExternalAccount>,
    /// See [`State::acme_budget`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) acme_budget: Option<u32>,
    /// The `HOST:PORT` of the HTTP proxy through which nodes reach the names in `egress=` and the ACME server.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub proxy: Option<String>,
    /// Whether the proxy is given names, so that it alone decides which addresses guests may reach.
    #[serde(skip_serializing_if = "added::is_default")]
    pub proxy_resolves: bool,
    /// The names that are reached without the proxy.
    #[serde(skip_serializing_if = "added::is_default")]
    pub no_proxy: Vec<HostPattern>,
    /// The contact of the cluster's ACME account.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub acme_email: Option<String>,
    /// The container image of the VMs in which `image build` runs Buildah.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub builder_image: Option<String>,
}

impl ClusterSettings {
    /// The settings of a cluster that is created with these rules.
    pub(super) fn of_new_cluster(rules: Rules) -> ClusterSettings {
        ClusterSettings {
            network_services: true,
            private: rules.starts_private(),
            restrict_low_ports: rules.starts_private(),
            overlay_pools: rules.starts_with_overlay_pools(),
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
    /// `KEY_ID:SECRET`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub acme_eab: Option<String>,
    /// 0 restores the default.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub acme_budget: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub proxy: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub proxy_resolves: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub no_proxy: Option<Vec<HostPattern>>,
    /// Replaces all limits that new users start with.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub default_quota: Option<Quota>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub acme_email: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub builder_image: Option<String>,
}

impl SettingsChanges {
    /// Whether they change nothing but how much history is kept.
    pub(super) fn is_retention_only(&self) -> bool {
        SettingsChanges { history_keep_ms: None, history_size_bytes: None, ..self.clone() }
            == SettingsChanges::default()
    }

    fn changes_proxy(&self) -> bool {
        self.proxy.is_some() || self.proxy_resolves.is_some() || self.no_proxy.is_some()
    }

    /// The rules that these changes need.
    pub(super) fn since(&self) -> u8 {
        if self.builder_image.is_some() {
            return RULES_RISKS;
        }
        if self.acme_email.is_some() {
            return RULES_SWEEPS;
        }
        if self.acme_eab.is_some() || self.acme_budget.is_some() || self.changes_proxy() {
            return RULES_CALLS;
        }
        if self.default_quota.is_some() {
            return RULES_CALLS;
        }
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
        self.rules().has_archive() && self.settings.history_keep_ms() > 0
    }
}

/// A builder sees the sources and secrets of its user, so only admins may decide what it runs.
fn check_builder_image(state: &State, name: &str) -> Result<(), Refusal> {
    let invalid = |reason: &str| Err(Refusal::invalid(format!("invalid builder-image={name}: {reason}")));
    let Some(image) = state.images.named(name).filter(|image| image.is_container()) else {
        return invalid("there is no such container image; import it first");
    };
    let is_admin = |user: &str| state.may(user, AccessTarget::Cluster, Permission::Administer);
    if image.import.as_ref().is_some_and(|import| !is_admin(&import.owner)) {
        return invalid("its owner is no admin, and would see the sources of all builds; import it yourself");
    }
    Ok(())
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
    if changes.no_proxy.as_ref().is_some_and(|names| names.len() > ALLOW_RULES_MAX) {
        return Err(Refusal::invalid(format!("invalid no-proxy=: the limit is {ALLOW_RULES_MAX} names")));
    }
    if changes.acme_budget == Some(1) {
        return Err(Refusal::invalid("invalid acme-budget=1: private names get half of it, so the minimum is 2"));
    }
    let acme_eab = match changes.acme_eab.as_deref() {
        None => tx.state.settings.acme_eab.clone(),
        Some("") => {
            // The same binding, set again, then creates a new account.
            tx.state.ingress.account = None;
            None
        }
        Some(text) => {
            let binding: ExternalAccount = text.parse()?;
            tx.state.secret_for(tx.user(), &binding.secret)?;
            Some(binding)
        }
    };
    if let Some(domain) = &changes.domain {
        crate::ingress::check_domain(tx.state, domain)?;
    }
    if let Some(image) = changes.builder_image.as_deref().filter(|image| !image.is_empty()) {
        check_builder_image(tx.state, image)?;
    }
    // Even the same value repeats the failed orders at once.
    let repeats_orders = changes.acme.is_some() || changes.acme_eab.is_some() || changes.acme_email.is_some();
    if repeats_orders {
        tx.state.ingress.forget_failures();
    }
    let has_new_quota = changes.default_quota.is_some_and(|quota| tx.state.users.set_default_quota(quota));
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
        acme_eab,
        acme_email: changes.acme_email.or(old.acme_email).filter(|address| !address.is_empty()),
        acme_budget: changes.acme_budget.or(old.acme_budget).filter(|budget| *budget > 0),
        proxy: changes.proxy.or(old.proxy).filter(|address| !address.is_empty()),
        proxy_resolves: changes.proxy_resolves.unwrap_or(old.proxy_resolves),
        no_proxy: changes.no_proxy.unwrap_or(old.no_proxy),
        builder_image: changes.builder_image.or(old.builder_image).filter(|image| !image.is_empty()),
        ..old
    };
    if new == *tx.state.settings && !repeats_orders && !has_new_quota {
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
