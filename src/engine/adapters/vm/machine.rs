//! `blixard machine`: a job that is a machine, as its shim sees it. It starts QEMU, and is to the shim what the job's command is to the
//! guest: it reads and prints what that does, hears SIGTERM for it, and ends as it does.
//!
//! ```text
//!   shim ── pipes ── this ──┬── QEMU ── guest ── blixard-guest ── the command
//!                           └────── channel (9P) ──────┘
//! ```
//!
//! The first line of its input is the command (`guest/ask.rs`), so that a machine can boot before anybody knows what for. It runs as the job's
//! user in the job's sandbox: what breaks out of the guest is there, and no further.

use super::files;
use crate::engine::adapters::AttemptOutcome;
use crate::engine::adapters::process::VmExitReport;
use crate::guest::client::{GuestClient, GuestCommandHandle};
use crate::guest::exec_protocol::{GuestCommandSpec, GuestExit, GuestExitReason};
use crate::ninep::client::ClientError;
use std::ffi::OsString;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::process::{ExitCode, ExitStatus, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::UnixStream;
use tokio::net::unix::pipe;
use tokio::process::{Child, Command};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::time::timeout;

/// How long a machine may take until its guest answers: an emulated one on a busy host.
const BOOT_TIMEOUT: Duration = Duration::from_secs(90);
/// So much of what the guest's kernel said last is shown when it never answers, in bytes.
const CONSOLE_BYTES_MAX: usize = 2_048;
/// The longest first line, in bytes: what a guest takes.
const REQUEST_BYTES_MAX: u64 = 64 << 10;
/// The channel to a machine that is visited, in the job's sandbox.
const CHANNEL: &str = "/image/channel";
/// SIGTERM's number, in every Linux.
const SIGTERM: u8 = 15;
/// So much of the input is taken at once, in bytes.
const CHUNK_BYTES: usize = 32 << 10;

/// Runs the job in a machine: the one that `command` starts, which is QEMU's, or without one in the machine at the other end of the sandbox's
/// channel.
pub fn run(command: &[OsString]) -> ExitCode {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(|error| RunnerError::Host(error.to_string()));
    let ended = runtime.and_then(|runtime| runtime.block_on(run_job(command)));
    let (mut report, code) = match ended {
        Ok(done) => done,
        // Of a command that had ended nothing more can go wrong.
        Err(_) if let earlier @ VmExitReport { unforced_exit: Some(_), .. } = VmExitReport::read() => (earlier, 0),
        Err(RunnerError::Host(reason)) => (VmExitReport { host_fault: Some(reason), ..VmExitReport::default() }, 1),
        Err(RunnerError::Refused(reason)) => (VmExitReport { refused: Some(reason), ..VmExitReport::default() }, 1),
        Err(RunnerError::Lost(reason)) => (VmExitReport { lost: Some(reason), ..VmExitReport::default() }, 1),
    };
    report.write();
    ExitCode::from(code)
}

/// How the command has ended, and the exit code for it.
type RunnerExit = (VmExitReport, u8);

/// `stop_request`: somebody has told it to end.
fn exit_report(GuestExit { reason: how, out_of_memory, usage, .. }: GuestExit, stop_request: bool) -> RunnerExit {
    let usage = usage.map(|usage| (usage.cpu_ms, usage.memory_peak_bytes));
    let said = VmExitReport { out_of_memory, usage, ..VmExitReport::default() };
    let unforced_exit = |how| Some(how).filter(|_| !stop_request);
    match how {
        GuestExitReason::Code(code) => {
            (VmExitReport { unforced_exit: unforced_exit(AttemptOutcome::Code(code)), ..said }, code)
        }
        GuestExitReason::Signal(number) => {
            let unforced_exit = unforced_exit(AttemptOutcome::Signal(number));
            (VmExitReport { signal: Some(number), unforced_exit, ..said }, number.saturating_add(128))
        }
        GuestExitReason::SpawnFailed(reason) => (VmExitReport { refused: Some(reason), ..said }, 1),
    }
}

/// What became of a command that has no end.
enum RunnerError {
    /// There was no machine for it: another host may have one.
    Host(String),
    /// It never ran, or its machine was its alone and has failed.
    Refused(String),
    /// The machine that it visited has gone.
    Lost(String),
}

async fn run_job(command: &[OsString]) -> Result<RunnerExit, RunnerError> {
    let mut sigterm = signal(SignalKind::terminate()).map_err(|error| RunnerError::Host(error.to_string()))?;
    let (mut vm, guest) = connect_guest(command, &mut sigterm).await.map_err(RunnerError::Host)?;
    let is_shared = vm.qemu.is_none();
    let mut input = BufReader::new(
        duplicate_fd(std::io::stdin().as_fd())
            .and_then(pipe::Receiver::from_owned_fd)
            .map_err(|error| RunnerError::Host(error.to_string()))?,
    );
    let request = tokio::select! {
        request = read_request(&mut input) => request?,
        _ = sigterm.recv() => return Err(RunnerError::Refused("it was told to end before it had begun".to_owned())),
        status = vm.wait_for_exit() => {
            return Err(RunnerError::Host(vm.describe_failure(&format!("its process has ended ({status})")).await));
        }
    };
    tokio::select! {
        ended = run_command(&guest, &request, input, &mut sigterm) => match ended {
            Ok(ended) => Ok(ended),
            // It is there, and would say the same the next time.
            Err(error @ (ClientError::Refused { .. } | ClientError::Explained { .. })) => {
                Err(RunnerError::Refused(format!("the guest refuses the job: {error}")))
            }
            Err(error) if is_shared => Err(RunnerError::Lost(format!("its VM has gone while the job ran: {error}"))),
            Err(error) => {
                Err(RunnerError::Refused(vm.describe_failure(&format!("it has failed while the job ran ({error})")).await))
            }
        },
        status = vm.wait_for_exit() => {
            Err(RunnerError::Refused(vm.describe_failure(&format!("its process has ended while the job ran ({status})")).await))
        }
        // One that is visited may be paused, for as long as its owner likes.
        () = guest.wait_until_unresponsive(), if !is_shared => {
            Err(RunnerError::Refused(vm.describe_failure("its guest has stopped answering while the job ran").await))
        }
    }
}

/// What the command is: the first line of the input.
async fn read_request(input: &mut BufReader<pipe::Receiver>) -> Result<GuestCommandSpec, RunnerError> {
    let mut line = String::new();
    input.take(REQUEST_BYTES_MAX).read_line(&mut line).await.map_err(|error| RunnerError::Host(error.to_string()))?;
    GuestCommandSpec::parse(line.trim_end_matches('\n')).map_err(|refusal| RunnerError::Refused(refusal.message))
}

/// A machine whose guest answers.
///
/// # Errors
/// There is none: a sentence.
async fn connect_guest(command: &[OsString], sigterm: &mut Signal) -> Result<(JobVm, GuestClient), String> {
    let (mut vm, stream) = if command.is_empty() {
        let stream = UnixStream::connect(CHANNEL).await;
        let stream = stream.map_err(|error| format!("the VM's channel for jobs can't be had: {error}"))?;
        (JobVm { qemu: None, console: Vec::new() }, stream)
    } else {
        spawn_qemu(command).map_err(|error| format!("QEMU can't be started: {error}"))?
    };
    let is_shared = vm.qemu.is_none();
    // Another job may have the channel of a machine that is visited, for as long as it runs.
    let boot_timeout = if is_shared { Duration::MAX } else { BOOT_TIMEOUT };
    tokio::select! {
        handshake = timeout(boot_timeout, GuestClient::connect(stream, is_shared)) => match handshake {
            Ok(Ok(guest)) => Ok((vm, guest)),
            Ok(Err(error)) => Err(vm.describe_failure(&error.to_string()).await),
            Err(_elapsed) => Err(vm.describe_failure("its guest does not answer").await),
        },
        status = vm.wait_for_exit() => Err(vm.describe_failure(&format!("its process has ended ({status})")).await),
        _ = sigterm.recv() => Err("it was told to end before its machine was up".to_owned()),
    }
}

/// The command, from its start to its end.
async fn run_command(
    guest: &GuestClient,
    request: &GuestCommandSpec,
    input: BufReader<pipe::Receiver>,
    sigterm: &mut Signal,
) -> Result<RunnerExit, ClientError> {
    let running = guest.start(request).await?;
    let got_sigterm = AtomicBool::new(false);
    let stop_request = async {
        while sigterm.recv().await.is_some() {
            got_sigterm.store(true, Ordering::Relaxed);
            // One that can't hear it is ended with its machine, when its grace time is over.
            let _ = running.signal(SIGTERM).await;
        }
    };
    let ended = async {
        let ended = relay_streams(&running, input).await?;
        let leaves_files = ended.leaves_files;
        let (mut report, code) = exit_report(ended, got_sigterm.load(Ordering::Relaxed));
        if leaves_files {
            // Its time may be over before all is here, or its machine may fail.
            report.files_lost = vec!["the job's machine was gone before all its files were fetched".to_owned()];
            report.write();
            report.files_lost = files::fetch(guest, request).await.err().into_iter().collect();
        }
        Ok((report, code))
    };
    tokio::select! {
        ended = ended => ended,
        () = stop_request => Err(ClientError::Closed("nobody can tell it to end any more".to_owned())),
    }
}

/// Moves what the command reads and prints, until it has ended and all is printed.
async fn relay_streams(
    running: &GuestCommandHandle,
    input: BufReader<pipe::Receiver>,
) -> Result<GuestExit, ClientError> {
    let fed = async {
        // That it reads no more is its own business; the pipe is closed then, which tells whoever feeds it.
        let _ = relay_input(running, input).await;
        std::future::pending::<()>().await
    };
    let ended = async {
        let (out, err) = tokio::join!(relay_output(running, true), relay_output(running, false));
        out.and(err)?;
        running.wait().await
    };
    tokio::select! {
        ended = ended => ended,
        () = fed => Err(ClientError::Closed("the input has ended twice".to_owned())),
    }
}

async fn relay_input(running: &GuestCommandHandle, mut input: BufReader<pipe::Receiver>) -> Result<(), ClientError> {
    let (mut chunk, mut offset) = (vec![0; CHUNK_BYTES], 0_u64);
    loop {
        let read = input.read(&mut chunk).await.unwrap_or(0);
        if read == 0 {
            return running.close_stdin().await;
        }
        running.write_stdin(offset, chunk.get(..read).unwrap_or_default()).await?;
        offset = offset.saturating_add(read as u64);
    }
}

async fn relay_output(running: &GuestCommandHandle, is_stdout: bool) -> Result<(), ClientError> {
    let closed = |error: io::Error| ClientError::Closed(error.to_string());
    let fd = if is_stdout { duplicate_fd(io::stdout().as_fd()) } else { duplicate_fd(io::stderr().as_fd()) };
    let mut pipe = fd.and_then(pipe::Sender::from_owned_fd).map_err(closed)?;
    let mut offset = 0_u64;
    loop {
        let more = if is_stdout { running.read_stdout(offset).await? } else { running.read_stderr(offset).await? };
        if more.is_empty() {
            return Ok(());
        }
        pipe.write_all(&more).await.map_err(closed)?;
        offset = offset.saturating_add(more.len() as u64);
    }
}

fn duplicate_fd(fd: std::os::fd::BorrowedFd<'_>) -> io::Result<OwnedFd> {
    fd.try_clone_to_owned()
}

/// QEMU's process, unless it is somebody else's, and what the guest's kernel has said.
struct JobVm {
    qemu: Option<Child>,
    console: Vec<u8>,
}

/// The channel is its standard input, the guest's console its standard output.
fn spawn_qemu(command: &[OsString]) -> io::Result<(JobVm, UnixStream)> {
    let (program, arguments) = command.split_first().ok_or_else(|| io::Error::other("there is no command"))?;
    let (ours, theirs) = std::os::unix::net::UnixStream::pair()?;
    ours.set_nonblocking(true)?;
    let mut qemu = Command::new(program);
    qemu.args(arguments).stdin(Stdio::from(OwnedFd::from(theirs))).stdout(Stdio::piped()).stderr(Stdio::piped());
    Ok((JobVm { qemu: Some(qemu.spawn()?), console: Vec::new() }, UnixStream::from_std(ours)?))
}

impl JobVm {
    /// Reads the console while it waits: a pipe that is full would stop the guest.
    async fn wait_for_exit(&mut self) -> String {
        let Some(qemu) = &mut self.qemu else { return std::future::pending().await };
        let mut chunk = vec![0; CHUNK_BYTES];
        while let Some(console) = &mut qemu.stdout {
            match console.read(&mut chunk).await {
                Ok(read) if read > 0 => self.console.extend_from_slice(chunk.get(..read).unwrap_or_default()),
                _ => break,
            }
            let excess = self.console.len().saturating_sub(CONSOLE_BYTES_MAX);
            self.console.drain(..excess);
        }
        qemu.wait().await.map_or_else(|error| error.to_string(), |status: ExitStatus| status.to_string())
    }

    /// A sentence with all that is known.
    async fn describe_failure(&mut self, cause: &str) -> String {
        let mut errors = Vec::new();
        if let Some(qemu) = &mut self.qemu {
            let _ = qemu.start_kill();
            self.wait_for_exit().await;
        }
        if let Some(stderr) = self.qemu.as_mut().and_then(|qemu| qemu.stderr.take()) {
            let _ = stderr.take(CONSOLE_BYTES_MAX as u64).read_to_end(&mut errors).await;
        }
        let said = |bytes: &[u8]| String::from_utf8_lossy(bytes).split_whitespace().collect::<Vec<_>>().join(" ");
        let (errors, console) = (said(&errors), said(&self.console));
        let errors = if errors.is_empty() { String::new() } else { format!("; QEMU says: {errors}") };
        let console = if console.is_empty() { String::new() } else { format!("; its kernel said last: {console}") };
        format!("the job's machine can't be used: {cause}{errors}{console}")
    }
}
