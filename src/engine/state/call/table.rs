//! The calls that have work left, and the outcomes of the last ones.

use super::deferred::Deferred;
use super::{Call, Watched};
use crate::{CallId, VmId};
use blixard_text::Refusal;
use imbl::{OrdMap, OrdSet, Vector};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::sync::Arc;

/// Enough for a client that sends a verb to every VM before it reads the first outcome.
const ENDED_MAX: usize = 16_384;
/// Beyond this, the oldest call on an object ends as unknown. Refusing the newest could keep an admin out.
const WAITING_MAX: usize = 64;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Calls {
    all: OrdMap<CallId, Arc<Call>>,
    waiting: OrdSet<(Watched, CallId)>,
    /// In the order of their ends.
    ended: Vector<CallId>,
    /// No queue is empty.
    pub(super) deferred: OrdMap<VmId, Vec<Deferred>>,
}

impl Calls {
    pub fn get(&self, id: CallId) -> Option<&Call> {
        self.all.get(&id).map(AsRef::as_ref)
    }

    pub fn has_caller(&self, vm: VmId) -> bool {
        self.waiting_for(Watched::Vm(vm)).next().is_some()
    }

    /// True while a verb waits for the VM to wake or to stop.
    pub fn has_deferred_verb(&self, vm: VmId) -> bool {
        self.deferred.contains_key(&vm)
    }

    /// A copy of a call that has work left.
    pub(super) fn unfinished(&self, id: CallId) -> Option<Call> {
        self.get(id).filter(|call| !call.goals.is_empty()).cloned()
    }

    /// The calls that a change of these VMs, or of any other kind of object, may decide.
    pub(super) fn affected_by(&self, vms: BTreeSet<VmId>) -> BTreeSet<CallId> {
        let others = self.waiting.iter().take_while(|(watched, _)| !matches!(watched, Watched::Vm(_)));
        let mut all = BTreeSet::from_iter(others.map(|(_, id)| *id));
        for vm in vms {
            all.extend(self.waiting_for(Watched::Vm(vm)));
        }
        all
    }

    /// Stores a new call, and makes room for it.
    pub(super) fn add(&mut self, id: CallId, call: Call) {
        for goal in &call.goals {
            let earlier = Vec::from_iter(self.waiting_for(goal.watched()));
            if earlier.len() >= WAITING_MAX
                && let Some(oldest) = earlier.first()
            {
                self.give_up(*oldest, "too many later calls wait for the same object; see its status");
            }
        }
        self.store(id, call);
    }

    /// Replaces an unfinished call.
    pub(super) fn store(&mut self, id: CallId, call: Call) {
        let call = Arc::new(call);
        for goal in &self.all.insert(id, call.clone()).unwrap_or_default().goals {
            self.waiting.remove(&(goal.watched(), id));
        }
        self.waiting.extend(call.goals.iter().map(|goal| (goal.watched(), id)));
        if call.goals.is_empty() {
            self.ended.push_back(id);
        }
        if self.ended.len() > ENDED_MAX
            && let Some(oldest) = self.ended.pop_front()
        {
            self.all.remove(&oldest);
        }
    }

    /// A restored cluster must not go on to delete or revert anything.
    pub(crate) fn restore(&mut self) {
        self.deferred.clear();
        for (_, id) in self.waiting.clone() {
            self.give_up(id, "the cluster was restored from a backup");
        }
    }

    fn give_up(&mut self, id: CallId, reason: &str) {
        let Some(mut call) = self.unfinished(id) else { return };
        call.fail(Refusal::timed_out(reason));
        call.goals.clear();
        self.store(id, call);
    }

    fn waiting_for(&self, watched: Watched) -> impl Iterator<Item = CallId> {
        self.waiting.range((watched, CallId(0))..=(watched, CallId(u64::MAX))).map(|(_, id)| *id)
    }

    pub(crate) fn check(&self) -> Result<(), String> {
        let mut waiting = OrdSet::new();
        let mut ended = 0;
        for (id, call) in &self.all {
            waiting.extend(call.goals.iter().map(|goal| (goal.watched(), *id)));
            ended += usize::from(call.goals.is_empty());
        }
        if waiting != self.waiting || ended != self.ended.len() || self.deferred.values().any(Vec::is_empty) {
            return Err("the indexes of calls are wrong".to_owned());
        }
        Ok(())
    }
}
