//! A command in the guest: its processes, what it reads and prints, and how it has ended.

use super::output_buffer::Printed;
use super::session::Session;
use crate::guest::exec_protocol::{Ask, End, Ended, Used};
use crate::guest::session::{SessionSpec, WindowSize};
use crate::text::{Code, Refusal};
use nix::sys::signal::{Signal, kill, killpg};
use nix::unistd::{Pid, getpgid};
use std::collections::BTreeSet;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::{Path, PathBuf};
use std::process::{Child, Command as Process, ExitStatus, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::net::unix::pipe;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{Mutex, watch};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use wait4::{ResUse, Wait4};

/// What a command finds in its environment unless it says otherwise.
const VARIABLES: &[(&str, &str)] = &[
    ("PATH", "/usr/local/bin:/usr/bin:/bin:/usr/local/sbin:/usr/sbin:/sbin"),
    ("TMPDIR", "/tmp"),
    ("USER", "root"),
    ("LOGNAME", "root"),
    ("SHELL", "/bin/sh"),
    ("LANG", "C.UTF-8"),
];

/// By this variable the processes of a command are known, whatever group or session they have made for themselves.
const MARK: &str = "BLIXARD_COMMAND";
/// How often processes are looked for that were made while others were ended.
const LOOKS_MAX: usize = 64;

/// The processes of a command.
#[derive(Debug, Clone)]
struct Processes {
    group: Pid,
    /// The variable and its value, which no other command has.
    mark: String,
}

impl Processes {
    /// Those that are not in its group any more. What has ended has no environment.
    fn strayed(&self) -> Vec<Pid> {
        let is_marked = |path: PathBuf| {
            let environment = std::fs::read(path.join("environ")).unwrap_or_default();
            environment.split(|byte| *byte == 0).any(|variable| variable == self.mark.as_bytes())
        };
        let entries = std::fs::read_dir("/proc").into_iter().flatten().flatten();
        let marked = entries.filter(|entry| is_marked(entry.path()));
        let all = marked.filter_map(|entry| entry.file_name().to_str()?.parse().ok().map(Pid::from_raw));
        all.filter(|pid| getpgid(Some(*pid)).is_ok_and(|group| group != self.group)).collect()
    }

    /// Whoever has ended just now does not hear it.
    fn signal(&self, signal: Signal) {
        let _ = killpg(self.group, signal);
        for pid in self.strayed() {
            let _ = kill(pid, signal);
        }
    }

    /// All of them. Who was killed makes no others: when nobody new is found there will be none.
    fn end(&self) {
        let _ = killpg(self.group, Signal::SIGKILL);
        let mut killed = BTreeSet::new();
        for _ in 0..LOOKS_MAX {
            let new: Vec<Pid> = self.strayed().into_iter().filter(|pid| killed.insert(*pid)).collect();
            if new.is_empty() {
                return;
            }
            for pid in new {
                let _ = kill(pid, Signal::SIGKILL);
            }
        }
    }
}

/// What a command reads.
#[derive(Debug, Default)]
struct Input {
    /// None: it takes no more.
    pipe: Option<pipe::Sender>,
    taken: u64,
}

/// A command.
#[derive(Debug)]
pub(super) struct Command {
    input: Mutex<Input>,
    /// Standard output and error.
    pub(super) outputs: [Arc<Printed>; 2],
    kind: Kind,
    ended: watch::Receiver<Option<Ended>>,
}

/// How the processes of a command are managed.
#[derive(Debug)]
enum Kind {
    /// A job that could not be started.
    Refused,
    /// A job: all of its processes end together.
    Job {
        processes: Processes,
        /// The tasks that collect its output.
        _takers: Vec<AbortOnDropHandle<()>>,
    },
    /// An exec session.
    Session(Session),
}

impl Command {
    /// Starts it. One that can't be started is one that has ended.
    pub(super) fn start(ask: &Ask) -> Command {
        let outputs = [Arc::<Printed>::default(), Arc::<Printed>::default()];
        let (tell, ended) = watch::channel(None);
        let (input, kind) = match Started::begin(ask) {
            Ok(Started { child, processes, input, pipes }) => {
                let (gone, mut takers) = (CancellationToken::new(), Vec::new());
                for (output, pipe) in outputs.iter().cloned().zip(pipes) {
                    let gone = gone.clone();
                    let taker = tokio::spawn(async move { output.take(&pipe, gone).await });
                    takers.push(AbortOnDropHandle::new(taker));
                }
                tokio::spawn(watch_end(child, processes.clone(), gone, tell, ask.dir.clone()));
                (input, Kind::Job { processes, _takers: takers })
            }
            Err(error) => {
                outputs.iter().for_each(|output| output.end());
                let how = End::Refused(error.to_string());
                tell.send_replace(Some(Ended { how, out_of_memory: false, leaves_files: false, used: None }));
                (None, Kind::Refused)
            }
        };
        Command { input: Mutex::new(Input { pipe: input, taken: 0 }), outputs, kind, ended }
    }

    /// Starts an exec session.
    pub(super) fn start_session(spec: &SessionSpec) -> io::Result<Command> {
        let outputs = [Arc::<Printed>::default(), Arc::<Printed>::default()];
        let (session, child, input) = Session::start(spec, &outputs)?;
        let ((tell, ended), exited) = (watch::channel(None), session.exited.clone());
        tokio::spawn(async move {
            let how = end_of(&reap(child).await.map(|reaped| reaped.status));
            exited.cancel();
            tell.send_replace(Some(Ended { how, out_of_memory: false, leaves_files: false, used: None }));
        });
        let input = Mutex::new(Input { pipe: Some(input), taken: 0 });
        Ok(Command { input, outputs, kind: Kind::Session(session), ended })
    }

    /// Gives it what belongs at this offset. What it had before is passed over.
    pub(super) async fn feed(&self, offset: u64, bytes: &[u8]) -> Result<usize, Refusal> {
        let Kind::Session(session) = &self.kind else { return self.write_input(offset, bytes).await };
        // A daemon may hold the pipe open and never read it.
        tokio::select! {
            biased;
            () = session.finished() => Err(input_closed()),
            written = self.write_input(offset, bytes) => written,
        }
    }

    async fn write_input(&self, offset: u64, bytes: &[u8]) -> Result<usize, Refusal> {
        let mut input = self.input.lock().await;
        let behind = usize::try_from(input.taken.saturating_sub(offset)).unwrap_or(usize::MAX);
        if offset > input.taken {
            return Err(Refusal::invalid(format!("invalid offset: it has taken {} bytes", input.taken)));
        }
        let mut rest = bytes.get(behind..).unwrap_or_default();
        while !rest.is_empty() {
            let pipe = input.pipe.as_ref().ok_or_else(input_closed)?;
            // Counted piece by piece: whoever stops waiting may go on where it was.
            match pipe.writable().await.and_then(|()| pipe.try_write(rest)) {
                Ok(written) => {
                    input.taken += written as u64;
                    rest = rest.get(written..).unwrap_or_default();
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                Err(_) => input.pipe = None,
            }
        }
        Ok(bytes.len())
    }

    /// What was fed was all.
    pub(super) async fn end_input(&self) {
        self.input.lock().await.pipe = None;
    }

    /// To all of its processes, if there are any.
    pub(super) fn signal(&self, signal: Signal) {
        match (&self.kind, rustix::process::Signal::from_named_raw(signal as i32)) {
            (Kind::Job { processes, .. }, _) if self.ended.borrow().is_none() => processes.signal(signal),
            (Kind::Session(session), Some(signal)) => session.signal(signal),
            _ => {}
        }
    }

    /// Changes the size of its terminal.
    pub(super) fn resize(&self, size: WindowSize) -> Result<(), Refusal> {
        let Kind::Session(session) = &self.kind else { return Err(Refusal::invalid("invalid verb for a job")) };
        session.resize(size).map_err(|error| Refusal::invalid(format!("invalid resize: {error}")))
    }

    /// The host has abandoned it: a job is killed, a session is hung up.
    pub(super) fn abandon(&self) {
        match &self.kind {
            Kind::Session(session) => session.hang_up(),
            Kind::Job { .. } | Kind::Refused => self.signal(Signal::SIGKILL),
        }
    }

    pub(super) async fn ended(&self) -> Result<Ended, Refusal> {
        let mut ended = self.ended.clone();
        let known = ended.wait_for(Option::is_some).await.ok().and_then(|ended| ended.clone());
        known.ok_or_else(|| Refusal::fault("how it has ended is not known"))
    }
}

fn input_closed() -> Refusal {
    Refusal::new(Code::BadFile, "the command reads no more")
}

struct Started {
    child: Child,
    processes: Processes,
    input: Option<pipe::Sender>,
    pipes: [pipe::Receiver; 2],
}

impl Started {
    fn begin(ask: &Ask) -> io::Result<Started> {
        static BEGUN: AtomicU64 = AtomicU64::new(0);
        make_folder(ask)?;
        let (program, words) = ask.argv.split_first().ok_or_else(|| io::Error::other("there is no program"))?;
        let mut process = Process::new(program);
        process.args(words).env_clear().envs(VARIABLES.iter().copied()).env("HOME", &ask.dir);
        let number = format!("{}-{}", std::process::id(), BEGUN.fetch_add(1, Ordering::Relaxed));
        process.envs(ask.env.iter().map(|(name, value)| (name, value))).env(MARK, &number).current_dir(&ask.dir);
        process.stdin(if ask.input { Stdio::piped() } else { Stdio::null() });
        process.stdout(Stdio::piped()).stderr(Stdio::piped()).process_group(0);
        let named = |error: io::Error| io::Error::new(error.kind(), format!("{program}: {error}"));
        let mut child = process.spawn().map_err(named)?;
        let missing = || io::Error::other("a pipe is missing");
        let out = receiver(child.stdout.take().ok_or_else(missing)?.into())?;
        let err = receiver(child.stderr.take().ok_or_else(missing)?.into())?;
        let input = child.stdin.take().map(|pipe| pipe::Sender::from_owned_fd(pipe.into())).transpose()?;
        let pid = i32::try_from(child.id()).map_err(io::Error::other)?;
        let processes = Processes { group: Pid::from_raw(pid), mark: format!("{MARK}={number}") };
        Ok(Started { child, processes, input, pipes: [out, err] })
    }
}

fn receiver(pipe: OwnedFd) -> io::Result<pipe::Receiver> {
    pipe::Receiver::from_owned_fd(pipe)
}

/// The folder in which it begins; with a size of its own it is in memory, and no other command's.
fn make_folder(ask: &Ask) -> io::Result<()> {
    let folder = Path::new(&ask.dir);
    std::fs::create_dir_all(folder)?;
    let device = |of: &Path| std::fs::metadata(of).map(|metadata| metadata.dev());
    // The next command of the same job finds it mounted. What an image has there is no job's, and is not seen.
    let is_mounted = device(folder)? != device(folder.parent().unwrap_or(folder))?;
    if let Some(bytes) = ask.disk_bytes.filter(|_| !is_mounted) {
        // It goes with the conversation: `Commands::end`.
        let options = std::ffi::CString::new(format!("mode=0755,size={}", bytes.max(1)))?;
        let flags = rustix::mount::MountFlags::NOSUID | rustix::mount::MountFlags::NODEV;
        rustix::mount::mount("tmpfs", folder, "tmpfs", flags, options.as_c_str())?;
    }
    Ok(())
}

/// When its first process has ended, the others are ended, too.
async fn watch_end(
    child: Child,
    processes: Processes,
    gone: CancellationToken,
    tell: watch::Sender<Option<Ended>>,
    dir: String,
) {
    let before = killed_for_memory();
    let reaped = reap(child).await;
    let used = reaped.as_ref().ok().map(|ResUse { rusage, .. }| Used {
        cpu_ms: u64::try_from((rusage.utime + rusage.stime).as_millis()).unwrap_or(u64::MAX),
        memory_peak_bytes: rusage.maxrss,
    });
    let status = reaped.map(|reaped| reaped.status);
    processes.end();
    gone.cancel();
    let how = end_of(&status);
    let leaves_files = std::fs::read_dir(dir).is_ok_and(|mut entries| entries.next().is_some());
    tell.send_replace(Some(Ended { how, out_of_memory: killed_for_memory() > before, leaves_files, used }));
}

fn end_of(status: &io::Result<ExitStatus>) -> End {
    let byte = |number: i32| u8::try_from(number).ok();
    let how = match status {
        Ok(status) => status.code().and_then(byte).map(End::Code).or(status.signal().and_then(byte).map(End::Signal)),
        Err(_) => None,
    };
    how.unwrap_or_else(|| End::Refused(format!("the guest's kernel says of its end: {status:?}")))
}

/// Waits for its end without a thread, of which a guest that is full of processes has none to give.
async fn reap(mut child: Child) -> io::Result<ResUse> {
    let mut ends = signal(SignalKind::child())?;
    loop {
        if let Some(reaped) = child.try_wait4()? {
            return Ok(reaped);
        }
        ends.recv().await;
    }
}

/// So many processes the kernel has ended so far for want of memory; 0 if it does not say.
fn killed_for_memory() -> u64 {
    let counters = std::fs::read_to_string("/proc/vmstat").unwrap_or_default();
    counters.lines().find_map(|line| line.strip_prefix("oom_kill ")?.parse().ok()).unwrap_or(0)
}
