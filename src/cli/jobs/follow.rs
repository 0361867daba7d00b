//! Following a job: prints the output of each attempt, and turns the result into an exit status.

use super::received::Received;
use super::{CHUNKS_PRINTED, EXIT_NEVER_RAN, array_members, has_ended, is_final, read_job, read_state};
use crate::job_link::{Link, is_disconnect};
use crate::vms::logs::last_lines;
use blixard_client::view::{Job, JobState, Node, NodeState};
use blixard_client::{Cluster, Error};
use blixard_command::failure::{Failure, at};
use blixard_command::output::{print, stdout_closed};
use blixard_command::progress::{Spinner, record_output, with_spinner};
use blixard_fs_tree::StreamRequest;
use blixard_ninep::client::{ClientError, ClientFile, Follow};
use blixard_ninep::linux::open;
use blixard_text::{Code, one_line};
use futures::future::try_join;
use std::io::{self, Write};
use std::sync::atomic::Ordering;

/// The delay before retrying an unreachable node.
const RETRY_DELAY: std::time::Duration = std::time::Duration::from_secs(1);
/// How long a followed job may wait before the reason is printed. A job that starts at once gets no message.
const EXPLAIN_DELAY: std::time::Duration = std::time::Duration::from_secs(2);
/// The exit status of timeout(1) on a timeout.
const EXIT_TIMED_OUT: u8 = 124;
/// The exit status that a shell reports for SIGINT.
pub(super) const EXIT_CANCELLED: u8 = 128 + 2;

/// Follows a job, or each member of an array in turn. Returns the first non-zero exit status.
pub(super) async fn follow_all(link: &Link, job: &str) -> Result<u8, Failure> {
    let (mut code, members) = (0, link.resuming(async |client| array_members(client, job).await).await?);
    for member in &members {
        let ended = match follow(link, member, Start::First).await {
            // The member's keep= expired before we reached it. Use the array's state in place of its own.
            Err(failure) if failure.is_refused_with(Code::NotFound) && members.len() > 1 => {
                let _ignored = writeln!(io::stderr(), "blixard: job {member}: its output has expired");
                let state = link.resuming(async |client| read_state(client, job).await).await?;
                if is_final(&state) && state != JobState::Succeeded { 1 } else { 0 }
            }
            Ok(Outcome { status: 0, is_complete: false }) => EXIT_NEVER_RAN,
            ended => ended?.status,
        };
        code = if code == 0 { ended } else { code };
    }
    Ok(code)
}

/// How a followed job ended.
pub(super) struct Outcome {
    /// The exit status for the job's result.
    status: u8,
    /// False if part of the last attempt's output is missing.
    pub(super) is_complete: bool,
}

/// The attempt with which the output begins.
#[derive(Clone, Copy)]
pub(super) enum Start {
    First,
    Latest { tail: Option<usize> },
}

/// The attempt that is being printed, or was printed last. It outlasts a connection.
#[derive(Default)]
struct Printed {
    attempt: u64,
    /// True until the end of its output has been printed.
    is_unfinished: bool,
    /// `--tail`, until it has been applied.
    tail: Option<usize>,
    out: Received,
    err: Received,
}

impl Printed {
    /// Counts all but the last lines of the output so far as printed.
    async fn skip_to_tail(&mut self, client: &Cluster, directory: &str) -> Result<(), Failure> {
        let Some(lines) = self.tail else { return Ok(()) };
        for (name, shown) in [("out", &mut self.out), ("err", &mut self.err)] {
            // An earlier call may have lost its connection.
            *shown = Received::default();
            let path = format!("{directory}/{name}");
            let file = client.ninep().open(&path, open::READ_ONLY | open::NONBLOCK).await.map_err(at(&path))?;
            let mut kept = Vec::new();
            loop {
                let part = file.read(shown.bytes() + kept.len() as u64).await.map_err(at(&path))?;
                if part.is_empty() {
                    break;
                }
                kept.extend(part);
                let skipped = kept.len() - last_lines(&kept, lines).len();
                shown.record(kept.drain(..skipped).as_slice());
            }
        }
        self.tail = None;
        Ok(())
    }

