//! The library's errors.

use crate::{Code, view};
use blixard_ninep::client::ClientError;
use blixard_text::attrs::shown;
use blixard_text::error_record::ErrorRecord;
use blixard_text::one_line;
use std::io;

/// Why a request did not succeed. Decide by the variant and by [`Error::code`]: messages may be reworded.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// No node answered, or the addresses or the identity are invalid.
    #[error(transparent)]
    Connect(Box<dyn std::error::Error + Send + Sync>),
    /// The connection has failed, or a reply was malformed. A write may have taken effect.
    #[error("{path}: {source}")]
    #[non_exhaustive]
    Connection {
        /// The file in the tree.
        path: String,
        /// The cause.
        source: Box<dyn std::error::Error + Send + Sync>,
    },
    /// The node refused the request, and nothing was changed.
    #[error("{path}: {}", .message.as_deref().unwrap_or(.code.errno_name()))]
    #[non_exhaustive]
    Refused {
        /// The file in the tree.
        path: String,
        /// The errno.
        code: Code,
        /// The node's explanation, if it gave one.
        message: Option<String>,
        /// The same as data, for the command line.
        #[doc(hidden)]
        record: Option<Box<ErrorRecord>>,
    },
    /// The request was accepted, but its work has failed.
    #[error("{}", one_line(.message))]
    #[non_exhaustive]
    Failed {
        /// The errno.
        code: Code,
        /// The reason.
        message: String,
    },
    /// The work may have taken effect, or may still do so: its node is lost, or retries it.
    #[error("{}", one_line(.message))]
    #[non_exhaustive]
    Unknown {
        /// The reason.
        message: String,
    },
    /// No VM that the user can see has this name or number.
    #[error("VM '{}' was not found", shown(.0))]
    NoVm(String),
    /// The VM with this name or number was deleted during a wait.
    #[error("VM {0} was deleted")]
    Deleted(String),
    /// The VM has failed or is off, or its cloud-init has failed. The view is from that moment.
    #[error("VM {} is not ready: {}", .0.label(), why_not_ready(.0))]
    NotReady(Box<view::Vm>),
    /// A guest could not read or write a file, or its output exceeds the limit.
    #[error("{0}")]
    Guest(String),
    /// The local input for a guest could not be read.
    #[error("cannot read the input: {0}")]
    Input(io::Error),
    /// The node no longer has the next events. [`Events::resume`](crate::Events::resume) continues after the gap.
    #[error("the events before {oldest} are no longer on this node")]
    #[non_exhaustive]
    EventsLost {
        /// The first sequence number that the node has.
        oldest: u64,
    },
}

impl Error {
    /// The errno of a refusal or a failure.
    pub fn code(&self) -> Option<Code> {
        match self {
            Error::Refused { code, .. } | Error::Failed { code, .. } => Some(*code),
            Error::NoVm(_) | Error::Deleted(_) => Some(Code::NotFound),
            _ => None,
        }
    }

    pub(crate) fn is_not_found(&self) -> bool {
        self.code() == Some(Code::NotFound)
    }

    pub(crate) fn at(path: &str, error: ClientError) -> Error {
        let (number, message, record) = match error {
            ClientError::Refused { errno } => (errno, None, None),
            ClientError::Explained { errno, message, record } => (errno, Some(message), record),
            ClientError::TooLong(message) => return Error::refused(path, Code::TooLong, Some(message)),
            other => return Error::Connection { path: path.to_owned(), source: Box::new(other) },
        };
        let code = Code::from_errno(number).unwrap_or(Code::Fault);
        Error::refused_with_record(path, code, message, record)
    }

    pub(crate) fn refused(path: &str, code: Code, message: Option<String>) -> Error {
        Error::refused_with_record(path, code, message, None)
    }

    fn refused_with_record(path: &str, code: Code, message: Option<String>, record: Option<Box<ErrorRecord>>) -> Error {
        if code == Code::TimedOut {
            // The cluster may yet commit the write.
            return Error::Unknown { message: format!("{path}: {}", message.as_deref().unwrap_or("timed out")) };
        }
        Error::Refused { path: path.to_owned(), code, message, record }
    }

    pub(crate) fn malformed(path: &str, reason: impl std::fmt::Display) -> Error {
        Error::at(path, ClientError::Protocol(format!("malformed reply: {reason}")))
    }
}

fn why_not_ready(vm: &view::Vm) -> String {
    match vm.error.as_ref().or(vm.cloud_init_errors.as_ref()) {
        Some(error) => one_line(error).into_owned(),
        None => format!("it is {}", vm.state),
    }
}
