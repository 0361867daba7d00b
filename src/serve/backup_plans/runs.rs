//! The backup runs of a plan: each checks the directory, waits for its saves, and then does the rest.

use super::queue::Progress;
use super::{Purpose, Runner, timed_out};
use blixard_engine::local::backup_job::{Action, RunEnd, Upkeep};
use blixard_engine::until;
use blixard_engine_agent::for_each_key;
use blixard_engine_state::backup::{PlanReport, Task};
use blixard_engine_state::{ObjectKind, Plan, PlanId, State};
use std::time::Duration;
use tokio::sync::watch;

enum RunError {
    /// It has ended before its saves, which must not go on.
    Aborted(String),
    Failed(String),
}

impl Runner {
    pub(super) async fn follow_backups(&self) -> Result<(), String> {
        // A cancel ends the rounds, and so the task with its processes.
        let plans = |state: &State| {
            let own = state.plans.iter().filter(|plan| self.is_own(state, plan));
            own.filter_map(|plan| Some((plan.id, plan.rounds()?.first))).collect()
        };
        for_each_key(&self.engine, ObjectKind::Plan, plans, |(id, _)| self.follow_plan(id)).await
    }

    async fn follow_plan(&self, id: PlanId) {
        loop {
            let progress = watch::Sender::new(Progress::default());
            let (plan, run, error) = tokio::select! {
                aborted = self.run_until_aborted(id, &progress) => aborted,
                () = self.save_in_rounds(id, &progress) => return,
            };
            self.end_run(&plan, run, Some(error)).await;
        }
    }

    pub(super) fn current_run(&self, id: PlanId) -> Option<u64> {
        Some(self.engine.state().plans.get(id)?.backup.run?.id)
    }

    pub(super) fn latest_round(&self, id: PlanId) -> Option<u64> {
        Some(self.engine.state().plans.get(id)?.rounds()?.latest.id)
    }

    /// Returns the run that was aborted, with its error.
    async fn run_until_aborted(&self, id: PlanId, progress: &watch::Sender<Progress>) -> (Plan, u64, String) {
        loop {
            until(&self.engine, || self.current_run(id).is_some()).await;
            let Some((plan, run)) = self.plan(id).zip(self.current_run(id)) else { continue };
            let limit_ms = plan.spec.timeout_ms;
            let running = self.run(&plan, run, progress.subscribe());
            match tokio::time::timeout(Duration::from_millis(limit_ms), running).await {
                Ok(Ok(())) => self.end_run(&plan, run, None).await,
                Ok(Err(RunError::Failed(error))) => self.end_run(&plan, run, Some(error)).await,
                Ok(Err(RunError::Aborted(error))) => return (plan, run, error),
                Err(_elapsed) => return (plan, run, timed_out(limit_ms)),
            }
        }
    }

    async fn end_run(&self, plan: &Plan, run: u64, error: Option<String>) {
        self.report(plan, (Task::Backup, run), PlanReport::Ended { error }).await;
        until(&self.engine, || self.current_run(plan.id) != Some(run)).await;
    }

    async fn run(&self, plan: &Plan, run: u64, mut progress: watch::Receiver<Progress>) -> Result<(), RunError> {
        self.work_as_owner(plan, Action::StartRun, Purpose::Run(Task::Backup, run)).await.map_err(RunError::Aborted)?;
        loop {
            let round = self.latest_round(plan.id);
            let is_saved = tokio::select! {
                biased;
                _ = progress.wait_for(|progress| progress.has_settled(run)) => true,
                () = until(&self.engine, || self.latest_round(plan.id) != round) => false,
            };
            if is_saved {
                let errors = progress.borrow().errors(|id| Some(self.engine.state().vms.get(id)?.label()));
                return self.finish(plan.id, run, errors).await.map_err(RunError::Failed);
            }
            // One slow VM must not keep the others' backups from being pruned and copied off-site.
            let _repeated_at_the_end = self.finish(plan.id, run, Vec::new()).await;
        }
    }

    async fn finish(&self, id: PlanId, run: u64, vm_errors: Vec<String>) -> Result<(), String> {
        let Some(plan) = self.plan(id) else { return Ok(()) };
        let upkeep =
            if plan.is_upkeep_due(self.engine.state().wall_ms()) { Some(self.upkeep(&plan, run).await) } else { None };
        let state = self.engine.state();
        let unmatched = plan.unmatched(&state).into_iter().map(|attribute| format!("{attribute} selects nothing"));
        let detached = state.volumes.iter().filter(|volume| plan.selects_detached(volume));
        let end = RunEnd {
            detached_volumes: detached.map(|volume| volume.name.to_string()).collect(),
            errors: unmatched.chain(vm_errors).collect(),
            trusts_directory: plan.verify.error.is_none(),
            upkeep,
        };
        drop(state);
        self.work_as_owner(&plan, Action::FinishRun(end), Purpose::Run(Task::Backup, run)).await.map(drop)
    }

    async fn upkeep(&self, plan: &Plan, run: u64) -> Upkeep {
        until(&self.engine, || !awaits_repository(&self.engine.state(), plan, run)).await;
        let offsite = self.offsite_access(plan).await.map_err(|refusal| refusal.message);
        let state = self.engine.state();
        let left_out = state.volumes.iter().filter(|volume| plan.leaves_out(&state, volume));
        Upkeep {
            other_volumes: left_out.map(|volume| volume.name.to_string()).collect(),
            may_prune: self.may_prune(),
            offsite,
        }
    }
}

/// restic takes no lock to create a repository, so the plans that share one make their first copies in turn.
fn awaits_repository(state: &State, plan: &Plan, run: u64) -> bool {
    if plan.spec.offsite.is_empty() || plan.offsite.is_some() {
        return false;
    }
    let sharers = || state.plans.iter().filter(|other| other.spec.offsite == plan.spec.offsite);
    let exists = sharers().any(|other| other.offsite.is_some());
    let is_first = |other: &Plan| other.backup.run.is_some_and(|earlier| earlier.id < run && !earlier.is_overdue);
    !exists && sharers().any(is_first)
}
