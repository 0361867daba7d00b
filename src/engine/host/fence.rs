//! `blixard fence`: the parent of one machine's process, which ends it when its node's lease is over.
//!
//! It is a process of its own, so that a daemon that is stopped, killed or wedged is no reason for a machine to live on while others start
//! it elsewhere. The daemon starts it with the machine's command as arguments. The deadline is a file (`deadline.rs`), which the daemon
//! writes, and which this process reads when its timer goes off. Whatever is wrong with the file ends the machine, and so does the death
//! of this process: the command asks the kernel for SIGKILL when its parent dies.
//!
//! Small on purpose: no runtime, no threads, and nothing that waits for a disk between the timer and the SIGKILL.

use super::clock::{BootClock, HostClock};
use super::fence_deadline;
use super::fence_deadline::LeaseTerm;
use super::process::{is_gone, start_ticks};
use rustix::event::{PollFd, PollFlags, poll};
use rustix::fs::OFlags;
use rustix::io::Errno;
use rustix::mm::{MlockAllFlags, mlockall};
use rustix::process::{Pid, PidfdFlags, pidfd_open};
use rustix::time::{
    Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, timerfd_create, timerfd_settime,
};
use std::ffi::OsString;
use std::fmt;
use std::fs::File;
use std::io::{self, Write};
use std::os::fd::OwnedFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitCode};

/// The variable by which the command is told who its parent is: if it finds another one, it came too late to hear of its death.
pub const PARENT_VARIABLE: &str = "BLIXARD_FENCE";
/// The longest line about a start, in bytes: what fits into a pipe at once (PIPE_BUF has 4096).
pub const STATUS_BYTES_MAX: usize = 512;

/// What a fence is told.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FenceOptions {
    /// The deadline's file.
    pub deadline: PathBuf,
    /// The tenure in which the machine is started.
    pub lease_epoch: u64,
    /// A pipe with a name (fifo(7)) for one line: what has become of the start.
    pub status_fifo: PathBuf,
    /// The cgroups to be in, with the machine.
    pub cgroups: Vec<PathBuf>,
    /// The machine's command. The working folder is its run folder.
    pub command: Vec<OsString>,
}

/// The line about a start.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FenceStatus {
    /// The machine's process is this one, and started then (field 22 of /proc/PID/stat).
    Started {
        /// Its number.
        pid: u32,
        /// In clock ticks since boot.
        start_ticks: u64,
    },
    /// There was one, and it has ended already.
    Exited,
    /// The lease was over before there was a process.
    LeaseExpired,
    /// There is no process, because of this.
    Failed(String),
}

impl fmt::Display for FenceStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            FenceStatus::Started { pid, start_ticks } => write!(f, "started {pid} {start_ticks}"),
            FenceStatus::Exited => f.write_str("ended"),
            FenceStatus::LeaseExpired => f.write_str("over"),
            FenceStatus::Failed(reason) => write!(f, "failed {}", reason.replace('\n', " ")),
        }
    }
}

impl FenceStatus {
    /// From the line, without its end. None: nobody has written that.
    pub fn parse(line: &str) -> Option<FenceStatus> {
        match line.split_once(' ').unwrap_or((line, "")) {
            ("started", rest) => {
                let (pid, ticks) = rest.split_once(' ')?;
                Some(FenceStatus::Started { pid: pid.parse().ok()?, start_ticks: ticks.parse().ok()? })
            }
            ("ended", "") => Some(FenceStatus::Exited),
            ("over", "") => Some(FenceStatus::LeaseExpired),
            ("failed", reason) => Some(FenceStatus::Failed(reason.to_owned())),
            _ => None,
        }
    }
}

/// Is this process a fence? Until it has become its command, a fence's child is one, too. None: it has ended.
///
/// # Errors
/// The kernel does not say.
pub fn is_fence(pid: u32) -> io::Result<Option<bool>> {
    // What has ended has none.
    let line = command_line(pid)?.filter(|line| !line.is_empty());
    Ok(line.map(|line| runs_fence(&line)))
}

/// Its words, each with a NUL behind it; None: there is no such process.
fn command_line(pid: u32) -> io::Result<Option<Vec<u8>>> {
    match std::fs::read(format!("/proc/{pid}/cmdline")) {
        Err(error) if is_gone(&error) => Ok(None),
        line => line.map(Some),
    }
}

fn runs_fence(line: &[u8]) -> bool {
    line.split(|byte| *byte == 0).nth(1) == Some(b"fence")
}

/// What a machine's name begins with in its command line; its run folder follows.
pub const VM_NAME_PREFIX: &str = "guest=";

