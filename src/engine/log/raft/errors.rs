//! What openraft's errors mean for an append.

use super::types::RaftTypes;
use crate::engine::log::AppendError;
use openraft::errors::{ClientWriteError, LinearizableReadError, RaftError};

/// Of a write. Only what was refused before it was in the log will never be there: an entry that was taken back here may be another node's by now.
pub(super) fn from_write_error(error: RaftError<RaftTypes, ClientWriteError<RaftTypes>>) -> AppendError {
    let message = error.to_string();
    match error {
        RaftError::Fatal(_) => AppendError::Fatal(message),
        RaftError::APIError(ClientWriteError::LogEntryDiscarded(_)) => AppendError::Unknown(message),
        RaftError::APIError(_) => AppendError::NotDone(message),
    }
}

/// Of a read, which has changed nothing.
pub(super) fn from_read_error(error: RaftError<RaftTypes, LinearizableReadError<RaftTypes>>) -> AppendError {
    let message = error.to_string();
    match error {
        RaftError::Fatal(_) => AppendError::Fatal(message),
        RaftError::APIError(_) => AppendError::NotDone(message),
    }
}