    /// Prints a message on a line of its own, between the job's output.
    fn announce(&self, job: &str, message: &str) {
        let newline = if self.err.ends_mid_line() { "\n" } else { "" };
        let line = format!("{newline}blixard: job {job}: {message}\n");
        record_output(line.as_bytes());
        let _ignored = io::stderr().write_all(line.as_bytes());
    }

    /// Compares the output with the sizes in the job's `result`. Warns and returns false if part of it is missing.
    fn check_complete(&self, job: &str, result: &Job) -> bool {
        let mut is_complete = true;
        let Some(exit) = &result.exit else { return true };
        for (written, name, received) in [(exit.out, "output", &self.out), (exit.err, "error", &self.err)] {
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

/// Prints each attempt's output until the job ends.
pub(super) async fn follow(link: &Link, job: &str, start: Start) -> Result<Outcome, Failure> {
    let mut printed = Printed::default();
    link.resuming(async |client| follow_events(client, job, start, &mut printed).await).await
}

async fn follow_events(client: &Cluster, job: &str, start: Start, printed: &mut Printed) -> Result<Outcome, Failure> {
    let path = format!("jobs/{job}/events");
    let mut events = client.ninep().open(&path, open::READ_ONLY).await.map_err(at(&path))?;
    let (mut lines, mut offset) = (String::new(), 0);
    // The `running` event may be too old to be replayed.
    print_new_attempts(client, job, start, printed).await?;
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
                "running" => print_new_attempts(client, job, start, printed).await?,
                // The job may have been retried since this event.
                "succeeded" | "failed" | "cancelled" | "timed" | "dead" if !has_ended(client, job).await? => {}
                "succeeded" | "failed" | "cancelled" | "timed" | "dead" | "removed" => {
                    return finish(client, job, start, printed).await;
                }
                _ => {}
            }
        }
        if part.is_empty() {
            if has_ended(client, job).await? {
                return finish(client, job, start, printed).await;
            }
            // We fell too far behind and the event stream was closed. Reopen it.
            events = client.ninep().open(&path, open::READ_ONLY).await.map_err(at(&path))?;
            (lines, offset) = (String::new(), 0);
        }
    }
}

/// Awaits a read of the job's events. If none comes soon, prints why the job waits, unless that is `last_reason`.
async fn await_events<T>(
    client: &Cluster,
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
    let why = client.ninep().read_all(&format!("jobs/{job}/why")).await.unwrap_or_default();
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
    let mut reasons = blixard_text::why::reasons(why);
    let line = |reason: &str| format!("blixard: job {job} has not started: {reason}\n");
    let text: String = reasons.by_ref().take(LINES_MAX).map(line).collect();
    match reasons.count() {
        0 => text,
        more => text + &line(&format!("see 'blixard cat jobs/{job}/why' for {more} more")),
    }
}

/// Prints what has not been printed yet of the attempts that have started.
async fn print_new_attempts(client: &Cluster, job: &str, start: Start, printed: &mut Printed) -> Result<(), Failure> {
    if printed.is_unfinished {
        print_attempt(client, job, printed).await?;
    }
    let status = read_job(client, job).await?;
    let latest = match status.state {
        JobState::Assigned => return Ok(()),
        // The last attempt was lost, and `out` would return the next one's output.
        JobState::Pending | JobState::Ready if status.exit.is_none() => return Ok(()),
        _ => status.attempt,
    };
    while printed.attempt < latest {
        let (attempt, tail) = match start {
            Start::Latest { tail } if printed.attempt == 0 => (latest, tail),
            _ => (printed.attempt + 1, None),
        };
        if attempt > 1 {
            printed.announce(job, &format!("attempt {attempt}"));
        }
        *printed = Printed { attempt, tail, is_unfinished: true, ..Printed::default() };
        print_attempt(client, job, printed).await?;
    }
    Ok(())
}

