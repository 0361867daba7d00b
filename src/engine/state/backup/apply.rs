//! The verbs of backup plans, and the reports about their runs.

use super::repeats::{is_repeating, is_repeating_for};
use super::{
    BackupRecord, OffsiteCopy, Plan, PlanChanges, PlanEvent, PlanSpec, RecoveryPoint, Round, Run, Task, TaskState,
    record_of,
};
use crate::rules::{RULES_SWEEPS, RULES_VOLUME_LIFECYCLE, RULES_VOLUMES};
use crate::schedule::cron;
use crate::support::message::{ERROR_BYTES_MAX, EVENT_MESSAGE_BYTES_MAX, truncate_message};
use crate::transaction::Transaction;
use crate::{EventKind, ObjectKind, PlanId, Reply, Subject, Vm, VmDraft, VmId, VmTransition};
use blixard_text::{Message, Refusal, message, name};
use serde::{Deserialize, Serialize};
use std::fmt;

/// Each may run two processes on its node.
const PLANS_MAX: usize = 32;
/// They are part of the state. The node's log has all.
pub const WARNINGS_MAX: usize = 32;
/// The history gets one successful run of a plan in each such period.
const HISTORY_PERIOD_MS: u64 = 3_600_000;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum PlanVerb {
    New(Box<PlanChanges>),
    Set(Box<PlanChanges>),
    Start(Task),
    Cancel,
    Pause,
    Resume,
    Delete,
    /// The leader has found that a time of the schedule has come.
    Due {
        task: Task,
        due_ms: u64,
    },
    Report {
        task: Task,
        run: u64,
        report: PlanReport,
    },
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum PlanReport {
    /// The directory has passed its checks.
    Started {
        mount: String,
    },
    /// Under older rules, which have no rounds.
    Saved {
        vm: VmId,
        error: Option<String>,
    },
    CopiedOffsite {
        held: u32,
    },
    Ended {
        error: Option<String>,
    },
    /// It comes from the leader, because the plan's node may be down.
    Overdue,
    /// They replace those of the previous run.
    Warnings(Vec<String>),
    /// The report names a round in place of a run, and may come after the run of that round has ended.
    SavedInRound {
        vm: VmId,
        requested_ms: u64,
        error: Option<String>,
    },
    /// The cluster is saved, and the directory is pruned and copied off-site.
    UpkeepDone,
}

impl PlanVerb {
    pub(crate) fn since(&self) -> u8 {
        match self {
            PlanVerb::New(changes) | PlanVerb::Set(changes) => {
                let mut schedules = changes.every.iter().chain(&changes.verify_every);
                if schedules.any(|schedule| !schedule.is_empty() && !cron::is_plain(schedule)) {
                    return PlanSpec::ATTRIBUTES.given_since(changes, RULES_VOLUME_LIFECYCLE);
                }
                PlanSpec::ATTRIBUTES.given_since(changes, RULES_VOLUMES)
            }
            PlanVerb::Report { report: PlanReport::Warnings(_), .. } => RULES_VOLUME_LIFECYCLE,
            PlanVerb::Report { report: PlanReport::SavedInRound { .. } | PlanReport::UpkeepDone, .. } => RULES_SWEEPS,
            PlanVerb::Start(_) | PlanVerb::Cancel | PlanVerb::Pause | PlanVerb::Resume | PlanVerb::Delete => {
                RULES_VOLUMES
            }
            PlanVerb::Due { .. } | PlanVerb::Report { .. } => RULES_VOLUMES,
        }
    }
}

pub(crate) fn plan_verb(tx: &mut Transaction<'_>, name: &str, verb: &PlanVerb) -> Result<Reply, Refusal> {
    let mut plan = match verb {
        PlanVerb::New(_) => draft(tx, name)?,
        _ => tx.state.plans.named(name)?.clone(),
    };
    let id = plan.id;
    if matches!(verb, PlanVerb::Start(_) | PlanVerb::Resume) && tx.rules().fails_plans_without_node() {
        plan.check_has_node(tx.state)?;
    }
    match verb {
        PlanVerb::New(changes) => set(tx, &mut plan, changes, EventKind::Created)?,
        PlanVerb::Set(changes) => set(tx, &mut plan, changes, EventKind::Set)?,
        PlanVerb::Start(task) if plan.task(*task).run.is_some() => return Err(busy(&plan)),
        PlanVerb::Start(task) => request(tx, &mut plan, *task, Requester::User),
        PlanVerb::Due { task, due_ms } if !plan.is_paused && *due_ms > plan.task(*task).scheduled_ms => {
            // One run makes up for all that were missed.
            plan.task_mut(*task).scheduled_ms = tx.state.wall_ms().max(*due_ms);
            request(tx, &mut plan, *task, Requester::Schedule);
            if *task == Task::Backup {
                check_lateness(tx, &mut plan);
            }
        }
        PlanVerb::Cancel => {
            end(tx, &mut plan, Task::Backup, Some("it was cancelled"));
            // A verification that has not ended says nothing about the directory.
            plan.verify.run = None;
            plan.rounds = None;
            emit(tx, &plan, EventKind::Set);
        }
        PlanVerb::Pause | PlanVerb::Resume => {
            plan.is_paused = *verb == PlanVerb::Pause;
            emit(tx, &plan, EventKind::Set);
        }
        PlanVerb::Delete => {
            forget_vms(tx, id, |_, _| true);
            emit(tx, &plan, EventKind::Removed);
            tx.state.plans.all.remove(&id);
            return Ok(Reply::Done);
        }
        PlanVerb::Report { run, report: PlanReport::SavedInRound { vm, requested_ms, error }, .. } => {
            if plan.rounds().is_none_or(|rounds| *run < rounds.first) {
                return Ok(Reply::Unchanged);
            }
            saved(tx, &mut plan, *vm, Round { id: *run, requested_ms: *requested_ms }, error.as_deref());
        }
        PlanVerb::Report { task, run, report } if plan.task(*task).run.is_some_and(|current| current.id == *run) => {
            reported(tx, &mut plan, *task, *run, report);
        }
        PlanVerb::Due { .. } | PlanVerb::Report { .. } => return Ok(Reply::Unchanged),
    }
    store_plan(tx, plan);
    Ok(if matches!(verb, PlanVerb::New(_)) { Reply::Created(id.0) } else { Reply::Done })
}

/// A run that no node could ever start fails at once.
fn store_plan(tx: &mut Transaction<'_>, mut plan: Plan) {
    if tx.rules().fails_plans_without_node()
        && let Err(refusal) = plan.check_has_node(tx.state)
    {
        end(tx, &mut plan, Task::Backup, Some(&refusal.message));
        end(tx, &mut plan, Task::Verify, Some(&refusal.message));
    }
    tx.state.plans.all.insert(plan.id, Plan { changed: tx.cx.now, changed_seq: tx.cx.seq, ..plan }.into());
    tx.cx.touch(ObjectKind::Plan);
}

pub(crate) fn fail_runs_on_removed_node(tx: &mut Transaction<'_>, node: &str) {
    for plan in tx.state.plans.clone().iter().filter(|plan| plan.spec.node == node) {
        store_plan(tx, plan.clone());
    }
}

/// Follows the removal of a node. A reinstalled host may take its name, but has none of its backups.
pub(crate) fn forget_backups_on(tx: &mut Transaction<'_>, node: &str) {
    for plan in tx.state.plans.clone().iter() {
        let is_there = plan.spec.node == node;
        forget_vms(tx, plan.id, |_, vm| is_there || record_of(vm, plan.id).is_some_and(|record| record.is_on(node)));
        if is_there {
            let mut plan = plan.clone();
            plan.backup.last_success_ms = None;
            plan.verify.last_success_ms = None;
            plan.rounds = None;
            plan.last_upkeep_ms = None;
            store_plan(tx, plan);
        }
    }
}

fn draft(tx: &mut Transaction<'_>, name: &str) -> Result<Plan, Refusal> {
    name::check(name)?;
    let plans = &mut tx.state.plans;
    if plans.named(name).is_ok() {
        return Err(Refusal::exists(format!("plan '{name}' already exists")));
    }
    if plans.all.len() >= PLANS_MAX {
        return Err(Refusal::no_space(format!("no capacity: the limit of {PLANS_MAX} plans is reached")));
    }
    plans.last_id += 1;
    Ok(Plan {
        id: PlanId(plans.last_id),
        name: name.into(),
        owner: tx.user().into(),
        spec: PlanSpec { node: tx.state.nodes.existing(tx.cx.node)?.name, ..PlanSpec::default() },
        is_paused: false,
        mount: None,
        backup: TaskState::default(),
        verify: TaskState::default(),
        offsite: None,
        created: tx.cx.now,
        changed: tx.cx.now,
        changed_seq: 0,
        keeps_in_schedule_zone: tx.rules().prunes_in_schedule_zone(),
        warnings: Vec::new(),
        rounds: None,
        last_upkeep_ms: None,
    })
}

fn set(tx: &mut Transaction<'_>, plan: &mut Plan, changes: &PlanChanges, event: EventKind) -> Result<(), Refusal> {
    if changes.dir.is_some() || changes.node.is_some() || changes.offsite.is_some() {
        plan.backup.run.or(plan.verify.run).map_or(Ok(()), |_| Err(busy(plan)))?;
    }
    PlanSpec::ATTRIBUTES.apply(&mut plan.spec, changes);
    plan.spec.check()?;
    if let Some(node) = changes.node.as_ref().filter(|node| tx.state.nodes.named(node).is_none()) {
        return Err(Refusal::not_found(message!("node '{node}' was not found: see ", Message::read("nodes/list"))));
    }
    for secret in changes.password.iter().chain(&changes.credentials).filter(|secret| !secret.is_empty()) {
        tx.state.secret_for(tx.user(), secret)?;
    }
    for (task, schedule) in [(&mut plan.backup, &changes.every), (&mut plan.verify, &changes.verify_every)] {
        if schedule.is_some() {
            task.scheduled_ms = tx.state.wall_ms();
        }
    }
    if changes.dir.is_some() || changes.node.is_some() {
        plan.mount = None;
        // A save that has outlasted its run would be recorded for the new directory.
        plan.rounds = None;
        plan.last_upkeep_ms = None;
    }
    if changes.offsite.is_some() {
        plan.offsite = None;
        plan.last_upkeep_ms = None;
    }
    plan.owner = tx.user().into();
    emit(tx, plan, event);
    Ok(())
}

fn busy(plan: &Plan) -> Refusal {
    Refusal::busy(format!("plan '{}' is busy: a run has not ended; wait for it, or cancel it", plan.name))
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Requester {
    User,
    Schedule,
}

fn request(tx: &Transaction<'_>, plan: &mut Plan, task: Task, requester: Requester) {
    let round = Round { id: tx.cx.seq, requested_ms: tx.cx.now.millis() };
    let has_rounds = task == Task::Backup && tx.rules().saves_in_rounds();
    if has_rounds {
        plan.add_round(round);
    }
    plan.task_mut(task).run.get_or_insert(Run {
        id: round.id,
        requested_ms: round.requested_ms,
        has_started: false,
        is_overdue: false,
        is_manual: has_rounds && requester == Requester::User,
    });
}

/// Asks the plans on other nodes to save a VM that has powered off for the shutdown of its host.
pub(crate) fn request_final_save(tx: &mut Transaction<'_>, vm: &Vm) {
    request_save(tx, vm, tx.state.plans_for_final_save(vm).cloned().collect());
}

/// Asks all its plans to save a VM that has returned to other disks, because their newest backups are abandoned.
pub(crate) fn request_save_after_undo(tx: &mut Transaction<'_>, vm: &Vm) {
    if tx.rules().saves_after_undo() {
        let plans = tx.state.plans.iter().filter(|plan| !plan.is_paused && plan.selects(tx.state, vm));
        request_save(tx, vm, plans.cloned().collect());
    }
}

fn request_save(tx: &mut Transaction<'_>, vm: &Vm, plans: Vec<Plan>) {
    let round = Round { id: tx.cx.seq, requested_ms: tx.cx.now.millis() };
    for mut plan in plans {
        if let Some(rounds) = &mut plan.rounds {
            rounds.final_saves.retain(|(other, _)| *other != vm.id && tx.state.vms.contains(*other));
            rounds.final_saves.push((vm.id, round));
            store_plan(tx, plan);
        }
    }
}

/// Follows a new round. The run is overdue for as long as a VM has missed two.
fn check_lateness(tx: &mut Transaction<'_>, plan: &mut Plan) {
    let Some(mut run) = plan.backup.run else { return };
    let Some(late) = plan.late_vms(tx.state, run) else { return };
    let was_overdue = run.is_overdue;
    let is_late = !late.is_empty() || !run.has_started;
    let is_past_deadline = plan.deadline_ms(run) <= tx.cx.now.millis();
    run.is_overdue = is_late || was_overdue && is_past_deadline;
    plan.backup.run = Some(run);

    let is_node_working = run.has_started && tx.state.nodes.named(&plan.spec.node).is_some_and(|node| node.is_live());
    let reason = if is_node_working {
        "it is overdue: a save has taken longer than two periods of every=, or a VM is busy; see the operations"
            .to_owned()
    } else {
        check_node_advice(plan)
    };
    for id in late {
        tx.update_vm(id, |tx, vm| {
            let earlier = record_of(vm, plan.id);
            if earlier.is_some_and(|record| record.error.is_some()) {
                // That says more.
                return VmTransition::Unchanged;
            }
            let round = Round { id: earlier.map_or(0, |record| record.run), requested_ms: 0 };
            record(tx, vm, plan, round, Some(&reason));
            VmTransition::Observed
        });
    }
    if run.is_overdue && !was_overdue {
        emit(tx, plan, PlanEvent::BackupOverdue.with(&reason));
    }
}

fn check_node_advice(plan: &Plan) -> String {
    format!("it is overdue; check node '{}'", plan.spec.node)
}

fn saved(tx: &mut Transaction<'_>, plan: &mut Plan, id: VmId, round: Round, error: Option<&str>) {
    if let Some(rounds) = &mut plan.rounds {
        rounds.final_saves.retain(|(vm, wanted)| *vm != id || wanted.id > round.id);
    }
    tx.update_vm(id, |tx, vm| {
        if error.is_some() && is_repeating_for(tx.state, plan, vm) {
            tx.cx.repeated_failures.insert((Subject::Vm(id), PlanEvent::BackupFailed));
        }
        record(tx, vm, plan, round, error);
        match error {
            Some(error) => VmTransition::Changed(PlanEvent::BackupFailed.with(error)),
            None => VmTransition::Observed,
        }
    });
}

fn reported(tx: &mut Transaction<'_>, plan: &mut Plan, task: Task, run: u64, report: &PlanReport) {
    match report {
        PlanReport::Started { mount } => {
            plan.mount = Some(mount.as_str().into());
            plan.task_mut(task).run.iter_mut().for_each(|run| run.has_started = true);
            let is_routine = is_routine_run(tx, plan.task(task));
            emit_step(tx, plan, PlanEvent::Started.with(&task.to_string()), is_routine);
        }
        PlanReport::Saved { vm, error } | PlanReport::SavedInRound { vm, error, .. } => {
            let requested_ms = plan.backup.run.map_or(0, |run| run.requested_ms);
            saved(tx, plan, *vm, Round { id: run, requested_ms }, error.as_deref());
        }
        PlanReport::UpkeepDone => plan.last_upkeep_ms = Some(tx.state.wall_ms()),
        PlanReport::CopiedOffsite { held } => {
            if *held > plan.offsite.map_or(0, |copy| copy.held) {
                emit(tx, plan, PlanEvent::OffsiteHeld.with("its directory has lost something that an older copy has"));
            }
            plan.offsite = Some(OffsiteCopy { at_ms: tx.cx.now.millis(), held: *held })
        }
        PlanReport::Warnings(all) => {
            plan.warnings = all.iter().take(WARNINGS_MAX).map(|one| truncate_message(one, ERROR_BYTES_MAX)).collect();
        }
        PlanReport::Ended { error } => end(tx, plan, task, error.as_deref()),
        PlanReport::Overdue if plan.is_overdue() => {}
        PlanReport::Overdue => {
            plan.backup.run.iter_mut().for_each(|run| run.is_overdue = true);
            let reason = check_node_advice(plan);
            mark_unsaved(tx, plan, run, &reason);
            emit(tx, plan, PlanEvent::BackupOverdue.with(&reason));
        }
    }
}

/// Whether the history has had a success of this task lately, and no trouble since.
fn is_routine_run(tx: &Transaction<'_>, task: &TaskState) -> bool {
    let period = tx.cx.now.millis() / HISTORY_PERIOD_MS;
    let has_succeeded_lately = task.last_success_ms.is_some_and(|last_ms| last_ms / HISTORY_PERIOD_MS == period);
    let has_trouble = task.error.is_some() || task.run.is_some_and(|run| run.is_overdue);
    tx.rules().omits_routine_steps() && has_succeeded_lately && !has_trouble
}

fn end(tx: &mut Transaction<'_>, plan: &mut Plan, task: Task, error: Option<&str>) {
    let is_routine = error.is_none() && is_routine_run(tx, plan.task(task));
    let is_repeat = error.is_some() && is_repeating(tx.state, plan, task);
    let state = plan.task_mut(task);
    let Some(run) = state.run.take() else { return };
    state.error = error.map(|error| truncate_message(error, ERROR_BYTES_MAX));
    if tx.rules().limits_repeated_failures() {
        state.last_failure_ms = error.map(|_| tx.cx.now.millis());
    }
    if error.is_none() {
        state.last_success_ms = Some(tx.cx.now.millis());
    }
    if task == Task::Backup {
        forget_vms(tx, plan.id, |tx, vm| !plan.selects(tx.state, vm));
        error.into_iter().for_each(|error| mark_unsaved(tx, plan, run.id, error));
    }
    let event = match (task, error) {
        (Task::Backup, None) => PlanEvent::BackupDone,
        (Task::Backup, Some(_)) => PlanEvent::BackupFailed,
        (Task::Verify, None) => PlanEvent::VerifyDone,
        (Task::Verify, Some(_)) => PlanEvent::VerifyFailed,
    };
    if is_repeat {
        tx.cx.repeated_failures.insert((Subject::Plan(plan.name.clone()), event));
    }
    emit_step(tx, plan, event.with(error.unwrap_or_default()), is_routine);
}

fn record(tx: &Transaction<'_>, vm: &mut VmDraft, plan: &Plan, round: Round, error: Option<&str>) {
    let earlier = vm.recovery.backups.extract_if(.., |record| record.plan == plan.id).next();
    let (mut last_success_ms, mut point) = earlier.map_or((None, None), |old| (old.last_success_ms, old.point));
    if error.is_none() {
        last_success_ms = Some(tx.cx.now.millis());
        point = (tx.rules().has_recoveries()).then(|| RecoveryPoint::of(tx.state, plan, vm, round.requested_ms).into());
    }
    vm.recovery.backups.push(BackupRecord {
        plan: plan.id,
        run: round.id,
        last_success_ms,
        point,
        error: error.map(|error| truncate_message(&format!("plan {}: {error}", plan.name), ERROR_BYTES_MAX)),
    });
}

/// Gives an error to the VMs that a run has not reached. The plan's one event stands for all of them.
fn mark_unsaved(tx: &mut Transaction<'_>, plan: &Plan, run: u64, reason: &str) {
    let is_unsaved =
        |vm: &Vm| plan.selects(tx.state, vm) && record_of(vm, plan.id).is_none_or(|record| record.run < run);
    for id in tx.state.vms.ids_where(is_unsaved) {
        tx.update_vm(id, |tx, vm| {
            record(tx, vm, plan, Round { id: run, requested_ms: 0 }, Some(reason));
            VmTransition::Observed
        });
    }
}

/// Removes a plan's records and snapshots from the VMs that have left it.
fn forget_vms(tx: &mut Transaction<'_>, plan: PlanId, has_left: impl Fn(&Transaction<'_>, &Vm) -> bool) {
    let is_known = |vm: &Vm| {
        vm.recovery.backups.iter().any(|record| record.plan == plan)
            || vm.volume.snapshots.iter().any(|one| one.base_of == Some(plan))
    };
    for id in tx.state.vms.ids_where(|vm| is_known(vm) && has_left(tx, vm)) {
        tx.update_vm(id, |tx, vm| {
            let was_saved = record_of(vm, plan).is_some_and(|record| record.last_success_ms.is_some());
            vm.recovery.has_left_plan |= was_saved && tx.rules().records_evidence_for_warnings();
            vm.recovery.backups.retain(|record| record.plan != plan);
            vm.volume.release_bases(|base| base.base_of == Some(plan));
            VmTransition::Observed
        });
    }
}

fn emit(tx: &mut Transaction<'_>, plan: &Plan, event: EventKind) {
    tx.cx.event(Subject::Plan(plan.name.clone()), event);
}

fn emit_step(tx: &mut Transaction<'_>, plan: &Plan, event: EventKind, is_routine: bool) {
    if is_routine {
        tx.cx.routine_event(Subject::Plan(plan.name.clone()), event);
    } else {
        emit(tx, plan, event);
    }
}

impl PlanEvent {
    fn with(self, reason: &str) -> EventKind {
        EventKind::Plan(self, truncate_message(reason, EVENT_MESSAGE_BYTES_MAX))
    }
}

impl fmt::Display for PlanVerb {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            PlanVerb::New(changes) => f.write_str("new").and_then(|()| PlanSpec::ATTRIBUTES.print_changes(changes, f)),
            PlanVerb::Set(changes) => f.write_str("set").and_then(|()| PlanSpec::ATTRIBUTES.print_changes(changes, f)),
            PlanVerb::Start(Task::Backup) => f.write_str("run"),
            PlanVerb::Start(Task::Verify) => f.write_str("verify"),
            PlanVerb::Cancel => f.write_str("cancel"),
            PlanVerb::Pause => f.write_str("pause"),
            PlanVerb::Resume => f.write_str("resume"),
            PlanVerb::Delete => f.write_str("delete"),
            PlanVerb::Due { task, .. } => write!(f, "due task={task}"),
            PlanVerb::Report { task, run, .. } => write!(f, "report task={task} run={run}"),
        }
    }
}
