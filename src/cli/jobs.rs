//! `blixard run`, `jobs`, `logs` and `cancel`.

use super::progress::{Spinner, record_output, with_spinner};
use super::{Failure, at, cat, explain, print, quote_attribute, read_error_log, stdout_closed};
use crate::ninep::client::{Client, ClientError, ClientFile};
use crate::ninep::linux::open;
use crate::text::Code;
use crate::util::signals::ShutdownSignals;
use clap::Args;
use futures::future::{BoxFuture, try_join};
use futures::{FutureExt, TryFutureExt};
use std::cell::Cell;
use std::collections::BTreeMap;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::net::unix::pipe;

/// The pause before a node is asked again that did not answer.
const RETRY_DELAY: std::time::Duration = std::time::Duration::from_secs(1);
/// How long whoever reads our output may pause when the job was cancelled.
const OUTPUT_STALL_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(5);
/// What timeout(1) ends with when the time was over.
const EXIT_TIMED_OUT: u8 = 124;
/// What env(1) and others end with when they could not begin what they were to run, and so when nobody knows.
pub(super) const EXIT_NEVER_RAN: u8 = 125;
/// What the shell ends with after SIGINT.
const EXIT_CANCELLED: u8 = 128 + 2;
/// What is read of the standard input at a time, in bytes.
const INPUT_BYTES: usize = 64 << 10;

/// What to run.
#[derive(Debug, Clone, Args)]
pub struct Run {
    /// A line for the shell
    cmd: String,
    /// How; `blixard cat jobs/new` shows what there is
    #[arg(value_name = "ATTR=VALUE")]
    attrs: Vec<String>,
    /// Print its output as it comes, and end as it ends: with its code, with 128 and its signal, with 124 when its time was over. Ctrl-C
    /// cancels it, and so does whatever else ends this
    #[arg(short, long)]
    follow: bool,
    /// Give it the standard input to read
    #[arg(short = 'i', long, conflicts_with = "files")]
    stdin: bool,
    /// What is in this folder is in the one that it begins in: up to 1 MiB, as an archive
    #[arg(long, value_name = "FOLDER")]
    files: Option<PathBuf>,
}

impl Run {
    /// Does it end as the job does?
    pub(super) fn follows(&self) -> bool {
        self.follow
    }
}

/// What a job has printed.
#[derive(Debug, Clone, Args)]
pub struct Logs {
    /// Go on until it has ended
    #[arg(short, long)]
    follow: bool,
    /// The job
    job: u64,
}

/// Makes a job, and follows it if that is wanted.
pub(super) async fn run(client: &Client, run: &Run) -> Result<ExitCode, Failure> {
    if let Some(word) = run.attrs.iter().find(|word| !word.contains('=')) {
        return Err(Failure::Unquoted { cmd: run.cmd.clone(), word: word.clone() });
    }
    let has = |attribute: &str| run.attrs.iter().any(|word| word.starts_with(attribute));
    if run.follow && has("every=") {
        return Err(Failure::InvalidArguments(
            "every= makes a job each time, and --follow shows one: leave one of them away",
        ));
    }
    if run.stdin && has("in=") && !has("in=open") {
        return Err(Failure::InvalidArguments("--stdin and in= both say what it reads: leave one of them away"));
    }
    let mut words = vec![quote_attribute(&format!("cmd={}", run.cmd))];
    words.extend(run.attrs.iter().map(|word| quote_attribute(word)));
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
        feed_and_follow(client, &job, source, run.follow).await
    };
    tokio::pin!(work);
    let done = tokio::select! {
        done = &mut work => done,
        () = signals.recv() => {
            // While what it reads is open: it must not take a part for all of it.
            cancel_one(client, &job).await?;
            let ended = async { if run.follow { work.await } else { Ok(EXIT_CANCELLED) } };
            tokio::select! {
                ended = ended => ended,
                // Who asks twice has no time for its grace.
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
        // None of the job's own codes: it runs on.
        Err(Failure::At { error: error @ (ClientError::Closed(_) | ClientError::Lost(_)), .. }) if run.follow => {
            Err(Failure::ConnectionLost { job: job.clone(), error })
        }
        done => done.map(ExitCode::from),
    }
}

/// How many pieces of output were printed.
static CHUNKS_PRINTED: AtomicU64 = AtomicU64::new(0);

/// Returns when a job has ended that was cancelled, and what it had printed is not read any more.
async fn output_stalled(client: &Client, job: &str) {
    // If that can't be heard, nothing of it comes either.
    let _ended = client.read_first(&format!("jobs/{job}/wait")).await;
    let mut before = None;
    while before != Some(CHUNKS_PRINTED.load(Ordering::Relaxed)) {
        before = Some(CHUNKS_PRINTED.load(Ordering::Relaxed));
        tokio::time::sleep(OUTPUT_STALL_TIMEOUT).await;
    }
}

/// Gives a job what it is to read, and follows it if that is wanted.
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
        // It may end without having read all that there is.
        ended = &mut ended => return ended,
        fed = fed => fed?,
    }
    ended.await
}

