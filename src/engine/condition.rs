//! Conditions: transient problems that a VM's `error` shows until the agent clears them.
//!
//! The log stores only the text, and a later run of the daemon must recognise it. [`is_condition`] does that by the
//! start of the message, which survives truncation. The prefixes are therefore a stored format: keep recognising one
//! that a release has written. The rest of a message can change freely.

use blixard_engine_hypervisor::WriteFault;
use blixard_engine_state::{ActualState, Vm};
use std::fmt;

const RECORD_UNREADABLE: &str = "its record cannot be read: ";
const ADOPTION_FAILED: &str = "its process cannot be adopted: ";
const PAUSE_FAILED: &str = "it cannot be paused yet: ";
const RESUME_FAILED: &str = "it cannot be resumed yet: ";
const GROW_FAILED: &str = "its disk cannot be grown: ";
const KILL_FAILED: &str = "one of its processes cannot be killed: ";
const ACTOR_GIVEN_UP: &str = "its task failed repeatedly and was given up: ";
const AWAITING_IMAGE: &str = "waiting for image '";
const AWAITING_LOCK: &str = "waiting for the disk's lock";
const AWAITING_VM: &str = "waiting for vm '";
const WRITE_FAILED: &str = "its disk cannot be written: ";

const PREFIXES: [&str; 11] = [
    RECORD_UNREADABLE,
    ADOPTION_FAILED,
    PAUSE_FAILED,
    RESUME_FAILED,
    GROW_FAILED,
    KILL_FAILED,
    ACTOR_GIVEN_UP,
    AWAITING_IMAGE,
    AWAITING_LOCK,
    AWAITING_VM,
    WRITE_FAILED,
];

/// Earlier releases marked a condition by the end of its message.
const LEGACY_SUFFIXES: [&str; 5] = [
    "; it is asked again, or kill the vm",
    "; it is tried again",
    " before it is gone",
    ", or start the node anew",
    "; the VM starts when the image has arrived",
];

#[derive(Debug)]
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
    DiskLocked,
    WriteFailed(WriteFault),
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
                write!(f, "{WRITE_FAILED}the host's file system is full; the guest is paused until there is space")
            }
            Condition::WriteFailed(WriteFault::Other) => {
                write!(
                    f,
                    "{WRITE_FAILED}check the host's storage and quotas; the guest is paused until a retry succeeds"
                )
            }
            Condition::AwaitingVm { name } => write!(f, "{AWAITING_VM}{name}' of after=, for up to five minutes"),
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

/// Is this stored error a [`Condition`], written by this release or an earlier one?
pub fn is_condition(error: &str) -> bool {
    PREFIXES.iter().any(|prefix| error.starts_with(prefix))
        || LEGACY_SUFFIXES.iter().any(|suffix| error.ends_with(suffix))
}

/// Is the VM paused because its host has refused a write?
pub fn is_write_blocked(vm: &Vm) -> bool {
    vm.power.actual == ActualState::Paused
        && vm.power.error.as_deref().is_some_and(|error| error.starts_with(WRITE_FAILED))
}

/// Why the last attempt to grow the VM's disk has failed. Its node tries again.
pub fn growth_problem(vm: &Vm) -> Option<&str> {
    vm.power.error.as_deref()?.strip_prefix(GROW_FAILED)
}

#[cfg(test)]
mod tests {
    use super::*;
    use blixard_engine_state::ERROR_BYTES_MAX;

    #[test]
    fn every_condition_is_recognised_even_if_truncated() {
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
        ];
        for message in conditions.map(|condition| condition.to_string()) {
            assert!(is_condition(&message) && is_condition(&message[..ERROR_BYTES_MAX]), "{message}");
        }
    }

    #[test]
    fn conditions_of_earlier_releases_are_recognised() {
        let stored = [
            "its record can't be read: EIO; it is tried again",
            "its machine does not let itself be taken back: timeout; it is asked again, or kill the vm",
            "it can't be paused yet: timeout; it is asked again, or kill the vm",
            "its disk cannot be grown: timeout; it is tried again",
            "process 7 of vm 1 can't be ended: EIO; it is tried again, and the vm can't be started before it is gone",
            "its task failed again and again and was given up: it panicked; to have it tried again, kill the vm (or \
             start it, if it does not run), or start the node anew",
            "waiting for image 'a', which this node is fetching; the VM starts when the image has arrived",
        ];
        for error in stored {
            assert!(is_condition(error), "{error}");
        }
    }

    #[test]
    fn failures_are_not_conditions() {
        let stored = [
            "",
            "killed by its fence: this node could not renew its lease in time",
            "its image 'a' has failed: the file is empty",
            "QEMU could not start the VM: its disk cannot be grown: EIO",
        ];
        for error in stored {
            assert!(!is_condition(error), "{error}");
        }
    }
}
