//! The CLI commands that talk to a running node. They are ordinary 9P clients.
//!
//! This module has the dispatch and the generic file commands: `new`, `ls`, `cat`, `write`, `rm` and `status`.

mod guest_access;
mod image;
mod jobs;
pub mod mount;
mod progress;
mod vms;

use crate::ninep::client::{Client, ClientError, ClientFile, ClientOptions, Follow, is_directory};
use crate::ninep::linux::{Attributes, mode, open};
use crate::ninep::{MSIZE_MAX, Qid};
use crate::text::{Code, Dial, Refusal, attrs, duration, time, userdata};
use clap::{Args, Subcommand};
use futures::future::pending;
use futures::{StreamExt, TryStreamExt, stream};
use std::io::{self, Read, Write};
use std::os::fd::AsFd;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;
use tokio::io::Interest;
use tokio::net::unix::pipe;

/// The number of concurrent stat requests in a long listing.
const CONCURRENT_STATS: usize = 64;
/// The exit status after a closed pipe, as the shell reports it for SIGPIPE.
const EXIT_PIPE_CLOSED: u8 = 128 + 13;

/// Options for connecting to a node.
#[derive(Debug, Clone, Args)]
pub struct ConnectArgs {
    /// The node to connect to, as a dial string: unix!/run/blixard/sock, tls!alpha!5640 or tcp!127.0.0.1!564
    #[arg(long, env = "BLIXARD", global = true, value_name = "DIAL", default_value = "unix!/run/blixard/sock")]
    pub at: Dial,
    /// Your TLS identity file, as written by `blixard ca issue`; default: ~/.config/blixard/identity.pem
    #[arg(long, env = "BLIXARD_IDENTITY", global = true, value_name = "FILE")]
    pub identity: Option<PathBuf>,
    /// Print every 9P message to standard error
    #[arg(short = 'D', global = true)]
    pub prints: bool,
}

impl ConnectArgs {
    pub fn options(&self) -> ClientOptions {
        ClientOptions { identity: self.identity.clone(), print_messages: self.prints, ..ClientOptions::default() }
    }
}

/// The commands that run against a node.
#[derive(Debug, Clone, Subcommand)]
pub enum ClientCommand {
    /// A command about VMs.
    #[command(flatten)]
    Vm(vms::VmCommand),
    /// Create an object and print its number
    New {
        /// The kind of object: a directory that has a `new` file, such as vms
        kind: String,
        /// The object's attributes; `blixard cat KIND/new` lists them
        #[arg(value_name = "ATTR=VALUE")]
        attrs: Vec<String>,
        /// Wait until the object has settled, with an optional timeout, and print its state
        #[arg(long, value_name = "DURATION", num_args = 0..=1, require_equals = true, default_missing_value = "")]
        wait: Option<WaitTimeout>,
    },
    /// List a directory
    Ls {
        /// Show mode, owner, size and modification time
        #[arg(short)]
        long: bool,
        /// The directory or file to list
        #[arg(default_value = "/")]
        path: String,
    },
    /// Print files; streams are followed
    Cat {
        /// First wait until the node has applied everything committed in the cluster so far
        #[arg(long)]
        sync: bool,
        /// The files to print
        #[arg(required = true)]
        paths: Vec<String>,
    },
    /// Write text to a file in a single, atomic write
    Write {
        /// The file to write
        path: String,
        /// The text; standard input if omitted or '-'
        text: Option<String>,
        /// Append to the file, as >> does
        #[arg(short, long)]
        append: bool,
        /// Then wait until the object has settled, with an optional timeout, and print its state
        #[arg(long, value_name = "DURATION", num_args = 0..=1, require_equals = true, default_missing_value = "")]
        wait: Option<WaitTimeout>,
    },
    /// Remove an object's directory
    Rm {
        /// The directory to remove
        path: String,
    },
    /// Run a command as root in a VM, and exit with its status
    Exec(guest_access::Exec),
    /// Copy a file to or from a VM
    Cp(guest_access::Cp),
    /// Connect the terminal to a VM's serial console; Ctrl-] detaches
    Console(guest_access::Console),
    /// Print the cluster's status and the list of VMs
    Status,
    /// Run a command as a job, and print its number or follow its output
    Run(jobs::Run),
    /// Import, list and delete images
    #[command(subcommand)]
    Image(image::ImageCommand),
    /// List all jobs, one per line
    Jobs,
    /// Print a job's output
    Logs(jobs::Logs),
    /// Cancel jobs
    Cancel {
        /// The job numbers
        #[arg(required = true)]
        jobs: Vec<u64>,
    },
}

