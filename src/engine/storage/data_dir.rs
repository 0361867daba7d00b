//! The data directory: locked by one process at a time, private to its owner, with a counter of daemon starts.

use super::data_dir_error::DataDirError;
use super::format_stamp::FormatStamp;
use blixard_util::task::TaskKind;
use blixard_util::{atomic_file, disk_reserve};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use rustix::process::{Pid, PidfdFlags, pidfd_open};
use std::fs::{DirBuilder, File, OpenOptions};
use std::io::{Read, Seek};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::time::Duration;

static LOCK_WAITER: TaskKind = TaskKind::new("lock");

/// How long a dead daemon's lock may stay held by a child that it had just forked. The child closes the descriptor when
/// it execs.
const STALE_LOCK_TIMEOUT: Duration = Duration::from_secs(10);

/// Locks a data directory until the returned file is closed, without changing anything else in it. Fails if its format
/// is unsupported or it is in use.
pub fn lock_data_dir(dir: &Path) -> Result<File, DataDirError> {
    FormatStamp::read(dir)?;
    lock(dir)
}

/// The data directory, locked until this is dropped.
#[derive(Debug)]
pub struct DataDir {
    path: PathBuf,
    boot: u64,
    stamp: FormatStamp,
    _lock: File,
}

impl DataDir {
    /// Creates the directory if needed (mode 0700), checks its format, locks it, and increments the start counter.
    pub fn open(path: &Path) -> Result<DataDir, DataDirError> {
        let failed = |error| DataDirError::Io { path: path.to_owned(), error };
        DirBuilder::new().recursive(true).mode(0o700).create(path).map_err(failed)?;
        let path = path.canonicalize().map_err(failed)?;
        check_owner(&path)?;
        let lock = lock_data_dir(&path)?;
        // Read again under the lock: the previous holder may have raised it.
        let stamp = FormatStamp::read(&path)?;
        make_private(&path)?;
        let boot = count_start(&path)?;
        Ok(DataDir { path, boot, stamp, _lock: lock })
    }

    /// The canonical path.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Its format stamp, as it was when the directory was opened.
    pub fn stamp(&self) -> FormatStamp {
        self.stamp.clone()
    }

    /// Undoes the counter increment of a start that did nothing. The next start gets the same number, and so sees the
    /// same situation.
    pub fn undo_start(self) -> Result<(), DataDirError> {
        write_count(&self.path.join("boot"), self.boot - 1)
    }

    /// Makes the next start follow this one, which a newer copy of the directory has had.
    pub fn continue_after(self, boot: u64) -> Result<(), DataDirError> {
        write_count(&self.path.join("boot"), boot)
    }

    /// The number of this start, counting from 1.
    pub fn boot(&self) -> u64 {
        self.boot
    }
}

fn check_owner(path: &Path) -> Result<(), DataDirError> {
    let metadata = std::fs::metadata(path).map_err(|error| DataDirError::Io { path: path.to_owned(), error })?;
    let uid = rustix::process::geteuid().as_raw();
    if metadata.uid() != uid {
        return Err(DataDirError::Owner { path: path.to_owned(), owner: metadata.uid(), uid });
    }
    Ok(())
}

/// Removes group and other access, because the directory holds secrets and guests' disks.
fn make_private(path: &Path) -> Result<(), DataDirError> {
    let failed = |error| DataDirError::Io { path: path.to_owned(), error };
    let metadata = std::fs::metadata(path).map_err(failed)?;
    if metadata.permissions().mode() & 0o077 == 0 {
        return Ok(());
    }
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o700)).map_err(failed)
}

/// Takes the lock. The kernel releases it however the process exits.
fn lock(dir: &Path) -> Result<File, DataDirError> {
    let path = dir.join("lock");
    let failed = |error| DataDirError::Io { path: path.clone(), error };
    let opened = OpenOptions::new().read(true).write(true).create(true).truncate(false).mode(0o600).open(&path);
    let mut file = opened.map_err(failed)?;
    match file.try_lock() {
        Ok(()) => {}
        Err(std::fs::TryLockError::WouldBlock) => {
            let mut pid = String::new();
            file.read_to_string(&mut pid).map_err(failed)?;
            let in_use = || DataDirError::InUse { path: dir.to_owned(), pid: pid.trim().to_owned() };
            if is_running(pid.trim()) {
                return Err(in_use());
            }
            file = wait_for_stale_lock(file).ok_or_else(in_use)?.map_err(failed)?;
            file.rewind().map_err(failed)?;
        }
        Err(std::fs::TryLockError::Error(error)) => return Err(failed(error)),
    }
    let pid = format!("{}\n", std::process::id());
    file.set_len(0).and_then(|()| disk_reserve::write_all(&file, pid.as_bytes())).map_err(failed)?;
    Ok(file)
}

