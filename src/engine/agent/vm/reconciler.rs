//! The VM reconciler: a level-triggered control loop that wakes or starts the actor of each VM that has changed. At
//! startup it also removes the orphans that previous runs left.

use super::actor::VmActor;
use super::resources::Resource;
use super::teardown::{kill_orphans, release, remove};
use crate::record::is_corrupt;
use crate::stop_order::StopOrder;
use crate::{AgentError, AgentShared, HOST_RETRY_DELAY, pool_ids};
use blixard_engine::condition::Condition;
use blixard_engine_state::{
    ActualState, Command, DesiredState, DiskJob, DiskMove, NodeId, ObjectKind, State, Vm, VmId,
};
use blixard_util::supervisor::RestartPolicy;
use futures::FutureExt;
use parking_lot::{Mutex, MutexGuard};
use std::collections::{BTreeSet, HashMap};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

/// The status of a VM's actor.
pub(crate) enum ActorSlot {
    /// The actor is running, and this wakes it.
    Running(Arc<Notify>),
    /// The actor failed too often, and is restarted only when the VM's goal changes.
    GivenUp {
        /// The name of its task.
        task: String,
        /// The goal that it failed at.
        goal: VmGoal,
    },
}

/// The fields of a VM whose change gives its actor something new to do.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct VmGoal {
    desired: DesiredState,
    generation: u64,
    stop_grace_ms: u64,
    /// The VM is being stopped or deleted.
    is_ending: bool,
    node: Option<NodeId>,
    disk: Option<DiskMove>,
    disk_job: Option<DiskJob>,
    migration: Option<u64>,
}

impl VmGoal {
    fn of(vm: &Vm) -> VmGoal {
        VmGoal {
            desired: vm.power.desired(),
            generation: vm.power.generation(),
            stop_grace_ms: vm.power.run().stop_grace_ms,
            is_ending: matches!(vm.power.actual(), ActualState::Stopping | ActualState::Deleting),
            node: vm.power.node(),
            disk: vm.operations.disk_move(),
            disk_job: vm.operations.disk_job(),
            migration: vm.operations.migration().map(|migration| migration.id),
        }
    }
}

/// Whether an actor on this node has anything to do or watch for the VM.
fn needs_actor(shared: &AgentShared, vm: &Vm) -> bool {
    let this_node = shared.options.node;
    if vm.operations.migration_target() == Some(this_node) {
        return true;
    }
    if !vm.power.is_on(this_node) {
        return false;
    }
    let awaits_retry = vm.power.actual() == ActualState::Failed && vm.power.retries().due_ms.is_some();
    let has_disk_work = vm.operations.disk_move().is_some() || vm.operations.disk_job().is_some();
    vm.power.is_active() || vm.power.actual() == ActualState::Deleting || awaits_retry || has_disk_work
}

/// Starts two tasks: one watches the state, and one retries the release of leftovers.
pub(crate) fn start(shared: &Arc<AgentShared>) -> Result<(), String> {
    let Some(supervisor) = shared.supervisor.upgrade() else { return Ok(()) };
    // The references are weak, because the supervisor owns the tasks and the shared state refers to the supervisor.
    let weak = Arc::downgrade(shared);
    supervisor.start("reconciler", RestartPolicy::VITAL, move |stop| watch_state(weak.clone(), stop))?;
    let weak = Arc::downgrade(shared);
    supervisor.start("leftovers", RestartPolicy::VITAL, move |stop| retry_leftovers(weak.clone(), stop))
}

async fn retry_leftovers(shared: Weak<AgentShared>, stop: CancellationToken) -> Result<(), String> {
    let Some(shared) = shared.upgrade() else { return Ok(()) };
    loop {
        let retry_due = async {
            shared.leftovers.wait_until_any().await;
            tokio::time::sleep(HOST_RETRY_DELAY).await;
        };
        if stop.run_until_cancelled(retry_due).await.is_none() {
            return Ok(());
        }
        shared.leftovers.retry(&shared.host).await;
    }
}

