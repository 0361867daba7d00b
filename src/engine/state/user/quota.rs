//! The limits that an admin sets for a user, and the checks against them.
//!
//! A check looks only at the resources that a request adds to. A user who is over a limit can therefore still lower
//! that usage and use the other resources. Only requests are checked, never the cluster's own restarts and moves.

use crate::{JobSpec, QuotaResource, State, Usage, Users, frozen_messages};
use blixard_text::Refusal;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;

/// A user's limits. A resource without an entry is unlimited.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Quota(BTreeMap<QuotaResource, u64>);

/// New limits for some resources. None removes a limit.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct QuotaChanges(pub BTreeMap<QuotaResource, Option<u64>>);

impl Quota {
    pub fn limit(&self, resource: QuotaResource) -> Option<u64> {
        self.0.get(&resource).copied()
    }

    pub fn with_changes(&self, changes: &QuotaChanges) -> Quota {
        let limit = |resource: QuotaResource| changes.0.get(&resource).copied().unwrap_or_else(|| self.limit(resource));
        Quota(QuotaResource::ALL.iter().filter_map(|resource| Some((*resource, limit(*resource)?))).collect())
    }

    /// The first resource that `added` would take over its limit, with that limit.
    fn exceeded(&self, used: Usage, added: Usage) -> Option<(QuotaResource, u64)> {
        let mut limits = self.0.iter().map(|(resource, limit)| (*resource, *limit));
        limits.find(|(resource, limit)| added.get(*resource) > limit.saturating_sub(used.get(*resource)))
    }
}

/// The limits as `default-quota=` takes them.
impl fmt::Display for Quota {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let limits = self.0.iter().map(|(resource, limit)| format!("{resource}-max={}", resource.print(*limit)));
        f.write_str(&Vec::from_iter(limits).join(","))
    }
}

impl QuotaChanges {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

/// The attributes, each after a space.
impl fmt::Display for QuotaChanges {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|(resource, limit)| match limit {
            Some(limit) => write!(f, " {resource}-max={}", resource.print(*limit)),
            None => write!(f, " {resource}-max=none"),
        })
    }
}

impl Users {
    /// The quota that a new user starts with.
    pub fn default_quota(&self) -> &Quota {
        &self.default_quota
    }

    /// Returns whether it has changed.
    pub(crate) fn set_default_quota(&mut self, quota: Quota) -> bool {
        let old = std::mem::replace(&mut self.default_quota, quota);
        old != self.default_quota
    }

    /// The user's quota, if it has any limit.
    pub(crate) fn quota(&self, user: &str) -> Option<&Quota> {
        self.named(user).map(|user| &user.quota).filter(|quota| !quota.0.is_empty())
    }
}

impl State {
    /// Fails with EDQUOT unless the owner's quota has room for `added`.
    pub(crate) fn check_user_quota(&self, owner: &str, added: Usage) -> Result<(), Refusal> {
        let Some(quota) = self.users.quota(owner) else { return Ok(()) };
        let used = self.usage_of(owner);
        quota.exceeded(used, added).map_or(Ok(()), |exceeded| Err(over_quota(owner, exceeded, used, added)))
    }

    /// Fails with EDQUOT unless the owner may queue `count` more jobs with this spec. They wait for free CPUs and
    /// memory, so only a job that exceeds such a limit by itself is refused for it.
    pub(crate) fn check_may_queue(&self, owner: &str, spec: &JobSpec, count: u64) -> Result<(), Refusal> {
        let Some(quota) = self.users.quota(owner) else { return Ok(()) };
        let (used, added) = (self.usage_of(owner), Usage { queued_jobs: count, ..spec.running_usage() });
        let exceeded = quota.exceeded(Usage { cpus: 0, memory_bytes: 0, ..used }, added);
        exceeded.map_or(Ok(()), |exceeded| Err(over_quota(owner, exceeded, used, added)))
    }

    /// True if a job with this spec must wait until its owner uses fewer CPUs or less memory.
    pub(crate) fn must_wait_for_quota(&self, owner: &str, spec: &JobSpec) -> bool {
        let is_exceeded = |quota: &Quota| quota.exceeded(self.usage_of(owner), spec.running_usage()).is_some();
        self.users.quota(owner).is_some_and(is_exceeded)
    }

    /// Checks that the quota of an image's owner allows the image to have this size.
    ///
    /// # Errors
    /// EDQUOT.
    pub fn check_image_size(&self, image_name: &str, size_bytes: u64) -> Result<(), Refusal> {
        let Some((owner, charged)) = self.images.named(image_name).and_then(|image| image.charge()) else {
            return Ok(());
        };
        self.check_user_quota(owner, Usage { disk_bytes: size_bytes, ..charged }.minus(charged))
    }
}

fn over_quota(owner: &str, (resource, limit): (QuotaResource, u64), used: Usage, added: Usage) -> Refusal {
    frozen_messages::over_quota(owner, resource, used.get(resource), limit, added.get(resource))
}
