//! The job commands: `blixard run`, `jobs`, `logs` and `cancel`.

use super::failure::{Failure, at, explain, read_error_log};
use super::files::{cat, quote_attribute};
use super::output::{print, stdout_closed};
use super::progress::{Spinner, record_output, with_spinner};
use super::received::Received;
use super::{env_file, run_words, unknown_node};
use crate::ninep::client::{Client, ClientError, ClientFile};
use crate::ninep::linux::open;
use crate::text::Code;
use crate::util::signals::ShutdownSignals;
use clap::Args;
use futures::future::{BoxFuture, try_join};
use futures::{FutureExt, TryFutureExt};
use std::collections::BTreeMap;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::net::unix::pipe;

/// The delay before retrying an unreachable node.
const RETRY_DELAY: std::time::Duration = std::time::Duration::from_secs(1);
/// How long the reader of our output may stall after the job was cancelled.
const OUTPUT_STALL_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(5);
/// How long a followed job may wait before the reason is printed. A job that starts at once gets no message.
const EXPLAIN_DELAY: std::time::Duration = std::time::Duration::from_secs(2);
/// The exit status of timeout(1) on a timeout.
const EXIT_TIMED_OUT: u8 = 124;
/// The exit status of env(1) and similar tools when they fail themselves. Also used when the job's outcome is unknown.
pub(super) const EXIT_NEVER_RAN: u8 = 125;
/// The exit status that a shell reports for SIGINT.
const EXIT_CANCELLED: u8 = 128 + 2;
/// The size of one read of the job's input.
const INPUT_BYTES: usize = 64 << 10;

/// The arguments of `blixard run`.
#[derive(Debug, Clone, Args)]
pub struct Run {
    /// The shell command line to run. Attributes may precede it, unless it contains '='
    cmd: String,
    /// The job's attributes; `blixard cat jobs/new` lists them
    #[arg(value_name = "ATTR=VALUE")]
    attrs: Vec<String>,
    /// Stream the job's output and exit with its status: its exit code, 128 plus its signal, or 124 on a timeout.
    /// Interrupting or terminating this command cancels the job
    #[arg(short, long)]
    follow: bool,
    /// Send standard input to the job
    #[arg(short = 'i', long, conflicts_with = "files")]
    stdin: bool,
    /// Copy this directory's contents into the job's working directory; at most 1 MiB as a tar archive
    #[arg(long, value_name = "DIR")]
    files: Option<PathBuf>,
    /// Set environment variables from a file of NAME=VALUE lines; a quoted value may span lines; may be repeated
    #[arg(long, value_name = "FILE")]
    env_file: Vec<PathBuf>,
}

impl Run {
    /// True if the command exits with the job's status.
    pub(super) fn follows(&self) -> bool {
        self.follow
    }
}

/// The arguments of `blixard logs`.
#[derive(Debug, Clone, Args)]
pub struct Logs {
    /// Follow the output until the job ends
    #[arg(short, long)]
    follow: bool,
    /// The job's number
    job: u64,
}

