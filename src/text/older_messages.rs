//! Recognises the messages in the stored data of earlier releases, which stated some facts only in their wording.
//!
//! No other module may decide by the wording of Blixard's own messages. Stored messages no longer change, so these
//! tests stay true. A new decision needs a field or a type instead.

// The prefixes of a VM's conditions. A prefix survives the truncation of its message. Stored logs and states have
// them, and rules before 27 stored nothing else, so never reword one.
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
/// Follows [`WRITE_FAILED`].
const FILE_SYSTEM_FULL: &str = "the host's file system is full";

const CONDITION_PREFIXES: [&str; 11] = [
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

/// The first releases marked a condition by the end of its message.
const CONDITION_SUFFIXES: [&str; 5] = [
    "; it is asked again, or kill the vm",
    "; it is tried again",
    " before it is gone",
    ", or start the node anew",
    "; the VM starts when the image has arrived",
];

/// True if a VM's `error` is a transient problem, which its node clears.
pub fn is_condition(error: &str) -> bool {
    CONDITION_PREFIXES.iter().any(|prefix| error.starts_with(prefix))
        || CONDITION_SUFFIXES.iter().any(|suffix| error.ends_with(suffix))
}

/// True if a VM's `error` says that its disk cannot be grown.
pub fn is_growth_failure(error: &str) -> bool {
    error.starts_with(GROW_FAILED)
}

/// True if a VM's `error` says that the host has refused a write, for any reason.
pub fn is_write_failure(error: &str) -> bool {
    error.starts_with(WRITE_FAILED)
}

/// True if a VM's `error` says that the host has refused a write for lack of space.
pub fn is_full_file_system(error: &str) -> bool {
    error.strip_prefix(WRITE_FAILED).is_some_and(|cause| cause.starts_with(FILE_SYSTEM_FULL))
}

/// True if the problem of a node's part `disk` is that of the shared storage, and not of the data directory.
pub fn is_shared_storage_problem(reason: &str) -> bool {
    reason.starts_with("the shared storage")
}

#[cfg(test)]
mod tests {
    use super::*;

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
            "it cannot be paused yet: timeout; retrying; to give up, kill the vm",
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