/// Is the process with this PID running? Assumes so if that cannot be determined.
fn is_running(pid: &str) -> bool {
    let Some(pid) = pid.parse().ok().and_then(Pid::from_raw) else { return true };
    match pidfd_open(pid, PidfdFlags::empty()) {
        Ok(handle) => {
            let now = Timespec { tv_sec: 0, tv_nsec: 0 };
            // A readable pidfd means a zombie: the process has exited but has not been reaped.
            poll(&mut [PollFd::new(&handle, PollFlags::IN)], Some(&now)) != Ok(1)
        }
        // There is no such process, or the PID now belongs to a thread.
        Err(error) => !matches!(error, Errno::SRCH | Errno::NOENT),
    }
}

/// Waits for a lock that should be released soon. Returns `None` on timeout; the waiting thread then lives until the
/// process exits.
fn wait_for_stale_lock(file: File) -> Option<std::io::Result<File>> {
    let (sender, receiver) = mpsc::sync_channel(1);
    let spawned = LOCK_WAITER.thread(move || {
        // The caller may have timed out.
        let _ = sender.send(file.lock().map(|()| file));
    });
    if let Err(error) = spawned {
        return Some(Err(error));
    }
    receiver.recv_timeout(STALE_LOCK_TIMEOUT).ok()
}

/// Durably increments the start counter, and returns the new value.
fn count_start(dir: &Path) -> Result<u64, DataDirError> {
    let path = dir.join("boot");
    let failed = |error| DataDirError::Io { path: path.clone(), error };
    let last = match std::fs::read_to_string(&path) {
        Ok(text) => match text.trim().parse::<u64>() {
            Ok(last) if last < u64::MAX => last,
            _ => return Err(DataDirError::Boot { path, found: text.trim().to_owned() }),
        },
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => 0,
        Err(error) => return Err(failed(error)),
    };
    write_count(&path, last + 1)?;
    Ok(last + 1)
}

fn write_count(path: &Path, boot: u64) -> Result<(), DataDirError> {
    let written = atomic_file::replace(path, 0o600, format!("{boot}\n").as_bytes());
    written.map_err(|error| DataDirError::Io { path: path.to_owned(), error })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_its_starts_and_is_private() {
        let parent = tempfile::tempdir().unwrap();
        let path = parent.path().join("data");
        assert_eq!(DataDir::open(&path).unwrap().boot(), 1);
        let dir = DataDir::open(&path).unwrap();
        assert_eq!(dir.boot(), 2);
        dir.undo_start().unwrap();
        let dir = DataDir::open(&path).unwrap();
        assert_eq!(dir.boot(), 2, "the previous start was undone");
        assert_eq!(std::fs::metadata(dir.path()).unwrap().permissions().mode() & 0o777, 0o700);
    }

    #[test]
    fn a_second_open_fails_and_names_the_holder() {
        let parent = tempfile::tempdir().unwrap();
        let _first = DataDir::open(parent.path()).unwrap();
        let error = DataDir::open(parent.path()).unwrap_err().to_string();
        assert!(error.contains(&format!("pid {}", std::process::id())), "{error}");
        assert!(error.contains("busy"), "{error}");
    }

    #[test]
    fn a_lock_held_by_a_dead_daemons_child_is_awaited() {
        let parent = tempfile::tempdir().unwrap();
        let path = parent.path().to_owned();
        drop(DataDir::open(&path).unwrap());
        let mut gone = std::process::Command::new("true").spawn().unwrap();
        gone.wait().unwrap();
        std::fs::write(path.join("lock"), format!("{}\n", gone.id())).unwrap();
        let held = File::open(path.join("lock")).unwrap();
        held.try_lock().unwrap();
        let opening = std::thread::spawn(move || DataDir::open(&path));
        // Let the thread find the lock held. The test must also pass if it arrives later.
        std::thread::sleep(Duration::from_millis(100));
        drop(held);
        let opened = opening.join().unwrap().unwrap();
        let pid = std::fs::read_to_string(opened.path().join("lock")).unwrap();
        assert_eq!(pid, format!("{}\n", std::process::id()));
    }

    #[test]
    fn a_corrupt_start_counter_is_rejected() {
        let parent = tempfile::tempdir().unwrap();
        std::fs::write(parent.path().join("boot"), "three\n").unwrap();
        let error = DataDir::open(parent.path()).unwrap_err().to_string();
        assert!(error.contains("three") && error.contains("invalid"), "{error}");
        std::fs::write(parent.path().join("boot"), "").unwrap();
        assert!(DataDir::open(parent.path()).is_err());
    }

    #[test]
    fn a_file_in_its_place_is_an_error_that_names_it() {
        let parent = tempfile::tempdir().unwrap();
        let path = parent.path().join("data");
        std::fs::write(&path, "").unwrap();
        let error = DataDir::open(&path).unwrap_err().to_string();
        assert!(error.contains("data"), "{error}");
    }

    #[test]
    fn another_users_directory_is_rejected() {
        let parent = tempfile::tempdir().unwrap();
        let path = parent.path().join("data");
        std::fs::create_dir(&path).unwrap();
        if crate::skip::unless_root() {
            return;
        }
        std::os::unix::fs::chown(&path, Some(4711), None).unwrap();
        let error = DataDir::open(&path).unwrap_err().to_string();
        assert!(error.contains("uid 4711") && error.contains("permission"), "{error}");
    }
}
