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
use crate::engine::adapters::How;
use crate::engine::adapters::process::Verdict;
use crate::guest::client::{Guest, Running};
use crate::guest::exec_protocol::{Ask, End, Ended};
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
const BOOTS_WITHIN: Duration = Duration::from_secs(90);
/// So much of what the guest's kernel said last is shown when it never answers, in bytes.
const CONSOLE_BYTES_MAX: usize = 2_048;
/// The longest first line, in bytes: what a guest takes.
const ASK_BYTES_MAX: u64 = 64 << 10;
/// The channel to a machine that is visited, in the job's sandbox.
const CHANNEL: &str = "/image/channel";
/// SIGTERM's number, in every Linux.
const SIGTERM: u8 = 15;
/// So much of the input is taken at once, in bytes.
const PIECE_BYTES: usize = 32 << 10;

/// Runs the job in a machine: the one that `command` starts, which is QEMU's, or without one in the machine at the other end of the sandbox's
/// channel.
pub fn run(command: &[OsString]) -> ExitCode {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(|error| Fault::Host(error.to_string()));
    let ended = runtime.and_then(|runtime| runtime.block_on(work(command)));
    let (mut verdict, code) = match ended {
        Ok(done) => done,
        // Of a command that had ended nothing more can go wrong.
        Err(_) if let earlier @ Verdict { by_itself: Some(_), .. } = Verdict::read() => (earlier, 0),
        Err(Fault::Host(why)) => (Verdict { host_fault: Some(why), ..Verdict::default() }, 1),
        Err(Fault::Refused(why)) => (Verdict { refused: Some(why), ..Verdict::default() }, 1),
        Err(Fault::Lost(why)) => (Verdict { lost: Some(why), ..Verdict::default() }, 1),
    };
    verdict.write();
    ExitCode::from(code)
}

/// How the command has ended, and the exit code for it.
type Done = (Verdict, u8);

/// `told`: somebody has told it to end.
fn verdict_of(Ended { how, out_of_memory, used, .. }: Ended, told: bool) -> Done {
    let used = used.map(|used| (used.cpu_ms, used.memory_peak_bytes));
    let said = Verdict { out_of_memory, used, ..Verdict::default() };
    let by_itself = |how| Some(how).filter(|_| !told);
    match how {
        End::Code(code) => (Verdict { by_itself: by_itself(How::Code(code)), ..said }, code),
        End::Signal(number) => {
            let by_itself = by_itself(How::Signal(number));
            (Verdict { signal: Some(number), by_itself, ..said }, number.saturating_add(128))
        }
        End::Refused(why) => (Verdict { refused: Some(why), ..said }, 1),
    }
}

/// What became of a command that has no end.
enum Fault {
    /// There was no machine for it: another host may have one.
    Host(String),
    /// It never ran, or its machine was its alone and has failed.
    Refused(String),
    /// The machine that it visited has gone.
    Lost(String),
}

async fn work(command: &[OsString]) -> Result<Done, Fault> {
    let mut asked_to_end = signal(SignalKind::terminate()).map_err(|error| Fault::Host(error.to_string()))?;
    let (mut machine, guest) = meet(command, &mut asked_to_end).await.map_err(Fault::Host)?;
    let visits = machine.qemu.is_none();
    let mut input = BufReader::new(
        own(std::io::stdin().as_fd())
            .and_then(pipe::Receiver::from_owned_fd)
            .map_err(|error| Fault::Host(error.to_string()))?,
    );
    let ask = tokio::select! {
        ask = hear(&mut input) => ask?,
        _ = asked_to_end.recv() => return Err(Fault::Refused("it was told to end before it had begun".to_owned())),
        status = machine.ended() => {
            return Err(Fault::Host(machine.why(&format!("its process has ended ({status})")).await));
        }
    };
    tokio::select! {
        ended = carry_out(&guest, &ask, input, &mut asked_to_end) => match ended {
            Ok(ended) => Ok(ended),
            // It is there, and would say the same the next time.
            Err(error @ (ClientError::Refused { .. } | ClientError::Explained { .. })) => {
                Err(Fault::Refused(format!("the guest refuses the job: {error}")))
            }
            Err(error) if visits => Err(Fault::Lost(format!("its VM has gone while the job ran: {error}"))),
            Err(error) => {
                Err(Fault::Refused(machine.why(&format!("it has failed while the job ran ({error})")).await))
            }
        },
        status = machine.ended() => {
            Err(Fault::Refused(machine.why(&format!("its process has ended while the job ran ({status})")).await))
        }
        // One that is visited may be paused, for as long as its owner likes.
        () = guest.fell_silent(), if !visits => {
            Err(Fault::Refused(machine.why("its guest has stopped answering while the job ran").await))
        }
    }
}

