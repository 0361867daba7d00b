//! What lies in a run folder: the plan that a shim is told, and how it went. Each is there as a whole, or not at all.

use super::super::{AttemptExit, AttemptOutcome, AttemptSpec};
use rustix::fs::{AtFlags, Mode, OFlags, linkat, openat, unlinkat};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, BorrowedFd};
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

/// What is to be done.
pub(super) const PLAN: &str = "plan";
/// The shim's socket: who can connect to it knows that the shim lives, or is about to.
pub(super) const SOCKET: &str = "socket";
/// The shim's process.
pub(super) const SHIM: &str = "shim";
/// How the job ended.
pub(super) const EXIT: &str = "exit";
/// Why it was never started, where that is no fault of the job's.
pub(super) const FAULT: &str = "fault";
/// The work folder as it is being written after the end.
pub(super) const FILES_NEW: &str = "files.new";

/// The largest of these files, in bytes: a plan holds the job's arguments and variables.
const FILE_BYTES_MAX: u64 = 4 << 20;
/// So many most of them have at most.
const FILE_BYTES_USUAL: usize = 2 << 10;

/// What a shim is told.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ShimPlan {
    /// The order.
    pub(super) order: AttemptSpec,
    /// The uid, and gid, of the job.
    pub(super) uid: u32,
    /// The name of the job's cgroup.
    pub(super) group: String,
    /// The folders of the job's cgroup.
    pub(super) cgroups: Vec<PathBuf>,
    /// The folders of the shim's cgroup.
    pub(super) shim_cgroups: Vec<PathBuf>,
    /// In which life of the host it was made.
    pub(super) boot_id: String,
    /// What runs instead of the job's command, if that is in a machine.
    pub(super) machine: Option<VmProcessSpec>,
}

/// A process of the host in which a job's command runs, as in a machine of its own.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::engine::adapters) struct VmProcessSpec {
    /// Words of blixard's own command line: the job's process is this very program.
    pub(in crate::engine::adapters) arguments: Vec<String>,
    /// Files of the host that it reads, and their names in `/image`.
    pub(in crate::engine::adapters) files: Vec<(PathBuf, String)>,
    /// A device that it uses, and the group that may.
    pub(in crate::engine::adapters) device: Option<(PathBuf, u32)>,
    /// A socket of the host that it talks with, as `/image/channel`. Whoever is at its other end may have put anything in its place.
    pub(in crate::engine::adapters) socket: Option<PathBuf>,
    /// What it takes of the host's memory beside the job's, in bytes.
    pub(in crate::engine::adapters) memory_bytes: u64,
}

/// Which process the shim is.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ShimIdentity {
    /// Its number.
    pub(super) pid: u32,
    /// Field 22 of /proc/PID/stat.
    pub(super) start_ticks: u64,
}

/// Writes a file that was not there before; one that is there keeps what it has, and is an error (`AlreadyExists`).
///
/// It is not synced. What is lost when the host falls is the end of a job that nobody was told of yet, and then the job is lost with
/// it: what the cluster knows is in its log. Half a file is none: it can't be read as what it is to be.
pub(super) fn write<T: Serialize>(dir: BorrowedFd<'_>, name: &str, value: &T) -> io::Result<()> {
    let text = serde_json::to_vec(value)?;
    let temp_name = format!("{name}.{}", std::process::id());
    let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::TRUNC | OFlags::CLOEXEC;
    let file = openat(dir, &temp_name, flags, Mode::RUSR | Mode::WUSR)?;
    let written = File::from(file)
        .write_all(&text)
        .and_then(|()| linkat(dir, &temp_name, dir, name, AtFlags::empty()).map_err(io::Error::from));
    unlinkat(dir, &temp_name, AtFlags::empty())?;
    written
}

/// The same for a file that nobody reads before he is told to: who finds half of it comes after its writer was killed.
pub(super) fn write_in_place<T: Serialize>(dir: BorrowedFd<'_>, name: &str, value: &T) -> io::Result<()> {
    let text = serde_json::to_vec(value)?;
    let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
    File::from(openat(dir, name, flags, Mode::RUSR | Mode::WUSR)?).write_all(&text)
}

/// Reads one; None: it is not there, or says nothing.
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

/// Opens a run folder.
pub(super) fn open(dir: &Path) -> io::Result<File> {
    let flags = OFlags::DIRECTORY | OFlags::RDONLY | OFlags::CLOEXEC;
    rustix::fs::open(dir, flags, Mode::empty()).map(File::from).map_err(io::Error::from)
}

/// How it went, if that is known.
pub(super) fn read_exit(dir: &Path) -> io::Result<Option<AttemptExit>> {
    read(dir, EXIT)
}

/// Writes down how it went, unless that is known already; gives what is.
pub(super) fn record_exit(dir: &Path, exit: &AttemptExit) -> io::Result<AttemptExit> {
    match write(open(dir)?.as_fd(), EXIT, exit) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
            // One that says nothing was cut off by a fall of the host.
            self::read_exit(dir).map(|recorded| recorded.unwrap_or_else(|| exit.clone()))
        }
        written => written.map(|()| exit.clone()),
    }
}

/// The end of one that has no figures.
pub(super) fn exit_without_stats(outcome: AttemptOutcome, started_ms: u64) -> AttemptExit {
    AttemptExit {
        outcome,
        out_of_memory: false,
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

/// Milliseconds since 1970 by the wall clock.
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
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 1, "nothing else is left");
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
