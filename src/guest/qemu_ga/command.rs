//! Exec sessions through qemu-guest-agent. It takes all input when a command starts, and gives all output when the
//! command has ended. It has no event for that, so a task polls.

use super::link::{message, parse_reply};
use super::{QemuGa, QemuGaError, REPLY_BYTES_MAX, REQUEST_TIMEOUT, within};
use crate::exec_protocol::GuestExitReason;
use crate::session::SessionSpec;
use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use blixard_util::backoff::Backoff;
use blixard_util::task::TaskKind;
use bytes::Bytes;
use serde::Deserialize;
use serde_json::{Value, json};
use std::convert::Infallible;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::sleep;

static COMMAND: TaskKind = TaskKind::new("qemu-ga-command");

/// The limit of the input, and of both outputs together. The host holds them in memory.
const STREAM_BYTES_MAX: usize = 4 << 20;
/// The outputs in base64, and the other fields.
const STATUS_BYTES_MAX: usize = STREAM_BYTES_MAX / 3 * 4 + 256;
/// For a request or a reply with a whole stream.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_BACKOFF: Backoff = Backoff::new(Duration::from_millis(20), Duration::from_millis(500));
/// Given variables replace the agent's whole environment.
const BASE_ENVIRONMENT: [&str; 2] = ["PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin", "HOME=/root"];
const SIGHUP: u8 = 1;

/// A command that has ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Finished {
    pub reason: GuestExitReason,
    pub stdout: Bytes,
    pub stderr: Bytes,
}

impl Finished {
    fn silent(reason: GuestExitReason) -> Finished {
        Finished { reason, stdout: Bytes::new(), stderr: Bytes::new() }
    }
}

enum Event {
    Input(Vec<u8>),
    EndOfInput,
    Signal(u8),
}

/// A command that starts once its input has ended.
pub struct QemuGaCommand {
    events: mpsc::Sender<Event>,
    outcome: watch::Receiver<Option<Result<Finished, QemuGaError>>>,
}

/// What the session needs that qemu-guest-agent cannot do.
pub fn unsupported_part(spec: &SessionSpec) -> Option<&'static str> {
    if spec.is_service || spec.share.is_some() {
        return Some("a connection or a share");
    }
    if spec.terminal.is_some() {
        return Some("a terminal");
    }
    if spec.user.is_some() {
        return Some("user=");
    }
    spec.umask.map(|_| "umask=")
}

impl QemuGaCommand {
    /// Dropping the second value hangs up the command.
    pub(crate) fn start(
        agent: &QemuGa,
        spec: &SessionSpec,
    ) -> Result<(QemuGaCommand, oneshot::Sender<Infallible>), QemuGaError> {
        if let Some(part) = unsupported_part(spec) {
            return Err(QemuGaError::Unsupported(part));
        }
        let (events, queue) = mpsc::channel(1);
        let (outcome_sender, outcome) = watch::channel(None);
        let (lease, released) = oneshot::channel();
        let mut run = Run { agent: agent.clone(), spec: spec.clone(), events: queue, pid: None };
        let task = COMMAND.spawn(async move {
            tokio::select! {
                biased;
                outcome = run.complete() => drop(outcome_sender.send_replace(Some(outcome))),
                _released = released => run.hang_up().await,
            }
        });
        task.detach();
        Ok((QemuGaCommand { events, outcome }, lease))
    }

    pub(crate) async fn append_stdin(&self, bytes: &[u8]) -> Result<(), QemuGaError> {
        self.events.send(Event::Input(bytes.to_vec())).await.map_err(|_| QemuGaError::Closed)
    }

    pub(crate) async fn close_stdin(&self) -> Result<(), QemuGaError> {
        self.events.send(Event::EndOfInput).await.map_err(|_| QemuGaError::Closed)
    }

    pub(crate) async fn signal(&self, signal: u8) -> Result<(), QemuGaError> {
        let sending = async {
            let _has_ended = self.events.send(Event::Signal(signal)).await;
            Ok(())
        };
        within(REQUEST_TIMEOUT, sending).await
    }

    pub(crate) async fn finished(&self) -> Result<Finished, QemuGaError> {
        let mut outcome = self.outcome.clone();
        let known = outcome.wait_for(Option::is_some).await.ok().and_then(|outcome| outcome.clone());
        known.unwrap_or(Err(QemuGaError::Closed))
    }
}

struct Run {
    agent: QemuGa,
    spec: SessionSpec,
    events: mpsc::Receiver<Event>,
    /// None until it has started.
    pid: Option<u32>,
}

impl Run {
    async fn complete(&mut self) -> Result<Finished, QemuGaError> {
        let mut input = Vec::new();
        loop {
            match self.events.recv().await.ok_or(QemuGaError::Closed)? {
                Event::Input(bytes) if input.len() + bytes.len() > STREAM_BYTES_MAX => {
                    return Err(QemuGaError::StreamTooLong("input"));
                }
                Event::Input(bytes) => input.extend(bytes),
                Event::Signal(signal) => return Ok(Finished::silent(GuestExitReason::Signal(signal))),
                Event::EndOfInput => break,
            }
        }
        let pid = match spawn(&self.agent, &arguments(&self.spec, &input)).await {
            Err(QemuGaError::Refused(reason)) if reason.contains("Failed to execute") => return Ok(not_run(&reason)),
            spawned => spawned?,
        };
        drop(input);
        self.pid = Some(pid);
        let mut delays = POLL_BACKOFF;
        loop {
            tokio::select! {
                Some(Event::Signal(signal)) = self.events.recv() => {
                    kill(&self.agent, pid, signal).await;
                    delays.reset();
                }
                () = sleep(delays.next_delay()) => {}
            }
            match status(&self.agent, pid).await {
                Ok(Some(finished)) => return Ok(finished),
                // The guest may be paused.
                Ok(None) | Err(QemuGaError::TimedOut(_)) => {}
                Err(error) => return Err(error),
            }
        }
    }