/// Compares each new state with the last one. The first comparison is with an empty state, so it covers every VM.
async fn watch_state(shared: Weak<AgentShared>, stop: CancellationToken) -> Result<(), String> {
    let Some(shared) = shared.upgrade() else { return Ok(()) };
    let mut changes = shared.engine.coalesced_changes();
    let mut known = Arc::new(State::new());
    let mut saved_order = StopOrder::read(&shared.options.data_dir);
    loop {
        changes.mark_seen();
        let state = shared.engine.state();
        for change in state.vms.changed_since(&known.vms) {
            match change {
                (before, Some(vm)) => on_vm_changed(&shared, before.map(AsRef::as_ref), vm)?,
                (Some(vm), None) => on_vm_deleted(&shared, vm.id)?,
                (None, None) => {}
            }
        }
        for vm in vms_with_released_disks(&known, &state, shared.options.node) {
            start_cleanup_actor(&shared, vm)?;
        }
        for pool in deleted_pools(&known, &state) {
            shared.leftovers.release(&Resource::Bridge(pool), &shared.host).await;
        }
        let has_changed = |kind| known.directory(kind) != state.directory(kind);
        if has_changed(ObjectKind::Vm) || has_changed(ObjectKind::User) {
            save_stop_order(&shared, &state, &mut saved_order);
        }
        known = state;
        tokio::select! {
            () = stop.cancelled() => return Ok(()),
            changed = changes.changed() => changed?,
        }
    }
}

fn on_vm_changed(shared: &Arc<AgentShared>, before: Option<&Vm>, vm: &Vm) -> Result<(), String> {
    wake_or_start_actor(shared, vm)?;
    shared.disk_writes.take_over(before, vm).map_err(|error| error.to_string())?;
    if before.is_some_and(|before| may_have_left(shared.options.node, before, vm)) {
        start_cleanup_actor(shared, vm.id)?;
    }
    Ok(())
}

/// Whether the change may have made some of the VM's files on `node` obsolete.
fn may_have_left(node: NodeId, before: &Vm, after: &Vm) -> bool {
    if after.power.is_on(node) {
        return false;
    }
    let former_nodes = nodes_with_files(before);
    former_nodes.contains(&Some(node)) && former_nodes != nodes_with_files(after)
}

fn nodes_with_files(vm: &Vm) -> [Option<NodeId>; 4] {
    [vm.power.node(), vm.disk_node(), vm.operations.migration_target(), vm.operations.recovery_target_of(None)]
}

fn on_vm_deleted(shared: &Arc<AgentShared>, id: VmId) -> Result<(), String> {
    dismiss_actor(shared, id);
    // The VM may have left this node earlier, without its only disk. A disk's marker outlives a lost directory.
    if shared.records.vm_dir(id.0).exists() || shared.volumes.has_local_marker(id) {
        start_cleanup_actor(shared, id)?;
    }
    Ok(())
}

fn save_stop_order(shared: &AgentShared, state: &State, saved: &mut StopOrder) {
    let order = StopOrder::of(state, shared.options.node);
    if order == *saved {
        return;
    }
    match order.write(&shared.options.data_dir) {
        Ok(()) => *saved = order,
        Err(error) => blixard_util::warn!(%error, "cannot save the order of after= for a shutdown without the daemon"),
    }
}

/// The VMs whose directories on this node are no longer needed for their old disks.
fn vms_with_released_disks(before: &State, now: &State, node: NodeId) -> Vec<VmId> {
    let mut vms = Vec::new();
    for volume in before.volumes.all_kept().filter(|volume| volume.node == Some(node)) {
        if let Some(former) = volume.former_disk()
            && now.volume_awaiting(node, former.key()).is_none()
            && now.vms.get(former.vm).is_none_or(|vm| !vm.power.is_on(node))
        {
            vms.push(former.vm);
        }
    }
    vms
}