/// Is this process a machine of ours, by the name that it was given, or the fence of one? Of one that is ending that can't be seen any more: it may be.
///
/// # Errors
/// The kernel does not say.
pub fn is_vm_or_fence(pid: u32) -> io::Result<bool> {
    let Some(line) = command_line(pid)? else { return Ok(false) };
    let is_vm = || line.split(|byte| *byte == 0).any(|word| word.starts_with(VM_NAME_PREFIX.as_bytes()));
    Ok(line.is_empty() || runs_fence(&line) || is_vm())
}

/// The run folder of the machine that this process is, by its name; None: it is none.
///
/// # Errors
/// The kernel does not say.
pub fn run_dir_by_name(pid: u32) -> io::Result<Option<PathBuf>> {
    Ok(command_line(pid)?.and_then(|line| parse_run_dir(&line)))
}

fn parse_run_dir(line: &[u8]) -> Option<PathBuf> {
    let name = line.split(|byte| *byte == 0).find_map(|word| word.strip_prefix(VM_NAME_PREFIX.as_bytes()))?;
    // A comma in it is doubled; the first that is not ends it.
    let name = String::from_utf8_lossy(name).replace(",,", "\0");
    name.split(',').next().map(|dir| dir.replace('\0', ",").into())
}

/// Starts the machine and stays until it has ended, one way or the other.
pub fn run(options: &FenceOptions) -> ExitCode {
    // Without somebody who listens there is nobody to start a machine for.
    let fifo = File::options().write(true).custom_flags(nonblocking()).open(&options.status_fifo);
    let Ok(mut fifo) = fifo else { return ExitCode::FAILURE };
    let started = start_and_report(options, &mut fifo);
    drop(fifo);
    match started {
        Ok(Some(mut fenced)) => fenced.supervise(),
        Ok(None) | Err(_) => ExitCode::FAILURE,
    }
}

fn nonblocking() -> i32 {
    i32::try_from(OFlags::NONBLOCK.bits()).unwrap_or(0)
}

fn write_status(fifo: &mut File, status: &FenceStatus) -> io::Result<()> {
    let mut line = status.to_string();
    line.truncate(line.floor_char_boundary(STATUS_BYTES_MAX - 1));
    line.push('\n');
    fifo.write_all(line.as_bytes())
}

fn start_and_report(options: &FenceOptions, fifo: &mut File) -> io::Result<Option<FencedVm>> {
    match FencedVm::start(options) {
        Ok(Some(mut fenced)) => {
            let status = fenced.status().and_then(|status| write_status(fifo, &status));
            if status.is_err() {
                // A machine that nobody knows of.
                fenced.kill()?;
                return Ok(None);
            }
            Ok(Some(fenced))
        }
        Ok(None) => write_status(fifo, &FenceStatus::LeaseExpired).map(|()| None),
        Err(error) => write_status(fifo, &FenceStatus::Failed(error.to_string())).map(|()| None),
    }
}

/// A machine with its fence around.
struct FencedVm {
    child: Child,
    /// Readable when the child has ended.
    pidfd: OwnedFd,
    /// Readable when it is time to look at the deadline.
    timer: OwnedFd,
    deadline: File,
    lease_epoch: u64,
}

impl FencedVm {
    /// None: the lease is over.
    fn start(options: &FenceOptions) -> io::Result<Option<FencedVm>> {
        let with_path = |path: &Path| {
            let path = path.display().to_string();
            move |error: io::Error| io::Error::new(error.kind(), format!("{path}: {error}"))
        };
        let deadline = fence_deadline::open(&options.deadline).map_err(with_path(&options.deadline))?;
        for cgroup in &options.cgroups {
            let procs = cgroup.join("cgroup.procs");
            std::fs::write(&procs, std::process::id().to_string()).map_err(with_path(&procs))?;
        }
        let timer = timerfd_create(TimerfdClockId::Boottime, TimerfdFlags::CLOEXEC | TimerfdFlags::NONBLOCK)?;
        let term = fence_deadline::read(&deadline).map_err(with_path(&options.deadline))?;
        if !term.allows(options.lease_epoch, HostClock.now_ns()) {
            return Ok(None);
        }
        arm(&timer, term)?;
        let Some((program, arguments)) = options.command.split_first() else {
            return Err(io::Error::other("there is no command"));
        };
        let mut command = Command::new(program);
        command.args(arguments).env(PARENT_VARIABLE, std::process::id().to_string());
        let mut child = command.spawn().map_err(with_path(Path::new(program)))?;
        let pidfd = pidfd_open(Pid::from_child(&child), PidfdFlags::empty()).map_err(io::Error::from);
        // The sockets of the machine are its own from here on: who connects to one that is gone must hear so.
        match pidfd.and_then(|pidfd| redirect_stdio_to_null().map(|()| pidfd)) {
            Ok(pidfd) => Ok(Some(FencedVm { child, pidfd, timer, deadline, lease_epoch: options.lease_epoch })),
            Err(error) => {
                child.kill()?;
                child.wait()?;
                Err(error)
            }
        }
    }