/// Prints the last attempt's output if it ended before we saw it running, and reports how the job ended.
async fn finish(client: &Cluster, job: &str, start: Start, printed: &mut Printed) -> Result<Outcome, Failure> {
    let result = read_job(client, job).await?;
    print_new_attempts(client, job, start, printed).await?;
    for warning in crate::job_warnings::of_end(&result) {
        printed.announce(job, &format!("warning: {}", one_line(&warning)));
    }
    let is_complete = printed.check_complete(job, &result);
    if result.state != JobState::Succeeded {
        let error = result.error.as_deref().map(|error| format!(": {}", one_line(error))).unwrap_or_default();
        let _ignored = writeln!(io::stderr(), "blixard: job {job}: {}{error}", result.state);
    }
    let exit = result.exit.unwrap_or_default();
    let status = match (result.state, exit.code(), exit.signal()) {
        (JobState::Succeeded, ..) => 0,
        (JobState::Cancelled, ..) => EXIT_CANCELLED,
        (JobState::TimedOut, ..) => EXIT_TIMED_OUT,
        (_, Some(code), _) => u8::try_from(code).unwrap_or_default().max(1),
        (_, _, Some(signal)) => u8::try_from(signal).unwrap_or_default().saturating_add(128),
        _ => EXIT_NEVER_RAN,
    };
    Ok(Outcome { status, is_complete })
}

/// Prints the rest of an attempt's output. Retries while its node is unreachable, since the job may still be running
/// there. Stops if the attempt was lost with its node.
async fn print_attempt(client: &Cluster, job: &str, printed: &mut Printed) -> Result<(), Failure> {
    let mut is_available = true;
    loop {
        let failure = match copy_attempt(client, job, printed).await {
            Ok(()) => break,
            Err(failure) => failure,
        };
        if failure.is_refused_with(Code::NotFound) && read_job(client, job).await?.attempt > printed.attempt {
            printed.announce(job, &format!("the output of attempt {} was not kept", printed.attempt));
            break;
        }
        if !is_node_away(&failure) {
            return Err(failure);
        }
        // One more try follows the check, because the node may have returned and moved on to the next attempt.
        if !is_available {
            printed.announce(job, "its node is lost, along with its latest output");
            break;
        }
        tokio::time::sleep(RETRY_DELAY).await;
        is_available = is_output_available(client, job, printed.attempt).await?;
    }
    printed.is_unfinished = false;
    Ok(())
}

/// True if the node that has the output is unreachable, or is shutting down.
fn is_node_away(failure: &Failure) -> bool {
    failure.is_refused_with(Code::HostDown) || failure.is_refused_with(Code::Again)
}

/// The directory that has the attempt's `out` and `err`.
async fn attempt_directory(client: &Cluster, job: &str, attempt: u64) -> Result<String, Failure> {
    let directory = format!("jobs/{job}/attempts/{attempt}");
    let Err(error) = client.ninep().stat(&directory, Follow::Last).await else { return Ok(directory) };
    if error.is_refused_with(Code::NotFound) {
        // A guest's tree has no `attempts`, but only the job's own files. After a lost attempt, those belong to the
        // next one.
        let status = read_job(client, job).await?;
        if status.attempt == attempt {
            let is_lost = matches!(status.state, JobState::Pending | JobState::Ready) && status.exit.is_none();
            if is_lost {
                return Err(at(&directory)(ClientError::Refused { errno: Code::HostDown.errno() }));
            }
            return Ok(format!("jobs/{job}"));
        }
    }
    Err(at(&directory)(error))
}

