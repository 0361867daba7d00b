//! Wakes the actor of each VM that has changed, and makes one where there is none. At the start it also finds what former lives
//! left behind and belongs to nothing.

use super::actor::{START_ANEW, VmActor};
use super::disk::{DISK, creation_marker, is_superseded};
use super::record::{is_corrupt, remove_if_exists};
use super::resources::Resource;
use super::start::{kill_orphans, release, remove};
use crate::engine::agent::decommission::set_aside;
use crate::engine::agent::{AgentError, AgentShared, HOST_RETRY_DELAY};
use crate::engine::state::{
    ActualState, Command, DesiredState, DiskMove, NodeId, ObjectKind, State, Vm, VmId, VmReport,
};
use crate::util::supervisor::RestartPolicy;
use std::collections::{BTreeSet, HashMap};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

/// Who looks after a VM.
pub(crate) enum ActorSlot {
    /// An actor, which is woken so.
    Running(Arc<Notify>),
    /// None: the last one failed too often, when this was wanted. Something else to do is worth another try.
    GivenUp {
        /// Its name.
        task: String,
        /// What it was to do.
        goal: VmGoal,
    },
}

/// What changes when something else is wanted of a VM here.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct VmGoal {
    desired: DesiredState,
    generation: u64,
    stop_grace_ms: u64,
    /// It is to end, or to vanish.
    is_ending: bool,
    node: Option<NodeId>,
    disk: Option<DiskMove>,
}

impl VmGoal {
    fn of(vm: &Vm) -> VmGoal {
        let is_ending = matches!(vm.actual, ActualState::Stopping | ActualState::Deleting);
        let Vm { desired, generation, stop_grace_ms, node, disk_move: disk, .. } = *vm;
        VmGoal { desired, generation, stop_grace_ms, is_ending, node, disk }
    }
}

/// Is there something for an actor to do or to watch?
fn needs_actor(shared: &AgentShared, vm: &Vm) -> bool {
    let is_retried = vm.actual == ActualState::Failed && vm.retry_at_ms.is_some();
    let needs = vm.is_active() || vm.actual == ActualState::Deleting || is_retried || vm.disk_move.is_some();
    needs && vm.node == Some(shared.options.node)
}

/// Starts the tasks: one that follows the log, one that comes back to what is left over.
pub(crate) fn start(shared: &Arc<AgentShared>) -> Result<(), String> {
    // Weak: the tasks hang in the supervisor, which is part of what is shared.
    let weak = Arc::downgrade(shared);
    let follow = move |stop: CancellationToken| {
        let shared = weak.upgrade();
        async move {
            match shared {
                Some(shared) => follow(&shared, &stop).await,
                None => Ok(()),
            }
        }
    };
    let Some(supervisor) = shared.supervisor.upgrade() else { return Ok(()) };
    supervisor.start("reconciler", RestartPolicy::VITAL, follow)?;
    let weak = Arc::downgrade(shared);
    let retry = move |stop: CancellationToken| {
        let shared = weak.upgrade();
        async move {
            let Some(shared) = shared else { return Ok(()) };
            loop {
                tokio::select! {
                    () = stop.cancelled() => return Ok(()),
                    () = tokio::time::sleep(HOST_RETRY_DELAY) => shared.leftovers.retry(&shared.host).await,
                }
            }
        }
    };
    supervisor.start("leftovers", RestartPolicy::VITAL, retry)
}

async fn follow(shared: &Arc<AgentShared>, stop: &CancellationToken) -> Result<(), String> {
    let mut changes = shared.engine.coalesced_changes();
    let mut known = Arc::new(State::new());
    loop {
        changes.mark_seen();
        let state = shared.engine.state();
        for change in state.vms_changed_since(&known) {
            match change {
                (before, Some(vm)) => {
                    wake(shared, vm)?;
                    let this_node = Some(shared.options.node);
                    let was_here = |before: &Arc<Vm>| before.node == this_node || before.disk_node() == this_node;
                    let has_moved = |before: &Arc<Vm>| before.node != vm.node || before.disk_node() != vm.disk_node();
                    if vm.node != this_node && before.is_some_and(|before| was_here(before) && has_moved(before)) {
                        on_vm_left(shared, vm.id)?;
                    }
                }
                // An actor that is still there looks again and ends. And it may have been taken off this node, which kept what only it had.
                (Some(vm), None) => {
                    on_vm_deleted(shared, vm.id);
                    if shared.records.vm_dir(vm.id.0).exists() {
                        on_vm_left(shared, vm.id)?;
                    }
                }
                (None, None) => {}
            }
        }
        for pool in deleted_pools(&known, &state) {
            shared.leftovers.release(&Resource::Bridge(pool), &shared.host).await;
        }
        known = state;
        tokio::select! {
            () = stop.cancelled() => return Ok(()),
            changed = changes.changed() => changed?,
        }
    }
}

