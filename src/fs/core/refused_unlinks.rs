//! Tells a recursive removal from a deliberate rmdir: `find -delete` first tries to unlink the directory's files.
//! A tool that tries rmdir first has already failed to remove the parent, or the parent's files.

use crate::access::per_user::PerUser;
use blixard_fs_tree::{Caller, QidPath};
use blixard_text::{Code, Refusal};
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::time::Duration;
use tokio::time::Instant;

/// A removal counts as running until the user has had no unlink refused for this long.
const QUIET_PERIOD: Duration = Duration::from_secs(10);
/// Together these bound the memory. A depth-first removal needs only the last few directories.
const DIRECTORIES_MAX: usize = 4_096;
const USERS_MAX: usize = 256;

#[derive(Default)]
pub(super) struct RefusedUnlinks(Mutex<PerUser<Removal, USERS_MAX>>);

#[derive(Default)]
struct Removal {
    last_refusal: Option<Instant>,
    directories: VecDeque<Directory>,
}

struct Directory {
    path: QidPath,
    connection: String,
    /// A single `rm` does not count, because its error recommends rmdir.
    is_being_emptied: bool,
    /// The last attempt was an rmdir. That counts once the caller goes on to list the directory.
    is_rmdir: bool,
}

impl Removal {
    fn is_running(&self) -> bool {
        self.last_refusal.is_some_and(|at| at.elapsed() < QUIET_PERIOD)
    }

    fn find(&self, caller: &Caller, path: QidPath) -> Option<&Directory> {
        if self.is_running() { self.directories.get(self.position(caller, path)?) } else { None }
    }

    fn position(&self, caller: &Caller, path: QidPath) -> Option<usize> {
        self.directories.iter().rposition(|directory| directory.path == path && directory.connection == caller.from)
    }
}

impl RefusedUnlinks {
    /// Records an unlink in this directory.
    pub(super) fn record_unlink(&self, caller: &Caller, path: QidPath) {
        self.record(caller, path, false);
    }

    /// Records the rmdir of a directory of objects, such as `vms`.
    pub(super) fn record_rmdir(&self, caller: &Caller, path: QidPath) {
        self.record(caller, path, true);
    }

    pub(super) fn record_listing(&self, caller: &Caller, path: QidPath) {
        let users = self.0.lock();
        let follows_rmdir =
            users.get(caller).and_then(|removal| removal.find(caller, path)).is_some_and(|found| found.is_rmdir);
        drop(users);
        if follows_rmdir {
            self.record(caller, path, false);
        }
    }

    fn record(&self, caller: &Caller, path: QidPath, is_rmdir: bool) {
        let mut users = self.0.lock();
        let removal = users.touch(caller);
        if !removal.is_running() {
            removal.directories.clear();
        }
        removal.last_refusal = Some(Instant::now());
        let earlier = removal.position(caller, path).and_then(|index| removal.directories.remove(index));
        // An rmdir after a single unlink starts over, so that two unrelated mistakes block nothing.
        let is_being_emptied = earlier.is_some_and(|earlier| earlier.is_being_emptied || !is_rmdir);
        if removal.directories.len() == DIRECTORIES_MAX {
            removal.directories.pop_front();
        }
        removal.directories.push_back(Directory { path, connection: caller.from.clone(), is_being_emptied, is_rmdir });
    }

    /// Fails with ENOTEMPTY if the caller has just tried to empty this directory.
    pub(super) fn check_not_emptying(&self, caller: &Caller, path: QidPath) -> Result<(), Refusal> {
        let users = self.0.lock();
        let directory = users.get(caller).and_then(|removal| removal.find(caller, path));
        if !directory.is_some_and(|directory| directory.is_being_emptied) {
            return Ok(());
        }
        let seconds = QUIET_PERIOD.as_secs();
        let message = format!(
            "the directory is not empty: a recursive removal deletes nothing, so the object still exists; use \
             'blixard rm', or rmdir it after {seconds} s"
        );
        Err(Refusal::new(Code::NotEmpty, message))
    }
}