/// What the command is: the first line of the input.
async fn hear(input: &mut BufReader<pipe::Receiver>) -> Result<Ask, Fault> {
    let mut line = String::new();
    input.take(ASK_BYTES_MAX).read_line(&mut line).await.map_err(|error| Fault::Host(error.to_string()))?;
    Ask::parse(line.trim_end_matches('\n')).map_err(|refusal| Fault::Refused(refusal.sentence))
}

/// A machine whose guest answers.
///
/// # Errors
/// There is none: a sentence.
async fn meet(command: &[OsString], asked_to_end: &mut Signal) -> Result<(Machine, Guest), String> {
    let (mut machine, stream) = if command.is_empty() {
        let stream = UnixStream::connect(CHANNEL).await;
        let stream = stream.map_err(|error| format!("the VM's channel for jobs can't be had: {error}"))?;
        (Machine { qemu: None, console: Vec::new() }, stream)
    } else {
        start(command).map_err(|error| format!("QEMU can't be started: {error}"))?
    };
    let visits = machine.qemu.is_none();
    // Another job may have the channel of a machine that is visited, for as long as it runs.
    let boots_within = if visits { Duration::MAX } else { BOOTS_WITHIN };
    tokio::select! {
        met = timeout(boots_within, Guest::meet(stream, visits)) => match met {
            Ok(Ok(guest)) => Ok((machine, guest)),
            Ok(Err(error)) => Err(machine.why(&error.to_string()).await),
            Err(_elapsed) => Err(machine.why("its guest does not answer").await),
        },
        status = machine.ended() => Err(machine.why(&format!("its process has ended ({status})")).await),
        _ = asked_to_end.recv() => Err("it was told to end before its machine was up".to_owned()),
    }
}

/// The command, from its start to its end.
async fn carry_out(
    guest: &Guest,
    ask: &Ask,
    input: BufReader<pipe::Receiver>,
    asked_to_end: &mut Signal,
) -> Result<Done, ClientError> {
    let running = guest.start(ask).await?;
    let was_told = AtomicBool::new(false);
    let told = async {
        while asked_to_end.recv().await.is_some() {
            was_told.store(true, Ordering::Relaxed);
            // One that can't hear it is ended with its machine, when its grace time is over.
            let _ = running.signal(SIGTERM).await;
        }
    };
    let ended = async {
        let ended = converse(&running, input).await?;
        let leaves_files = ended.leaves_files;
        let (mut verdict, code) = verdict_of(ended, was_told.load(Ordering::Relaxed));
        if leaves_files {
            // Its time may be over before all is here, or its machine may fail.
            verdict.files_lost = vec!["the job's machine was gone before all its files were fetched".to_owned()];
            verdict.write();
            verdict.files_lost = files::get(guest, ask).await.err().into_iter().collect();
        }
        Ok((verdict, code))
    };
    tokio::select! {
        ended = ended => ended,
        () = told => Err(ClientError::Closed("nobody can tell it to end any more".to_owned())),
    }
}

/// Moves what the command reads and prints, until it has ended and all is printed.
async fn converse(running: &Running, input: BufReader<pipe::Receiver>) -> Result<Ended, ClientError> {
    let fed = async {
        // That it reads no more is its own business; the pipe is closed then, which tells whoever feeds it.
        let _ = feed(running, input).await;
        std::future::pending::<()>().await
    };
    let ended = async {
        let (out, err) = tokio::join!(print(running, true), print(running, false));
        out.and(err)?;
        running.wait().await
    };
    tokio::select! {
        ended = ended => ended,
        () = fed => Err(ClientError::Closed("the input has ended twice".to_owned())),
    }
}