/// The pools that are no more: nothing had an address of them, so nothing hangs on their bridges.
fn deleted_pools(before: &State, now: &State) -> Vec<u64> {
    if before.directory(ObjectKind::Pool).members == now.directory(ObjectKind::Pool).members {
        return Vec::new();
    }
    let exists = |id: u64| now.ipam().pools().any(|pool| pool.id() == id);
    before.ipam().pools().map(|pool| pool.id()).filter(|id| !exists(*id)).collect()
}

fn actors(shared: &AgentShared) -> MutexGuard<'_, HashMap<VmId, ActorSlot>> {
    shared.actors.lock().unwrap_or_else(PoisonError::into_inner)
}

/// For a VM that is no more.
fn on_vm_deleted(shared: &AgentShared, id: VmId) {
    let mut actors = actors(shared);
    match actors.get(&id) {
        Some(ActorSlot::Running(changed)) => changed.notify_one(),
        Some(ActorSlot::GivenUp { .. }) => drop(actors.remove(&id)),
        None => {}
    }
}

/// For a VM that was taken off this node: an actor clears up what is left of it.
fn on_vm_left(shared: &Arc<AgentShared>, id: VmId) -> Result<(), String> {
    let mut actors = actors(shared);
    match actors.get(&id) {
        Some(ActorSlot::Running(_)) => return Ok(()),
        Some(ActorSlot::GivenUp { task, .. }) => {
            shared.supervisor.upgrade().iter().for_each(|supervisor| supervisor.forget(task));
            actors.remove(&id);
        }
        None => {}
    }
    drop(actors);
    start_actor(shared, id)
}

/// Wakes the VM's actor, or starts one if it needs one.
fn wake(shared: &Arc<AgentShared>, vm: &Vm) -> Result<(), String> {
    let mut actors = actors(shared);
    match actors.get(&vm.id) {
        Some(ActorSlot::Running(changed)) => {
            changed.notify_one();
            return Ok(());
        }
        Some(ActorSlot::GivenUp { goal, .. }) if *goal == VmGoal::of(vm) => return Ok(()),
        Some(ActorSlot::GivenUp { task, .. }) => {
            shared.supervisor.upgrade().iter().for_each(|supervisor| supervisor.forget(task));
            actors.remove(&vm.id);
        }
        None => {}
    }
    drop(actors);
    if needs_actor(shared, vm) { start_actor(shared, vm.id) } else { Ok(()) }
}

fn start_actor(shared: &Arc<AgentShared>, id: VmId) -> Result<(), String> {
    let Some(supervisor) = shared.supervisor.upgrade() else { return Ok(()) };
    let changed = Arc::new(Notify::new());
    actors(shared).insert(id, ActorSlot::Running(changed.clone()));
    let weak = Arc::downgrade(shared);
    let last_goal = Arc::new(Mutex::new(None));
    let task_goal = last_goal.clone();
    let start = move |stop: CancellationToken| {
        let (shared, changed, task_goal) = (weak.upgrade(), changed.clone(), task_goal.clone());
        async move {
            let Some(shared) = shared else { return Ok(()) };
            loop {
                let goal = shared.engine.state().vm(id).map(|vm| VmGoal::of(vm));
                *task_goal.lock().unwrap_or_else(PoisonError::into_inner) = goal;
                VmActor::new(shared.clone(), id, changed.clone()).run(stop.clone()).await?;
                // Under the lock that `wake` takes: a change either finds this actor, or finds that there is none.
                let mut actors = actors(&shared);
                let state = shared.engine.state();
                if stop.is_cancelled() || !state.vm(id).is_some_and(|vm| needs_actor(&shared, vm)) {
                    actors.remove(&id);
                    return Ok(());
                }
            }
        }
    };
    // A name of its own for each: the last one's may not be quite gone.
    let index = shared.actors_created.fetch_add(1, Ordering::Relaxed);
    let task = format!("vm/{id}/{index}");
    let (weak, name) = (Arc::downgrade(shared), task.clone());
    let given_up = move |failure| async move {
        let goal = *last_goal.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(shared) = weak.upgrade() {
            give_up(&shared, id, goal.map(|goal| ActorSlot::GivenUp { task: name, goal }), failure).await;
        }
    };
    let started = supervisor.start_with_handler(&task, RestartPolicy::ACTOR, start, given_up);
    if started.is_err() {
        actors(shared).remove(&id);
    }
    started
}

