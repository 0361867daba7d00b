//! Rounds of saves: each request for a backup asks for every VM of the plan, even while an earlier run is unfinished.
//!
//! The plan's node saves each VM by itself, so a slow or busy one delays no other. A VM's record names the newest round
//! that had been requested when its save began.

use super::{BackupRecord, Plan, Run};
use crate::{PlanId, State, Vm, VmId};
use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Round {
    /// The entry that requested it.
    pub id: u64,
    /// In cluster time.
    pub requested_ms: u64,
}

/// The rounds of a plan since it was last cancelled or given another directory.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rounds {
    /// The id of the first. The report of an older round is void.
    pub first: u64,
    pub latest: Round,
    /// The two before the latest, the newest first.
    earlier: [Round; 2],
    /// The VMs that have yet to be saved after their host's shutdown, or after `undo-recovery`.
    pub final_saves: Vec<(VmId, Round)>,
}

impl Rounds {
    fn starting_with(round: Round) -> Rounds {
        Rounds { first: round.id, latest: round, earlier: Default::default(), final_saves: Vec::new() }
    }

    /// The round that a save of this VM would serve if it began now.
    pub fn round_for(&self, vm: VmId) -> Round {
        match self.final_saves.iter().find(|(awaited, _)| *awaited == vm) {
            Some((_, own)) if own.id > self.latest.id => *own,
            _ => self.latest,
        }
    }
}

impl Plan {
    /// Under older rules, the current run is the only round.
    pub fn rounds(&self) -> Option<Rounds> {
        if self.rounds.is_some() {
            return self.rounds.clone();
        }
        let run = self.backup.run?;
        Some(Rounds::starting_with(Round { id: run.id, requested_ms: run.requested_ms }))
    }

    pub(super) fn add_round(&mut self, round: Round) {
        let Some(mut rounds) = self.rounds() else {
            self.rounds = Some(Rounds::starting_with(round));
            return;
        };
        let [previous, _] = rounds.earlier;
        rounds.earlier = [rounds.latest, previous];
        rounds.latest = round;
        self.rounds = Some(rounds);
    }

    /// The VMs that should have been saved two rounds ago. None if the run is younger than that.
    pub(super) fn late_vms(&self, state: &State, run: Run) -> Option<Vec<VmId>> {
        let [_, missed] = self.rounds.as_ref()?.earlier;
        if missed.id < run.id {
            return None;
        }
        let existed = |vm: &Vm| vm.created.millis() < missed.requested_ms;
        Some(state.vms.ids_where(|vm| self.selects(state, vm) && existed(vm) && !self.has_saved(vm, missed.id)))
    }

    /// Whether the last save of the VM has succeeded, and was for this round or a later one.
    pub fn has_saved(&self, vm: &Vm, round: u64) -> bool {
        record_of(vm, self.id).is_some_and(|record| record.run >= round && record.error.is_none())
    }

    pub fn owes_final_save(&self, vm: VmId) -> bool {
        self.rounds.iter().flat_map(|rounds| &rounds.final_saves).any(|(awaited, _)| *awaited == vm)
    }
}

pub fn record_of(vm: &Vm, plan: PlanId) -> Option<&BackupRecord> {
    vm.recovery.backups.iter().find(|record| record.plan == plan)
}
