//! Saves each VM of a plan in every round, with one process per save.

use super::queue::{Progress, Queue, Readiness, Request, Step};
use super::{Purpose, Runner};
use blixard_engine::local::backup_job::{Action, SaveOutcome};
use blixard_engine::until;
use blixard_engine_state::backup::{PlanReport, Round, Rounds, Task, record_of};
use blixard_engine_state::operation::admit;
use blixard_engine_state::{ActualState, OperationKind, Plan, PlanId, State, Vm, VmId};
use blixard_text::Code;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until, timeout};

/// How long a save keeps its slot for the merge of the VM's previous snapshot.
const MERGE_TIMEOUT: Duration = Duration::from_secs(600);
/// How often a round prunes for saves that have found the directory full. Further ones fail at once.
const PRUNES_PER_ROUND_MAX: u32 = 3;

/// How a task has ended.
enum Ended {
    /// Its outcome has been reported.
    Save(VmId, SaveOutcome),
    Busy(VmId),
    NeedsRoom(VmId),
    Pruning,
    Report,
}

/// One attempt to save a VM.
struct Attempt {
    vm: VmId,
    round: Round,
    last_rank: Option<u64>,
    may_wait: bool,
    may_make_room: bool,
}

struct Saves<'r> {
    runner: &'r Runner,
    queue: Queue,
    tasks: FuturesUnordered<BoxFuture<'r, Ended>>,
    /// The newest request for a final save that has been queued.
    final_round: u64,
    /// The highest rank that a save of this round has given its backup.
    last_rank: Option<u64>,
    prunes_left: u32,
    is_pruning: bool,
}

impl Runner {
    /// Returns when the plan or the engine is gone.
    pub(super) async fn save_in_rounds(&self, id: PlanId, progress: &watch::Sender<Progress>) {
        let mut saves = Saves {
            runner: self,
            queue: Queue::default(),
            tasks: FuturesUnordered::new(),
            final_round: 0,
            last_rank: None,
            prunes_left: PRUNES_PER_ROUND_MAX,
            is_pruning: false,
        };
        // Only an unfinished run is resumed.
        if self.current_run(id).is_none() {
            saves.queue.round = self.latest_round(id).unwrap_or_default();
        }
        let mut changes = self.engine.coalesced_changes();
        loop {
            changes.mark_seen();
            let now = Instant::now();
            saves.advance(&self.engine.state(), id, now);
            let current = saves.queue.progress();
            progress.send_if_modified(|shown| std::mem::replace(shown, current) != *shown);
            let deadline = saves.queue.next_deadline(now);
            tokio::select! {
                biased;
                Some(ended) = saves.tasks.next() => saves.end(id, ended),
                changed = changes.changed() => if changed.is_err() { return },
                () = sleep_until(deadline.unwrap_or(now)), if deadline.is_some() => {}
            }
        }
    }

    async fn attempt(&self, plan: Plan, attempt: Attempt) -> Ended {
        let Attempt { vm, round, last_rank, .. } = attempt;
        let action = Action::SaveInRound { vm, trusts_directory: plan.verify.error.is_none(), last_rank };
        let outcome = match self.work_as_owner(&plan, action, Purpose::Round).await {
            Ok(line) => serde_json::from_str(&line).unwrap_or_else(|error| SaveOutcome::Failed(error.to_string())),
            Err(error) => SaveOutcome::Failed(error),
        };
        match &outcome {
            SaveOutcome::Gone => return Ended::Save(vm, outcome),
            SaveOutcome::Busy(reason) if attempt.may_wait => {
                blixard_util::info!(plan = %plan.name, %vm, reason, "a save will be tried again");
                return Ended::Busy(vm);
            }
            SaveOutcome::Full(_) if attempt.may_make_room => return Ended::NeedsRoom(vm),
            _ => self.report_save(&plan, vm, round, error_of(&outcome)).await,
        }
        // The merge loads the VM's node as a save does.
        let _shown_in_its_status =
            timeout(MERGE_TIMEOUT, until(&self.engine, || !is_merging(&self.engine.state(), vm))).await;
        Ended::Save(vm, outcome)
    }

    async fn report_save(&self, plan: &Plan, vm: VmId, round: Round, error: Option<String>) {
        let report = PlanReport::SavedInRound { vm, requested_ms: round.requested_ms, error };
        self.report(plan, (Task::Backup, round.id), report).await;
    }

    async fn make_room(&self, plan: Plan) -> Ended {
        let action = Action::MakeRoom { may_prune: self.may_prune() };
        if let Err(error) = self.work_as_owner(&plan, action, Purpose::Round).await {
            blixard_util::warn!(plan = %plan.name, error, "cannot prune its full directory");
        }
        Ended::Pruning
    }
}

