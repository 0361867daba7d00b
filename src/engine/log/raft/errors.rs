//! Maps openraft's errors to [`AppendError`].

use super::types::RaftTypes;
use crate::AppendError;
use openraft::errors::{ClientWriteError, LinearizableReadError, RaftError};

/// A write has certainly failed only if it was rejected before it entered the log. An entry that was discarded here may
/// survive on another node.
pub(super) fn from_write_error(error: RaftError<RaftTypes, ClientWriteError<RaftTypes>>) -> AppendError {
    let message = error.to_string();
    match error {
        RaftError::Fatal(_) => AppendError::Fatal(message),
        RaftError::APIError(ClientWriteError::LogEntryDiscarded(_)) => AppendError::Unknown(message),
        RaftError::APIError(_) => AppendError::NotDone(message),
    }
}

/// A read changes nothing, so its outcome is never unknown.
pub(super) fn from_read_error(error: RaftError<RaftTypes, LinearizableReadError<RaftTypes>>) -> AppendError {
    let message = error.to_string();
    match error {
        RaftError::Fatal(_) => AppendError::Fatal(message),
        RaftError::APIError(_) => AppendError::NotDone(message),
    }
}
