//! Chooses the newest backup of a VM that has not turned out to be damaged.

use super::source::{BackupSource, SourceError};
use blixard_engine_state::recovery::SavedBackup;
use blixard_engine_state::{State, Vm};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

/// A plan that does not answer may have the newest backup, so it gets a few minutes of retries. It must not block the
/// recovery for longer.
const PLAN_FAILURES_MAX: u32 = 16;
/// A directory that hangs takes long for each failure.
const LISTING_PATIENCE: Duration = Duration::from_secs(180);

/// What a recovery has learnt about the plans and their backups.
#[derive(Default)]
pub(super) struct Choice {
    damaged: Vec<SavedBackup>,
    failures_by_plan: BTreeMap<String, u32>,
    /// The plans whose last listings have failed, each with the start of the first of those.
    silent_since: BTreeMap<String, Instant>,
    /// For the user: why something was passed over.
    skipped: Vec<String>,
}

impl Choice {
    /// None if no backup is left. After an error it is worth asking again.
    pub(super) async fn newest(
        &mut self,
        source: &dyn BackupSource,
        plans: Vec<String>,
        vm: &Vm,
    ) -> Result<Option<SavedBackup>, SourceError> {
        let mut candidates = Vec::new();
        for plan in plans {
            if self.failures_by_plan.get(&plan).is_some_and(|failures| *failures >= PLAN_FAILURES_MAX) {
                continue;
            }
            let silent_since = self.silent_since.remove(&plan).unwrap_or_else(Instant::now);
            match source.list(&plan, vm.identity()).await {
                Ok(listing) => {
                    listing.problems.iter().for_each(|problem| self.skip(format!("plan {plan}: {problem}")));
                    candidates.extend(listing.backups);
                }
                Err(SourceError::Unusable(reason)) => self.skip(format!("plan {plan}: {reason}")),
                Err(SourceError::Unreachable(reason)) if silent_since.elapsed() >= LISTING_PATIENCE => {
                    self.skip(format!("plan {plan}: {reason}"));
                    self.failures_by_plan.insert(plan, PLAN_FAILURES_MAX);
                }
                Err(SourceError::Unreachable(reason)) => {
                    self.silent_since.insert(plan.clone(), silent_since);
                    return Err(self.unreachable(&plan, &reason));
                }
            }
        }
        candidates.retain(|backup| !self.damaged.contains(backup));
        Ok(candidates.into_iter().max_by_key(|backup| vm.recovery.rank_of(backup)))
    }

    pub(super) fn reject(&mut self, backup: &SavedBackup, reason: &str) {
        self.skip(format!("{} in plan {}: {reason}", backup.name, backup.plan));
        self.damaged.push(backup.clone());
    }

    /// Counts a failure of a plan's node, and returns it as an error that names the plan.
    pub(super) fn unreachable(&mut self, plan: &str, reason: &str) -> SourceError {
        let message = format!("plan {plan}: {reason}");
        let failures = self.failures_by_plan.entry(plan.to_owned()).or_default();
        *failures += 1;
        if *failures == PLAN_FAILURES_MAX {
            self.skip(message.clone());
        }
        SourceError::Unreachable(message)
    }

    pub(super) fn skipped(&self) -> &[String] {
        &self.skipped
    }

    fn skip(&mut self, reason: String) {
        if !self.skipped.contains(&reason) {
            blixard_util::warn!(reason, "a recovery passes over a backup");
            self.skipped.push(reason);
        }
    }
}

/// The plans whose nodes are not lost. One whose daemon is only restarting is worth the wait.
pub(super) fn surviving_plans(state: &State) -> Vec<String> {
    let mut plans = Vec::new();
    for plan in state.plans.iter() {
        if state.nodes.named(&plan.spec.node).is_some_and(|node| !node.lease.expired) {
            plans.push(plan.name.to_string());
        }
    }
    plans
}
