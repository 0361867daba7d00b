//! Disk jobs: changes to a VM's chain of layers that its node carries out.
//!
//! A VM has one job at a time, and its disk stays on its node until the job is over. The node does the job whatever the
//! VM's state, and before a start. It must be able to repeat a job, because it may crash before it reports.

use super::SnapshotPhase;
use super::schedule::rotate;
use crate::event::{EVENT_MESSAGE_BYTES_MAX, truncate_message};
use crate::keyword_enum::words;
use crate::vm::{ERROR_BYTES_MAX, VmTransition};
use crate::{ActualState, DesiredState, EventKind, SnapshotId, State, Vm, VmId};
use blixard_text::Refusal;
use serde::{Deserialize, Serialize};
use std::fmt;

/// The work that a VM's node has to do on its disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum DiskJob {
    /// Freeze the active layer as this snapshot, and put an empty one on top.
    Take(SnapshotId),
    /// Merge this snapshot's layer into the one above it.
    Remove(SnapshotId),
    /// Give the disk this snapshot's contents, once the VM has no process. All snapshots stay.
    Revert(SnapshotId),
    /// Create the disk as a copy of another VM's snapshot.
    CloneFrom { vm: VmId, snapshot: SnapshotId },
}

/// How a disk job ended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum DiskJobOutcome {
    Done {
        /// The size of the layer that was taken, or that a removed one was merged into. Other jobs ignore it.
        stored_bytes: u64,
        /// Whether the guest's file systems were frozen for a snapshot. Other jobs ignore it.
        was_frozen: bool,
    },
    /// The disk and its snapshots have the contents that they had before the job. Carries the reason.
    Failed(String),
}

words!(
    /// The events of disk jobs. Hooks match these words.
    DiskJobEvent: "disk job event" {
        Taking = "snapshot-taking",
        Taken = "snapshot-taken",
        Removing = "snapshot-removing",
        Removed = "snapshot-removed",
        Reverting = "reverting",
        Reverted = "reverted",
        Cloned = "cloned",
        Failed = "disk-job-failed",
    }
);

impl DiskJobEvent {
    pub fn word(self) -> &'static str {
        DiskJobEvent::WORDS.get(self as usize).copied().unwrap_or_default()
    }

    /// `detail` is the snapshot's name, or the reason for a failure.
    pub(super) fn with(self, detail: &str) -> VmTransition {
        VmTransition::Changed(EventKind::DiskJob(self, truncate_message(detail, EVENT_MESSAGE_BYTES_MAX)))
    }
}

/// The job in the audit trail.
impl fmt::Display for DiskJob {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            DiskJob::Take(id) => write!(f, "take={id}"),
            DiskJob::Remove(id) => write!(f, "remove={id}"),
            DiskJob::Revert(id) => write!(f, "revert={id}"),
            DiskJob::CloneFrom { vm, snapshot } => write!(f, "clone={vm}/{snapshot}"),
        }
    }
}

impl Vm {
    /// Its disk job in words, such as `taking snapshot nightly`.
    pub fn disk_job_text(&self) -> Option<String> {
        Some(match self.disk_job? {
            DiskJob::Take(id) => format!("taking snapshot {}", self.snapshot(id)?.name),
            DiskJob::Remove(id) => format!("removing snapshot {}", self.snapshot(id)?.name),
            DiskJob::Revert(id) => format!("reverting to snapshot {}", self.snapshot(id)?.name),
            DiskJob::CloneFrom { vm, .. } => format!("copying a snapshot of vm {vm}"),
        })
    }

    /// The VM and the snapshot that its disk is being copied from.
    pub fn clone_source(&self) -> Option<(VmId, SnapshotId)> {
        match self.disk_job? {
            DiskJob::CloneFrom { vm, snapshot } => Some((vm, snapshot)),
            DiskJob::Take(_) | DiskJob::Remove(_) | DiskJob::Revert(_) => None,
        }
    }

    /// True during a job that gives its disk other contents. It cannot run until the job is over.
    pub fn is_disk_being_replaced(&self) -> bool {
        matches!(self.disk_job, Some(DiskJob::Revert(_) | DiskJob::CloneFrom { .. }))
    }

