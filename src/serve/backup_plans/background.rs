//! Runs the saves and restores that outlast their clients.

use super::{Purpose, Runner};
use blixard_engine::local::backup_job::{Action, Phase, Progress};
use blixard_engine::until;
use blixard_engine_state::{Command, Conditions, Principal, Vm, VmId, VmVerb};
use blixard_fs::{BackgroundRequest, BackgroundRequests};
use blixard_text::Refusal;
use blixard_util::blocking;
use futures::{StreamExt, stream};
use std::io;
use std::time::Duration;

#[derive(Debug, thiserror::Error)]
enum RequestError {
    #[error("it was cancelled")]
    Cancelled,
    #[error("its plan was deleted, or moved to another node")]
    PlanGone,
    #[error("the VM cannot be stopped: {0}")]
    Stop(Refusal),
    #[error("{0}")]
    Process(String),
    #[error("the VM is restored, but cannot be started: {0}")]
    Start(Refusal),
}

/// Fails a request whose task is dropped, as when the runner is restarted.
struct EndOnDrop<'a>(&'a BackgroundRequests, u64);

impl Drop for EndOnDrop<'_> {
    fn drop(&mut self) {
        self.0.end(self.1, Err("its node has interrupted it; repeat the request".to_owned()));
    }
}

impl Runner {
    pub(super) async fn serve_background(&self) -> Result<(), String> {
        let mut queue = self.background_queue.lock().await;
        // The table limits their number.
        stream::poll_fn(|context| queue.poll_recv(context))
            .for_each_concurrent(None, |request| self.run_to_end(request))
            .await;
        Ok(())
    }

    async fn run_to_end(&self, request: BackgroundRequest) {
        let id = request.id;
        let plan = request.plan.clone();
        let cancel = request.cancel.clone();
        let running_vm = request.restart.filter(|vm| self.holds(*vm, is_in_service));
        let _guard = EndOnDrop(&self.background, id);
        self.save_table().await;
        // Nobody could see or cancel the request then.
        let plan_gone = until(&self.engine, || self.plan(plan.id).is_none_or(|now| now.spec.node != plan.spec.node));
        let outcome = tokio::select! {
            biased;
            () = cancel.cancelled() => Err(RequestError::Cancelled),
            () = plan_gone => Err(RequestError::PlanGone),
            outcome = self.carry_out(request) => outcome,
        };
        let is_left_stopped = running_vm.is_some_and(|vm| !self.holds(vm, is_in_service));
        let consequence = if is_left_stopped { "; the VM stays stopped" } else { "" };
        self.background.end(id, outcome.map_err(|error| format!("{error}{consequence}")));
        self.save_table().await;
    }

    /// A full disk must not prevent a backup.
    async fn save_table(&self) {
        let table = self.background.clone();
        if let Err(error) =
            blocking::run(move || table.save()).await.unwrap_or_else(|panic| Err(io::Error::other(panic)))
        {
            blixard_util::warn!(%error, "cannot save the outcomes of backup requests");
        }
    }

    async fn carry_out(&self, request: BackgroundRequest) -> Result<String, RequestError> {
        let BackgroundRequest { id, plan, user, action, restart, .. } = request;
        // A mistake in the request or a damaged backup must not stop the VM.
        if let (Some(vm), Action::Restore { backup, .. }) = (restart, &action) {
            let check = Action::CheckRestorable { backup: backup.clone(), vm };
            self.work(&plan, &user, check, Purpose::Client).await.map_err(RequestError::Process)?;
        }
        let work = self.work(&plan, &user, action, Purpose::Background(id));
        let Some(vm) = restart.filter(|vm| self.holds(*vm, is_in_service)) else {
            return work.await.map_err(RequestError::Process);
        };
        self.background.advance(id, Progress { phase: Phase::Stopping, done_bytes: 0, total_bytes: 0 });
        self.stop_vm(&user, vm, Duration::from_millis(plan.spec.timeout_ms)).await.map_err(RequestError::Stop)?;
        // After a failure, only some of its disks may have been replaced.
        let output = work.await.map_err(RequestError::Process)?;
        self.background.advance(id, Progress { phase: Phase::Starting, done_bytes: 0, total_bytes: 0 });
        self.submit(&user, vm, VmVerb::Start).await.map_err(RequestError::Start)?;
        Ok(output)
    }

    async fn stop_vm(&self, user: &str, vm: VmId, limit: Duration) -> Result<(), Refusal> {
        // A plain stop would only suspend a sleeper, whose guest has yet to flush its volumes.
        self.submit(user, vm, VmVerb::ShutDown { grace_ms: None }).await?;
        let stopped = until(&self.engine, || !self.holds(vm, uses_disks));
        tokio::time::timeout(limit, stopped).await.map_err(|_| Refusal::timed_out("timed out waiting for its node"))
    }

    async fn submit(&self, user: &str, vm: VmId, verb: VmVerb) -> Result<(), Refusal> {
        let command = Command::Vm { vm, verb, conditions: Conditions::default() };
        self.engine.submit(Principal::User(user.to_owned()), vec![command]).await?;
        Ok(())
    }

    fn holds(&self, vm: VmId, condition: fn(&Vm) -> bool) -> bool {
        self.engine.state().vms.get(vm).is_some_and(|vm| condition(vm))
    }
}

/// The snapshot of a sleep may still be merging when the guest has shut down.
fn uses_disks(vm: &Vm) -> bool {
    vm.power.is_active() || vm.is_in_sleep() || !vm.operations.is_empty()
}

fn is_in_service(vm: &Vm) -> bool {
    vm.power.is_running() || vm.is_in_sleep()
}