async fn feed(running: &Running, mut input: BufReader<pipe::Receiver>) -> Result<(), ClientError> {
    let (mut piece, mut offset) = (vec![0; PIECE_BYTES], 0_u64);
    loop {
        let read = input.read(&mut piece).await.unwrap_or(0);
        if read == 0 {
            return running.end_input().await;
        }
        running.feed(offset, piece.get(..read).unwrap_or_default()).await?;
        offset = offset.saturating_add(read as u64);
    }
}

async fn print(running: &Running, is_output: bool) -> Result<(), ClientError> {
    let closed = |error: io::Error| ClientError::Closed(error.to_string());
    let fd = if is_output { own(io::stdout().as_fd()) } else { own(io::stderr().as_fd()) };
    let mut pipe = fd.and_then(pipe::Sender::from_owned_fd).map_err(closed)?;
    let mut offset = 0_u64;
    loop {
        let more = if is_output { running.out(offset).await? } else { running.err(offset).await? };
        if more.is_empty() {
            return Ok(());
        }
        pipe.write_all(&more).await.map_err(closed)?;
        offset = offset.saturating_add(more.len() as u64);
    }
}

fn own(fd: std::os::fd::BorrowedFd<'_>) -> io::Result<OwnedFd> {
    fd.try_clone_to_owned()
}

/// QEMU's process, unless it is somebody else's, and what the guest's kernel has said.
struct Machine {
    qemu: Option<Child>,
    console: Vec<u8>,
}

/// The channel is its standard input, the guest's console its standard output.
fn start(command: &[OsString]) -> io::Result<(Machine, UnixStream)> {
    let (program, arguments) = command.split_first().ok_or_else(|| io::Error::other("there is no command"))?;
    let (ours, theirs) = std::os::unix::net::UnixStream::pair()?;
    ours.set_nonblocking(true)?;
    let mut qemu = Command::new(program);
    qemu.args(arguments).stdin(Stdio::from(OwnedFd::from(theirs))).stdout(Stdio::piped()).stderr(Stdio::piped());
    Ok((Machine { qemu: Some(qemu.spawn()?), console: Vec::new() }, UnixStream::from_std(ours)?))
}

impl Machine {
    /// Reads the console while it waits: a pipe that is full would stop the guest.
    async fn ended(&mut self) -> String {
        let Some(qemu) = &mut self.qemu else { return std::future::pending().await };
        let mut piece = vec![0; PIECE_BYTES];
        while let Some(console) = &mut qemu.stdout {
            match console.read(&mut piece).await {
                Ok(read) if read > 0 => self.console.extend_from_slice(piece.get(..read).unwrap_or_default()),
                _ => break,
            }
            let passed = self.console.len().saturating_sub(CONSOLE_BYTES_MAX);
            self.console.drain(..passed);
        }
        qemu.wait().await.map_or_else(|error| error.to_string(), |status: ExitStatus| status.to_string())
    }

    /// A sentence with all that is known.
    async fn why(&mut self, what: &str) -> String {
        let mut errors = Vec::new();
        if let Some(qemu) = &mut self.qemu {
            let _ = qemu.start_kill();
            self.ended().await;
        }
        if let Some(stderr) = self.qemu.as_mut().and_then(|qemu| qemu.stderr.take()) {
            let _ = stderr.take(CONSOLE_BYTES_MAX as u64).read_to_end(&mut errors).await;
        }
        let said = |bytes: &[u8]| String::from_utf8_lossy(bytes).split_whitespace().collect::<Vec<_>>().join(" ");
        let (errors, console) = (said(&errors), said(&self.console));
        let errors = if errors.is_empty() { String::new() } else { format!("; QEMU says: {errors}") };
        let console = if console.is_empty() { String::new() } else { format!("; its kernel said last: {console}") };
        format!("the job's machine can't be used: {what}{errors}{console}")
    }
}