/// The pools that were deleted or moved to a host's bridge. Such a pool had no running VMs, so its bridge has no taps.
fn deleted_pools(before: &State, now: &State) -> Vec<u64> {
    if before.directory(ObjectKind::Pool) == now.directory(ObjectKind::Pool) {
        return Vec::new();
    }
    let remaining: BTreeSet<u64> = pool_ids(now).into_iter().collect();
    pool_ids(before).into_iter().filter(|id| !remaining.contains(id)).collect()
}

fn actors(shared: &AgentShared) -> MutexGuard<'_, HashMap<VmId, ActorSlot>> {
    shared.actors.lock()
}

/// Ends the actor of a deleted VM. A running actor exits by itself once it is woken.
fn dismiss_actor(shared: &AgentShared, id: VmId) {
    let mut actors = actors(shared);
    match actors.get(&id) {
        Some(ActorSlot::Running(changed)) => changed.notify_one(),
        Some(ActorSlot::GivenUp { .. }) => drop(actors.remove(&id)),
        None => {}
    }
}

/// Starts an actor to clean up after a VM that has left this node.
fn start_cleanup_actor(shared: &Arc<AgentShared>, id: VmId) -> Result<(), String> {
    let mut actors = actors(shared);
    match actors.get(&id) {
        Some(ActorSlot::Running(_)) => return Ok(()),
        Some(ActorSlot::GivenUp { task, .. }) => {
            forget_task(shared, task);
            actors.remove(&id);
        }
        None => {}
    }
    drop(actors);
    start_actor(shared, id)
}

/// Wakes the VM's actor, or starts one if it needs one.
fn wake_or_start_actor(shared: &Arc<AgentShared>, vm: &Vm) -> Result<(), String> {
    let mut actors = actors(shared);
    match actors.get(&vm.id) {
        Some(ActorSlot::Running(changed)) => {
            changed.notify_one();
            return Ok(());
        }
        Some(ActorSlot::GivenUp { goal, .. }) if *goal == VmGoal::of(vm) => return Ok(()),
        Some(ActorSlot::GivenUp { task, .. }) => {
            forget_task(shared, task);
            actors.remove(&vm.id);
        }
        None => {}
    }
    drop(actors);
    if needs_actor(shared, vm) { start_actor(shared, vm.id) } else { Ok(()) }
}

fn forget_task(shared: &AgentShared, task: &str) {
    if let Some(supervisor) = shared.supervisor.upgrade() {
        supervisor.forget(task);
    }
}

