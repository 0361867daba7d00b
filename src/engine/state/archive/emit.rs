//! Derives the public rows from the changes of jobs and VMs.
//!
//! Every change passes through one function per kind of object, which calls these with the old and the new value. No
//! transition has to remember the archive, however it ends an attempt or a run.

use super::{ArchiveRecord, AttemptRow, JobRow, RunOutcome, SessionRow, VmRunEnd, VmRunRow};
use crate::archive::session::Session;
use crate::transaction::Transaction;
use crate::transaction::context::Context;
use crate::{ActualState, Job, NodeId, Nodes, Reply, State, Vm, VmId};
use std::sync::Arc;

impl Nodes {
    fn name_of(&self, id: NodeId) -> Option<Arc<str>> {
        self.get(id).map(|node| node.name.as_str().into())
    }

    fn run_outcome(&self, old: &Vm, new: Option<&Vm>) -> RunOutcome {
        if old.power.node.and_then(|id| self.get(id)).is_none_or(|node| node.lease.expired) {
            return RunOutcome::Lost;
        }
        match new.map(|vm| (vm.power.actual, &vm.power.error)) {
            Some((ActualState::Failed, error)) => RunOutcome::Failed(error.as_deref().unwrap_or_default().into()),
            Some((ActualState::Starting | ActualState::Waiting, _)) => RunOutcome::Restarted,
            _ => RunOutcome::Stopped,
        }
    }
}

impl State {
    /// The rows of the runs, attempts and jobs that end because this state, from a backup, becomes `restored`. Runs and
    /// attempts end at the time of the backup, after which nothing is known about them.
    pub fn records_of_restore(&self, restored: &State) -> Vec<ArchiveRecord> {
        if !restored.keeps_history() {
            return Vec::new();
        }
        let runs = self.vms.iter().filter_map(|vm| self.run_record(vm, Some(RunOutcome::Unknown)));
        let jobs = self.jobs.iter().filter_map(|old| Some((old, restored.jobs.get(old.id)?)));
        runs.chain(jobs.flat_map(|(old, new)| self.job_records(Some(&**old), new))).collect()
    }

    fn job_records(&self, old: Option<&Job>, new: &Arc<Job>) -> impl Iterator<Item = ArchiveRecord> + use<> {
        let has_attempt_ended = old.is_some_and(Job::is_active) && !new.is_active();
        // The members of an array and the runs of a schedule have the rows. One for the parent would count twice.
        let is_parent = new.array.is_some() || new.runs.is_some();
        let has_ended = new.state.is_final() && !old.is_some_and(|old| old.state.is_final()) && !is_parent;
        let node = old.filter(|_| has_attempt_ended || has_ended).and_then(|old| self.nodes.name_of(old.node?));
        let attempt = has_attempt_ended.then(|| AttemptRow { job: new.clone(), node: node.clone(), at: self.now() });
        let job = has_ended.then(|| JobRow { job: new.clone(), node });
        attempt.map(ArchiveRecord::AttemptEnded).into_iter().chain(job.map(ArchiveRecord::JobEnded))
    }

    /// The row of the VM's current run, if it has one. With an outcome, the run ends now.
    fn run_record(&self, vm: &Arc<Vm>, outcome: Option<RunOutcome>) -> Option<ArchiveRecord> {
        let (started, end) = (vm.power.run.started?, outcome.map(|outcome| VmRunEnd { at: self.now(), outcome }));
        let node = vm.power.node.and_then(|id| self.nodes.name_of(id));
        Some(ArchiveRecord::VmRun(VmRunRow { vm: vm.clone(), node, started, end }))
    }
}

/// Emits the rows of an attempt and a job that have ended.
pub(crate) fn archive_job_change(tx: &mut Transaction<'_>, old: Option<&Job>, new: &Arc<Job>) {
    if tx.cx.keeps_history {
        tx.state.job_records(old, new).for_each(|record| tx.cx.archive(record));
    }
}

/// Emits the row of a run that has started, ended, migrated, or changed its name or owner. `new` is None for a VM
/// that was removed.
pub(crate) fn archive_vm_change(tx: &mut Transaction<'_>, old: Option<&Arc<Vm>>, new: Option<&Arc<Vm>>) {
    let run = |vm: Option<&Arc<Vm>>| vm.and_then(|vm| Some((vm.power.generation, vm.power.run.started?)));
    let is_same_run = run(old) == run(new);
    if !tx.cx.keeps_history
        || is_same_run
            && old.map(|vm| (&vm.name, &vm.owner, vm.power.node)) == new.map(|vm| (&vm.name, &vm.owner, vm.power.node))
    {
        return;
    }
    let state = &*tx.state;
    let ended = old.filter(|_| !is_same_run);
    let ended = ended.and_then(|old| state.run_record(old, Some(state.nodes.run_outcome(old, new.map(|vm| &**vm)))));
    for record in ended.into_iter().chain(new.and_then(|vm| state.run_record(vm, None))) {
        tx.cx.archive(record);
    }
}

/// Starts or stops the public rows after a change of the rules or the settings. VMs that are running get their rows, or
/// have them ended, because nothing would end them later.
pub(crate) fn switch_history(tx: &mut Transaction<'_>) {
    let (state, is_on) = (&*tx.state, tx.state.keeps_history());
    if std::mem::replace(&mut tx.cx.keeps_history, is_on) == is_on {
        return;
    }
    for record in state.vms.iter().filter_map(|vm| state.run_record(vm, (!is_on).then_some(RunOutcome::Unknown))) {
        tx.cx.archive(record);
    }
}

pub(crate) fn archive_session(tx: &mut Transaction<'_>, id: VmId, session: &Session) -> Reply {
    if let Some(vm) = tx.state.vms.get(id).filter(|_| tx.cx.keeps_history) {
        let row = SessionRow {
            seq: tx.cx.seq,
            at: tx.cx.now,
            vm: vm.clone(),
            actor: tx.user().into(),
            session: session.clone(),
        };
        tx.cx.archive(ArchiveRecord::Session(row));
    }
    Reply::Done
}

pub(crate) fn prune_history(cx: &mut Context, before_ms: u64) -> Reply {
    cx.archive(ArchiveRecord::Prune { before_ms });
    Reply::Done
}