/// The VM's actor has failed too often. Its machine, if there is one, goes on, and the VM's status says so. What the last one had
/// when it began counts as tried; what has come since does not, and gets an actor.
async fn give_up(shared: &Arc<AgentShared>, id: VmId, given_up: Option<ActorSlot>, failure: String) {
    match given_up {
        Some(given_up) => drop(actors(shared).insert(id, given_up)),
        // It began when the VM was no more.
        None => drop(actors(shared).remove(&id)),
    }
    let state = shared.engine.state();
    let Some(vm) = state.vm(id) else { return on_vm_deleted(shared, id) };
    if let Err(reason) = wake(shared, vm) {
        tracing::error!(vm = %id, reason, "has no task any more");
    }
    if matches!(actors(shared).get(&id), Some(ActorSlot::Running(_))) {
        return;
    }
    let generation = vm.generation;
    drop(state);
    let message = format!(
        "its task failed again and again and was given up: {failure}; \
         to have it tried again, kill the vm (or start it, if it does not run){START_ANEW}"
    );
    let report = VmReport::Trouble { message };
    if let Err(refusal) = shared.report(Command::VmReport { vm: id, generation, report }).await {
        tracing::error!(vm = %id, %refusal, "can't be told that it has no task any more");
    }
}

/// Ends and gives back what belongs to nothing, and starts an actor wherever a former life left something.
pub(crate) async fn clean_up_orphans(shared: &Arc<AgentShared>) -> Result<(), AgentError> {
    let state = shared.engine.state();
    let vms_dir = shared.records.root().to_owned();
    let failed = |e| AgentError::Io(vms_dir.clone(), e);
    let is_local = |id: u64| state.vm(VmId(id)).is_some_and(|vm| vm.node == Some(shared.options.node));
    let mut known = Vec::new();
    let mut recorded = BTreeSet::new();
    for vm in shared.records.vms().map_err(failed)? {
        match shared.records.read(vm) {
            Ok(Some(record)) if is_local(vm) => {
                known.push(record.machine.run_dir);
                recorded.insert(vm);
            }
            Ok(_) => {}
            // Its actor tries again; until then what runs is nobody's prey.
            Err(error) if is_local(vm) && !is_corrupt(&error) => {
                tracing::warn!(vm, %error, "its record can't be read now");
                known.extend(shared.records.run_dirs(vm));
                recorded.insert(vm);
            }
            Err(error) => tracing::warn!(vm, %error, "its record is damaged; whatever runs is an orphan"),
        }
    }
    // What stays is listed as left over.
    kill_orphans(&*shared.hypervisor, &shared.host, &shared.leftovers, &vms_dir, &known).await?;
    // The next VMs will have these numbers.
    let unknown = |vm: &u64| state.vm(VmId(*vm)).is_none() && !state.vm_ever_existed(VmId(*vm));
    for vm in shared.records.vms().map_err(failed)?.into_iter().filter(unknown) {
        if shared.records.vm_dir(vm).join(DISK).exists() {
            remove_if_exists(&creation_marker(shared, vm)).map_err(failed)?;
            let aside = set_aside(&shared.records, vm).map_err(failed)?;
            tracing::warn!(vm, aside = %aside.display(), "there was a disk of a vm that the log does not know; it is set aside");
        }
    }
    let is_garbage = |vm: &u64| match state.vm(VmId(*vm)) {
        // What only this node has of it stays.
        Some(vm) => vm.node != Some(shared.options.node) && (vm.is_diskless() || is_superseded(shared, vm)),
        None => state.vm_ever_existed(VmId(*vm)),
    };
    for vm in shared.records.vms().map_err(failed)?.into_iter().filter(is_garbage) {
        if let Err(reason) = remove(shared, vm).await {
            tracing::warn!(vm, reason, "of a vm that is no more, or not here");
        }
    }
    let taps = shared.host.net.taps().await?;
    for vm in taps.into_iter().chain(shared.host.cgroups.list()).filter(|vm| !recorded.contains(vm)) {
        release(shared, vm).await;
    }
    shared.leftovers.retry(&shared.host).await;
    shared.host.net.prune_bridges(&crate::engine::agent::pool_ids(&state)).await?;
    for vm in recorded {
        start_actor(shared, VmId(vm)).map_err(AgentError::Task)?;
    }
    Ok(())
}