fn start_actor(shared: &Arc<AgentShared>, id: VmId) -> Result<(), String> {
    let Some(supervisor) = shared.supervisor.upgrade() else { return Ok(()) };
    let changed = Arc::new(Notify::new());
    actors(shared).insert(id, ActorSlot::Running(changed.clone()));
    let last_goal = Arc::new(Mutex::new(None));
    let (weak, task_goal) = (Arc::downgrade(shared), last_goal.clone());
    let start = move |stop| run_actor(weak.clone(), id, changed.clone(), task_goal.clone(), stop);
    // Each task gets a unique name, because its predecessor may not have finished exiting.
    let index = shared.actors_created.fetch_add(1, Ordering::Relaxed);
    let task = format!("vm/{id}/{index}");
    let (weak, name) = (Arc::downgrade(shared), task.clone());
    let given_up = move |failure| async move {
        let goal = *last_goal.lock();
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

/// Runs the VM's actor until it has no work left. `last_goal` tells [`give_up`] at which goal the actor has failed.
async fn run_actor(
    shared: Weak<AgentShared>,
    id: VmId,
    changed: Arc<Notify>,
    last_goal: Arc<Mutex<Option<VmGoal>>>,
    stop: CancellationToken,
) -> Result<(), String> {
    let Some(shared) = shared.upgrade() else { return Ok(()) };
    loop {
        let goal = shared.engine.state().vms.get(id).map(|vm| VmGoal::of(vm));
        *last_goal.lock() = goal;
        VmActor::new(shared.clone(), id, changed.clone()).run(stop.clone()).await?;

        // `wake_or_start_actor` takes the same lock, so a change either wakes this actor, or finds none and starts one.
        let mut actors = actors(&shared);
        let state = shared.engine.state();
        let has_changed = changed.notified().now_or_never().is_some();
        // A change during a cleanup may have made a disk obsolete that the cleanup has kept.
        let has_work = match state.vms.get(id) {
            Some(vm) if vm.power.is_on(shared.options.node) => needs_actor(&shared, vm),
            Some(vm) => needs_actor(&shared, vm) || has_changed,
            None => has_changed,
        };
        if stop.is_cancelled() || !has_work {
            actors.remove(&id);
            return Ok(());
        }
    }
}

/// Handles an actor that has failed too often. The VM keeps running, and its status shows the failure. If the goal has
/// changed since the actor's last pass started, a new actor is started instead.
async fn give_up(shared: &Arc<AgentShared>, id: VmId, given_up: Option<ActorSlot>, failure: String) {
    match given_up {
        Some(given_up) => drop(actors(shared).insert(id, given_up)),
        // The VM had already been deleted when the actor started.
        None => drop(actors(shared).remove(&id)),
    }
    let state = shared.engine.state();
    let Some(vm) = state.vms.get(id) else { return dismiss_actor(shared, id) };
    if let Err(reason) = wake_or_start_actor(shared, vm) {
        blixard_util::error!(vm = %id, reason, "cannot start a new task for the vm");
    }
    if matches!(actors(shared).get(&id), Some(ActorSlot::Running(_))) {
        return;
    }
    let generation = vm.power.generation();
    let report = Condition::ActorGivenUp { reason: failure }.report();
    drop(state);
    if let Err(refusal) = shared.report(Command::VmReport { vm: id, generation, report }).await {
        blixard_util::error!(vm = %id, %refusal, "cannot report that the vm's task was given up");
    }
}

/// Kills and releases orphans, and starts an actor for each VM that a previous run left a record of.
pub(crate) async fn clean_up_orphans(shared: &Arc<AgentShared>) -> Result<(), AgentError> {
    let state = shared.engine.state();
    let vms_dir = shared.records.root().to_owned();
    let failed = |e| AgentError::Io(vms_dir.clone(), e);
    let is_local = |id: u64| state.vms.get(VmId(id)).is_some_and(|vm| vm.power.is_on(shared.options.node));
    let mut known = Vec::new();
    let mut recorded = BTreeSet::new();
    for vm in shared.records.vms().map_err(failed)? {
        match shared.records.read(vm) {
            Ok(Some(record)) if is_local(vm) => {
                known.push(record.machine.run_dir);
                recorded.insert(vm);
            }
            Ok(_) => {}
            // The actor retries the read. Until then, the VM's processes must not be killed as orphans.
            Err(error) if is_local(vm) && !is_corrupt(&error) => {
                blixard_util::warn!(vm, %error, "cannot read the vm's record now");
                known.extend(shared.records.run_dirs(vm));
                recorded.insert(vm);
            }
            Err(error) => {
                blixard_util::warn!(vm, %error, "the record is corrupt; treating the vm's processes as orphans")
            }
        }
    }
    // Processes that survive are listed as leftovers.
    kill_orphans(&*shared.hypervisor, &shared.host, &shared.leftovers, &vms_dir, &known).await?;
    for vm in shared.records.vms().map_err(failed)? {
        shared.volumes.recover(VmId(vm)).await;
        if !is_local(vm)
            && let Err(error) = remove(shared, vm).await
        {
            blixard_util::warn!(vm, %error, "cleanup of a deleted or moved vm failed");
            // An actor waits for a process that could not be killed, and then removes the rest.
            recorded.insert(vm);
        }
    }
    let taps = shared.host.net.taps().await?;
    for vm in taps.into_iter().chain(shared.host.cgroups.list()).filter(|vm| !recorded.contains(vm)) {
        release(shared, vm).await;
    }
    shared.leftovers.retry(&shared.host).await;
    shared.host.net.prune_bridges(&pool_ids(&state)).await?;
    for vm in recorded {
        start_actor(shared, VmId(vm)).map_err(AgentError::Task)?;
    }
    Ok(())
}