impl Saves<'_> {
    /// Queues what has been requested, and starts what can start.
    fn advance(&mut self, state: &State, id: PlanId, now: Instant) {
        let Some(plan) = state.plans.get(id) else { return };
        let Some(rounds) = plan.rounds() else { return };
        self.queue_requests(state, plan, &rounds, now);
        let has_checked_directory = plan.backup.run.is_none_or(|run| run.has_started);
        if !has_checked_directory || self.is_pruning {
            return;
        }
        while let Some(step) = self.queue.next(now, |vm| readiness(state, plan, vm)) {
            let (runner, plan) = (self.runner, plan.clone());
            let task = match step {
                Step::Save(request) => runner.attempt(plan, self.attempt_for(request, &rounds, now)).boxed(),
                Step::GiveUp(vm, reason) => {
                    let round = rounds.round_for(vm);
                    async move { runner.report_save(&plan, vm, round, Some(reason)).await }
                        .map(|()| Ended::Report)
                        .boxed()
                }
            };
            self.tasks.push(task);
        }
    }

    fn queue_requests(&mut self, state: &State, plan: &Plan, rounds: &Rounds, now: Instant) {
        let round = rounds.latest.id;
        if round > self.queue.round {
            // A run that a restart has interrupted goes on with the rest.
            let mut vms =
                Vec::from_iter(state.vms.iter().filter(|vm| plan.selects(state, vm) && !plan.has_saved(vm, round)));
            // Runs that keep timing out must not always miss the same VMs.
            vms.sort_by_key(|vm| record_of(vm, plan.id).and_then(|record| record.last_success_ms));
            self.queue.add_round(round, &Vec::from_iter(vms.iter().map(|vm| vm.id)), now);
            self.last_rank = None;
            self.prunes_left = PRUNES_PER_ROUND_MAX;
        }
        let queued = self.final_round;
        for (vm, wanted) in rounds.final_saves.iter().filter(|(_, wanted)| wanted.id > queued) {
            self.queue.add_urgent(*vm, now);
            self.final_round = self.final_round.max(wanted.id);
        }
    }

    fn attempt_for(&self, request: Request, rounds: &Rounds, now: Instant) -> Attempt {
        Attempt {
            vm: request.vm,
            round: rounds.round_for(request.vm),
            last_rank: self.last_rank,
            may_wait: !request.is_last_attempt(now),
            may_make_room: !request.has_had_room && self.prunes_left > 0,
        }
    }

    fn end(&mut self, id: PlanId, ended: Ended) {
        match ended {
            Ended::Save(vm, outcome) => {
                self.queue.end(vm, error_of(&outcome));
                match outcome {
                    SaveOutcome::Saved { rank } => self.last_rank = self.last_rank.max(rank),
                    // What it has written would take the room of the others.
                    SaveOutcome::Full(_) => self.make_room(id),
                    SaveOutcome::Gone | SaveOutcome::Busy(_) | SaveOutcome::Failed(_) => {}
                }
            }
            Ended::Busy(vm) => self.queue.retry_later(vm, Instant::now()),
            Ended::NeedsRoom(vm) => {
                self.queue.retry_with_room(vm);
                self.make_room(id);
            }
            Ended::Pruning => self.is_pruning = false,
            Ended::Report => {}
        }
    }

    fn make_room(&mut self, id: PlanId) {
        if self.is_pruning || self.prunes_left == 0 {
            return;
        }
        let Some(plan) = self.runner.plan(id) else { return };
        self.prunes_left -= 1;
        self.is_pruning = true;
        self.tasks.push(self.runner.make_room(plan).boxed());
    }
}

fn error_of(outcome: &SaveOutcome) -> Option<String> {
    match outcome {
        SaveOutcome::Saved { .. } | SaveOutcome::Gone => None,
        SaveOutcome::Busy(error) | SaveOutcome::Full(error) | SaveOutcome::Failed(error) => Some(error.clone()),
    }
}

fn readiness(state: &State, plan: &Plan, id: VmId) -> Readiness {
    let Some(vm) = state.vms.get(id).filter(|vm| plan.selects(state, vm)) else { return Readiness::Gone };
    if !has_live_node(state, vm) {
        // The save fails at once, or has no disk to read.
        return Readiness::Free { reads_whole_disk: false };
    }
    for kind in [OperationKind::Backup, OperationKind::Snapshot] {
        if let Err(refusal) = admit(state, vm, kind)
            && refusal.code == Code::Busy
        {
            return Readiness::Busy(refusal.message);
        }
    }
    let has_data = !vm.spec.is_diskless() && vm.power.actual() != ActualState::Defined;
    let has_base = vm.volume.snapshots().iter().any(|snapshot| snapshot.base_of == Some(plan.id));
    Readiness::Free { reads_whole_disk: has_data && (!has_base || plan.verify.error.is_some()) }
}

fn has_live_node(state: &State, vm: &Vm) -> bool {
    vm.power.node().and_then(|id| state.nodes.get(id)).is_some_and(|node| node.is_live())
}

fn is_merging(state: &State, id: VmId) -> bool {
    let Some(vm) = state.vms.get(id).filter(|vm| has_live_node(state, vm)) else { return false };
    vm.operations.has(OperationKind::RemoveSnapshot) || vm.operations.has(OperationKind::Devices)
}
