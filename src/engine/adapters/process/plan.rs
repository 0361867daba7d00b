//! The JSON files in a run directory: the shim's plan and the attempt's outcome. A partly written file is treated as
//! absent.

use super::super::{AttemptExit, AttemptOutcome, AttemptSpec};
use blixard_util::disk_reserve;
use rustix::fs::{AtFlags, Mode, OFlags, linkat, openat, unlinkat};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, BorrowedFd};
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

/// Holds the [`ShimPlan`].
pub(super) const PLAN: &str = "plan";
/// The shim's socket. If it accepts connections, the shim is running or about to start.
pub(super) const SOCKET: &str = "socket";
/// Identifies the shim's process.
pub(super) const SHIM: &str = "shim";
/// Holds the job's [`AttemptExit`].
pub(super) const EXIT: &str = "exit";
/// Holds the error message if a fault of the host prevented the start.
pub(super) const FAULT: &str = "fault";
/// The copy of the working directory while it is being saved.
pub(super) const FILES_NEW: &str = "files.new";

/// The size limit of these files. A plan includes the job's arguments and environment.
const FILE_BYTES_MAX: u64 = 4 << 20;
/// Enough for most of these files.
const FILE_BYTES_USUAL: usize = 2 << 10;

/// The instructions for a shim.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ShimPlan {
    pub(super) order: AttemptSpec,
    /// The job's uid, which is also its gid.
    pub(super) uid: u32,
    /// The name of the job's cgroup.
    pub(super) group: String,
    /// The directories of the job's cgroup, one per hierarchy.
    pub(super) cgroups: Vec<PathBuf>,
    /// The directories of the shim's cgroup.
    pub(super) shim_cgroups: Vec<PathBuf>,
    /// The host's boot ID when the plan was written.
    pub(super) boot_id: String,
    /// The process to run in place of the job's command, if the job runs in a VM.
    pub(super) machine: Option<VmProcessSpec>,
}

/// The host process that runs a job in a VM.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct VmProcessSpec {
    /// The arguments for blixard itself, which is executed as this process.
    pub(crate) arguments: Vec<String>,
    /// The host files that it reads, each with its name in `/image`.
    pub(crate) files: Vec<(PathBuf, String)>,
    /// A device that it uses, and the gid that grants access to it.
    pub(crate) device: Option<(PathBuf, u32)>,
    /// A host socket to mount at `/image/channel`. The socket's owner is untrusted and may have replaced it with
    /// anything.
    pub(crate) socket: Option<PathBuf>,
    /// Its memory overhead in addition to the job's memory.
    pub(crate) memory_bytes: u64,
}

/// Identifies the shim's process.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ShimIdentity {
    pub(super) pid: u32,
    /// Field 22 of /proc/PID/stat.
    pub(super) start_ticks: u64,
}

/// Atomically creates a file. An existing file is left unchanged, and the error is `AlreadyExists`.
///
/// The file is not synced. A host crash can lose only an outcome that has not been reported yet, and the attempt then
/// counts as lost; the cluster's record is the log. A truncated file fails to parse and is treated as absent.
pub(super) fn write<T: Serialize>(dir: BorrowedFd<'_>, name: &str, value: &T) -> io::Result<()> {
    let text = serde_json::to_vec(value)?;
    let temp_name = format!("{name}.{}", std::process::id());
    let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::TRUNC | OFlags::CLOEXEC;
    // On a full disk the shim cannot record the outcome of a cancelled job, so the daemon must be able to.
    let file = disk_reserve::retry(0, || Ok(openat(dir, &temp_name, flags, Mode::RUSR | Mode::WUSR)?))?;
    let written = disk_reserve::write_all(&File::from(file), &text)
        .and_then(|()| linkat(dir, &temp_name, dir, name, AtFlags::empty()).map_err(io::Error::from));
    unlinkat(dir, &temp_name, AtFlags::empty())?;
    written
}

/// Like [`write`], but not atomic. Use it for a file that is read only after its writer has announced it: a partial
/// file is then seen only if the writer was killed.
pub(super) fn write_in_place<T: Serialize>(dir: BorrowedFd<'_>, name: &str, value: &T) -> io::Result<()> {
    let text = serde_json::to_vec(value)?;
    let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
    File::from(openat(dir, name, flags, Mode::RUSR | Mode::WUSR)?).write_all(&text)
}

/// Reads a file; `None` if it is missing or does not parse.
pub(super) fn read<T: DeserializeOwned>(dir: &Path, name: &str) -> io::Result<Option<T>> {
    let path = dir.join(name);
    let mut text = Vec::with_capacity(FILE_BYTES_USUAL);
    match File::open(&path).and_then(|file| file.take(FILE_BYTES_MAX + 1).read_to_end(&mut text)) {
        Ok(_) if text.len() as u64 > FILE_BYTES_MAX => {
            Err(io::Error::other(format!("{} is larger than {FILE_BYTES_MAX} bytes", path.display())))
        }
        Ok(_) => Ok(serde_json::from_slice(&text).ok()),
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Opens a run directory.
pub(super) fn open(dir: &Path) -> io::Result<File> {
    let flags = OFlags::DIRECTORY | OFlags::RDONLY | OFlags::CLOEXEC;
    rustix::fs::open(dir, flags, Mode::empty()).map(File::from).map_err(io::Error::from)
}

/// The recorded outcome, if any.
pub(super) fn read_exit(dir: &Path) -> io::Result<Option<AttemptExit>> {
    read(dir, EXIT)
}

/// Records the outcome unless one is recorded already, and returns the recorded one.
pub(super) fn record_exit(dir: &Path, exit: &AttemptExit) -> io::Result<AttemptExit> {
    match write(open(dir)?.as_fd(), EXIT, exit) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
            // An unparsable file was truncated by a host crash.
            self::read_exit(dir).map(|recorded| recorded.unwrap_or_else(|| exit.clone()))
        }
        written => written.map(|()| exit.clone()),
    }
}

/// An exit record with no resource usage.
pub(super) fn exit_without_stats(outcome: AttemptOutcome, started_ms: u64) -> AttemptExit {
    AttemptExit {
        outcome,
        out_of_memory: false,
        leftover_processes: 0,
        oom_kills: 0,
        shortage: None,
        cpu_ms: 0,
        memory_peak_bytes: None,
        started_ms,
        ended_ms: now_ms(),
        out_bytes: 0,
        err_bytes: 0,
        out_truncated: false,
        err_truncated: false,
        files_lost: Vec::new(),
    }
}

/// The wall clock, in milliseconds since the Unix epoch.
pub(super) fn now_ms() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_recorded_exit_wins() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(read_exit(dir.path()).unwrap(), None);
        let first = exit_without_stats(AttemptOutcome::Code(3), 5);
        assert_eq!(record_exit(dir.path(), &first).unwrap(), first);
        assert_eq!(record_exit(dir.path(), &exit_without_stats(AttemptOutcome::Cancelled, 6)).unwrap(), first);
        assert_eq!(read_exit(dir.path()).unwrap(), Some(first));
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 1, "no temporary file is left");
    }

    #[test]
    fn a_malformed_exit_file_is_treated_as_absent() {
        let dir = tempfile::tempdir().unwrap();
        for text in ["", "{", "{\"how\":\"Cancelled\"}"] {
            std::fs::write(dir.path().join(EXIT), text).unwrap();
            assert_eq!(read_exit(dir.path()).unwrap(), None, "{text}");
        }
        File::create(dir.path().join(EXIT)).unwrap().set_len(FILE_BYTES_MAX + 1).unwrap();
        read_exit(dir.path()).unwrap_err();
    }
}
