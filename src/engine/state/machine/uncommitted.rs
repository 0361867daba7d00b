//! A preview of the state with exits that a node has observed but cannot commit, for example without a quorum.
//!
//! The preview is for that node's readers only. It is never stored or applied to, and nothing follows from it: no VM is
//! restarted and no dependent job is released.

use crate::transaction::Transaction;
use crate::transaction::context::Context;
use crate::{
    ActualState, Command, DesiredState, EntryId, Job, JobId, JobReport, LastChange, NodeId, ObjectKind, Principal,
    RestartPolicy, State, Vm, VmError, VmId, VmReport, VmTransition,
};

/// The `changed_seq` of an object that the preview has changed, and of its directory. Their texts must not be cached.
pub const UNCOMMITTED_SEQ: u64 = u64::MAX;

/// The VM or job that an exit is about.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ExitSubject {
    Vm(VmId),
    Job(JobId),
}

impl Command {
    /// The subject, if this reports that a VM or a job's attempt has no process.
    pub fn exit_subject(&self) -> Option<ExitSubject> {
        match self {
            Command::VmReport {
                vm,
                report: VmReport::Failed { .. } | VmReport::PoweredOff | VmReport::Ended | VmReport::Fenced,
                ..
            } => Some(ExitSubject::Vm(*vm)),
            Command::JobReport { report: JobReport::Started { .. }, .. } => None,
            Command::JobReport { job, .. } => Some(ExitSubject::Job(*job)),
            _ => None,
        }
    }
}

impl State {
    /// True if this state still shows as active the generation or attempt whose exit the command reports.
    pub fn lacks_exit(&self, exit: &Command) -> bool {
        match exit {
            Command::VmReport { vm, generation, .. } => {
                self.vms.get(*vm).is_some_and(|vm| vm.power.generation == *generation && vm.power.is_active())
            }
            Command::JobReport { job, attempt, .. } => {
                self.jobs.get(*job).is_some_and(|job| job.attempt == *attempt && job.is_active())
            }
            _ => false,
        }
    }

    /// The preview with these exits, each of which this state [lacks](State::lacks_exit).
    pub fn with_exits<'e>(&self, exits: impl Iterator<Item = &'e Command>) -> State {
        let mut preview = self.clone();
        // Its events are discarded.
        let mut cx = Context::new(self.seq, self.now, EntryId { node: NodeId(0), boot: 0, n: 0 });
        for exit in exits {
            let kind = match exit {
                Command::VmReport { vm, report, .. } => {
                    let Some(vm) = self.vms.get(*vm) else { continue };
                    let mut tx =
                        Transaction { state: &mut preview, cx: &mut cx, by: &Principal::Agent, jobs_changed: 0 };
                    tx.update_vm(vm.id, |_, shown| {
                        **shown = vm.after_exit(report);
                        VmTransition::Bookkeeping
                    });
                    ObjectKind::Vm
                }
                Command::JobReport { job, report, .. } => {
                    let Some(old) = self.jobs.get(*job) else { continue };
                    let new = Job { changed_seq: UNCOMMITTED_SEQ, ..old.after_exit(report, self.now, self.seq) };
                    preview.queues.index_job(Some(old), Some(&new), self.now.millis());
                    preview.jobs.replace(new);
                    ObjectKind::Job
                }
                _ => continue,
            };
            preview.directories.entry(kind).or_default().objects = LastChange { seq: UNCOMMITTED_SEQ, at: self.now };
        }
        preview
    }
}

impl Vm {
    /// True in a preview, if its exit is not in the log yet.
    pub fn is_uncommitted(&self) -> bool {
        self.changed_seq == UNCOMMITTED_SEQ
    }

    /// The VM as `stopped` or `failed`. Unlike the real transition, this starts no next generation.
    fn after_exit(&self, report: &VmReport) -> Vm {
        let mut vm = Vm { changed_seq: UNCOMMITTED_SEQ, ..self.clone() };
        vm.power.run.forget_process();
        let has_powered_off = *report == VmReport::PoweredOff;
        let was_stopping = self.power.actual == ActualState::Stopping;
        vm.power.actual = if has_powered_off || was_stopping { ActualState::Stopped } else { ActualState::Failed };
        if has_powered_off && !was_stopping && self.spec.restart != RestartPolicy::Always {
            vm.power.desired = DesiredState::Stopped;
        }
        if let VmReport::Failed { message, .. } = report {
            vm.power.error = Some(VmError::new(message));
        }
        vm
    }
}

impl Job {
    /// True in a preview, if the exit of its attempt is not in the log yet.
    pub fn is_uncommitted(&self) -> bool {
        self.changed_seq == UNCOMMITTED_SEQ
    }
}
