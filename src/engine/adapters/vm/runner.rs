//! The VM runner (`blixard machine`): the host process of a job that runs in a VM. It starts QEMU and acts as a proxy
//! for the command in the guest. It relays input, output and SIGTERM, and exits with the command's status.
//!
//! ```text
//!   shim ── pipes ── this ──┬── QEMU ── guest ── blixard-guest ── the command
//!                           └────── channel (9P) ──────┘
//! ```
//!
//! The exec request is the first line of its input, so a VM can boot before its job is known. It runs as the job's user
//! in the job's sandbox, which also confines any code that escapes from the guest.

use super::{files, secrets};
use crate::AttemptOutcome;
use crate::process::VmExitReport;
use blixard_guest::client::{GuestClient, GuestCommandHandle};
use blixard_guest::exec_protocol::{GuestCommandSpec, GuestExit, GuestExitReason};
use blixard_ninep::client::ClientError;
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

/// The time for the guest agent to respond: enough for an emulated VM on a busy host.
const BOOT_TIMEOUT: Duration = Duration::from_secs(90);
/// How much of the end of the console is included in an error message.
const CONSOLE_BYTES_MAX: usize = 2_048;
/// The longest exec request that a guest accepts.
const REQUEST_BYTES_MAX: u64 = 64 << 10;
/// The socket of a shared VM, inside the job's sandbox.
const CHANNEL: &str = "/image/channel";
/// The same on every Linux architecture.
const SIGTERM: u8 = 15;
/// The size of one read.
const CHUNK_BYTES: usize = 32 << 10;

/// Runs the job in the VM that the QEMU `command` starts or, if that is empty, in the shared VM behind the sandbox's
/// socket.
pub fn run(command: &[OsString]) -> ExitCode {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(|error| RunnerError::Host(error.to_string()));
    let ended = runtime.and_then(|runtime| runtime.block_on(run_job(command)));
    let (mut report, code) = match ended {
        Ok(done) => done,
        // A failure after the command has exited does not change its outcome.
        Err(_) if let earlier @ VmExitReport { unforced_exit: Some(_), .. } = VmExitReport::read() => (earlier, 0),
        Err(RunnerError::Host(reason)) => (VmExitReport { host_fault: Some(reason), ..VmExitReport::default() }, 1),
        Err(RunnerError::Refused(reason)) => (VmExitReport { refused: Some(reason), ..VmExitReport::default() }, 1),
        Err(RunnerError::Lost(reason)) => (VmExitReport { lost: Some(reason), ..VmExitReport::default() }, 1),
    };
    report.write();
    ExitCode::from(code)
}

/// The command's exit report, and the exit code for this process.
type RunnerExit = (VmExitReport, u8);

/// `stop_request` means that the command was told to stop.
fn exit_report(GuestExit { reason: how, out_of_memory, usage, .. }: GuestExit, stop_request: bool) -> RunnerExit {
    let usage = usage.map(|usage| (usage.cpu_ms, usage.memory_peak_bytes));
    let base = VmExitReport { out_of_memory, usage, ..VmExitReport::default() };
    let unforced_exit = |how| Some(how).filter(|_| !stop_request);
    match how {
        GuestExitReason::Code(code) => {
            (VmExitReport { unforced_exit: unforced_exit(AttemptOutcome::Code(code)), ..base }, code)
        }
        GuestExitReason::Signal(number) => {
            let unforced_exit = unforced_exit(AttemptOutcome::Signal(number));
            (VmExitReport { signal: Some(number), unforced_exit, ..base }, number.saturating_add(128))
        }
        GuestExitReason::SpawnFailed(reason) => (VmExitReport { refused: Some(reason), ..base }, 1),
    }
}

/// A failure that leaves the command without an exit status.
enum RunnerError {
    /// The host could not provide a VM; another host may.
    Host(String),
    /// The command never ran, or its dedicated VM failed.
    Refused(String),
    /// Its shared VM went away.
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
        _ = sigterm.recv() => return Err(RunnerError::Refused("the job was stopped before it started".to_owned())),
        status = vm.wait_for_exit() => {
            return Err(RunnerError::Host(vm.describe_failure(&format!("QEMU exited ({status})")).await));
        }
    };
    tokio::select! {
        ended = run_command(&guest, &request, input, &mut sigterm) => match ended {
            Ok(ended) => Ok(ended),
            // The guest is alive, and would refuse a retry too.
            Err(error @ (ClientError::Refused { .. } | ClientError::Explained { .. })) => {
                Err(RunnerError::Refused(format!("the guest refused the job: {error}")))
            }
            Err(error) if is_shared => Err(RunnerError::Lost(format!(
                "the VM went away while the job was running: {error}"))),
            Err(error) => {
                Err(RunnerError::Refused(vm.describe_failure(&format!(
                    "it failed while the job was running ({error})")).await))
            }
        },
        status = vm.wait_for_exit() => {
            Err(RunnerError::Refused(vm.describe_failure(&format!(
                "QEMU exited while the job was running ({status})")).await))
        }
        // A shared VM's owner may pause it indefinitely.
        () = guest.wait_until_unresponsive(), if !is_shared => {
            Err(RunnerError::Refused(vm.describe_failure(
                "the guest stopped responding while the job was running").await))
        }
    }
}

