//! Following a job: prints the output of each attempt, and turns the result into an exit status.

use super::received::Received;
use super::{CHUNKS_PRINTED, EXIT_NEVER_RAN, array_members, has_ended, is_final, read_job, read_state};
use crate::vms::logs::last_lines;
use blixard_client::view::{Job, JobState, Node, NodeState};
use blixard_client::{Cluster, Error};
use blixard_command::failure::{Failure, at};
use blixard_command::output::{print, stdout_closed};
use blixard_command::progress::{Spinner, record_output, with_spinner};
use blixard_ninep::client::{ClientError, ClientFile};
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
pub(super) async fn follow_all(client: &Cluster, job: &str) -> Result<u8, Failure> {
    let (mut code, members) = (0, array_members(client, job).await?);
    for member in &members {
        let ended = match follow(client, member, None).await {
            // The member's keep= expired before we reached it. Use the array's state in place of its own.
            Err(Failure::At { error: ClientError::Refused { errno }, .. })
                if errno == Code::NotFound.errno() && members.len() > 1 =>
            {
                let _ignored = writeln!(io::stderr(), "blixard: job {member}: its output has expired");
                let state = read_state(client, job).await?;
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

/// The output of the last attempt that was printed.
#[derive(Default)]
struct Printed {
    attempt: u64,
    /// `--tail`, until it has been applied.
    tail: Option<usize>,
    out: Received,
    err: Received,
}

impl Printed {
    /// Counts all but the last lines of the output so far as printed.
    async fn skip_to_tail(&self, client: &Cluster, job: &str, lines: Option<usize>) -> Result<(), Failure> {
        let Some(lines) = lines else { return Ok(()) };
        for (name, shown) in [("out", &self.out), ("err", &self.err)] {
            let path = format!("jobs/{job}/{name}");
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
        Ok(())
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

/// Watches the job's events and prints each attempt's output until the job ends. Of the attempts before this call, only
/// the last one has output.
pub(super) async fn follow(client: &Cluster, job: &str, tail: Option<usize>) -> Result<Outcome, Failure> {
    let path = format!("jobs/{job}/events");
    let mut events = client.ninep().open(&path, open::READ_ONLY).await.map_err(at(&path))?;
    let (mut lines, mut offset) = (String::new(), 0);
    // The `running` event may be too old to be replayed.
    let is_running = read_state(client, job).await? == JobState::Running;
    let mut printed = Printed { tail, ..Printed::default() };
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

/// Prints the current attempt's output unless it was printed already.
async fn print_new_attempt(client: &Cluster, job: &str, printed: &mut Printed) -> Result<(), Failure> {
    let status = read_job(client, job).await?;
    let attempt = status.attempt;
    // A lost attempt has no output; reading now would return the next attempt's.
    let is_queued = matches!(status.state, JobState::Pending | JobState::Ready);
    if attempt <= printed.attempt || (is_queued && status.exit.is_none()) {
        return Ok(());
    }
    let tail = printed.tail;
    *printed = Printed { attempt, ..Printed::default() };
    printed.skip_to_tail(client, job, tail).await?;
    stream_output(client, job, printed).await
}

/// Prints the last attempt's output if it ended before we saw it running, and reports how the job ended.
async fn finish(client: &Cluster, job: &str, mut printed: Printed) -> Result<Outcome, Failure> {
    let result = read_job(client, job).await?;
    print_new_attempt(client, job, &mut printed).await?;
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

/// Copies the current attempt's stdout and stderr to ours until both end. Retries while the node is unreachable, since
/// the job may still be running there. Stops if the attempt was lost with its node.
async fn stream_output(client: &Cluster, job: &str, printed: &Printed) -> Result<(), Failure> {
    let line = Spinner::new(&format!("job {job}: no output yet"));
    let copy = async |name: &str, shown: &Received| {
        let path = format!("jobs/{job}/{name}");
        let file = client.ninep().open(&path, open::READ_ONLY).await.map_err(at(&path))?;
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
async fn is_output_available(client: &Cluster, job: &str, attempt: u64) -> Result<bool, Failure> {
    let status = read_job(client, job).await?;
    if status.attempt != attempt {
        return Ok(false);
    }
    if status.state == JobState::Running {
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
    let printed = Printed::default();
    printed.skip_to_tail(client, job, tail).await?;
    for (name, shown) in [("out", &printed.out), ("err", &printed.err)] {
        let path = format!("jobs/{job}/{name}");
        let file = client.ninep().open(&path, open::READ_ONLY | open::NONBLOCK).await.map_err(at(&path))?;
        copy_to(&file, &path, name == "err", shown, None).await?;
    }
    Ok(printed.check_complete(job, &result))
}