/// Copies the attempt's stdout and stderr to ours until both end.
async fn copy_attempt(client: &Cluster, job: &str, printed: &mut Printed) -> Result<(), Failure> {
    let directory = attempt_directory(client, job, printed.attempt).await?;
    printed.skip_to_tail(client, &directory).await?;
    let line = Spinner::new(&format!("job {job}: no output yet"));
    if printed.out.bytes() + printed.err.bytes() > 0 {
        line.clear();
    }
    let copy = async |name: &str, shown: &Received| {
        let path = format!("{directory}/{name}");
        let file = client.ninep().open(&path, open::READ_ONLY).await.map_err(at(&path))?;
        let copied = copy_to(&file, &path, name == "err", shown, Some(&line)).await;
        match &copied {
            // The other stream fails too, but must first finish printing what it has counted.
            Err(Failure::At { error, .. }) if is_disconnect(error) || error.is_refused_with(Code::HostDown) => {
                Ok(copied)
            }
            _ => copied.map(Ok),
        }
    };
    let (out, err) = tokio::select! {
        copied = try_join(copy("out", &printed.out), copy("err", &printed.err)) => copied?,
        () = stdout_closed() => return Err(Failure::PipeClosed),
    };
    out.and(err)
}

/// True if the attempt's output may still be readable from its currently unreachable node. False if the attempt was
/// lost with the node.
async fn is_output_available(client: &Cluster, job: &str, attempt: u64) -> Result<bool, Failure> {
    let status = read_job(client, job).await?;
    if status.attempt != attempt {
        return Ok(false);
    }
    if matches!(status.state, JobState::Assigned | JobState::Running) {
        return Ok(true);
    }
    let node = status.node.unwrap_or_default();
    // Do not wait for the output if the job continues elsewhere or its node was removed.
    let has_ended = is_final(&status.state) && status.exit.is_some();
    if !has_ended || node.is_empty() {
        return Ok(false);
    }
    match client.view::<Node>(&format!("nodes/{node}")).await {
        Ok(status) if status.state != NodeState::Lost => Ok(true),
        Ok(_) | Err(Error::Refused { .. }) => Err(Failure::OutputUnreachable { job: job.to_owned(), node }),
        Err(error) => Err(error.into()),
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

/// Returns false if the attempt has ended and part of its output is missing.
pub(super) async fn print_once(client: &Cluster, job: &str, tail: Option<usize>) -> Result<bool, Failure> {
    // Read first: an attempt that ends later has more output. If this fails, so does the open below.
    let result = read_job(client, job).await.unwrap_or_default();
    let mut printed = Printed { tail, ..Printed::default() };
    printed.skip_to_tail(client, &format!("jobs/{job}")).await?;
    for (name, shown) in [("out", &printed.out), ("err", &printed.err)] {
        let path = format!("jobs/{job}/{name}");
        let file = client.ninep().open(&path, open::READ_ONLY | open::NONBLOCK).await.map_err(at(&path))?;
        copy_to(&file, &path, name == "err", shown, None).await?;
    }
    Ok(printed.check_complete(job, &result))
}

/// Prints an array's own `out` and `err` if they have all that its members wrote. Otherwise prints nothing and returns
/// false: a member is unfinished, cut, expired or unreachable.
pub(super) async fn print_array(client: &Cluster, array: u64, members: &[String]) -> Result<bool, Failure> {
    let (mut out_bytes, mut err_bytes) = (0, 0);
    for member in members {
        let Ok(member) = read_job(client, member).await else { return Ok(false) };
        let limit = member.spec.attributes().get("output").and_then(serde_json::Value::as_u64).unwrap_or(0);
        let Some(exit) = member.exit else { return Ok(false) };
        if !is_final(&member.state) || exit.out.max(exit.err) > limit {
            return Ok(false);
        }
        out_bytes += exit.out;
        err_bytes += exit.err;
    }
    let mut files = Vec::new();
    for (name, written) in [("out", out_bytes), ("err", err_bytes)] {
        let path = format!("jobs/{array}/{name}");
        let file = client.ninep().open(&path, open::READ_ONLY).await.map_err(at(&path))?;
        if file.read(StreamRequest::Size.encode()).await.ok() != Some(StreamRequest::size_reply(written)) {
            return Ok(false);
        }
        files.push((file, path, name == "err"));
    }
    for (file, path, to_stderr) in files {
        copy_to(&file, &path, to_stderr, &Received::default(), None).await?;
    }
    Ok(true)
}
