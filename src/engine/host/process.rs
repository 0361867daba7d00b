//! Processes: which one it is, for ever; when it ends; ending it. By pidfd, never by looking at /proc again and again.

use super::fence::run_dir_by_name;
use super::{GUEST_UID_BASE, GUEST_UIDS, HostError};
use async_trait::async_trait;
use rustix::io::Errno;
use rustix::process::{Pid, PidfdFlags, Signal, WaitId, WaitIdOptions, pidfd_open, pidfd_send_signal, waitid};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::time::Duration;
use tokio::io::unix::AsyncFd;

/// How long a killed process may take to be gone.
const KILL_TIMEOUT: Duration = Duration::from_secs(10);

/// /proc/sys/kernel/random/boot_id: another one means another life of the host, which no process sees.
///
/// # Errors
/// It can't be read.
pub fn boot_id() -> Result<String, HostError> {
    static CACHED: OnceLock<String> = OnceLock::new();
    if let Some(id) = CACHED.get() {
        return Ok(id.clone());
    }
    let path = "/proc/sys/kernel/random/boot_id";
    let id = std::fs::read_to_string(path).map_err(|e| HostError::io(path, e))?;
    Ok(CACHED.get_or_init(|| id.trim().to_owned()).clone())
}

/// Field 22 of /proc/PID/stat (proc(5)): when the process started, in clock ticks since boot. None for one that has ended.
///
/// # Errors
/// It can't be read, so that nothing is known: a process is never taken for ended because of that.
pub fn start_ticks(pid: u32) -> io::Result<Option<u64>> {
    let stat = match std::fs::read(format!("/proc/{pid}/stat")) {
        Err(error) if is_gone(&error) => return Ok(None),
        other => other?,
    };
    parse_start_ticks(&String::from_utf8_lossy(&stat))
        .ok_or_else(|| io::Error::other(format!("/proc/{pid}/stat can't be understood")))
}

/// There is no such process (any more): the kernel says so in one of two ways.
pub(super) fn is_gone(error: &io::Error) -> bool {
    let errno = error.raw_os_error().map(rustix::io::Errno::from_raw_os_error);
    matches!(errno, Some(rustix::io::Errno::NOENT | rustix::io::Errno::SRCH))
}

/// Field 4 of /proc/PID/stat: its parent. None for one that has ended.
///
/// # Errors
/// It can't be read.
pub fn parent(pid: u32) -> io::Result<Option<u32>> {
    let stat = match std::fs::read(format!("/proc/{pid}/stat")) {
        Err(error) if is_gone(&error) => return Ok(None),
        other => other?,
    };
    let found = stat_fields(&String::from_utf8_lossy(&stat)).and_then(|mut fields| fields.nth(1)?.parse().ok());
    found.map(Some).ok_or_else(|| io::Error::other(format!("/proc/{pid}/stat can't be understood")))
}

/// The fields of a stat file from the third on.
pub(super) fn stat_fields(stat: &str) -> Option<std::str::SplitWhitespace<'_>> {
    // The name, in parentheses, may hold anything; what follows the last ')' is plain.
    stat.rsplit_once(')').map(|(_, fields)| fields.split_whitespace())
}

/// The start time in the text of a stat file; Some(None): the process has ended, and only its parent has not looked yet. A process whose
/// first thread has ended is a zombie by its state, and goes on while another thread is there, as one that waits for a disk.
fn parse_start_ticks(stat: &str) -> Option<Option<u64>> {
    let mut fields = stat_fields(stat)?;
    let state = fields.next()?;
    let threads: u64 = fields.nth(16)?.parse().ok()?;
    if matches!(state, "Z" | "X") && threads <= 1 { Some(None) } else { fields.nth(1)?.parse().ok().map(Some) }
}

/// A process that can't be mistaken for a later one with the same number.
#[derive(Debug)]
pub struct Process {
    pid: u32,
    handle: AsyncFd<OwnedFd>,
}

