//! A VM's last error. It may be a condition: a transient problem that its node clears.

use crate::support::message::{ERROR_BYTES_MAX, truncate_message};
use blixard_text::older_messages;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::ops::Deref;
use std::sync::Arc;

/// The kinds of condition that a decision tells apart. Their names are part of the stored format.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ConditionKind {
    /// The root disk of the running VM cannot be grown.
    GrowFailed,
    /// The guest is paused, because the host's file system is full.
    FileSystemFull,
    /// The guest is paused, because the host has refused a write for another reason.
    WriteFailed,
    /// The node retries another step, or waits for something.
    Other,
}

impl ConditionKind {
    /// The kind of a condition that was reported as text alone. None for any other error.
    fn of_older_message(message: &str) -> Option<ConditionKind> {
        if older_messages::is_growth_failure(message) {
            Some(ConditionKind::GrowFailed)
        } else if older_messages::is_full_file_system(message) {
            Some(ConditionKind::FileSystemFull)
        } else if older_messages::is_write_failure(message) {
            Some(ConditionKind::WriteFailed)
        } else if older_messages::is_condition(message) {
            Some(ConditionKind::Other)
        } else {
            None
        }
    }
}

/// A message, which it dereferences to, and its kind of condition. Both are replaced together, so a kind cannot outlive
/// its message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VmError {
    message: Arc<str>,
    condition: Option<ConditionKind>,
}

impl VmError {
    pub(crate) fn new(message: &str) -> VmError {
        VmError { message: truncate_message(message, ERROR_BYTES_MAX), condition: None }
    }

    pub(super) fn of_condition(kind: ConditionKind, message: &str) -> VmError {
        VmError { condition: Some(kind), ..VmError::new(message) }
    }

    pub(super) fn from_stored(message: Arc<str>, condition: Option<ConditionKind>) -> VmError {
        VmError { message, condition }
    }

    pub(super) fn into_stored(self) -> (Arc<str>, Option<ConditionKind>) {
        (self.message, self.condition)
    }

    /// None unless it is a condition.
    ///
    /// The wording counts under all rules. A condition can outlast the rise of the rules, and a report that was made
    /// before the rise can commit after it.
    pub fn condition(&self) -> Option<ConditionKind> {
        self.condition.or_else(|| ConditionKind::of_older_message(&self.message))
    }
}

impl Deref for VmError {
    type Target = str;

    fn deref(&self) -> &str {
        &self.message
    }
}

impl fmt::Display for VmError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.message)
    }
}
