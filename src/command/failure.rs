//! Failures of client commands.

use crate::kind::MissingKind;
use crate::wording::{of_file, subject};
use blixard_client::{Cluster, Error};
use blixard_ninep::client::error_log::{ErrorLog, explain};
use blixard_ninep::client::{ClientError, ConnectError};
use blixard_text::Code;
use std::io;
use std::path::PathBuf;

/// The failure of a CLI command.
#[derive(Debug, thiserror::Error)]
pub enum Failure {
    #[error("{}", of_file(.path, .error))]
    At { path: String, error: ClientError },
    /// The user has named the file, so the message stays in the tree's terms.
    #[error("{path}: {error}")]
    AtNamedFile { path: String, error: ClientError },
    #[error("{error}")]
    Connect { error: ConnectError },
    #[error("{0}")]
    Client(Error),
    #[error(
        "the result may be out of date: this node has had no quorum for {age}; give other nodes with --at, or see \
         'blixard status'"
    )]
    Stale { age: String },
    #[error("{0}")]
    Context(String),
    #[error("{0}")]
    User(String),
    #[error("cannot read the input: {0}")]
    Input(io::Error),
    #[error("{}: {error}", .path.display())]
    LocalFile { path: PathBuf, error: io::Error },
    #[error(
        "invalid attribute '{word}': it has no '='; if it is part of the command, quote the command: blixard run \
         {suggestion}"
    )]
    Unquoted { word: String, suggestion: String },
    #[error("image '{name}': {reason}")]
    Image { name: String, reason: String },
    #[error("invalid arguments: {0}")]
    InvalidArguments(&'static str),
    #[error("{error}; the outcome of job {job} is unknown; resume with 'blixard logs -f {job}'")]
    ConnectionLost { job: String, error: ClientError },
    #[error("invalid text: it exceeds the limit of {0} bytes for one write")]
    TooLong(usize),
    #[error("the input is too long: one transaction holds at most {0} bytes; nothing was created; split the file")]
    TransactionTooLong(usize),
    #[error("cannot write to standard output: {0}")]
    Output(io::Error),
    #[error("job {job} already received different or incomplete input; use another id= to submit a new job")]
    InputMismatch { job: String },
    #[error(
        "job {job} has ended, but its output is on node '{node}', which is unreachable; run 'blixard logs {job}' \
         when the node is back"
    )]
    OutputUnreachable { job: String, node: String },
    #[error("{0}")]
    GuestAccess(String),
    /// The guest cannot take this share, so another attempt would fail too.
    #[error("{0}")]
    ShareRefused(String),
    /// The reader of standard output has exited. This is not reported as an error.
    #[error("the output pipe was closed")]
    PipeClosed,
    #[error("timed out after {limit} waiting for {}", subject(.path))]
    WaitTimedOut { path: String, limit: String },
    #[error("{}: settled in state '{state}'; see its status for the reason", subject(.path))]
    SettledAsFailed { path: String, state: String },
    #[error("{}: it is not empty; unless its drain was cancelled, that goes on once nothing stays", subject(.0))]
    DrainUnfinished(String),
    #[error("{0}")]
    Vm(String),
    #[error("{0}")]
    Object(String),
    #[error("{0}")]
    Secret(String),
    #[error("{0}")]
    Tofu(String),
    #[error(
        "top needs a terminal that can move the cursor; over SSH, use 'ssh -t'; in a script, use 'blixard status', \
         'blixard cat vms/VM/stats' or 'blixard cat events'"
    )]
    NoTerminal,
    #[error(transparent)]
    MissingKind(#[from] MissingKind),
    #[error("interrupted")]
    Interrupted,
    #[error("cannot start the runtime: {0}")]
    Runtime(io::Error),
}

impl Failure {
    /// For a command whose operands are paths of the tree.
    pub fn with_path(self) -> Failure {
        match self {
            Failure::At { path, error } => Failure::AtNamedFile { path, error },
            other => other,
        }
    }

    /// Whether the node has refused the request with this errno.
    pub fn is_refused_with(&self, code: Code) -> bool {
        matches!(self, Failure::At { error, .. } if error.is_refused_with(code))
    }

    pub fn no_vm(vm: &str) -> Failure {
        Failure::Vm(format!("VM '{}' was not found; 'blixard list' lists the VMs", blixard_text::attrs::shown(vm)))
    }
}

/// An error at a file takes one form, whether it comes from the library or from the 9P client.
impl From<Error> for Failure {
    fn from(error: Error) -> Failure {
        match error {
            Error::Refused { path, code, message: Some(message), record, .. } => {
                Failure::At { path, error: ClientError::Explained { errno: code.errno(), message, record } }
            }
            Error::Refused { path, code, .. } => {
                Failure::At { path, error: ClientError::Refused { errno: code.errno() } }
            }
            Error::Connection { path, source, .. } => match source.downcast() {
                Ok(error) => Failure::At { path, error: *error },
                Err(other) => Failure::Object(format!("{path}: {other}")),
            },
            Error::NoVm(vm) => Failure::no_vm(&vm),
            Error::Guest(message) => Failure::GuestAccess(message),
            Error::Input(error) => Failure::Input(error),
            other => Failure::Client(other),
        }
    }
}

/// Adds the server's message to a refusal of `work`.
pub async fn explained<T>(client: &Cluster, work: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
    let before = ErrorLog::read(client.ninep()).await;
    match work.await {
        Err(Failure::At { path, error }) => {
            let error = explain(client.ninep(), &path, error, &before).await;
            Err(Failure::At { path, error })
        }
        other => other,
    }
}

pub fn at(path: &str) -> impl Fn(ClientError) -> Failure {
    move |error| Failure::At { path: path.to_owned(), error }
}