/// What a job is given, and whether that was all: asked at its end.
type InputSource = (Box<dyn AsyncRead + Send + Unpin>, BoxFuture<'static, io::Result<()>>);

/// What is in a folder, as a tar archive that is made as it is read.
fn archive(dir: &Path) -> io::Result<InputSource> {
    // Said before there is a job.
    std::fs::read_dir(dir)?;
    let (sender, receiver) = pipe::pipe()?;
    let (mut tar, dir) = (tar::Builder::new(std::fs::File::from(sender.into_blocking_fd()?)), dir.to_owned());
    tar.follow_symlinks(false);
    let archiver = tokio::task::spawn_blocking(move || tar.append_dir_all(".", dir).and_then(|()| tar.finish()));
    Ok((Box::new(receiver), async move { archiver.await.map_err(io::Error::other)? }.boxed()))
}

/// Was the job told that what it has is all that there is to read?
async fn is_input_complete(client: &Client, job: &str) -> Result<bool, Failure> {
    let status = read_key_values(client, &format!("jobs/{job}/status")).await?;
    Ok(status.get("input").is_some_and(|input| !input.ends_with(" so far")))
}

/// With `id=` the job may have been made before: then it is to be given the same, and what it has is not given again. False: it has all of it.
async fn skip_sent_input(client: &Client, job: &str, (input, _): &mut InputSource) -> Result<bool, Failure> {
    let path = format!("jobs/{job}/in");
    let has = client.read_all(&path).await.map_err(at(&path))?;
    let is_open = !is_input_complete(client, job).await?;
    // Of one that was told that this is all, whether there is more.
    let count = has.len() as u64 + u64::from(!is_open);
    let mut prefix = Vec::new();
    input.take(count).read_to_end(&mut prefix).await.map_err(Failure::Input)?;
    if prefix == has { Ok(is_open) } else { Err(Failure::InputMismatch { job: job.to_owned() }) }
}

/// All of it, or as much as the job reads. What can't be given to it whole must not be taken for whole: it is cancelled.
async fn feed_or_cancel(client: &Client, job: &str, source: InputSource) -> Result<(), Failure> {
    let path = format!("jobs/{job}/in");
    // Its close is the end of what there is, and so comes last.
    let file = client.open(&path, open::WRITE_ONLY).await.map_err(at(&path))?;
    match feed(&file, &path, source).await {
        Err(Failure::At { error: ClientError::Refused { errno }, .. }) if errno == Code::Busy.errno() => {
            // It has ended without it; or somebody has said meanwhile that what it had was all.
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

/// Follows a job. If it stands for others it is these that are followed, one after the other, and the first code that is not 0 is theirs.
async fn follow_all(client: &Client, job: &str) -> Result<u8, Failure> {
    let (mut code, members) = (0, array_members(client, job).await?);
    for member in &members {
        let ended = match follow(client, member).await {
            // Its keep= was over before it was its turn: what came of it the array knows.
            Err(Failure::At { error: ClientError::Refused { errno }, .. })
                if errno == Code::NotFound.errno() && members.len() > 1 =>
            {
                let _ignored = writeln!(io::stderr(), "blixard: job {member}: what it printed is not kept any more");
                let state = read_state(client, job).await?;
                if is_final(&state) && state != "succeeded" { 1 } else { 0 }
            }
            ended => ended?,
        };
        code = if code == 0 { ended } else { code };
    }
    Ok(code)
}

/// The jobs that an array stands for; of any other, itself.
async fn array_members(client: &Client, job: &str) -> Result<Vec<String>, Failure> {
    let path = format!("jobs/{job}/status");
    let status = client.read_all(&path).await.map_err(at(&path))?;
    let status = String::from_utf8_lossy(&status);
    let members = status.lines().find_map(|line| line.strip_prefix("members ")?.split_once('-'));
    let members = members.and_then(|(first, last)| Some(first.parse::<u64>().ok()?..=last.parse().ok()?));
    Ok(members.map_or_else(|| vec![job.to_owned()], |members| members.map(|member| member.to_string()).collect()))
}

/// Prints what each attempt prints, as the job's events tell of them, up to the job's end. Of what was before only the last attempt is there.
async fn follow(client: &Client, job: &str) -> Result<u8, Failure> {
    let path = format!("jobs/{job}/events");
    let mut events = client.open(&path, open::READ_ONLY).await.map_err(at(&path))?;
    let (mut lines, mut offset) = (String::new(), 0);
    // That it runs may have been said so long ago that nobody knows it any more.
    let is_running = read_state(client, job).await? == "running";
    let mut printed = if is_running { print_new_attempt(client, job, 0).await? } else { 0 };
    let mut label = format!("job {job}");
    loop {
        // What it prints is not waited for here, and so nothing is drawn between its lines.
        let part = with_spinner(&label, events.read(offset)).await.map_err(at(&path))?;
        offset += part.len() as u64;
        lines.push_str(&String::from_utf8_lossy(&part));
        let whole = lines.rfind('\n').map_or(0, |end| end + 1);
        for line in lines.drain(..whole).collect::<String>().lines() {
            let field = line.splitn(4, ' ').nth(3).unwrap_or_default();
            label = format!("job {job}: {field}");
            match field.split(' ').next().unwrap_or_default() {
                "running" => printed = print_new_attempt(client, job, printed).await?,
                // It may have been tried again since.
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
            // So much has happened meanwhile that the rest was not kept for us.
            events = client.open(&path, open::READ_ONLY).await.map_err(at(&path))?;
            (lines, offset) = (String::new(), 0);
        }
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

/// A file of `key value` lines.
async fn read_key_values(client: &Client, path: &str) -> Result<BTreeMap<String, String>, Failure> {
    let text = client.read_all(path).await.map_err(at(path))?;
    let text = String::from_utf8_lossy(&text);
    Ok(text.lines().filter_map(|line| line.split_once(' ')).map(|(key, value)| (key.into(), value.into())).collect())
}

/// The output of its current attempt, unless that was printed. Gives the number of the last that was.
async fn print_new_attempt(client: &Client, job: &str, printed: u64) -> Result<u64, Failure> {
    let status = read_key_values(client, &format!("jobs/{job}/status")).await?;
    let attempt = status.get("attempt").and_then(|attempt| attempt.parse().ok()).unwrap_or(0);
    // One that was lost has none, and what comes is the next one's.
    let is_queued = status.get("state").is_some_and(|state| matches!(&**state, "pending" | "ready"));
    if attempt <= printed
        || (is_queued && !read_key_values(client, &format!("jobs/{job}/result")).await?.contains_key("exit"))
    {
        return Ok(printed);
    }
    stream_output(client, job, attempt).await?;
    Ok(attempt)
}

/// What its result says, and the output of its last attempt if that was over before it was seen to run.
async fn finish(client: &Client, job: &str, printed: u64) -> Result<u8, Failure> {
    let result = read_key_values(client, &format!("jobs/{job}/result")).await?;
    let field = |key: &str| result.get(key).map_or("", String::as_str);
    print_new_attempt(client, job, printed).await?;
    let (exit_kind, number) = field("exit").split_once(' ').unwrap_or((field("exit"), ""));
    let number = number.parse::<u8>().unwrap_or_default();
    let state = field("state");
    if state != "succeeded" {
        let error = field("error");
        let _ =
            writeln!(io::stderr(), "blixard: job {job}: {state}{}{error}", if error.is_empty() { "" } else { ": " });
    }
    Ok(match (state, exit_kind) {
        ("succeeded", _) => 0,
        ("cancelled", _) => EXIT_CANCELLED,
        ("timed-out", _) => EXIT_TIMED_OUT,
        (_, "code") => number.max(1),
        (_, "signal") => number.saturating_add(128),
        _ => EXIT_NEVER_RAN,
    })
}

/// Both outputs of the current attempt, each to its own of ours, to their ends. While its node can't be asked the job may run on there: it is asked
/// again. One that was lost with its node ends there.
async fn stream_output(client: &Client, job: &str, attempt: u64) -> Result<(), Failure> {
    let line = Spinner::new(&format!("job {job}: has printed nothing yet"));
    let (out, err) = (Cell::new(0), Cell::new(0));
    let copy = async |name: &str, shown: &Cell<u64>| {
        let path = format!("jobs/{job}/{name}");
        let file = client.open(&path, open::READ_ONLY).await.map_err(at(&path))?;
        copy_to(&file, &path, name == "err", shown, Some(&line)).await
    };
    loop {
        let copied = tokio::select! {
            copied = try_join(copy("out", &out), copy("err", &err)) => copied,
            () = stdout_closed() => return Err(Failure::PipeClosed),
        };
        match copied {
            Err(Failure::At { error: ClientError::Refused { errno }, .. }) if errno == Code::HostDown.errno() => {}
            printed => return printed.map(drop),
        }
        // Before it is looked: what is opened after the attempt was lost is the next one's.
        tokio::time::sleep(RETRY_DELAY).await;
        if !is_output_available(client, job, attempt).await? {
            let _ignored = writeln!(io::stderr(), "blixard: job {job}: its node is lost, and what it printed last");
            return Ok(());
        }
    }
}

/// Is the output of this attempt on its node, which can't be asked in this moment? False: the attempt was lost with it.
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
    // If it goes on elsewhere, or its node is none any more, nobody waits for what it has printed there.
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

/// What was not shown before. `line`: what is on the terminal until there is something.
async fn copy_to(
    file: &ClientFile,
    path: &str,
    to_stderr: bool,
    shown: &Cell<u64>,
    line: Option<&Spinner>,
) -> Result<(), Failure> {
    let mut offset = 0;
    loop {
        let part = file.read(offset).await.map_err(at(path))?;
        if part.is_empty() {
            return Ok(());
        }
        let skip_bytes = usize::try_from(shown.get().saturating_sub(offset)).unwrap_or(usize::MAX);
        offset += part.len() as u64;
        let Some(new) = part.get(skip_bytes..).filter(|new| !new.is_empty()) else { continue };
        line.iter().for_each(|line| line.clear());
        let new = new.to_vec();
        // Whoever reads it may pause, and signals are to be heard all the same.
        let print = move || match to_stderr {
            true => {
                record_output(&new);
                io::stderr().lock().write_all(&new).map_err(Failure::Output)
            }
            false => print(&new),
        };
        // It is, whoever waits for that.
        shown.set(offset);
        tokio::task::spawn_blocking(print).await.map_err(|error| Failure::Output(io::Error::other(error)))??;
        CHUNKS_PRINTED.fetch_add(1, Ordering::Relaxed);
    }
}

/// What a job has printed so far, or to its end. Of an array: what each of its jobs has, whatever is wrong with the others.
pub(super) async fn logs(client: &Client, logs: &Logs) -> Result<ExitCode, Failure> {
    let mut code = ExitCode::SUCCESS;
    for job in array_members(client, &logs.job.to_string()).await? {
        let before = read_error_log(client).await;
        let printed = if logs.follow { follow(client, &job).await.map(drop) } else { print_once(client, &job).await };
        if !report_refusal(client, printed, before).await? {
            code = ExitCode::FAILURE;
        }
    }
    Ok(code)
}

async fn print_once(client: &Client, job: &str) -> Result<(), Failure> {
    for name in ["out", "err"] {
        let path = format!("jobs/{job}/{name}");
        let file = client.open(&path, open::READ_ONLY | open::NONBLOCK).await.map_err(at(&path))?;
        copy_to(&file, &path, name == "err", &Cell::new(0), None).await?;
    }
    Ok(())
}

/// Says what was wrong with one of several jobs, if it was about that one. False: something was.
async fn report_refusal(client: &Client, done: Result<(), Failure>, before: Vec<u8>) -> Result<bool, Failure> {
    let Err(Failure::At { path, error: error @ ClientError::Refused { .. } }) = done else {
        return done.map(|()| true);
    };
    let error = explain(client, error, before).await;
    let _ignored = writeln!(io::stderr(), "blixard: {path}: {error}");
    Ok(false)
}

/// Cancels jobs: each that can be, whatever is wrong with the others.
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

/// All jobs.
pub(super) async fn list(client: &Client) -> Result<(), Failure> {
    cat(client, &["jobs/list".to_owned()]).await
}