    fn status(&self) -> io::Result<FenceStatus> {
        let pid = self.child.id();
        // It is not reaped yet, so its number is its own.
        let started = start_ticks(pid)?;
        Ok(match started {
            Some(start_ticks) => FenceStatus::Started { pid, start_ticks },
            None => FenceStatus::Exited,
        })
    }

    /// Until the machine has ended, or its time is over.
    fn supervise(&mut self) -> ExitCode {
        // What has been used so far stays in memory, so that ending a machine waits for no disk; a part of it at least was used already.
        // Who may not lock memory does without.
        let _ = mlockall(MlockAllFlags::CURRENT | MlockAllFlags::FUTURE | MlockAllFlags::ONFAULT);
        loop {
            match self.wait_and_check() {
                Ok(FenceCheck::Running) => {}
                Ok(FenceCheck::Exited) => {
                    return if self.child.wait().is_ok() { ExitCode::SUCCESS } else { ExitCode::FAILURE };
                }
                // Also if it can't be found out.
                Ok(FenceCheck::LeaseExpired) | Err(_) => break,
            }
        }
        let ended = self.child.kill();
        // The agent is told after the deed: this may wait for a disk.
        let marked = std::env::current_dir().and_then(|run_dir| fence_deadline::mark_fenced(&run_dir));
        match (ended, marked, self.child.wait()) {
            (Ok(()), Ok(()), Ok(_)) => ExitCode::SUCCESS,
            _ => ExitCode::FAILURE,
        }
    }

    /// Waits for the timer or the machine's end.
    fn wait_and_check(&self) -> io::Result<FenceCheck> {
        let mut fds = [PollFd::new(&self.pidfd, PollFlags::IN), PollFd::new(&self.timer, PollFlags::IN)];
        match poll(&mut fds, None) {
            // It was stopped, and goes on: the time counted meanwhile.
            Err(Errno::INTR) => {}
            polled => drop(polled?),
        }
        let [ended, _] = fds;
        if ended.revents().contains(PollFlags::IN) {
            return Ok(FenceCheck::Exited);
        }
        let term = fence_deadline::read(&self.deadline)?;
        if !term.allows(self.lease_epoch, HostClock.now_ns()) {
            return Ok(FenceCheck::LeaseExpired);
        }
        // Set anew it is not readable any more.
        arm(&self.timer, term)?;
        Ok(FenceCheck::Running)
    }

    fn kill(&mut self) -> io::Result<()> {
        self.child.kill()?;
        self.child.wait().map(drop)
    }
}

/// What a fence sees.
enum FenceCheck {
    Running,
    Exited,
    LeaseExpired,
}

/// The timer goes off when the term is over.
fn arm(timer: &OwnedFd, term: LeaseTerm) -> io::Result<()> {
    const NS: u64 = 1_000_000_000;
    let seconds = i64::try_from(term.expires_ns / NS).unwrap_or(i64::MAX);
    let nanoseconds = i64::try_from(term.expires_ns % NS).unwrap_or(0);
    let at = Timespec { tv_sec: seconds, tv_nsec: nanoseconds };
    let once = Itimerspec { it_interval: Timespec { tv_sec: 0, tv_nsec: 0 }, it_value: at };
    timerfd_settime(timer, TimerfdTimerFlags::ABSTIME, &once)?;
    Ok(())
}

fn redirect_stdio_to_null() -> io::Result<()> {
    let dev_null = File::options().read(true).write(true).open("/dev/null")?;
    rustix::stdio::dup2_stdin(&dev_null)?;
    rustix::stdio::dup2_stdout(&dev_null)?;
    rustix::stdio::dup2_stderr(&dev_null)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn status_lines_round_trip() {
        let status = [
            FenceStatus::Started { pid: 7, start_ticks: 99 },
            FenceStatus::Exited,
            FenceStatus::LeaseExpired,
            FenceStatus::Failed("a: b c".into()),
        ];
        for status in status {
            assert_eq!(FenceStatus::parse(&status.to_string()), Some(status));
        }
        for line in ["", "started", "started 7", "started x 1", "over there", "begun 1 2"] {
            assert_eq!(FenceStatus::parse(line), None, "{line}");
        }
        assert_eq!(FenceStatus::Failed("two\nlines".into()).to_string(), "failed two lines");
    }

    #[test]
    fn the_run_directory_is_parsed_from_the_vm_name() {
        let line = b"/bin/qemu\0-name\0guest=/a,,b/vms/7/1,debug-threads=on\0-uuid\0u";
        assert_eq!(parse_run_dir(line), Some("/a,b/vms/7/1".into()));
        assert_eq!(parse_run_dir(b"sh\0-c\0true"), None);
    }
}
