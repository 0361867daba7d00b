//! Failures of client commands, and how the server's message for an errno is recovered from `/err`.

use blixard_ninep::client::{Client, ClientError, ConnectError};
use blixard_text::Code;
use std::io;
use std::path::PathBuf;

/// The failure of a CLI command.
#[derive(Debug, thiserror::Error)]
pub(super) enum Failure {
    #[error("{path}: {error}")]
    At { path: String, error: ClientError },
    #[error("{error}")]
    Connect { error: ConnectError },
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
    /// The reader of standard output has exited. This is not reported as an error.
    #[error("the output pipe was closed")]
    PipeClosed,
    #[error("timed out after {limit} waiting for {path}")]
    WaitTimedOut { path: String, limit: String },
    #[error("{path}: settled in state '{state}'; see its status for the reason")]
    SettledAsFailed { path: String, state: String },
    #[error("{0}")]
    Vm(String),
    #[error("{0}")]
    Object(String),
    #[error("{0}")]
    Secret(String),
    #[error("{0}")]
    Tofu(String),
    #[error(
        "top needs a terminal that can move the cursor; over SSH, use 'ssh -t'; in a script, use 'blixard status' or \
         'blixard cat events'"
    )]
    NoTerminal,
    #[error("cannot start the runtime: {0}")]
    Runtime(io::Error),
}

impl Failure {
    pub(super) fn no_vm(vm: &str) -> Failure {
        Failure::Vm(format!("VM '{}' was not found; 'blixard list' lists the VMs", blixard_text::attrs::shown(vm)))
    }
}

/// Adds the server's message to a refusal of `work`.
pub(super) async fn explained<T>(
    client: &Client,
    work: impl Future<Output = Result<T, Failure>>,
) -> Result<T, Failure> {
    let before = read_error_log(client).await;
    match work.await {
        Err(Failure::At { path, error }) => Err(Failure::At { path, error: explain(client, error, before).await }),
        other => other,
    }
}

pub(super) fn at(path: &str) -> impl Fn(ClientError) -> Failure {
    move |error| Failure::At { path: path.to_owned(), error }
}

/// Reads `/err`, which has the user's own error messages, newest last. 9P2000.L itself carries only an errno.
pub(super) async fn read_error_log(client: &Client) -> Vec<u8> {
    // A server without this file reports errnos only.
    client.read_all("err").await.unwrap_or_default()
}

/// Adds the message to the error if `/err` has gained one since `before`.
pub(super) async fn explain(client: &Client, error: ClientError, before: Vec<u8>) -> ClientError {
    let ClientError::Refused { errno } = error else { return error };
    match find_error_message(
        errno,
        &String::from_utf8_lossy(&before),
        &String::from_utf8_lossy(&read_error_log(client).await),
    ) {
        Some(message) => ClientError::Explained { errno, message: message.to_owned() },
        None => error,
    }
}

/// The newest message that is not in `before` and fits the errno. The same user may have caused other errors meanwhile.
fn find_error_message<'t>(errno: i32, before: &str, now: &'t str) -> Option<&'t str> {
    // The server drops the oldest lines when there are too many.
    let known = before.lines().last().filter(|known| !known.is_empty());
    let after_known = || known.and_then(|known| now.rsplit_once(known)).map_or(now, |(_, new)| new);
    let new = now.strip_prefix(before).unwrap_or_else(after_known);
    let word = Code::from_errno(errno).map_or("", Code::keyword);
    // Each line is a timestamp and a message; a server may omit the timestamp.
    let message = |line: &'t str| match line.split_once(' ') {
        Some((time, message)) if time.ends_with('Z') => message,
        _ => line,
    };
    new.lines().rev().map(message).find(|message| !message.is_empty() && message.contains(word))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_message_matching_the_errno_is_chosen() {
        let before = "2026-01-01T00:00:00.000Z busy with something\n";
        let now = format!(
            "{before}2026-01-01T00:00:01.000Z vm 7 was not found\n2026-01-01T00:00:02.000Z invalid verb 'fly'\n"
        );
        let message = |errno| find_error_message(errno, before, &now);
        assert_eq!(message(Code::NotFound.errno()), Some("vm 7 was not found"));
        assert_eq!(message(Code::Invalid.errno()), Some("invalid verb 'fly'"));
        assert_eq!(message(Code::Busy.errno()), None, "that message predates the command");
        assert_eq!(find_error_message(Code::Busy.errno(), "", before), Some("busy with something"));
        assert_eq!(find_error_message(Code::Busy.errno(), before, before), None);
    }
}
