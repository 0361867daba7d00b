//! Connects the mounts of this node's guests (`tree=`) to the tree's server.

use crate::{Agent, AgentShared, for_each_key};
use blixard_engine::until;
use blixard_engine_state::{ActualState, Command, Guest, JobId, ObjectKind, State, VmId, VmReport};
use blixard_guest::client::{ClientError, GuestClient};
use blixard_guest::tree;
use blixard_util::backoff::Backoff;
use futures::future::{BoxFuture, try_join};
use std::time::Duration;
use tokio::net::UnixStream;
use tokio::time::{Instant, sleep};

/// The delays bound the load of a guest that keeps closing its connection.
const RETRY_DELAY_MIN: Duration = Duration::from_millis(100);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(10);

/// Serves 9P on the stream, with the rights of the guest.
type Serve<'a> = &'a (dyn Fn(Guest, UnixStream) -> BoxFuture<'static, ()> + Sync);

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct VmRun {
    id: VmId,
    generation: u64,
    has_tree: bool,
}

impl Agent {
    /// Runs until the engine stops.
    pub async fn serve_guest_trees(&self, serve: Serve<'_>) -> Result<(), String> {
        let shared = &*self.0;
        let vms = |state: &State| {
            let ready = state
                .vms
                .attended_on(shared.options.node)
                .filter(|vm| vm.spec.tree.is_some() && vm.power.is_guest_ready());
            ready
                .map(|vm| VmRun { id: vm.id, generation: vm.power.generation(), has_tree: vm.spec.has_tree() })
                .collect()
        };
        let jobs = |state: &State| {
            let with_tree = state.jobs.on_node(shared.options.node).filter(|job| job.spec.has_tree());
            with_tree.map(|job| (job.id, job.attempt)).collect()
        };
        let vms = for_each_key(&shared.engine, ObjectKind::Vm, vms, |run| serve_vm(shared, run, serve));
        let jobs =
            for_each_key(&shared.engine, ObjectKind::Job, jobs, |(id, attempt)| serve_job(shared, id, attempt, serve));
        try_join(vms, jobs).await.map(drop)
    }
}

async fn serve_vm(shared: &AgentShared, run: VmRun, serve: Serve<'_>) {
    let mut backoff = Backoff::new(RETRY_DELAY_MIN, RETRY_DELAY_MAX);
    let is_paused = || shared.engine.state().vms.get(run.id).is_some_and(|vm| vm.power.actual() == ActualState::Paused);
    loop {
        until(&shared.engine, || !is_paused()).await;
        let instance = shared.instances.wait_for(run.id).await;
        if instance.host_pid().is_none() {
            // A simulated guest has no agent.
            return;
        }
        let started = Instant::now();
        if let Ok(guest) = instance.guest().await {
            match connect(&guest, run, serve).await {
                Err(ClientError::Explained { message, .. }) => {
                    let report = VmReport::Trouble { message };
                    let _stale =
                        shared.report(Command::VmReport { vm: run.id, generation: run.generation, report }).await;
                    return;
                }
                Ok(()) | Err(ClientError::Refused { .. }) if !run.has_tree => return,
                _ => {}
            }
        }
        if started.elapsed() > RETRY_DELAY_MAX {
            backoff.reset();
        }
        sleep(backoff.next_delay()).await;
    }
}

async fn connect(guest: &GuestClient, run: VmRun, serve: Serve<'_>) -> Result<(), ClientError> {
    if !run.has_tree {
        return guest.write_ctl(tree::UNMOUNT_VERB).await;
    }
    tree::mount(guest).await?;
    let (near, far) = UnixStream::pair().map_err(|error| ClientError::Closed(error.to_string()))?;
    let name = format!("{}.{}", run.id, run.generation);
    tokio::select! {
        ended = tree::relay(guest, &name, near) => ended,
        () = serve(Guest::Vm(run.id), far) => Ok(()),
    }
}

async fn serve_job(shared: &AgentShared, id: JobId, attempt: u64, serve: Serve<'_>) {
    shared.jobs.wait_until_running(id, attempt).await;
    let Some(dir) = shared.jobs.attempt_dir(id, attempt) else { return };
    let mut backoff = Backoff::new(RETRY_DELAY_MIN, RETRY_DELAY_MAX);
    loop {
        match async { blixard_engine_adapters::vm::tree::listen(&dir)?.accept().await }.await {
            Ok((runner, _)) => serve(Guest::Job(id), runner).await,
            Err(error) => blixard_util::warn!(job = %id, %error, "cannot serve the tree to a job"),
        }
        sleep(backoff.next_delay()).await;
    }
}
