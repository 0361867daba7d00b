//! The job commands: `blixard run`, `jobs`, `logs`, `wait` and `cancel`.

mod files;
mod follow;
mod input;
mod input_id;
mod mistaken;
mod received;
mod results;
mod run_words;
mod simulated;
mod stale_files;
mod stdin;
mod wait;

use crate::files::write_line;
use crate::job_link::{Link, is_disconnect};
use blixard_client::Cluster;
use blixard_client::view::{Job, JobState};
use blixard_command::env_file;
use blixard_command::failure::Failure;
use blixard_command::output::{print, print_error};
use blixard_command::text::{cat, quote_attribute};
use blixard_command::write::{self, Write};
use blixard_ninep::client::ClientError;
use blixard_ninep::client::error_log::{ErrorLog, explain};
use blixard_util::signals::ShutdownSignals;
use clap::Args;
use files::Files;
use follow::{EXIT_CANCELLED, Start, follow, follow_all, print_array, print_once};
use futures::FutureExt;
use input::{InputSource, check_stdin_size, feed_or_cancel, skip_sent_input};
pub(super) use input::{input_of, write_input};
pub(super) use results::Results;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::atomic::{AtomicU64, Ordering};
use stdin::Stdin;
pub(super) use wait::wait;

/// How long the reader of our output may stall after the job was cancelled.
const OUTPUT_STALL_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(5);
/// The exit status of env(1) and similar tools when they fail themselves. Also used when the job's outcome is unknown.
pub(super) const EXIT_NEVER_RAN: u8 = 125;
/// The arguments of `blixard run`.
#[derive(Debug, Clone, Args)]
pub struct Run {
    /// The shell command line to run. Attributes may precede it, unless it starts like one. Without it, a container
    /// image's own command runs
    #[arg(required_unless_present = "arguments")]
    cmd: Option<String>,
    /// The job's attributes, such as image=NAME or timeout=1h
    #[arg(value_name = "ATTR=VALUE")]
    attrs: Vec<String>,
    /// The command as a program and its arguments, which the job gets unchanged
    #[arg(last = true, value_name = "ARGUMENT")]
    arguments: Vec<String>,
    /// Stream the job's output and exit with its status: its exit code, 128 plus its signal, or 124 on a timeout.
    /// Interrupting or terminating this command cancels the job
    #[arg(short, long)]
    follow: bool,
    /// Send standard input to the job; the default for a redirected file or a pipeline, unless in= is given
    #[arg(short = 'i', long, conflicts_with = "files")]
    stdin: bool,
    /// Copy this directory's contents or this file, or unpack this tar archive (plain or compressed), into the job's
    /// working directory; at most 1 GiB as an archive, and it must fit in disk=
    #[arg(long, value_name = "PATH")]
    files: Option<PathBuf>,
    /// Leave out of the directory of --files what matches this pattern at any depth, as in .git, '*.o' or data/raw; a
    /// leading ./ or / matches only at the top, and a trailing / only directories; may be repeated
    #[arg(long, value_name = "PATTERN", requires = "files", conflicts_with = "stdin")]
    exclude: Vec<String>,
    /// Set environment variables from a file of NAME=VALUE lines; a quoted value may span lines; may be repeated
    #[arg(long, value_name = "FILE")]
    env_file: Vec<PathBuf>,
}

impl Run {
    pub(super) fn sends_input(&self) -> bool {
        self.stdin || self.files.is_some() || Stdin::inspect() == Stdin::Redirected
    }

    /// Whether standard input becomes the job's. Fails rather than drop input that may be meant for the job.
    fn takes_stdin(&self, has: impl Fn(&str) -> bool) -> Result<bool, Failure> {
        if self.stdin || has("in=") {
            return Ok(self.stdin);
        }
        match Stdin::inspect() {
            Stdin::Unrelated => Ok(false),
            // As with `--files /dev/stdin`.
            _ if self.files.as_deref().is_some_and(stdin::is_named_by) => Ok(false),
            _ if self.files.is_some() || has("every=") => Err(Failure::InvalidArguments(
                "a job with --files or every= gets no standard input; put the data in --files, or add < /dev/null",
            )),
            Stdin::Redirected => Ok(true),
            Stdin::Shared => Err(Failure::InvalidArguments(
                "standard input has data that may be for another command; --stdin sends it, and in=none leaves it",
            )),
        }
    }

    /// True if the command exits with the job's status.
    pub(super) fn follows(&self) -> bool {
        self.follow
    }
}

/// The arguments of `blixard logs`.
#[derive(Debug, Clone, Args)]
pub struct Logs {
    /// Follow the output until the job or the VM ends
    #[arg(short, long)]
    pub(super) follow: bool,
    /// Start with the last N lines; for a job, of each of its two streams
    #[arg(short = 'n', long, value_name = "N")]
    pub(super) tail: Option<usize>,
    /// For a VM: start at this time, or this long ago, as in 10m
    #[arg(long, value_name = "TIME", value_parser = crate::vms::logs::parse_since)]
    pub(super) since: Option<u64>,
    /// For a VM: print the time before each line
    #[arg(short, long)]
    pub(super) timestamps: bool,
    /// A job's number, or a VM's name; after 'vm', a number is a VM too
    #[arg(value_name = "JOB")]
    pub(super) job: String,
}