/// Submits a job, and follows it if requested.
pub(super) async fn run(client: &Client, run: &Run) -> Result<ExitCode, Failure> {
    let (cmd, attrs) = run_words::split(&run.cmd, &run.attrs)?;
    let has = |attribute: &str| attrs.iter().any(|word| word.starts_with(attribute));
    if run.follow && has("every=") {
        return Err(Failure::InvalidArguments(
            "every= creates many jobs, but --follow follows one; use only one of them",
        ));
    }
    if run.stdin && has("in=") && !has("in=open") {
        return Err(Failure::InvalidArguments("--stdin and in= both set the job's input; use only one of them"));
    }
    let mut words = vec![quote_attribute(&format!("cmd={cmd}"))];
    words.extend(attrs.iter().map(|word| quote_attribute(word)));
    for path in &run.env_file {
        words.extend(env_file::read(path)?.iter().map(|word| quote_attribute(word)));
    }
    if !has("in=") {
        let input_mode = if run.files.is_some() { "in=files" } else { "in=none" };
        words.push(if run.stdin { "in=open" } else { input_mode }.to_owned());
    }
    let line = words.join(" ") + "\n";
    let source = match &run.files {
        Some(dir) => {
            let failed = |error| Failure::LocalFile { path: dir.clone(), error };
            Some(archive(dir).map_err(failed)?)
        }
        None if run.stdin => Some((Box::new(tokio::io::stdin()) as _, async { Ok(()) }.boxed())),
        None => None,
    };
    let mut signals = ShutdownSignals::listen().map_err(Failure::Runtime)?;
    let file = client.open("jobs/new", open::READ_WRITE).await.map_err(at("jobs/new"))?;
    let number = file.write_and_read(line.as_bytes()).await.map_err(at("jobs/new"))?;
    let job = String::from_utf8_lossy(&number).trim().to_owned();
    let work = async {
        if !run.follow {
            print(&number)?;
        }
        unknown_node::warn(client, "jobs/new", line.as_bytes()).await;
        feed_and_follow(client, &job, source, run.follow).await
    };
    tokio::pin!(work);
    let done = tokio::select! {
        done = &mut work => done,
        () = signals.recv() => {
            // Cancel while the job's input is still open, so that it does not take partial input for complete.
            cancel_one(client, &job).await?;
            let ended = async { if run.follow { work.await } else { Ok(EXIT_CANCELLED) } };
            tokio::select! {
                ended = ended => ended,
                // A second signal skips the job's grace period.
                () = signals.recv() => Ok(EXIT_CANCELLED),
                () = output_stalled(client, &job) => Ok(EXIT_CANCELLED),
            }
        }
    };
    match done {
        Err(failure @ (Failure::PipeClosed | Failure::Output(_))) if run.follow => {
            cancel_one(client, &job).await?;
            Err(failure)
        }
        // The job is still running, so there is no exit status to report.
        Err(Failure::At { error: error @ (ClientError::Closed(_) | ClientError::Lost(_)), .. }) if run.follow => {
            Err(Failure::ConnectionLost { job: job.clone(), error })
        }
        done => done.map(ExitCode::from),
    }
}

/// The number of output chunks printed so far.
static CHUNKS_PRINTED: AtomicU64 = AtomicU64::new(0);

/// Returns when the cancelled job has ended and our output is no longer being read.
async fn output_stalled(client: &Client, job: &str) {
    // If this read fails, no more output will arrive either.
    let _ended = client.read_first(&format!("jobs/{job}/wait")).await;
    let mut before = None;
    while before != Some(CHUNKS_PRINTED.load(Ordering::Relaxed)) {
        before = Some(CHUNKS_PRINTED.load(Ordering::Relaxed));
        tokio::time::sleep(OUTPUT_STALL_TIMEOUT).await;
    }
}

/// Sends the job its input, and follows it if requested.
async fn feed_and_follow(
    client: &Client,
    job: &str,
    source: Option<InputSource>,
    follows: bool,
) -> Result<u8, Failure> {
    let source = match source {
        Some(mut source) => skip_sent_input(client, job, &mut source).await?.then_some(source),
        None => None,
    };
    let fed = async {
        match source {
            Some(source) => feed_or_cancel(client, job, source).await,
            None => Ok(()),
        }
    };
    if !follows {
        return fed.await.map(|()| 0);
    }
    let ended = follow_all(client, job).map_err(|failure| match failure {
        Failure::At { error: error @ ClientError::TimedOut(_), .. } => {
            Failure::ConnectionLost { job: job.to_owned(), error }
        }
        failure => failure,
    });
    tokio::pin!(ended);
    tokio::select! {
        // The job may end without reading all of its input.
        ended = &mut ended => return ended,
        fed = fed => fed?,
    }
    ended.await
}

