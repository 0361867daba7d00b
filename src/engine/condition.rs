//! Conditions: transient problems that a VM's `error` shows until the agent clears them.
//!
//! Decisions use a condition's [`ConditionKind`]. Older rules store only the message, and older releases recognise it
//! by its start, so each message keeps its prefix from [`blixard_text::older_messages`]. The rest can change freely.

use blixard_engine_hypervisor::WriteFault;
use blixard_engine_state::rules::Rules;
use blixard_engine_state::{ActualState, ConditionKind, Vm, VmReport};
use blixard_text::older_messages::{
    ACTOR_GIVEN_UP, ADOPTION_FAILED, AWAITING_IMAGE, AWAITING_LOCK, AWAITING_VM, FILE_SYSTEM_FULL, GROW_FAILED,
    KILL_FAILED, PAUSE_FAILED, RECORD_UNREADABLE, RESUME_FAILED, WRITE_FAILED,
};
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
    pub fn report(&self, rules: Rules) -> VmReport {
        let message = self.to_string();
        if rules.reports_condition_kinds() {
            VmReport::Condition { kind: self.kind(), message }
        } else {
            VmReport::Trouble { message }
        }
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
            Condition::RecordUnreadable { reason } => write!(f, "{RECORD_UNREADABLE}{reason}; retrying"),
            Condition::AdoptionFailed { reason } => write!(f, "{ADOPTION_FAILED}{reason}; {RETRY_OR_KILL}"),
            Condition::PauseFailed { reason } => write!(f, "{PAUSE_FAILED}{reason}; {RETRY_OR_KILL}"),
            Condition::ResumeFailed { reason } => write!(f, "{RESUME_FAILED}{reason}; {RETRY_OR_KILL}"),
            Condition::GrowFailed { reason } => write!(f, "{GROW_FAILED}{reason}; retrying"),
            Condition::KillFailed { process, reason } => {
                write!(f, "{KILL_FAILED}{reason}; retrying, and the vm cannot start until {process} is gone")
            }
            Condition::ActorGivenUp { reason } => write!(
                f,
                "{ACTOR_GIVEN_UP}{reason}; to retry, kill the vm (or start it, if it is not running), or restart the \
                 node"
            ),
            Condition::WriteFailed(WriteFault::NoSpace) => {
                write!(f, "{WRITE_FAILED}{FILE_SYSTEM_FULL}; the guest is paused until there is space")
            }
            Condition::WriteFailed(WriteFault::Other) => {
                write!(
                    f,
                    "{WRITE_FAILED}check the host's storage and quotas; the guest is paused until a retry succeeds"
                )
            }
            Condition::AwaitingVm { name } => write!(f, "{AWAITING_VM}{name}' of after=, for up to five minutes"),
            Condition::AwaitingDependent { name } => {
                write!(f, "{AWAITING_VM}{name}' to stop first because of its after=, for up to five minutes")
            }
            Condition::DiskLocked => {
                write!(f, "{AWAITING_LOCK}: another process holds it, or the file server keeps it for a lost node")
            }
            Condition::FetchingImage { image } => write!(f, "{AWAITING_IMAGE}{image}', which this node is fetching"),
            Condition::ImageFetchFailed { image, reason } => {
                write!(f, "{AWAITING_IMAGE}{image}', which cannot be fetched yet: {reason}; retrying")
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

#[cfg(test)]
mod tests {
    use super::*;
    use blixard_engine_state::ERROR_BYTES_MAX;

    /// Otherwise an actor under older rules would never clear a condition, or would wait forever for its kind.
    #[test]
    fn every_message_tells_its_kind_even_if_truncated() {
        let text = || "x".repeat(ERROR_BYTES_MAX);
        let conditions = [
            Condition::RecordUnreadable { reason: text() },
            Condition::AdoptionFailed { reason: text() },
            Condition::PauseFailed { reason: text() },
            Condition::ResumeFailed { reason: text() },
            Condition::GrowFailed { reason: text() },
            Condition::KillFailed { process: text(), reason: text() },
            Condition::ActorGivenUp { reason: text() },
            Condition::FetchingImage { image: text() },
            Condition::ImageFetchFailed { image: text(), reason: text() },
            Condition::AwaitingVm { name: text() },
            Condition::AwaitingDependent { name: text() },
            Condition::DiskLocked,
            Condition::WriteFailed(WriteFault::NoSpace),
            Condition::WriteFailed(WriteFault::Other),
        ];
        for condition in conditions {
            let mut message = condition.to_string();
            message.truncate(ERROR_BYTES_MAX);
            assert_eq!(ConditionKind::of_older_message(&message), Some(condition.kind()), "{message}");
        }
    }
}