/// Reads the exec request from the first line of input.
async fn read_request(input: &mut BufReader<pipe::Receiver>) -> Result<GuestCommandSpec, RunnerError> {
    let mut line = String::new();
    input.take(REQUEST_BYTES_MAX).read_line(&mut line).await.map_err(|error| RunnerError::Host(error.to_string()))?;
    GuestCommandSpec::parse(line.trim_end_matches('\n')).map_err(|refusal| RunnerError::Refused(refusal.message))
}

/// Boots the VM or connects to the shared one, and waits for the guest agent's handshake.
async fn connect_guest(command: &[OsString], sigterm: &mut Signal) -> Result<(JobVm, GuestClient), String> {
    let (mut vm, stream) = if command.is_empty() {
        let stream = UnixStream::connect(CHANNEL).await;
        let stream = stream.map_err(|error| format!("cannot connect to the VM's job channel: {error}"))?;
        (JobVm { qemu: None, console: Vec::new() }, stream)
    } else {
        spawn_qemu(command).map_err(|error| format!("cannot start QEMU: {error}"))?
    };
    let is_shared = vm.qemu.is_none();
    // Another job may occupy a shared VM's channel for as long as it runs.
    let boot_timeout = if is_shared { Duration::MAX } else { BOOT_TIMEOUT };
    tokio::select! {
        handshake = timeout(boot_timeout, GuestClient::connect(stream, is_shared)) => match handshake {
            Ok(Ok(guest)) => Ok((vm, guest)),
            Ok(Err(error)) => Err(vm.describe_failure(&error.to_string()).await),
            Err(_elapsed) => Err(vm.describe_failure("the guest does not respond").await),
        },
        status = vm.wait_for_exit() => Err(vm.describe_failure(&format!("QEMU exited ({status})")).await),
        _ = sigterm.recv() => Err("the job was stopped before its VM was up".to_owned()),
    }
}

/// Runs the command to completion and fetches its files.
async fn run_command(
    guest: &GuestClient,
    request: &GuestCommandSpec,
    input: BufReader<pipe::Receiver>,
    sigterm: &mut Signal,
) -> Result<RunnerExit, ClientError> {
    let running = guest.start(&secrets::deliver(guest, request).await?).await?;
    let got_sigterm = AtomicBool::new(false);
    let stop_request = async {
        while sigterm.recv().await.is_some() {
            got_sigterm.store(true, Ordering::Relaxed);
            // If the signal is not delivered, the VM is killed after the grace period.
            let _ = running.signal(SIGTERM).await;
        }
    };
    let ended = async {
        let ended = relay_streams(&running, input).await?;
        let leaves_files = ended.leaves_files;
        let (mut report, code) = exit_report(ended, got_sigterm.load(Ordering::Relaxed));
        if leaves_files {
            // Write a provisional report: the job may time out, or the VM may fail, during the copy.
            report.files_lost = vec!["the job's VM stopped before all its files were copied".to_owned()];
            report.write();
            report.files_lost = files::fetch(guest, request).await.err().into_iter().collect();
        }
        Ok((report, code))
    };
    tokio::select! {
        ended = ended => ended,
        () = stop_request => Err(ClientError::Closed("the SIGTERM listener closed".to_owned())),
    }
}

/// Relays the command's input and output until it has exited and its output is drained.
async fn relay_streams(
    running: &GuestCommandHandle,
    input: BufReader<pipe::Receiver>,
) -> Result<GuestExit, ClientError> {
    let fed = async {
        // The command may stop reading. That closes the pipe, which the writer notices.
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
        () = fed => Err(ClientError::Closed("the input relay ended unexpectedly".to_owned())),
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

/// The QEMU process, which is `None` for a shared VM, and the end of the guest's console output.
struct JobVm {
    qemu: Option<Child>,
    console: Vec<u8>,
}

/// Starts QEMU, with the guest channel as its stdin and the console as its stdout.
fn spawn_qemu(command: &[OsString]) -> io::Result<(JobVm, UnixStream)> {
    let (program, arguments) = command.split_first().ok_or_else(|| io::Error::other("the QEMU command is empty"))?;
    let (ours, theirs) = std::os::unix::net::UnixStream::pair()?;
    ours.set_nonblocking(true)?;
    let mut qemu = Command::new(program);
    qemu.args(arguments).stdin(Stdio::from(OwnedFd::from(theirs))).stdout(Stdio::piped()).stderr(Stdio::piped());
    Ok((JobVm { qemu: Some(qemu.spawn()?), console: Vec::new() }, UnixStream::from_std(ours)?))
}

impl JobVm {
    /// Waits for QEMU to exit. Drains the console meanwhile, because a full pipe would block the guest.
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

    /// Kills QEMU and builds an error message that includes its stderr and the console.
    async fn describe_failure(&mut self, cause: &str) -> String {
        let mut errors = Vec::new();
        if let Some(qemu) = &mut self.qemu {
            let _ = qemu.start_kill();
            self.wait_for_exit().await;
        }
        if let Some(stderr) = self.qemu.as_mut().and_then(|qemu| qemu.stderr.take()) {
            let _ = stderr.take(CONSOLE_BYTES_MAX as u64).read_to_end(&mut errors).await;
        }
        let one_line = |bytes: &[u8]| String::from_utf8_lossy(bytes).split_whitespace().collect::<Vec<_>>().join(" ");
        let (errors, console) = (one_line(&errors), one_line(&self.console));
        let errors = if errors.is_empty() { String::new() } else { format!("; QEMU's stderr: {errors}") };
        let console = if console.is_empty() { String::new() } else { format!("; last console output: {console}") };
        format!("the job's VM is unusable: {cause}{errors}{console}")
    }
}