/// A job's input, and a future to await at EOF, which fails if the input was truncated.
type InputSource = (Box<dyn AsyncRead + Send + Unpin>, BoxFuture<'static, io::Result<()>>);

/// Streams the contents of a directory as a tar archive.
fn archive(dir: &Path) -> io::Result<InputSource> {
    // Fail early, before the job is submitted.
    std::fs::read_dir(dir)?;
    let (sender, receiver) = pipe::pipe()?;
    let (mut tar, dir) = (tar::Builder::new(std::fs::File::from(sender.into_blocking_fd()?)), dir.to_owned());
    tar.follow_symlinks(false);
    let archiver = tokio::task::spawn_blocking(move || tar.append_dir_all(".", dir).and_then(|()| tar.finish()));
    Ok((Box::new(receiver), async move { archiver.await.map_err(io::Error::other)? }.boxed()))
}

/// True if the job's input has been closed as complete.
async fn is_input_complete(client: &Client, job: &str) -> Result<bool, Failure> {
    let status = read_key_values(client, &format!("jobs/{job}/status")).await?;
    Ok(status.get("input").is_some_and(|input| !input.ends_with(" so far")))
}

/// Skips the input that the job already has, and fails if it differs. With `id=` the job may be from an earlier
/// submission. Returns false if its input is already complete.
async fn skip_sent_input(client: &Client, job: &str, (input, _): &mut InputSource) -> Result<bool, Failure> {
    let path = format!("jobs/{job}/in");
    let has = client.read_all(&path).await.map_err(at(&path))?;
    let is_open = !is_input_complete(client, job).await?;
    // If the input is closed, read one more byte to detect longer input.
    let count = has.len() as u64 + u64::from(!is_open);
    let mut prefix = Vec::new();
    input.take(count).read_to_end(&mut prefix).await.map_err(Failure::Input)?;
    if prefix == has { Ok(is_open) } else { Err(Failure::InputMismatch { job: job.to_owned() }) }
}

/// Sends the input until it ends or the job ends. On a failure, cancels the job, so that it does not take partial input
/// for complete.
async fn feed_or_cancel(client: &Client, job: &str, source: InputSource) -> Result<(), Failure> {
    let path = format!("jobs/{job}/in");
    // Closing the file ends the input, so it stays open until after any cancellation.
    let file = client.open(&path, open::WRITE_ONLY).await.map_err(at(&path))?;
    match feed(&file, &path, source).await {
        Err(Failure::At { error: ClientError::Refused { errno }, .. }) if errno == Code::Busy.errno() => {
            // Either the job has ended without the rest, or another client has closed its input.
            if is_input_complete(client, job).await? {
                Err(Failure::InputMismatch { job: job.to_owned() })
            } else {
                Ok(())
            }
        }
        Err(failure) => {
            cancel_one(client, job).await?;
            Err(failure)
        }
        fed => fed,
    }
}

async fn feed(file: &ClientFile, path: &str, (mut input, whole): InputSource) -> Result<(), Failure> {
    let mut buffer = vec![0; INPUT_BYTES.min(file.write_max())];
    loop {
        let count = input.read(&mut buffer).await.map_err(Failure::Input)?;
        match buffer.get(..count) {
            None | Some([]) => return whole.await.map_err(Failure::Input),
            Some(bytes) => file.write(0, bytes).await.map_err(at(path))?,
        }
    }
}

/// Follows a job, or each member of an array in turn. Returns the first non-zero exit status.
async fn follow_all(client: &Client, job: &str) -> Result<u8, Failure> {
    let (mut code, members) = (0, array_members(client, job).await?);
    for member in &members {
        let ended = match follow(client, member).await {
            // The member's keep= expired before we reached it. Use the array's state in place of its own.
            Err(Failure::At { error: ClientError::Refused { errno }, .. })
                if errno == Code::NotFound.errno() && members.len() > 1 =>
            {
                let _ignored = writeln!(io::stderr(), "blixard: job {member}: its output has expired");
                let state = read_state(client, job).await?;
                if is_final(&state) && state != "succeeded" { 1 } else { 0 }
            }
            Ok(Outcome { status: 0, is_complete: false }) => EXIT_NEVER_RAN,
            ended => ended?.status,
        };
        code = if code == 0 { ended } else { code };
    }
    Ok(code)
}

/// The members of an array, or the job itself if it is not an array.
async fn array_members(client: &Client, job: &str) -> Result<Vec<String>, Failure> {
    let path = format!("jobs/{job}/status");
    let status = client.read_all(&path).await.map_err(at(&path))?;
    let status = String::from_utf8_lossy(&status);
    let members = status.lines().find_map(|line| line.strip_prefix("members ")?.split_once('-'));
    let members = members.and_then(|(first, last)| Some(first.parse::<u64>().ok()?..=last.parse().ok()?));
    Ok(members.map_or_else(|| vec![job.to_owned()], |members| members.map(|member| member.to_string()).collect()))
}

/// How a followed job ended.
struct Outcome {
    /// The exit status for the job's result.
    status: u8,
    /// False if part of the last attempt's output is missing.
    is_complete: bool,
}

/// The output of the last attempt that was printed.
#[derive(Default)]
struct Printed {
    attempt: u64,
    out: Received,
    err: Received,
}

impl Printed {
    /// Compares the output with the sizes in the job's `result`. Warns and returns false if part of it is missing.
    fn check_complete(&self, job: &str, result: &BTreeMap<String, String>) -> bool {
        let mut is_complete = true;
        for (key, name, received) in [("out", "output", &self.out), ("err", "error", &self.err)] {
            let written: u64 = result.get(key).and_then(|bytes| bytes.parse().ok()).unwrap_or(0);
            let missing = received.missing(written);
            if missing > 0 {
                is_complete = false;
                let _ignored = writeln!(
                    io::stderr(),
                    "blixard: job {job}: its standard {name} is incomplete: the last {missing} of {written} bytes \
                     were not kept; output= sets the limit"
                );
            }
        }
        is_complete
    }
}

/// Watches the job's events and prints each attempt's output until the job ends. Of the attempts before this call, only
/// the last one has output.
async fn follow(client: &Client, job: &str) -> Result<Outcome, Failure> {
    let path = format!("jobs/{job}/events");
    let mut events = client.open(&path, open::READ_ONLY).await.map_err(at(&path))?;
    let (mut lines, mut offset) = (String::new(), 0);
    // The `running` event may be too old to be replayed.
    let is_running = read_state(client, job).await? == "running";
    let mut printed = Printed::default();
    if is_running {
        print_new_attempt(client, job, &mut printed).await?;
    }
    let (mut label, mut last_reason) = (format!("job {job}"), String::new());
    loop {
        // Output is not awaited here, so the spinner is never drawn between its lines.
        let part = await_events(client, job, &label, &mut last_reason, events.read(offset)).await.map_err(at(&path))?;
        offset += part.len() as u64;
        lines.push_str(&String::from_utf8_lossy(&part));
        let whole = lines.rfind('\n').map_or(0, |end| end + 1);
        for line in lines.drain(..whole).collect::<String>().lines() {
            let field = line.splitn(4, ' ').nth(3).unwrap_or_default();
            label = format!("job {job}: {field}");
            match field.split(' ').next().unwrap_or_default() {
                "running" => print_new_attempt(client, job, &mut printed).await?,
                // The job may have been retried since this event.
                "succeeded" | "failed" | "cancelled" | "timed" | "dead" if !has_ended(client, job).await? => {}
                "succeeded" | "failed" | "cancelled" | "timed" | "dead" | "removed" => {
                    return finish(client, job, printed).await;
                }
                _ => {}
            }
        }
        if part.is_empty() {
            if has_ended(client, job).await? {
                return finish(client, job, printed).await;
            }
            // We fell too far behind and the event stream was closed. Reopen it.
            events = client.open(&path, open::READ_ONLY).await.map_err(at(&path))?;
            (lines, offset) = (String::new(), 0);
        }
    }
}

/// Awaits a read of the job's events. If none comes soon, prints why the job waits, unless that is `last_reason`.
async fn await_events<T>(
    client: &Client,
    job: &str,
    label: &str,
    last_reason: &mut String,
    read: impl Future<Output = T>,
) -> T {
    tokio::pin!(read);
    if let Ok(events) = tokio::time::timeout(EXPLAIN_DELAY, with_spinner(label, &mut read)).await {
        return events;
    }
    // The reason is only a hint. A lost connection also fails the read of the events.
    let why = client.read_all(&format!("jobs/{job}/why")).await.unwrap_or_default();
    let reason = describe_wait(job, &String::from_utf8_lossy(&why));
    if reason != *last_reason {
        record_output(reason.as_bytes());
        let _ignored = io::stderr().write_all(reason.as_bytes());
        *last_reason = reason;
    }
    with_spinner(label, read).await
}

/// The message for the contents of a `why` file, which has a line per node. Empty if nothing holds the job back.
fn describe_wait(job: &str, why: &str) -> String {
    const LINES_MAX: usize = 5;
    let mut reasons = why.lines().filter(|line| !line.ends_with(" is eligible"));
    let line = |reason: &str| format!("blixard: job {job} has not started: {reason}\n");
    let text: String = reasons.by_ref().take(LINES_MAX).map(line).collect();
    match reasons.count() {
        0 => text,
        more => text + &line(&format!("see 'blixard cat jobs/{job}/why' for {more} more")),
    }
}

async fn read_state(client: &Client, job: &str) -> Result<String, Failure> {
    let path = format!("jobs/{job}/state");
    let state = client.read_all(&path).await.map_err(at(&path))?;
    Ok(String::from_utf8_lossy(&state).trim().to_owned())
}

fn is_final(state: &str) -> bool {
    !matches!(state, "pending" | "ready" | "assigned" | "running")
}

async fn has_ended(client: &Client, job: &str) -> Result<bool, Failure> {
    read_state(client, job).await.map(|state| is_final(&state))
}

/// Reads a file of `key value` lines.
async fn read_key_values(client: &Client, path: &str) -> Result<BTreeMap<String, String>, Failure> {
    let text = client.read_all(path).await.map_err(at(path))?;
    let text = String::from_utf8_lossy(&text);
    Ok(text.lines().filter_map(|line| line.split_once(' ')).map(|(key, value)| (key.into(), value.into())).collect())
}

/// Prints the current attempt's output unless it was printed already.
async fn print_new_attempt(client: &Client, job: &str, printed: &mut Printed) -> Result<(), Failure> {
    let status = read_key_values(client, &format!("jobs/{job}/status")).await?;
    let attempt = status.get("attempt").and_then(|attempt| attempt.parse().ok()).unwrap_or(0);
    // A lost attempt has no output; reading now would return the next attempt's.
    let is_queued = status.get("state").is_some_and(|state| matches!(&**state, "pending" | "ready"));
    if attempt <= printed.attempt
        || (is_queued && !read_key_values(client, &format!("jobs/{job}/result")).await?.contains_key("exit"))
    {
        return Ok(());
    }
    *printed = Printed { attempt, ..Printed::default() };
    stream_output(client, job, printed).await
}

/// Prints the last attempt's output if it ended before we saw it running, and reports how the job ended.
async fn finish(client: &Client, job: &str, mut printed: Printed) -> Result<Outcome, Failure> {
    let result = read_key_values(client, &format!("jobs/{job}/result")).await?;
    let field = |key: &str| result.get(key).map_or("", String::as_str);
    print_new_attempt(client, job, &mut printed).await?;
    let is_complete = printed.check_complete(job, &result);
    let (exit_kind, number) = field("exit").split_once(' ').unwrap_or((field("exit"), ""));
    let number = number.parse::<u8>().unwrap_or_default();
    let state = field("state");
    if state != "succeeded" {
        let error = field("error");
        let _ =
            writeln!(io::stderr(), "blixard: job {job}: {state}{}{error}", if error.is_empty() { "" } else { ": " });
    }
    let status = match (state, exit_kind) {
        ("succeeded", _) => 0,
        ("cancelled", _) => EXIT_CANCELLED,
        ("timed-out", _) => EXIT_TIMED_OUT,
        (_, "code") => number.max(1),
        (_, "signal") => number.saturating_add(128),
        _ => EXIT_NEVER_RAN,
    };
    Ok(Outcome { status, is_complete })
}

/// Copies the current attempt's stdout and stderr to ours until both end. Retries while the node is unreachable, since
/// the job may still be running there. Stops if the attempt was lost with its node.
async fn stream_output(client: &Client, job: &str, printed: &Printed) -> Result<(), Failure> {
    let line = Spinner::new(&format!("job {job}: no output yet"));
    let copy = async |name: &str, shown: &Received| {
        let path = format!("jobs/{job}/{name}");
        let file = client.open(&path, open::READ_ONLY).await.map_err(at(&path))?;
        copy_to(&file, &path, name == "err", shown, Some(&line)).await
    };
    loop {
        let copied = tokio::select! {
            copied = try_join(copy("out", &printed.out), copy("err", &printed.err)) => copied,
            () = stdout_closed() => return Err(Failure::PipeClosed),
        };
        match copied {
            Err(Failure::At { error: ClientError::Refused { errno }, .. }) if errno == Code::HostDown.errno() => {}
            copied => return copied.map(drop),
        }
        // Sleep before the check, not after it: a file opened after the attempt is lost belongs to the next attempt.
        tokio::time::sleep(RETRY_DELAY).await;
        if !is_output_available(client, job, printed.attempt).await? {
            let _ignored = writeln!(io::stderr(), "blixard: job {job}: its node is lost, along with its latest output");
            return Ok(());
        }
    }
}

/// True if the attempt's output may still be readable from its currently unreachable node. False if the attempt was
/// lost with the node.
async fn is_output_available(client: &Client, job: &str, attempt: u64) -> Result<bool, Failure> {
    let status = read_key_values(client, &format!("jobs/{job}/status")).await?;
    let field = |key: &str| status.get(key).map_or("", String::as_str);
    if field("attempt") != attempt.to_string() {
        return Ok(false);
    }
    if field("state") == "running" {
        return Ok(true);
    }
    let node = field("node").to_owned();
    // Do not wait for the output if the job continues elsewhere or its node was removed.
    let has_ended =
        is_final(field("state")) && read_key_values(client, &format!("jobs/{job}/result")).await?.contains_key("exit");
    if !has_ended || node.is_empty() {
        return Ok(false);
    }
    let path = format!("nodes/{node}/status");
    match client.read_all(&path).await {
        Ok(status) if !String::from_utf8_lossy(&status).lines().any(|line| line == "state lost") => Ok(true),
        Ok(_) | Err(ClientError::Refused { .. }) => Err(Failure::OutputUnreachable { job: job.to_owned(), node }),
        Err(error) => Err(at(&path)(error)),
    }
}

/// Prints the file, skipping the bytes that were already printed. The spinner is cleared at the first output.
async fn copy_to(
    file: &ClientFile,
    path: &str,
    to_stderr: bool,
    shown: &Received,
    line: Option<&Spinner>,
) -> Result<(), Failure> {
    let mut offset = 0;
    loop {
        let part = file.read(offset).await.map_err(at(path))?;
        if part.is_empty() {
            return Ok(());
        }
        let skip_bytes = usize::try_from(shown.bytes().saturating_sub(offset)).unwrap_or(usize::MAX);
        offset += part.len() as u64;
        let Some(new) = part.get(skip_bytes..).filter(|new| !new.is_empty()) else { continue };
        line.iter().for_each(|line| line.clear());
        // The write below completes even if this future is dropped.
        shown.record(new);
        let new = new.to_vec();
        // Print on another thread, so that a stalled reader does not block signal handling.
        let print = move || match to_stderr {
            true => {
                record_output(&new);
                io::stderr().lock().write_all(&new).map_err(Failure::Output)
            }
            false => print(&new),
        };
        tokio::task::spawn_blocking(print).await.map_err(|error| Failure::Output(io::Error::other(error)))??;
        CHUNKS_PRINTED.fetch_add(1, Ordering::Relaxed);
    }
}

/// Prints a job's output so far, or follows it. For an array, prints each member's; one member's failure does not
/// affect the others.
pub(super) async fn logs(client: &Client, logs: &Logs) -> Result<ExitCode, Failure> {
    let mut code = ExitCode::SUCCESS;
    for job in array_members(client, &logs.job.to_string()).await? {
        let before = read_error_log(client).await;
        let printed = match logs.follow {
            true => follow(client, &job).await.map(|outcome| outcome.is_complete),
            false => print_once(client, &job).await,
        };
        let is_incomplete = matches!(printed, Ok(false));
        if !report_refusal(client, printed.map(drop), before).await? || is_incomplete {
            code = ExitCode::FAILURE;
        }
    }
    Ok(code)
}

/// Returns false if the attempt has ended and part of its output is missing.
async fn print_once(client: &Client, job: &str) -> Result<bool, Failure> {
    // Read first: an attempt that ends later has more output. If this fails, so does the open below.
    let result = read_key_values(client, &format!("jobs/{job}/result")).await.unwrap_or_default();
    let printed = Printed::default();
    for (name, shown) in [("out", &printed.out), ("err", &printed.err)] {
        let path = format!("jobs/{job}/{name}");
        let file = client.open(&path, open::READ_ONLY | open::NONBLOCK).await.map_err(at(&path))?;
        copy_to(&file, &path, name == "err", shown, None).await?;
    }
    Ok(printed.check_complete(job, &result))
}

/// Reports a refusal that concerns one of several jobs, and returns false. Other failures are propagated.
async fn report_refusal(client: &Client, done: Result<(), Failure>, before: Vec<u8>) -> Result<bool, Failure> {
    let Err(Failure::At { path, error: error @ ClientError::Refused { .. } }) = done else {
        return done.map(|()| true);
    };
    let error = explain(client, error, before).await;
    let _ignored = writeln!(io::stderr(), "blixard: {path}: {error}");
    Ok(false)
}

/// Cancels each job. One job's failure does not affect the others.
pub(super) async fn cancel(client: &Client, jobs: &[u64]) -> Result<ExitCode, Failure> {
    let mut code = ExitCode::SUCCESS;
    for job in jobs {
        let before = read_error_log(client).await;
        let cancelled = cancel_one(client, &job.to_string()).await;
        if !report_refusal(client, cancelled, before).await? {
            code = ExitCode::FAILURE;
        }
    }
    Ok(code)
}

async fn cancel_one(client: &Client, job: &str) -> Result<(), Failure> {
    let path = format!("jobs/{job}/ctl");
    let ctl = client.open(&path, open::WRITE_ONLY).await.map_err(at(&path))?;
    ctl.write(0, b"cancel\n").await.map_err(at(&path))
}

pub(super) async fn list(client: &Client, as_json: bool) -> Result<(), Failure> {
    let path = if as_json { "jobs/json" } else { "jobs/list" };
    cat(client, &[path.to_owned()]).await
}
