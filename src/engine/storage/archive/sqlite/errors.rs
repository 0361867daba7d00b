//! Classifies the errors of SQLite and hiqlite. A fault of the host, such as a full disk, is never taken for damage.

use crate::storage::archive::store::StoreError;
use hiqlite::external_state_machine::{ExternalApplyError, ExternalError};
use rusqlite::ErrorCode;

impl From<rusqlite::Error> for StoreError {
    fn from(error: rusqlite::Error) -> StoreError {
        match error.sqlite_error_code() {
            Some(
                ErrorCode::CannotOpen
                | ErrorCode::DatabaseBusy
                | ErrorCode::DatabaseLocked
                | ErrorCode::DiskFull
                | ErrorCode::FileLockingProtocolFailed
                | ErrorCode::OperationInterrupted
                | ErrorCode::OutOfMemory
                | ErrorCode::PermissionDenied
                | ErrorCode::ReadOnly
                | ErrorCode::SystemIoFailure,
            ) => StoreError::Unavailable(error.to_string()),
            // The statements are fixed, so a missing table or a value of the wrong type is damage too.
            _ => StoreError::Damaged(error.to_string()),
        }
    }
}

impl From<ExternalError> for StoreError {
    fn from(error: ExternalError) -> StoreError {
        match error {
            ExternalError::Sqlite(error) => error.into(),
            ExternalError::UnsupportedFormat(_) => StoreError::Version(error.to_string()),
            ExternalError::ConfigurationMismatch(_)
            | ExternalError::InvalidMetadata(_)
            | ExternalError::MissingMetadata
            | ExternalError::Serialization(_) => StoreError::Damaged(error.to_string()),
            // Reopening the database, which follows, finds any damage behind these.
            _ => StoreError::Unavailable(error.to_string()),
        }
    }
}

impl From<ExternalApplyError<StoreError>> for StoreError {
    fn from(error: ExternalApplyError<StoreError>) -> StoreError {
        match error {
            ExternalApplyError::Operation(error) => error,
            ExternalApplyError::Engine(error) => error.into(),
        }
    }
}