impl Process {
    /// The process with this pid, if it is the one that started then. Must be called within a runtime.
    ///
    /// # Errors
    /// The kernel refuses.
    pub fn open(pid: u32, started_ticks: u64) -> io::Result<Option<Process>> {
        let Some(raw) = i32::try_from(pid).ok().and_then(Pid::from_raw) else { return Ok(None) };
        let handle = match pidfd_open(raw, PidfdFlags::NONBLOCK) {
            Ok(handle) => handle,
            Err(Errno::SRCH) => return Ok(None),
            // The number may be a thread's by now: which of the two it is then depends on the kernel, and EINVAL has other reasons, too.
            Err(Errno::NOENT | Errno::INVAL) if start_ticks(pid)? != Some(started_ticks) => return Ok(None),
            Err(error) => return Err(error.into()),
        };
        // Looked at after the handle is held: the number can't change hands in between unseen.
        if start_ticks(pid)? != Some(started_ticks) {
            return Ok(None);
        }
        #[expect(
            deprecated,
            reason = "deprecated for types whose descriptor may be another's; an OwnedFd's is its own"
        )]
        let handle = AsyncFd::new(handle)?;
        Ok(Some(Process { pid, handle }))
    }

    /// Its number.
    pub fn pid(&self) -> u32 {
        self.pid
    }

    /// Sends it SIGKILL. One that has ended already is no error.
    ///
    /// # Errors
    /// The kernel refuses.
    pub fn kill(&self) -> io::Result<()> {
        match pidfd_send_signal(self.handle.get_ref(), Signal::KILL) {
            Ok(()) | Err(rustix::io::Errno::SRCH) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    /// Resolves when it has ended. Reaps it if it is our child.
    pub async fn exited(&self) {
        // The handle becomes readable at the end and stays so. An error here can only be the runtime's own end.
        let _ = self.handle.readable().await;
        let _ = waitid(WaitId::PidFd(self.handle.get_ref().as_fd()), WaitIdOptions::EXITED | WaitIdOptions::NOHANG);
    }
}

/// Ends processes.
#[async_trait]
pub trait Processes: Send + Sync + 'static {
    /// Kills the process with this pid that started then, in the life of the host with this boot_id, and returns when it is gone.
    async fn kill(&self, pid: u32, start_ticks: u64, boot: &str) -> Result<(), HostError>;

    /// In which life the host is. Where processes are simulated, so may be its lives.
    ///
    /// # Errors
    /// It can't be read.
    fn boot_id(&self) -> Result<String, HostError> {
        boot_id()
    }
}

/// The kernel's processes.
#[derive(Debug, Clone, Copy)]
pub struct HostProcesses;

#[async_trait]
impl Processes for HostProcesses {
    async fn kill(&self, pid: u32, start_ticks: u64, boot: &str) -> Result<(), HostError> {
        let failed = |e: io::Error| HostError::io(format!("process {pid}"), e);
        // After a boot of the host another process may have both numbers.
        if boot_id()? != boot {
            return Ok(());
        }
        let Some(process) = Process::open(pid, start_ticks).map_err(failed)? else { return Ok(()) };
        process.kill().map_err(failed)?;
        tokio::time::timeout(KILL_TIMEOUT, process.exited()).await.map_err(|_| {
            HostError(format!("process {pid} was killed and is still there after {}s", KILL_TIMEOUT.as_secs()))
        })
    }
}

/// Processes whose working folder is below `dir`, and their working folders: how machines are found that no record names. Of a process of
/// another user's the kernel does not tell everybody where it works, not even root in some containers: a machine of ours has it in its name.
///
/// # Errors
/// /proc can't be read, so that nothing is known.
pub fn processes_with_cwd_below(dir: &Path) -> io::Result<Vec<(u32, PathBuf)>> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir("/proc")? {
        let entry = entry?;
        let Some(pid) = entry.file_name().to_str().and_then(|n| n.parse::<u32>().ok()) else { continue };
        let cwd = match std::fs::read_link(entry.path().join("cwd")) {
            // It has just ended, or is so deep in folders that the kernel can't say where: none of ours is.
            Err(error) if is_gone(&error) || Errno::from_io_error(&error) == Some(Errno::NAMETOOLONG) => continue,
            // Whatever others call themselves: what we have started for a guest runs as the guest's.
            Err(error) if matches!(Errno::from_io_error(&error), Some(Errno::ACCESS | Errno::PERM)) => {
                let is_guest_uid =
                    |owner: u32| owner.checked_sub(GUEST_UID_BASE).is_some_and(|index| index < GUEST_UIDS);
                let owner = std::fs::metadata(entry.path()).map(|process| process.uid());
                match owner.is_ok_and(is_guest_uid).then(|| run_dir_by_name(pid)).transpose()?.flatten() {
                    Some(dir) => dir,
                    None => continue,
                }
            }
            other => other?,
        };
        if cwd != dir && cwd.starts_with(dir) && sees_same_dir(pid, dir) && start_ticks(pid)?.is_some() {
            found.push((pid, cwd));
        }
    }
    Ok(found)
}