/// Submits a job, and follows it if requested.
pub(super) async fn run(client: &Cluster, run: &Run) -> Result<ExitCode, Failure> {
    let operands = Vec::from_iter(run.cmd.iter().chain(&run.attrs).map(String::as_str));
    let (cmd, attrs) = match run_words::split(&operands, &run.arguments) {
        Ok(words) => words,
        Err(failure) => {
            let first = run.cmd.as_deref().unwrap_or_default();
            return Err(mistaken::image_with_command(client, first).await.unwrap_or(failure));
        }
    };
    let has = |attribute: &str| attrs.iter().any(|word| word.starts_with(attribute));
    if run.follow && has("every=") {
        return Err(Failure::InvalidArguments(
            "every= creates many jobs, but --follow follows one; use only one of them",
        ));
    }
    if run.stdin && has("in=") && !has("in=open") {
        return Err(Failure::InvalidArguments("--stdin and in= both set the job's input; use only one of them"));
    }
    let takes_stdin = run.takes_stdin(has)?;
    if takes_stdin {
        check_stdin_size()?;
    }
    // An empty command stands for that of the image.
    let has_command = cmd.is_empty() && (has("cmd=") || has("argv="));
    let mut words = if has_command { Vec::new() } else { vec![quote_attribute(&format!("cmd={cmd}"))] };
    words.extend(env_file::attributes(&run.env_file)?.iter().map(|word| quote_attribute(word)));
    words.extend(attrs.iter().map(|word| quote_attribute(word)));
    if !has("in=") {
        let input_mode = if run.files.is_some() { "in=files" } else { "in=none" };
        words.push(if takes_stdin { "in=open" } else { input_mode }.to_owned());
    }
    let mut line = words.join(" ") + "\n";
    let source = match &run.files {
        Some(path) => {
            let is_unpacked = !has("in=") || has("in=files");
            let files = Files::new(path, &run.exclude, is_unpacked)?;
            if is_unpacked && let Some(too_large) = files.check(client, &line).await? {
                print_error(too_large);
                return Ok(ExitCode::from(EXIT_NEVER_RAN));
            }
            Some(files.open()?)
        }
        None if takes_stdin => Some((Box::new(tokio::io::stdin()) as _, async { Ok(()) }.boxed())),
        None => None,
    };
    let source = match source {
        Some(source) if has("id=") && !has("input-id=") => Some(input_id::identify(client, &mut line, source).await?),
        source => source,
    };
    // Ctrl-C must still end the command at its question.
    write::confirm_all(client, [Write::creation("jobs", &line)], None).await?;
    let mut signals = ShutdownSignals::listen().map_err(Failure::Runtime)?;
    let job = write::create(client, "jobs", &line).await?;
    let link = Link::new(client);
    let work = async {
        if !run.follow {
            print(format!("{job}\n").as_bytes())?;
        }
        simulated::warn(client).await;
        if !has("image=") && !has("vm=") {
            mistaken::warn_of_image(client, &cmd).await;
        }
        feed_and_follow(&link, &job, source, run.follow).await
    };
    tokio::pin!(work);
    let done = tokio::select! {
        done = &mut work => done,
        () = signals.recv() => {
            // Cancel while the job's input is still open, so that it does not take partial input for complete.
            cancel_followed(&link, &job).await?;
            let ended = async { if run.follow { work.await } else { Ok(EXIT_CANCELLED) } };
            tokio::select! {
                ended = ended => ended,
                // A second signal skips the job's grace period.
                () = signals.recv() => Ok(EXIT_CANCELLED),
                () = output_stalled(&link, &job) => Ok(EXIT_CANCELLED),
            }
        }
    };
    match done {
        Err(failure @ (Failure::PipeClosed | Failure::Output(_))) if run.follow => {
            cancel_followed(&link, &job).await?;
            Err(failure)
        }
        // The job is still running, so there is no exit status to report.
        Err(Failure::At { error, .. }) if run.follow && is_disconnect(&error) => {
            Err(Failure::ConnectionLost { job: job.clone(), error })
        }
        done => done.map(ExitCode::from),
    }
}

/// Does not wait for a node to return, because the user wants this command to end.
async fn cancel_followed(link: &Link, job: &str) -> Result<(), Failure> {
    match cancel_one(&link.client(), job).await {
        Err(Failure::At { error, .. }) if is_disconnect(&error) => {
            Err(Failure::Object(format!("job {job} may still run: {error}; stop it with 'blixard cancel {job}'")))
        }
        cancelled => cancelled,
    }
}

/// The number of output chunks printed so far.
static CHUNKS_PRINTED: AtomicU64 = AtomicU64::new(0);

