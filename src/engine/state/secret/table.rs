//! The secrets of the cluster, and who may use them.

use super::Secret;
use super::keys::ClusterKeys;
use crate::{AccessTarget, Permission, SecretId, State};
use blixard_text::attrs::shown;
use blixard_text::{Message, Refusal, message};
use imbl::OrdMap;
use serde::{Deserialize, Serialize};
use std::ops::Bound;
use std::sync::Arc;

/// All secrets, and the record of the cluster keys.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Secrets {
    pub(super) all: OrdMap<SecretId, Arc<Secret>>,
    pub(super) names: OrdMap<String, SecretId>,
    pub(super) last_id: u64,
    pub keys: ClusterKeys,
}

impl Secrets {
    pub fn get(&self, id: SecretId) -> Option<&Arc<Secret>> {
        self.all.get(&id)
    }

    pub fn named(&self, name: &str) -> Option<&Arc<Secret>> {
        self.all.get(self.names.get(name)?)
    }

    /// All secrets, in name order.
    pub fn iter(&self) -> impl Iterator<Item = &Arc<Secret>> {
        self.names.values().filter_map(|id| self.all.get(id))
    }

    /// The secrets with an id greater than `after`, in id order.
    pub fn after(&self, after: SecretId) -> impl Iterator<Item = &Arc<Secret>> {
        self.all.range((Bound::Excluded(after), Bound::Unbounded)).map(|(_, secret)| secret)
    }

    pub(super) fn existing(&self, name: &str) -> Result<&Arc<Secret>, Refusal> {
        self.named(name).ok_or_else(|| {
            let name = shown(name);
            Refusal::not_found(message!(
                "secret '{name}' was not found: see ",
                Message::read("secrets/list"),
                ", or create it with 'blixard secret set {name} < FILE'"
            ))
        })
    }

    /// Drops what belongs to the nodes of the old cluster: their keys, and the values that they were writing.
    pub(crate) fn restore(&mut self) {
        self.keys.forget_holders();
        let staged = self.all.values().filter(|secret| secret.staged.is_some());
        let cleared: Vec<Secret> = staged.map(|secret| Secret { staged: None, ..Secret::clone(secret) }).collect();
        self.all.extend(cleared.into_iter().map(|secret| (secret.id, Arc::new(secret))));
    }
}

impl State {
    /// The secret with this name, if the user may give it to a job and it has a value or is about to get one.
    ///
    /// Even an admin uses only their own secrets: jobs refer to them by name, and any operator can take a free name.
    pub fn secret_for(&self, user: &str, name: &str) -> Result<&Arc<Secret>, Refusal> {
        let secret = self.secrets.existing(name)?;
        // Disabling a user must not stop the VMs, storages and backups that have that user's secrets.
        let target = AccessTarget::Secret(secret.id);
        if secret.owner != user || !self.users.allows_if_enabled(user, target, Some(user), Permission::Control) {
            return Err(Refusal::denied(format!(
                "no permission for secret '{name}': only its owner, user '{}', may use it, as an operator or admin",
                secret.owner
            )));
        }
        if secret.value.is_none() && secret.staged.is_none() {
            return Err(Refusal::invalid(format!(
                "invalid secret '{name}': it has no value; set one with 'blixard secret set {name} < FILE'"
            )));
        }
        Ok(secret)
    }
}
