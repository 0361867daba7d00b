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

use super::tree;
use super::{files, job_vm, secrets};
use crate::process::VmExitReport;
use crate::{AttemptOutcome, Shortage};
use blixard_guest::client::{GuestClient, GuestCommandHandle};
use blixard_guest::exec_protocol::{GuestCommandSpec, GuestExit, GuestExitReason};
use blixard_ninep::client::ClientError;
use std::ffi::OsString;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::unix::pipe;
use tokio::signal::unix::{Signal, SignalKind, signal};

/// The longest exec request that a guest accepts.
const REQUEST_BYTES_MAX: u64 = 64 << 10;
/// The same on every Linux architecture.
const SIGTERM: u8 = 15;
/// The size of one read.
const CHUNK_BYTES: usize = 32 << 10;

#[derive(Debug, Clone, Copy)]
pub enum Purpose {
    Job,
    /// Writes a template of the VM to the output.
    Template {
        is_for_readers: bool,
    },
    /// See [`super::reader`].
    Reader,
}

/// Runs the VM that the QEMU `command` starts or, if that is empty, uses the shared VM behind the sandbox's socket.
pub fn run(command: &[OsString], purpose: Purpose) -> ExitCode {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(|error| RunnerError::Host(error.to_string()));
    let ended = runtime.and_then(|runtime| match purpose {
        Purpose::Job => runtime.block_on(run_job(command)),
        Purpose::Template { is_for_readers } => runtime
            .block_on(job_vm::save(command, is_for_readers))
            .map(|()| (VmExitReport::default(), 0))
            .map_err(RunnerError::Host),
        Purpose::Reader => Err(RunnerError::Host(runtime.block_on(job_vm::run_reader(command)))),
    });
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
fn exit_report(exit: GuestExit, stop_request: bool) -> RunnerExit {
    let shortage = exit.is_work_full.then_some(Shortage::WorkDir).or(exit.is_tmp_full.then_some(Shortage::TempDir));
    let GuestExit { reason: how, out_of_memory, usage, leftover_processes, oom_kills, .. } = exit;
    let usage = usage.map(|usage| (usage.cpu_ms, usage.memory_peak_bytes));
    let base =
        VmExitReport { out_of_memory, usage, leftover_processes, oom_kills, shortage, ..VmExitReport::default() };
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
    let (mut vm, guest) = tokio::select! {
        connected = job_vm::connect(command) => connected.map_err(RunnerError::Host)?,
        _ = sigterm.recv() => return Err(RunnerError::Host("the job was stopped before its VM was up".to_owned())),
    };
    let is_shared = command.is_empty();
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

/// Runs the command to completion and fetches its files.
async fn run_command(
    guest: &GuestClient,
    request: &GuestCommandSpec,
    input: BufReader<pipe::Receiver>,
    sigterm: &mut Signal,
) -> Result<RunnerExit, ClientError> {
    let has_tree = tree::mount(guest).await?;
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
            let files_lost = vec!["the job's VM stopped before all its files were copied".to_owned()];
            VmExitReport { files_lost, shortage: report.shortage.or(Some(Shortage::Saving)), ..report.clone() }.write();
            report.files_lost = files::fetch(guest, request).await.err().into_iter().collect();
        }
        Ok((report, code))
    };
    tokio::select! {
        ended = ended => ended,
        never = tree::relay(guest), if has_tree => match never {},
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