/// The timeout of `--wait`; `None` waits indefinitely.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WaitTimeout(Option<Duration>);

impl std::str::FromStr for WaitTimeout {
    type Err = Refusal;

    fn from_str(text: &str) -> Result<WaitTimeout, Refusal> {
        match text {
            "" => Ok(WaitTimeout(None)),
            text => Ok(WaitTimeout(Some(Duration::from_millis(duration::parse(text)?)))),
        }
    }
}

/// The failure of a CLI command.
#[derive(Debug, thiserror::Error)]
enum Failure {
    #[error("{path}: {error}")]
    At { path: String, error: ClientError },
    #[error("{error}{}", connect_hint(.error))]
    Connect { error: ClientError },
    #[error("cannot read the input: {0}")]
    Input(io::Error),
    #[error("{}: {error}", .path.display())]
    LocalFile { path: PathBuf, error: io::Error },
    #[error(
        "invalid attribute '{word}': it has no '='; if it is part of the command, quote the command: blixard run \
         '{cmd} {word}'"
    )]
    Unquoted { cmd: String, word: String },
    #[error("image '{name}': {reason}")]
    Image { name: String, reason: String },
    #[error("invalid arguments: {0}")]
    InvalidArguments(&'static str),
    #[error("{error}; the outcome of job {job} is unknown; resume with 'blixard logs -f {job}'")]
    ConnectionLost { job: String, error: ClientError },
    #[error("invalid text: it exceeds the limit of {0} bytes for one write")]
    TooLong(usize),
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
    #[error("cannot start the runtime: {0}")]
    Runtime(io::Error),
}

/// A hint to append to a connection error.
fn connect_hint(error: &ClientError) -> &'static str {
    match error {
        ClientError::Unreachable { .. } => {
            "; is a node running? start one with 'blixard serve', or select another with --at or BLIXARD"
        }
        _ => "",
    }
}

/// Runs the command and reports a failure on standard error.
pub fn run(at: &ConnectArgs, verb: &ClientCommand) -> ExitCode {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(Failure::Runtime);
    let done = runtime.and_then(|runtime| {
        let done = runtime.block_on(connect_and_run(at, verb));
        // Do not wait for an abandoned read of standard input.
        runtime.shutdown_background();
        done
    });
    match done {
        Ok(code) => code,
        Err(Failure::PipeClosed) => ExitCode::from(EXIT_PIPE_CLOSED),
        Err(failure) => {
            // A failure here cannot be reported. Use one write, because other processes may share standard error.
            let _ = io::stderr().write_all(format!("blixard: {failure}\n").as_bytes());
            // Keep our failures distinct from the exit status of the job or command.
            match verb {
                ClientCommand::Run(run) if run.follows() => ExitCode::from(jobs::EXIT_NEVER_RAN),
                ClientCommand::Exec(_) => ExitCode::from(jobs::EXIT_NEVER_RAN),
                _ => ExitCode::FAILURE,
            }
        }
    }
}

async fn connect_and_run(at: &ConnectArgs, verb: &ClientCommand) -> Result<ExitCode, Failure> {
    let client = Client::connect_with(&at.at, &at.options()).await.map_err(|error| Failure::Connect { error })?;
    let before = read_error_log(&client).await;
    let failure = match dispatch(&client, verb).await {
        Err(Failure::At { path, error }) => Failure::At { path, error: explain(&client, error, before).await },
        other => return other,
    };
    Err(failure)
}

