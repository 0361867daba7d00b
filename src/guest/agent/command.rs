//! A command running in the guest: its processes, standard streams and exit status.

use super::account::{self, Account};
use super::container;
use super::offload::PipeEnd;
use super::oom;
use super::output_buffer::{COLLECTOR, GuestOutputBuffer};
use super::session::{PIPE_BYTES, Session};
use crate::input::{Input, InputEnd, input_closed};
use crate::{connection, reader};
use blixard_guest::container::ContainerConfig;
use blixard_guest::exec_protocol::{GuestCommandSpec, GuestExit, GuestExitReason, GuestUsage};
use blixard_guest::session::{SessionSpec, WindowSize};
use blixard_text::Refusal;
use blixard_util::task::{Task, TaskKind};
use bytes::Bytes;
use nix::sys::signal::{Signal, kill, killpg};
use nix::unistd::{Pid, getpgid};
use std::collections::BTreeSet;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::{Path, PathBuf};
use std::process::{Child, ExitStatus, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::net::unix::pipe;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{Mutex, watch};
use tokio_util::sync::CancellationToken;
use wait4::{ResUse, Wait4};

static CONNECTION: TaskKind = TaskKind::new("guest-connection");
static READER: TaskKind = TaskKind::new("reader-command");
static REAPER: TaskKind = TaskKind::new("command-reaper");

/// The default environment, which a command can override.
const DEFAULT_ENV: &[(&str, &str)] = &[
    ("PATH", "/usr/local/bin:/usr/bin:/bin:/usr/local/sbin:/usr/sbin:/sbin:/snap/bin"),
    ("TMPDIR", "/tmp"),
    ("USER", "root"),
    ("LOGNAME", "root"),
    ("SHELL", "/bin/sh"),
    ("LANG", "C.UTF-8"),
];

/// The environment variable that identifies a command's processes, even if they have created their own process group or
/// session.
const MARKER_VARIABLE: &str = "BLIXARD_COMMAND";
/// The maximum number of scans for processes that were forked while others were being killed.
const KILL_SCANS_MAX: usize = 64;

/// The processes of a command.
#[derive(Debug, Clone)]
struct JobProcesses {
    group: Pid,
    /// The `NAME=VALUE` environment entry that is unique to this command.
    marker: String,
}

impl JobProcesses {
    /// The processes with the command's marker. Zombies have no environment and so are not listed.
    fn marked(&self) -> Vec<Pid> {
        let is_marked = |path: PathBuf| {
            let environment = std::fs::read(path.join("environ")).unwrap_or_default();
            environment.split(|byte| *byte == 0).any(|variable| variable == self.marker.as_bytes())
        };
        let entries = std::fs::read_dir("/proc").into_iter().flatten().flatten();
        let marked = entries.filter(|entry| is_marked(entry.path()));
        marked.filter_map(|entry| entry.file_name().to_str()?.parse().ok().map(Pid::from_raw)).collect()
    }

    /// The processes that have left the command's process group.
    fn escaped(&self) -> Vec<Pid> {
        let mut all = self.marked();
        all.retain(|pid| getpgid(Some(*pid)).is_ok_and(|group| group != self.group));
        all
    }

    /// The number of processes that would go on running.
    fn count_running(&self) -> u32 {
        let running = self.marked().into_iter().filter(|pid| !is_dying(*pid));
        u32::try_from(running.count()).unwrap_or(u32::MAX)
    }

    /// Errors are ignored: a process may have just exited.
    fn signal(&self, signal: Signal) {
        let _ = killpg(self.group, signal);
        for pid in self.escaped() {
            let _ = kill(pid, signal);
        }
    }

    /// Kills all processes. A killed process cannot fork, so the first scan that finds no new process is the last.
    fn kill_all(&self) {
        let _ = killpg(self.group, Signal::SIGKILL);
        let mut killed = BTreeSet::new();
        for _ in 0..KILL_SCANS_MAX {
            let new: Vec<Pid> = self.escaped().into_iter().filter(|pid| killed.insert(*pid)).collect();
            if new.is_empty() {
                return;
            }
            for pid in new {
                let _ = kill(pid, Signal::SIGKILL);
            }
        }
    }
}

/// True if the process is gone or has a fatal signal pending, as after `kill $!` in the last line of a script.
fn is_dying(pid: Pid) -> bool {
    /// The kernel marks every fatal signal as a pending SIGKILL.
    const SIGKILL_BIT: u64 = 1 << (Signal::SIGKILL as u32 - 1);
    let Ok(status) = std::fs::read_to_string(format!("/proc/{pid}/status")) else { return true };
    let Some(pending) = status.lines().find_map(|line| line.strip_prefix("SigPnd:")) else { return false };
    // A process that has begun to exit has taken its signal, and then gives up its memory.
    u64::from_str_radix(pending.trim(), 16).is_ok_and(|mask| mask & SIGKILL_BIT != 0) || !status.contains("VmSize:")
}

#[derive(Debug)]
pub(super) struct GuestCommand {
    input: Arc<Mutex<Input>>,
    /// Standard output and error.
    pub(super) outputs: [Arc<GuestOutputBuffer>; 2],
    kind: GuestCommandKind,
    ended: watch::Receiver<Option<GuestExit>>,
}

/// How the processes of a command are managed.
#[derive(Debug)]
enum GuestCommandKind {
    /// A job that could not be started.
    SpawnFailed,
    /// A job: all of its processes end together.
    Job {
        processes: JobProcesses,
        /// The tasks that collect its output.
        _collectors: Vec<Task<()>>,
    },
    /// An exec session.
    Session(Session),
    /// A TCP connection, which has no process.
    Connection { closed: CancellationToken },
    /// A command of a reader, which runs on a thread.
    Reader { closed: CancellationToken },
}

impl GuestCommand {
    /// Starts a job. A job that fails to start is returned as already exited.
    pub(super) fn start(spec: &GuestCommandSpec) -> GuestCommand {
        let outputs = [Arc::<GuestOutputBuffer>::default(), Arc::<GuestOutputBuffer>::default()];
        let (exit_sender, ended) = watch::channel(None);
        let (input, kind) = match SpawnedJob::spawn(spec) {
            Ok(SpawnedJob { child, processes, input, pipes }) => {
                let (exited, mut collectors) = (CancellationToken::new(), Vec::new());
                for (output, pipe) in outputs.iter().cloned().zip(pipes) {
                    let exited = exited.clone();
                    collectors.push(
                        COLLECTOR.spawn(async move { drop(output.fill_from(&PipeEnd::new(pipe, true), exited).await) }),
                    );
                }
                // The child must be reaped even if the command is dropped. After a panic, `ended` fails.
                REAPER.spawn(watch_exit(child, processes.clone(), exited, exit_sender, spec.clone())).detach();
                (
                    input.map(|pipe| PipeEnd::new(pipe, true)),
                    GuestCommandKind::Job { processes, _collectors: collectors },
                )
            }
            Err(error) => {
                outputs.iter().for_each(|output| output.finish());
                let reason = GuestExitReason::SpawnFailed(error.to_string());
                exit_sender.send_replace(Some(reason.into()));
                (None, GuestCommandKind::SpawnFailed)
            }
        };
        GuestCommand { input: Arc::new(Input::new(input).into()), outputs, kind, ended }
    }

    /// It runs in the mount namespace of the process `share`.
    pub(super) fn start_session(spec: &SessionSpec, share: Option<i32>) -> io::Result<GuestCommand> {
        let outputs = [Arc::<GuestOutputBuffer>::default(), Arc::<GuestOutputBuffer>::default()];
        let (session, child, input) = Session::start(spec, share, &outputs)?;
        let ((exit_sender, ended), exited) = (watch::channel(None), session.exited.clone());
        let reaper = REAPER.spawn(async move {
            let reason = exit_reason(&reap(child).await.map(|reaped| reaped.status));
            exited.cancel();
            exit_sender.send_replace(Some(reason.into()));
        });
        reaper.detach();
        let input = Arc::new(Input::new(Some(input)).into());
        Ok(GuestCommand { input, outputs, kind: GuestCommandKind::Session(session), ended })
    }

    pub(super) fn connect(spec: &SessionSpec) -> io::Result<GuestCommand> {
        let outputs = <[Arc<GuestOutputBuffer>; 2]>::default();
        let input = Arc::<Mutex<Input>>::default();
        let unconnected = input.clone().try_lock_owned().map_err(io::Error::other)?;
        let (exit_sender, ended) = watch::channel(None);
        let buffers = outputs.clone();
        let closed = CancellationToken::new();
        let relay =
            closed.clone().run_until_cancelled_owned(connection::run(spec.argv.clone(), unconnected, outputs.clone()));
        let task = CONNECTION.spawn(async move {
            let is_whole = relay.await == Some(true);
            buffers.iter().for_each(|buffer| buffer.finish());
            exit_sender.send_replace(Some(GuestExitReason::Code((!is_whole).into()).into()));
        });
        task.detach();
        Ok(GuestCommand { input, outputs, kind: GuestCommandKind::Connection { closed }, ended })
    }

    pub(super) fn start_in_reader(spec: &SessionSpec) -> io::Result<GuestCommand> {
        let outputs = <[Arc<GuestOutputBuffer>; 2]>::default();
        let (sender, receiver) = pipe::pipe()?;
        let _only_slower = rustix::pipe::fcntl_setpipe_size(&receiver, PIPE_BYTES);
        let pipe = std::fs::File::from(sender.into_blocking_fd()?);
        let command = Vec::from_iter(spec.argv.iter().skip(1).cloned());
        let (result_sender, result) = tokio::sync::oneshot::channel();
        READER.thread(move || result_sender.send(reader::run(&command, pipe)).is_ok())?;

        let (exit_sender, ended) = watch::channel(None);
        let closed = CancellationToken::new();
        let ([output, errors], abandoned) = (outputs.clone(), closed.clone());
        let collector = COLLECTOR.spawn(async move {
            // Closing the pipe ends the thread at its next write.
            let pipe = PipeEnd::new(receiver, false);
            let collected = abandoned.run_until_cancelled(output.fill_from(&pipe, CancellationToken::new())).await;
            drop(pipe);
            let status = match (result.await, collected) {
                (Ok(Ok(())), Some(Ok(()))) => 0,
                (Ok(Err(error)), _) => {
                    errors.append(error.to_string().as_str().into());
                    error.status()
                }
                _ => 1,
            };
            output.finish();
            errors.finish();
            exit_sender.send_replace(Some(GuestExitReason::Code(status).into()));
        });
        collector.detach();
        let input = Arc::new(Input::new(None).into());
        Ok(GuestCommand { input, outputs, kind: GuestCommandKind::Reader { closed }, ended })
    }

    /// The first process of a session, while it runs.
    pub(super) fn leader(&self) -> Option<i32> {
        match &self.kind {
            GuestCommandKind::Session(session) if !session.exited.is_cancelled() => Some(session.leader.as_raw_pid()),
            _ => None,
        }
    }

    pub(super) fn is_connection(&self) -> bool {
        matches!(self.kind, GuestCommandKind::Connection { .. })
    }

    /// Writes to stdin at `offset`, skipping bytes that were already written.
    pub(super) async fn write_stdin(&self, offset: u64, bytes: Bytes) -> Result<usize, Refusal> {
        let write = async { self.input.lock().await.write(offset, bytes).await };
        let finished = async {
            match &self.kind {
                GuestCommandKind::Session(session) => session.finished().await,
                GuestCommandKind::Connection { closed } => closed.cancelled().await,
                _ => std::future::pending().await,
            }
        };
        // A daemon may hold the pipe open and never read it.
        tokio::select! {
            biased;
            () = finished => Err(input_closed()),
            written = write => written,
        }
    }

    /// Closes stdin.
    pub(super) async fn close_stdin(&self) {
        self.input.lock().await.close(InputEnd::Complete);
    }

    /// Signals all of the command's remaining processes.
    pub(super) fn signal(&self, signal: Signal) {
        match (&self.kind, rustix::process::Signal::from_named_raw(signal as i32)) {
            (GuestCommandKind::Job { processes, .. }, _) if self.ended.borrow().is_none() => processes.signal(signal),
            (GuestCommandKind::Connection { closed } | GuestCommandKind::Reader { closed }, _) => closed.cancel(),
            (GuestCommandKind::Session(session), Some(signal)) => session.signal(signal),
            _ => {}
        }
    }

    /// Resizes the session's terminal.
    pub(super) fn resize(&self, size: WindowSize) -> Result<(), Refusal> {
        let GuestCommandKind::Session(session) = &self.kind else {
            return Err(Refusal::invalid("invalid verb for a job"));
        };
        session.resize(size).map_err(|error| Refusal::invalid(format!("invalid resize: {error}")))
    }

    /// Kills a job or hangs up a session that the host has abandoned.
    pub(super) fn abandon(&self) {
        match &self.kind {
            GuestCommandKind::Session(session) => session.hang_up(),
            _ => self.signal(Signal::SIGKILL),
        }
    }

    pub(super) async fn ended(&self) -> Result<GuestExit, Refusal> {
        let mut ended = self.ended.clone();
        let known = ended.wait_for(Option::is_some).await.ok().and_then(|ended| ended.clone());
        known.ok_or_else(|| Refusal::fault("the exit status is unknown"))
    }
}

struct SpawnedJob {
    child: Child,
    processes: JobProcesses,
    input: Option<pipe::Sender>,
    pipes: [pipe::Receiver; 2],
}

impl SpawnedJob {
    fn spawn(spec: &GuestCommandSpec) -> io::Result<SpawnedJob> {
        static SPAWN_COUNT: AtomicU64 = AtomicU64::new(0);
        create_work_dir(spec)?;
        let (program, args) = spec.argv.split_first().ok_or_else(|| io::Error::other("no program was given"))?;
        let mut process = account::command(image_user(), program);
        process.args(args).env_clear().envs(DEFAULT_ENV.iter().copied()).env("HOME", &spec.dir);
        if !image_user().is_empty() {
            let Account { name, home, .. } = Account::of(image_user())?;
            process.env("USER", &name).env("LOGNAME", &name);
            if home != "/" {
                process.env("HOME", home);
            }
        }
        process.envs(container::config().iter().flat_map(ContainerConfig::variables));
        let number = format!("{}-{}", std::process::id(), SPAWN_COUNT.fetch_add(1, Ordering::Relaxed));
        process
            .envs(spec.env.iter().map(|(name, value)| (name, value)))
            .env(MARKER_VARIABLE, &number)
            .current_dir(&spec.dir);
        process.stdin(if spec.has_stdin { Stdio::piped() } else { Stdio::null() });
        process.stdout(Stdio::piped()).stderr(Stdio::piped()).process_group(0);
        let with_program = |error: io::Error| io::Error::new(error.kind(), format!("{program}: {error}"));
        let mut child = process.spawn().map_err(with_program)?;
        let missing = || io::Error::other("a pipe is missing");
        let out = receiver(child.stdout.take().ok_or_else(missing)?.into())?;
        let err = receiver(child.stderr.take().ok_or_else(missing)?.into())?;
        let input = child.stdin.take().map(|pipe| pipe::Sender::from_owned_fd(pipe.into())).transpose()?;
        let pid = i32::try_from(child.id()).map_err(io::Error::other)?;
        let processes = JobProcesses { group: Pid::from_raw(pid), marker: format!("{MARKER_VARIABLE}={number}") };
        Ok(SpawnedJob { child, processes, input, pipes: [out, err] })
    }
}

fn receiver(pipe: OwnedFd) -> io::Result<pipe::Receiver> {
    pipe::Receiver::from_owned_fd(pipe)
}

/// Creates the working directory. With a size limit it is a tmpfs private to the job.
fn create_work_dir(spec: &GuestCommandSpec) -> io::Result<()> {
    let dir = Path::new(&spec.dir);
    std::fs::create_dir_all(dir)?;
    let device = |path: &Path| std::fs::metadata(path).map(|metadata| metadata.dev());
    // A later command of the same job finds it already mounted.
    let is_mounted = device(dir)? != device(dir.parent().unwrap_or(dir))?;
    if let Some(bytes) = spec.disk_bytes.filter(|_| !is_mounted) {
        if container::is_job() && container::has_files(dir) {
            // A mount would hide the image's files. Changes to them are in memory too.
            return give_to_user(dir);
        }
        // Unmounted when the connection closes, in `GuestTree::shut_down`.
        let options = std::ffi::CString::new(format!("mode=0755,size={}", bytes.max(1)))?;
        let flags = rustix::mount::MountFlags::NOSUID | rustix::mount::MountFlags::NODEV;
        rustix::mount::mount("tmpfs", dir, "tmpfs", flags, options.as_c_str())?;
        give_to_user(dir)?;
    }
    Ok(())
}

fn image_user() -> &'static str {
    container::image().map_or("", |image| &image.user)
}

