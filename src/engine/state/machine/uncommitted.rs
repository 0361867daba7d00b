//! A read overlay: the state with the exits that a node has observed but cannot commit, for example without a quorum.
//!
//! Only that node's readers see this preview. No entry is applied to it and it is never stored, so it restarts no VM
//! and releases no dependent job.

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
        // The context collects events, which a preview discards.
        let mut cx = Context::new(self.seq, self.now, EntryId { node: NodeId(0), boot: 0, n: 0 });
        for exit in exits {
            match exit {
                Command::VmReport { vm, report, .. } => {
                    if let Some(vm) = self.vms.get(*vm) {
                        preview.overlay_vm_exit(&mut cx, vm, report);
                    }
                }
                Command::JobReport { job, report, .. } => {
                    if let Some(job) = self.jobs.get(*job) {
                        preview.overlay_job_exit(job, report);
                    }
                }
                // No other command has an `exit_subject`.
                _ => {}
            }
        }
        preview
    }

    fn overlay_vm_exit(&mut self, cx: &mut Context, vm: &Vm, report: &VmReport) {
        let mut tx = Transaction { state: self, cx, by: &Principal::Agent, jobs_changed: 0 };
        tx.update_vm(vm.id, |_, shown| {
            **shown = vm.after_exit(report);
            VmTransition::Bookkeeping
        });
        self.mark_uncommitted(ObjectKind::Vm);
    }

    fn overlay_job_exit(&mut self, job: &Job, report: &JobReport) {
        let ended = Job { changed_seq: UNCOMMITTED_SEQ, ..job.after_exit(report, self.now, self.seq) };
        self.queues.index_job(Some(job), Some(&ended), self.now.millis());
        self.jobs.replace(ended);
        self.mark_uncommitted(ObjectKind::Job);
    }

    fn mark_uncommitted(&mut self, kind: ObjectKind) {
        self.directories.entry(kind).or_default().objects = LastChange { seq: UNCOMMITTED_SEQ, at: self.now };
    }
}

impl Vm {
    /// True in a preview, if the VM's exit is not in the log yet.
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