/// Returns when the cancelled job has ended and our output is no longer being read.
async fn output_stalled(link: &Link, job: &str) {
    // If this read fails, no more output will arrive either.
    let _ended = link.client().ninep().read_first(&format!("jobs/{job}/wait")).await;
    let mut before = None;
    while before != Some(CHUNKS_PRINTED.load(Ordering::Relaxed)) {
        before = Some(CHUNKS_PRINTED.load(Ordering::Relaxed));
        tokio::time::sleep(OUTPUT_STALL_TIMEOUT).await;
    }
}

/// Sends the job its input, and follows it if requested.
async fn feed_and_follow(link: &Link, job: &str, source: Option<InputSource>, follows: bool) -> Result<u8, Failure> {
    let client = &link.client();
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
    let ended = follow_all(link, job);
    tokio::pin!(ended);
    tokio::select! {
        // The job may end without reading all of its input.
        ended = &mut ended => return ended,
        fed = fed => fed?,
    }
    ended.await
}

/// The members of an array, or the job itself if it is not an array.
async fn array_members(client: &Cluster, job: &str) -> Result<Vec<String>, Failure> {
    let array = read_job(client, job).await?;
    let members = array.members.map(|count| array.id + 1..=array.id + u64::from(count));
    Ok(members.map_or_else(|| vec![job.to_owned()], |members| members.map(|member| member.to_string()).collect()))
}

async fn read_state(client: &Cluster, job: &str) -> Result<JobState, Failure> {
    let path = format!("jobs/{job}/state");
    let state = client.read(&path).await?;
    Ok(String::from_utf8_lossy(&state).trim().into())
}

fn is_final(state: &JobState) -> bool {
    !matches!(state, JobState::Pending | JobState::Ready | JobState::Assigned | JobState::Running)
}

async fn has_ended(client: &Cluster, job: &str) -> Result<bool, Failure> {
    read_state(client, job).await.map(|state| is_final(&state))
}

async fn read_job(client: &Cluster, job: &str) -> Result<Job, Failure> {
    Ok(client.view(&format!("jobs/{job}")).await?)
}

/// Prints a job's output so far, or follows it. For an array, prints each member's; one member's failure does not
/// affect the others.
pub(super) async fn logs(client: &Cluster, number: u64, logs: &Logs) -> Result<ExitCode, Failure> {
    if logs.since.is_some() || logs.timestamps {
        return Err(Failure::InvalidArguments("a job's output has no times; for a VM's number, use 'blixard vm logs'"));
    }
    let mut code = ExitCode::SUCCESS;
    let members = array_members(client, &number.to_string()).await;
    let members = mistaken::mention_vm(client, number, members).await?;
    if members.len() > 1 && !logs.follow && logs.tail.is_none() && print_array(client, number, &members).await? {
        return Ok(code);
    }
    let link = Link::new(client);
    for job in members {
        let before = ErrorLog::read(link.client().ninep()).await;
        let printed = match logs.follow {
            true => follow(&link, &job, Start::Latest { tail: logs.tail }).await.map(|outcome| outcome.is_complete),
            false => print_once(client, &job, logs.tail).await,
        };
        let is_incomplete = matches!(printed, Ok(false));
        if !report_refusal(&link.client(), printed.map(drop), before).await? || is_incomplete {
            code = ExitCode::FAILURE;
        }
    }
    Ok(code)
}

/// Reports a refusal that concerns one of several jobs, and returns false. Other failures are propagated.
async fn report_refusal(client: &Cluster, done: Result<(), Failure>, before: ErrorLog) -> Result<bool, Failure> {
    let Err(Failure::At { path, error: error @ (ClientError::Refused { .. } | ClientError::Explained { .. }) }) = done
    else {
        return done.map(|()| true);
    };
    let error = explain(client.ninep(), &path, error, &before).await;
    print_error(Failure::At { path, error });
    Ok(false)
}

/// Cancels each job. One job's failure does not affect the others.
pub(super) async fn cancel(client: &Cluster, jobs: &[u64]) -> Result<ExitCode, Failure> {
    write::confirm_all(client, jobs.iter().map(|job| Write::verb(&format!("jobs/{job}"), "cancel")), None).await?;
    let mut code = ExitCode::SUCCESS;
    for job in jobs {
        let before = ErrorLog::read(client.ninep()).await;
        let cancelled = write::submit(client, &format!("jobs/{job}"), "cancel").await;
        if !report_refusal(client, cancelled, before).await? {
            code = ExitCode::FAILURE;
        }
    }
    Ok(code)
}

/// Cancels the job of this command, which needs no question.
async fn cancel_one(client: &Cluster, job: &str) -> Result<(), Failure> {
    write_line(client, &format!("jobs/{job}/ctl"), "cancel").await
}

pub(super) async fn list(client: &Cluster, as_json: bool) -> Result<(), Failure> {
    let path = if as_json { "jobs/json" } else { "jobs/list" };
    cat(client, &[path.to_owned()]).await
}