    /// Drops a job that would give its disk other contents.
    pub(in crate::vm) fn abandon_disk_replacement(&mut self) {
        if self.is_disk_being_replaced() {
            self.disk_job = None;
            self.start_next_removal();
        }
    }

    /// Fails with EBUSY during a disk job.
    pub(crate) fn check_no_disk_job(&self) -> Result<(), Refusal> {
        self.disk_job_text().map_or(Ok(()), |job| {
            Err(Refusal::busy(format!("{} is busy: it is {job}; wait for that", self.display_name())))
        })
    }

    /// Starts the oldest queued removal, unless there is a job.
    pub(super) fn start_next_removal(&mut self) {
        let next = self.snapshots.iter().find(|snapshot| snapshot.phase == SnapshotPhase::Removing);
        self.disk_job = self.disk_job.or(next.map(|snapshot| DiskJob::Remove(snapshot.id)));
    }

    pub(super) fn record_disk_job_error(&mut self, message: &str) -> VmTransition {
        self.disk_job_error = Some(truncate_message(message, ERROR_BYTES_MAX));
        DiskJobEvent::Failed.with(message)
    }

    fn disk_job_done(&mut self, state: &State, job: DiskJob, stored_bytes: u64, was_frozen: bool) -> VmTransition {
        let name_of = |id| self.snapshot(id).map(|snapshot| snapshot.name.clone()).unwrap_or_default();
        match job {
            DiskJob::Take(id) => {
                let name = name_of(id);
                if let Some(taken) = self.snapshot_mut(id) {
                    (taken.phase, taken.stored_bytes, taken.was_frozen) =
                        (SnapshotPhase::Ready, stored_bytes, was_frozen);
                }
                rotate(state, self, id);
                DiskJobEvent::Taken.with(&name)
            }
            DiskJob::Remove(id) => {
                let name = name_of(id);
                self.snapshots.retain(|snapshot| snapshot.id != id);
                if let Some(above) = self.snapshots.iter_mut().find(|snapshot| snapshot.id > id) {
                    above.stored_bytes = stored_bytes;
                }
                DiskJobEvent::Removed.with(&name)
            }
            DiskJob::Revert(id) => DiskJobEvent::Reverted.with(&name_of(id)),
            DiskJob::CloneFrom { vm, .. } => {
                self.is_unfinished_clone = false;
                DiskJobEvent::Cloned.with(&format!("vms/{vm}"))
            }
        }
    }

    fn disk_job_failed(&mut self, job: DiskJob, reason: &str) -> VmTransition {
        let message = format!("{} failed: {reason}", self.disk_job_text().unwrap_or_default());
        match job {
            DiskJob::Take(id) => self.snapshots.retain(|snapshot| snapshot.id != id),
            DiskJob::Remove(id) => {
                if let Some(kept) = self.snapshot_mut(id) {
                    kept.phase = SnapshotPhase::Ready;
                }
            }
            DiskJob::Revert(_) => {}
            // It must not boot from an empty disk in place of the copy.
            DiskJob::CloneFrom { .. } => {
                self.error = Some(truncate_message(&message, ERROR_BYTES_MAX));
                if self.actual != ActualState::Stopped {
                    self.desired = DesiredState::Stopped;
                    self.ended();
                }
            }
        }
        self.record_disk_job_error(&message)
    }
}

/// Applies the outcome of a job. A report about any other job than the current one has no effect.
pub(in crate::vm) fn job_reported(state: &State, vm: &mut Vm, job: DiskJob, outcome: &DiskJobOutcome) -> VmTransition {
    if vm.disk_job != Some(job) {
        return VmTransition::Unchanged;
    }
    let change = match outcome {
        DiskJobOutcome::Done { stored_bytes, was_frozen } => vm.disk_job_done(state, job, *stored_bytes, *was_frozen),
        DiskJobOutcome::Failed(reason) => vm.disk_job_failed(job, reason),
    };
    vm.disk_job = None;
    vm.start_next_removal();
    change
}
