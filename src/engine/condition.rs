//! Conditions: transient problems that a VM's `error` shows until the agent clears them.
//!
//! Decisions use a condition's [`ConditionKind`], and never its message.

use blixard_engine_hypervisor::WriteFault;
use blixard_engine_state::{ActualState, ConditionKind, Vm, VmReport};
use std::fmt;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Condition {
    RecordUnreadable { reason: String },
    AdoptionFailed { reason: String },
    PauseFailed { reason: String },
    ResumeFailed { reason: String },
    GrowFailed { reason: String },
    KillFailed { process: String, reason: String },
    ActorGivenUp { reason: String },
    FetchingImage { image: String },
    ImageFetchFailed { image: String, reason: String },
    AwaitingVm { name: String },
    AwaitingDependent { name: String },
    DiskLocked,
    WriteFailed(WriteFault),
}

impl Condition {
    pub fn kind(&self) -> ConditionKind {
        match self {
            Condition::GrowFailed { .. } => ConditionKind::GrowFailed,
            Condition::WriteFailed(WriteFault::NoSpace) => ConditionKind::FileSystemFull,
            Condition::WriteFailed(WriteFault::Other) => ConditionKind::WriteFailed,
            _ => ConditionKind::Other,
        }
    }

    /// The report that makes it the VM's error.
    pub fn report(&self) -> VmReport {
        VmReport::Condition { kind: self.kind(), message: self.to_string() }
    }

    /// True if the VM's error has its message already, so that a report would add nothing.
    pub fn is_shown_by(&self, vm: &Vm) -> bool {
        vm.power.error() == Some(self.to_string().as_str())
    }
}

impl fmt::Display for Condition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        const RETRY_OR_KILL: &str = "retrying; to give up, kill the vm";
        match self {
            Condition::RecordUnreadable { reason } => write!(f, "its record cannot be read: {reason}; retrying"),
            Condition::AdoptionFailed { reason } => {
                write!(f, "its process cannot be adopted: {reason}; {RETRY_OR_KILL}")
            }
            Condition::PauseFailed { reason } => write!(f, "it cannot be paused yet: {reason}; {RETRY_OR_KILL}"),
            Condition::ResumeFailed { reason } => write!(f, "it cannot be resumed yet: {reason}; {RETRY_OR_KILL}"),
            Condition::GrowFailed { reason } => write!(f, "its disk cannot be grown: {reason}; retrying"),
            Condition::KillFailed { process, reason } => write!(
                f,
                "one of its processes cannot be killed: {reason}; retrying, and the vm cannot start until {process} is \
                 gone"
            ),
            Condition::ActorGivenUp { reason } => write!(
                f,
                "its task failed repeatedly and was given up: {reason}; to retry, kill the vm (or start it, if it is \
                 not running), or restart the node"
            ),
            Condition::WriteFailed(WriteFault::NoSpace) => {
                write!(
                    f,
                    "its disk cannot be written: the host's file system is full; the guest is paused until there is \
                     space"
                )
            }
            Condition::WriteFailed(WriteFault::Other) => {
                write!(
                    f,
                    "its disk cannot be written: check the host's storage and quotas; the guest is paused until a \
                     retry succeeds"
                )
            }
            Condition::AwaitingVm { name } => write!(f, "waiting for vm '{name}' of after=, for up to five minutes"),
            Condition::AwaitingDependent { name } => {
                write!(f, "waiting for vm '{name}' to stop first because of its after=, for up to five minutes")
            }
            Condition::DiskLocked => {
                write!(
                    f,
                    "waiting for the disk's lock: another process holds it, or the file server keeps it for a lost node"
                )
            }
            Condition::FetchingImage { image } => write!(f, "waiting for image '{image}', which this node is fetching"),
            Condition::ImageFetchFailed { image, reason } => {
                write!(f, "waiting for image '{image}', which cannot be fetched yet: {reason}; retrying")
            }
        }
    }
}

/// Is the VM paused because its host has refused a write?
pub fn is_write_blocked(vm: &Vm) -> bool {
    vm.power.actual() == ActualState::Paused
        && matches!(vm.power.condition(), Some(ConditionKind::FileSystemFull | ConditionKind::WriteFailed))
}

/// Why the last attempt to grow the VM's disk has failed. Its node tries again.
pub fn growth_problem(vm: &Vm) -> Option<&str> {
    if vm.power.condition() == Some(ConditionKind::GrowFailed) { vm.power.error() } else { None }
}