fn give_to_user(dir: &Path) -> io::Result<()> {
    if image_user().is_empty() {
        return Ok(());
    }
    let account = Account::of(image_user())?;
    std::os::unix::fs::chown(dir, Some(account.uid), Some(account.gid))
}

/// Waits for the main process to exit, kills the remaining processes and publishes the exit status.
async fn watch_exit(
    child: Child,
    processes: JobProcesses,
    exited: CancellationToken,
    exit_sender: watch::Sender<Option<GuestExit>>,
    spec: GuestCommandSpec,
) {
    let oom_kills_before = oom::kill_count();
    let reaped = reap(child).await;
    let usage = reaped.as_ref().ok().map(|ResUse { rusage, .. }| GuestUsage {
        cpu_ms: u64::try_from((rusage.utime + rusage.stime).as_millis()).unwrap_or(u64::MAX),
        memory_peak_bytes: rusage.maxrss,
    });
    let status = reaped.map(|reaped| reaped.status);
    let leftover_processes = processes.count_running();
    processes.kill_all();
    exited.cancel();
    let reason = exit_reason(&status);
    let is_tmp_full = container::is_job_vm() && is_full("/tmp");
    let is_work_full = container::results::collect(&spec).is_err() || (spec.disk_bytes.is_some() && is_full(&spec.dir));
    let leaves_files = container::has_files(&spec.dir);
    let oom_kills = u32::try_from(oom::kill_count().saturating_sub(oom_kills_before)).unwrap_or(u32::MAX);
    exit_sender.send_replace(Some(GuestExit {
        reason,
        out_of_memory: oom_kills > 0,
        leftover_processes,
        oom_kills,
        leaves_files,
        is_work_full,
        is_tmp_full,
        usage,
    }));
}

/// True if the file system has a limit on its blocks or its inodes, and has reached it.
fn is_full(dir: &str) -> bool {
    let Ok(disk) = rustix::fs::statvfs(dir) else { return false };
    (disk.f_blocks > 0 && disk.f_bavail == 0) || (disk.f_files > 0 && disk.f_favail == 0)
}

fn exit_reason(status: &io::Result<ExitStatus>) -> GuestExitReason {
    let byte = |number: i32| u8::try_from(number).ok();
    let reason = match status {
        Ok(status) => status
            .code()
            .and_then(byte)
            .map(GuestExitReason::Code)
            .or(status.signal().and_then(byte).map(GuestExitReason::Signal)),
        Err(_) => None,
    };
    reason.unwrap_or_else(|| {
        GuestExitReason::SpawnFailed(format!("unexpected wait status from the guest kernel: {status:?}"))
    })
}

/// Waits for the child without a thread, because a guest at its process limit cannot create one.
async fn reap(mut child: Child) -> io::Result<ResUse> {
    let mut sigchld = signal(SignalKind::child())?;
    loop {
        if let Some(reaped) = child.try_wait4()? {
            return Ok(reaped);
        }
        sigchld.recv().await;
    }
}