async fn dispatch(client: &Client, verb: &ClientCommand) -> Result<ExitCode, Failure> {
    let done = match verb {
        ClientCommand::Vm(verb) => return vms::run(client, verb).await,
        ClientCommand::Run(run) => return jobs::run(client, run).await,
        ClientCommand::Image(command) => image::run(client, command).await,
        ClientCommand::Exec(args) => return guest_access::exec(client, args).await,
        ClientCommand::Cp(args) => return guest_access::copy(client, args).await,
        ClientCommand::Console(args) => return guest_access::console(client, args).await,
        ClientCommand::Jobs => jobs::list(client).await,
        ClientCommand::Logs(logs) => return jobs::logs(client, logs).await,
        ClientCommand::Cancel { jobs } => return jobs::cancel(client, jobs).await,
        ClientCommand::New { kind, attrs, wait } => new(client, kind, attrs, *wait).await,
        ClientCommand::Ls { long, path } => ls(client, path, *long).await,
        ClientCommand::Cat { sync, paths } => {
            if *sync {
                client.read_all("sync").await.map_err(at("sync"))?;
            }
            cat(client, paths).await
        }
        ClientCommand::Write { path, text, append, wait } => write(client, path, text.as_deref(), *append, *wait).await,
        ClientCommand::Rm { path } => client.remove(path).await.map_err(at(path)),
        ClientCommand::Status => status(client).await,
    };
    done.map(|()| ExitCode::SUCCESS)
}

fn at(path: &str) -> impl Fn(ClientError) -> Failure {
    move |error| Failure::At { path: path.to_owned(), error }
}

/// Reads `/err`, which has the user's own error messages, newest last. 9P2000.L itself carries only an errno.
async fn read_error_log(client: &Client) -> Vec<u8> {
    // A server without this file reports errnos only.
    client.read_all("err").await.unwrap_or_default()
}

