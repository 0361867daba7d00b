//! The certificates that the cluster keeps for its names, and when each is due.

use super::{Ingress, covers};
use crate::support::message::{ERROR_BYTES_MAX, truncate_message};
use crate::{Guest, State, Vm};
use blixard_util::added;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;

/// It is multiplied by four after each failure. Let's Encrypt allows five failures for a name in an hour.
const RETRY_FIRST_MS: u64 = 30_000;
const RETRY_MAX_MS: u64 = 6 * 3_600_000;
/// Users choose the names of VMs. Beyond this many records, a new one gets the wildcard.
const RECORDS_MAX: usize = 1_000;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Certificate {
    pub issued: Option<Issued>,
    /// The digest with which every node answers ACME's tls-alpn-01 during an order.
    pub challenge: Option<[u8; 32]>,
    pub failure: Option<Failure>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Issuer {
    Cluster,
    /// The URL of its directory.
    Acme(String),
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Issued {
    pub issuer: Issuer,
    /// The id of the cluster key that opens `sealed`.
    pub key: String,
    /// The PEM of the chain and the private key.
    #[serde(with = "serde_bytes")]
    pub sealed: Vec<u8>,
    pub from_ms: u64,
    pub until_ms: u64,
    /// For a renewal, `from_ms` of the first certificate that the name got from this issuer.
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    pub first_from_ms: Option<u64>,
    /// The time of renewal, within the window that the CA suggests (ARI, RFC 9773).
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    pub renew_ms: Option<u64>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failure {
    pub reason: Arc<str>,
    /// The failures in a row before this one.
    pub earlier: u32,
    pub retry_ms: u64,
}

impl Certificate {
    pub fn state(&self) -> &'static str {
        match self {
            Certificate { failure: Some(_), .. } => "failing",
            Certificate { issued: Some(_), challenge: None, .. } => "issued",
            _ => "ordering",
        }
    }

    /// When to order the next one. Unless the CA suggests a time, a third of its life is left for failures.
    pub fn due_ms(&self, state: &State, issuer: &Issuer) -> u64 {
        match (&self.failure, &self.issued) {
            (Some(failure), _) => failure.retry_ms,
            (None, Some(issued))
                if issued.issuer == *issuer && !state.secrets.is_key_lost(&state.nodes, &issued.key) =>
            {
                issued.renew_ms.unwrap_or(issued.until_ms - issued.until_ms.saturating_sub(issued.from_ms) / 3)
            }
            (None, _) => 0,
        }
    }

    /// The record after a failed order. The previous certificate stays in use.
    pub fn failed(&self, reason: &str, now_ms: u64) -> Certificate {
        let earlier = self.failure.as_ref().map_or(0, |failure| failure.earlier.saturating_add(1));
        let delay_ms = RETRY_FIRST_MS.saturating_mul(4_u64.saturating_pow(earlier)).min(RETRY_MAX_MS);
        let reason = truncate_message(reason, ERROR_BYTES_MAX);
        let failure = Failure { reason, earlier, retry_ms: now_ms.saturating_add(delay_ms) };
        Certificate { issued: self.issued.clone(), challenge: None, failure: Some(failure) }
    }
}

impl Ingress {
    pub(crate) fn forget_failures(&mut self) {
        for (name, record) in self.certificates.clone() {
            self.certificates.insert(name, Arc::new(Certificate { failure: None, ..Certificate::clone(&record) }));
        }
    }
}

impl State {
    /// The names that need a certificate. It scans all VMs.
    pub fn wanted_certificates(&self) -> BTreeMap<String, Issuer> {
        let issuer = self.settings().acme.clone().map_or(Issuer::Cluster, Issuer::Acme);
        let mut wanted = BTreeMap::new();
        wanted.extend(self.settings().domain.iter().map(|domain| (format!("*.{domain}"), Issuer::Cluster)));
        let records = &self.ingress.certificates;
        for vm in self.vms.iter().filter(|vm| !vm.spec.serving.http.is_empty()) {
            wanted.extend(vm.spec.serving.hosts.iter().map(|name| (name.clone(), issuer.clone())));
            if issuer != Issuer::Cluster
                && self.is_lasting(vm)
                && let Some(name) = self.name_in_domain(vm)
                && (records.len() < RECORDS_MAX || records.contains_key(&name))
            {
                wanted.insert(name, issuer.clone());
            }
        }
        let is_lacking =
            |name: &str| self.listeners().any(|(_, own)| own.port.is_some() && !covers(&own.supplied, name));
        wanted.retain(|name, _| is_lacking(name) && !name.ends_with(".localhost"));
        for (_, own) in self.listeners() {
            if let Some((name, _)) = &own.dashboard
                && !own.supplied.contains(name)
            {
                wanted.insert(name.clone(), issuer.clone());
            }
        }
        wanted
    }

    /// A certificate for each fork would exceed a CA's rate limits.
    fn is_lasting(&self, vm: &Vm) -> bool {
        let is_fork = self.ingress.forks.contains(&vm.id);
        let is_child = self.families.parent(Guest::Vm(vm.id)).is_some();
        vm.spec.serving.is_public() || vm.expires_at_ms.is_none() && !is_fork && !is_child
    }
}
