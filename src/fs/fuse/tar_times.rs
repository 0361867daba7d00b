//! Holds a file's modification time still while tar archives it.
//!
//! A file such as `stats` or `clock` has a new time at each stat. tar would report that it has changed, and fail,
//! although what one open reads does not change. tar also compares the times of an empty file, which it never opens.

use super::program::is_tar;
use super::short_stream::Reader;
use parking_lot::Mutex;
use std::time::Duration;

/// A direct-mapped table by thread id. After a collision, tar may report a change.
const SLOTS: usize = 1024;

/// The file of each thread's last stat, and the time that the thread was given.
pub(super) struct TarTimes(Box<[Mutex<Option<LastStat>>]>);

type LastStat = (Reader, Duration);

impl Default for TarTimes {
    fn default() -> TarTimes {
        TarTimes((0..SLOTS).map(|_| Mutex::default()).collect())
    }
}

impl TarTimes {
    /// The time to report to the caller, for a file whose time is now `modified`.
    pub(super) fn reported(&self, caller: Reader, modified: Duration) -> Duration {
        let Some(slot) = self.0.get(caller.pid as usize % SLOTS) else { return modified };
        let last = *slot.lock();
        // Looking up the program is slow, so that comes last.
        if let Some((reader, earlier)) = last
            && reader == caller
            && earlier != modified
            && is_tar(caller.pid)
        {
            return earlier;
        }
        *slot.lock() = Some((caller, modified));
        modified
    }
}