/// Adds the message to the error if `/err` has gained one since `before`.
async fn explain(client: &Client, error: ClientError, before: Vec<u8>) -> ClientError {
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

async fn new(client: &Client, kind: &str, words: &[String], wait: Option<WaitTimeout>) -> Result<(), Failure> {
    let path = format!("{kind}/new");
    let mut line = words.iter().map(|word| quote_attribute(word)).collect::<Vec<_>>().join(" ");
    if kind == "jobs" && wait.is_some() && !words.iter().any(|word| word.starts_with("in=")) {
        // Otherwise the job would wait for input, and no other client knows its number yet.
        line.push_str(" in=none");
    }
    line.push('\n');
    let file = client.open(&path, open::READ_WRITE).await.map_err(at(&path))?;
    let numbers = file.write_and_read(line.as_bytes()).await.map_err(at(&path))?;
    print(&numbers)?;
    let Some(wait) = wait else { return Ok(()) };
    for number in String::from_utf8_lossy(&numbers).split_whitespace() {
        let path = format!("{kind}/{number}/wait");
        let file = client.open(&path, open::READ_ONLY).await.map_err(at(&path))?;
        wait_until_settled(&file, &path, wait, &["cancelled", "deleted"]).await?;
    }
    Ok(())
}

/// Quotes `attr=value` in the tree's syntax. The shell has already removed its own quotes.
fn quote_attribute(word: &str) -> String {
    match word.split_once('=') {
        Some((attr, value)) => format!("{attr}={}", attrs::quote(value)),
        None => attrs::quote(word).into_owned(),
    }
}

/// Reads a `wait` file and prints the state. `fails` lists further states that count as a failure unless the user asked
/// for them.
async fn wait_until_settled(
    file: &ClientFile,
    path: &str,
    WaitTimeout(limit): WaitTimeout,
    fails: &[&str],
) -> Result<(), Failure> {
    let label = format!("waiting for {path}");
    let reading = progress::with_spinner(&label, file.read(0));
    let line = match limit {
        None => reading.await,
        Some(limit) => tokio::time::timeout(limit, reading).await.map_err(|_| Failure::WaitTimedOut {
            path: path.to_owned(),
            limit: duration::print(limit.as_millis().try_into().unwrap_or(u64::MAX)),
        })?,
    };
    let line = line.map_err(at(path))?;
    print(&line)?;
    // The state of a VM or a job.
    let line = String::from_utf8_lossy(&line);
    let state = line.trim();
    if ["failed", "dead", "timed-out"].contains(&state) || fails.contains(&state) {
        return Err(Failure::SettledAsFailed { path: path.to_owned(), state: state.to_owned() });
    }
    Ok(())
}

async fn write(
    client: &Client,
    path: &str,
    text: Option<&str>,
    append: bool,
    wait: Option<WaitTimeout>,
) -> Result<(), Failure> {
    let data = match text {
        None | Some("-") => read_stdin()?,
        Some(text) if text.ends_with('\n') => text.as_bytes().to_vec(),
        Some(text) => format!("{text}\n").into_bytes(),
    };
    if path.ends_with("/userdata") && !append {
        // The server validates all of it at close, which cannot fail.
        userdata::normalize(&data).map_err(|error| Failure::Vm(format!("{path}: {error}")))?;
    }
    let flags = open::WRITE_ONLY | if append { open::APPEND } else { open::TRUNCATE };
    let file = client.open(path, flags).await.map_err(at(path))?;
    if data.len() > file.write_max() {
        return Err(Failure::TooLong(file.write_max()));
    }
    let dir = path.trim_end_matches('/').rsplit_once('/').map_or("", |(dir, _)| dir);
    let wait_path = format!("{dir}/wait");
    // Open it before the write, which may rename or delete the object. If there is no `wait` file, nothing is written.
    let waits = match wait {
        Some(wait) => Some((wait, client.open(&wait_path, open::READ_ONLY).await.map_err(at(&wait_path))?)),
        None => None,
    };
    file.write(0, &data).await.map_err(at(path))?;
    // Closing a job's `in` file ends its input.
    drop(file);
    match waits {
        Some((wait, file)) => wait_until_settled(&file, &wait_path, wait, &[]).await,
        None => Ok(()),
    }
}

/// Reads standard input, up to one byte more than the largest 9P message. Longer input is refused anyway.
fn read_stdin() -> Result<Vec<u8>, Failure> {
    let mut text = Vec::new();
    io::stdin().lock().take(u64::from(MSIZE_MAX) + 1).read_to_end(&mut text).map_err(Failure::Input)?;
    Ok(text)
}

async fn cat(client: &Client, paths: &[String]) -> Result<(), Failure> {
    for path in paths {
        let file = client.open(path, open::READ_ONLY).await.map_err(at(path))?;
        tokio::select! {
            copied = print_file(&file, path) => copied?,
            () = stdout_closed() => return Err(Failure::PipeClosed),
        }
    }
    Ok(())
}

async fn print_file(file: &ClientFile, path: &str) -> Result<(), Failure> {
    let mut offset = 0;
    loop {
        let part = file.read(offset).await.map_err(at(path))?;
        if part.is_empty() {
            return Ok(());
        }
        print(&part)?;
        offset += part.len() as u64;
    }
}

/// Returns when the reader of standard output has exited, so that `cat events | grep -m 1 x` ends with grep and not at
/// the next event.
async fn stdout_closed() {
    // An output that cannot be polled, such as a regular file, never closes.
    let watched = io::stdout().as_fd().try_clone_to_owned().and_then(pipe::Sender::from_owned_fd_unchecked);
    let Ok(output) = watched else { return pending().await };
    let Ok(_gone) = output.ready(Interest::ERROR).await else { return pending().await };
}

fn print(bytes: &[u8]) -> Result<(), Failure> {
    progress::record_output(bytes);
    let mut output = io::stdout().lock();
    output.write_all(bytes).and_then(|()| output.flush()).map_err(|error| match error.kind() {
        io::ErrorKind::BrokenPipe => Failure::PipeClosed,
        _ => Failure::Output(error),
    })
}

async fn status(client: &Client) -> Result<(), Failure> {
    let status = client.read_all("status").await.map_err(at("status"))?;
    let list = client.read_all("vms/list").await.map_err(at("vms/list"))?;
    print(&status)?;
    print(b"\n")?;
    print(&list)
}

async fn ls(client: &Client, path: &str, long: bool) -> Result<(), Failure> {
    let attributes = client.stat(path, Follow::Last).await.map_err(at(path))?;
    let (dir, names) = if is_directory(&attributes) {
        let entries = client.list(path).await.map_err(at(path))?;
        (path.trim_end_matches('/'), entries.into_iter().map(|entry| (entry.name, entry.qid.kind)).collect())
    } else {
        ("", vec![(path.to_owned(), Qid::FILE)])
    };
    let line = |(name, kind): (String, u8)| async move {
        if !long {
            return Ok(Some(format!("{name}\n")));
        }
        let path = if dir.is_empty() { name.clone() } else { format!("{dir}/{name}") };
        match long_line(client, &path, &name, kind).await {
            // The entry was removed after the directory was read.
            Err(Failure::At { error: ClientError::Refused { errno }, .. }) if errno == NOT_FOUND => Ok(None),
            other => other.map(Some),
        }
    };
    let lines: Vec<Option<String>> = stream::iter(names).map(line).buffered(CONCURRENT_STATS).try_collect().await?;
    print(lines.into_iter().flatten().collect::<String>().as_bytes())
}

/// ENOENT.
const NOT_FOUND: i32 = 2;

async fn long_line(client: &Client, path: &str, name: &str, kind: u8) -> Result<String, Failure> {
    let attributes = client.stat(path, Follow::NotLast).await.map_err(at(path))?;
    let Attributes { nlink, uid, gid, size, mtime_sec, mtime_nsec, .. } = attributes;
    let changed = time::rfc3339(mtime_sec.saturating_mul(1000).saturating_add(mtime_nsec / 1_000_000));
    let target = if kind == Qid::LINK {
        format!(" -> {}", client.readlink(path).await.map_err(at(path))?)
    } else {
        String::new()
    };
    let mode = format_mode(attributes.mode);
    Ok(format!("{mode} {nlink:>3} {uid:>5} {gid:>5} {size:>8} {changed} {name}{target}\n"))
}

/// Formats a mode as `ls -l` does.
fn format_mode(bits: u32) -> String {
    let kind = match bits & mode::TYPE {
        mode::DIRECTORY => 'd',
        mode::LINK => 'l',
        _ => '-',
    };
    let permissions =
        "rwxrwxrwx".chars().zip((0..9).rev()).map(|(letter, i)| if bits & (1 << i) == 0 { '-' } else { letter });
    std::iter::once(kind).chain(permissions).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arguments_are_quoted_as_attributes() {
        let line = |words: &[&str]| words.iter().map(|w| quote_attribute(w)).collect::<Vec<_>>().join(" ");
        assert_eq!(line(&["name=web", "cpus=2"]), "name=web cpus=2");
        assert_eq!(line(&["cmd=it's a=b # no"]), "cmd='it''s a=b # no'");
        assert_eq!(line(&["text=two\nlines", "x="]), "text='two\\nlines' x=''");
        assert_eq!(line(&["!token=a b"]), "!token='a b'");
    }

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

    #[test]
    fn modes_as_ls_prints_them() {
        assert_eq!(format_mode(0o040_755), "drwxr-xr-x");
        assert_eq!(format_mode(0o100_620), "-rw--w----");
        assert_eq!(format_mode(0o120_777), "lrwxrwxrwx");
    }

    #[test]
    fn wait_timeouts_are_parsed() {
        assert_eq!("".parse(), Ok(WaitTimeout(None)));
        assert_eq!("30s".parse(), Ok(WaitTimeout(Some(Duration::from_secs(30)))));
        assert!("soon".parse::<WaitTimeout>().is_err());
    }
}