    async fn hang_up(&mut self) {
        let Some(pid) = self.pid else { return };
        // A caller that gives up may have asked for a stronger signal.
        let signal = if let Ok(Event::Signal(signal)) = self.events.try_recv() { signal } else { SIGHUP };
        kill(&self.agent, pid, signal).await;
        reap(&self.agent, pid).await;
    }
}

/// The arguments of `guest-exec`.
fn arguments(spec: &SessionSpec, input: &[u8]) -> Value {
    let mut argv = Vec::new();
    if let Some(dir) = &spec.cwd {
        argv.extend(["/bin/sh", "-c", r#"cd -- "$0" || exit 125; exec "$@""#, dir]);
    }
    argv.extend(spec.argv.iter().map(String::as_str));
    let mut fields = serde_json::Map::new();
    fields.insert("path".to_owned(), json!(argv.first()));
    fields.insert("arg".to_owned(), json!(argv.get(1..).unwrap_or_default()));
    fields.insert("capture-output".to_owned(), true.into());
    if !input.is_empty() {
        fields.insert("input-data".to_owned(), BASE64.encode(input).into());
    }
    if !spec.env.is_empty() {
        fields.insert("env".to_owned(), environment(spec).into());
    }
    fields.into()
}

/// Each name once, with its last value. The agent logs arguments, so secrets must not be passed to env(1).
fn environment(spec: &SessionSpec) -> Vec<String> {
    let mut variables = Vec::from(BASE_ENVIRONMENT.map(str::to_owned));
    for (name, value) in &spec.env {
        let prefix = format!("{name}=");
        variables.retain(|earlier| !earlier.starts_with(&prefix));
        variables.push(prefix + value);
    }
    variables
}

/// The statuses are a shell's.
fn not_run(reason: &str) -> Finished {
    let code = if reason.contains("No such file") { 127 } else { 126 };
    Finished { stderr: format!("{reason}\n").into(), ..Finished::silent(GuestExitReason::Code(code)) }
}

async fn spawn(agent: &QemuGa, arguments: &Value) -> Result<u32, QemuGaError> {
    #[derive(Deserialize)]
    struct Spawned {
        pid: u32,
    }
    agent.ping().await?;
    let reply = agent.exchange(message("guest-exec", arguments), REPLY_BYTES_MAX, TRANSFER_TIMEOUT).await?;
    parse_reply(&reply).map(|Spawned { pid }| pid)
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "kebab-case")]
struct Status {
    exited: bool,
    exitcode: Option<i64>,
    /// On Windows, the code of an exception.
    signal: Option<i64>,
    out_data: String,
    err_data: String,
}

/// None while it runs.
async fn status(agent: &QemuGa, pid: u32) -> Result<Option<Finished>, QemuGaError> {
    let request = message("guest-exec-status", &json!({"pid": pid}));
    let status: Status = match agent.exchange(request, STATUS_BYTES_MAX, TRANSFER_TIMEOUT).await {
        Err(QemuGaError::ReplyTooLong) => return Err(QemuGaError::StreamTooLong("output")),
        reply => parse_reply(&reply?)?,
    };
    if !status.exited {
        return Ok(None);
    }
    // The codes of Windows have 32 bits, and a failure must not wrap around to 0.
    let narrow = |number| u8::try_from(number).unwrap_or(u8::MAX);
    let reason = match (status.exitcode, status.signal) {
        (Some(code), _) => GuestExitReason::Code(narrow(code)),
        (None, Some(signal)) => GuestExitReason::Signal(narrow(signal)),
        (None, None) => return Err(QemuGaError::Malformed),
    };
    let decode = |data: &str| BASE64.decode(data).map(Bytes::from).map_err(|_| QemuGaError::Malformed);
    Ok(Some(Finished { reason, stdout: decode(&status.out_data)?, stderr: decode(&status.err_data)? }))
}

/// The agent has no such request, so this needs a shell in the guest.
async fn kill(agent: &QemuGa, pid: u32, signal: u8) {
    match spawn(agent, &json!({"path": "/bin/sh", "arg": ["-c", format!("kill -{signal} {pid}")]})).await {
        Ok(killer) => reap(agent, killer).await,
        Err(error) => blixard_util::debug!(%error, "cannot signal a command"),
    }
}

/// The agent keeps the record and the output of a process until its exit has been read.
async fn reap(agent: &QemuGa, pid: u32) {
    let reaping = async {
        let mut delays = POLL_BACKOFF;
        while status(agent, pid).await?.is_none() {
            sleep(delays.next_delay()).await;
        }
        Ok(())
    };
    let _stays_recorded = within(REQUEST_TIMEOUT, reaping).await;
}