/// Is this folder the same for that process as for us? One in a container may have another at the same place. What can't be found out is no reason
/// to take it for a stranger.
fn sees_same_dir(pid: u32, dir: &Path) -> bool {
    let root = PathBuf::from(format!("/proc/{pid}/root"));
    let theirs = std::fs::metadata(root.join(dir.strip_prefix("/").unwrap_or(dir)));
    match (theirs, std::fs::metadata(dir)) {
        (Ok(theirs), Ok(ours)) => (theirs.dev(), theirs.ino()) == (ours.dev(), ours.ino()),
        (Err(error), Ok(_)) => !is_gone(&error),
        _ => true,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_exited_processes_count_as_exited() {
        let own = std::process::id();
        let ticks = start_ticks(own).unwrap();
        assert!(ticks.is_some());
        let mut child = std::process::Command::new("true").spawn().unwrap();
        let gone = child.id();
        child.wait().unwrap();
        assert_eq!(start_ticks(gone).unwrap(), None);
        assert_eq!(parse_start_ticks("7 (a) b) S 1 7 7 0 -1 0 0 0 0 0 0 0 0 0 20 0 1 0 4321 0"), Some(Some(4321)));
        assert_eq!(parse_start_ticks("7 (x) Z 1 7 7 0 -1 0 0 0 0 0 0 0 0 0 20 0 1 0 4321 0"), Some(None));
        let with_a_thread = "7 (x) Z 1 7 7 0 -1 0 0 0 0 0 0 0 0 0 20 0 2 0 4321 0";
        assert_eq!(parse_start_ticks(with_a_thread), Some(Some(4321)), "only its first thread has ended");
        assert_eq!(parse_start_ticks("7 (x) S 1"), None, "cut off");
        assert_eq!(parent(own).unwrap(), Some(std::os::unix::process::parent_id()));
        assert_eq!(parent(gone).unwrap(), None);
    }

    /// As in a container whose root may not trace others.
    #[test]
    fn a_process_with_a_hidden_cwd_is_found_by_name() {
        use rustix::thread::{CapabilitySet, capabilities, set_capabilities};
        use std::os::unix::process::CommandExt;
        if !rustix::process::geteuid().is_root() {
            // Nobody else can start a process as somebody else.
            return;
        }
        let spawn = |uid| {
            let mut child = std::process::Command::new("sh");
            child.args(["-c", "read word", "guest=/nowhere/vms/7/1,debug-threads=on"]);
            child.uid(uid).stdin(std::process::Stdio::piped()).spawn().unwrap()
        };
        // Somebody else may call himself what he likes.
        let mut children = [spawn(GUEST_UID_BASE + 7), spawn(65534)];
        let found = std::thread::scope(|scope| {
            let scan = || {
                let mut own = capabilities(None).unwrap();
                own.effective.remove(CapabilitySet::SYS_PTRACE);
                set_capabilities(None, own).unwrap();
                processes_with_cwd_below(Path::new("/nowhere")).unwrap()
            };
            scope.spawn(scan).join().unwrap()
        });
        assert_eq!(found, [(children[0].id(), PathBuf::from("/nowhere/vms/7/1"))]);
        for child in &mut children {
            drop(child.stdin.take());
            child.wait().unwrap();
        }
    }

    /// As in a container that has a data folder of its own at the same place.
    #[test]
    fn a_process_with_another_mount_at_the_path_is_ignored() {
        use std::io::BufRead;
        if !rustix::process::geteuid().is_root() {
            return;
        }
        let dir = tempfile::tempdir().unwrap();
        let spawn = |before: &str| {
            let line = format!("{before} mkdir -p $1/vm && cd $1/vm && echo there && read word");
            let mut shell = std::process::Command::new("unshare");
            shell.args(["--mount", "sh", "-c", &line, "sh"]).arg(dir.path());
            let mut child =
                shell.stdin(std::process::Stdio::piped()).stdout(std::process::Stdio::piped()).spawn().unwrap();
            let mut output = String::new();
            io::BufReader::new(child.stdout.take().unwrap()).read_line(&mut output).unwrap();
            assert_eq!(output, "there\n");
            child
        };
        let mut children = [spawn(""), spawn("mount -t tmpfs other $1 &&")];
        let found = processes_with_cwd_below(dir.path()).unwrap();
        assert_eq!(found, [(children[0].id(), dir.path().join("vm"))]);
        for child in &mut children {
            drop(child.stdin.take());
            child.wait().unwrap();
        }
    }

    #[test]
    fn a_pid_reused_by_a_thread_is_not_opened() {
        let (tid_sender, tid_receiver) = std::sync::mpsc::channel();
        let (stop, stopped) = std::sync::mpsc::channel::<()>();
        let thread = std::thread::spawn(move || {
            tid_sender.send(rustix::thread::gettid()).unwrap();
            let _ = stopped.recv();
        });
        let tid = u32::try_from(tid_receiver.recv().unwrap().as_raw_nonzero().get()).unwrap();
        let ticks = start_ticks(tid).unwrap().unwrap();
        assert!(Process::open(tid, ticks - 1).unwrap().is_none());
        drop(stop);
        thread.join().unwrap();
    }
}
