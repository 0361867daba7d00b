//! Lookups of a name whose file others keep replacing, as git does with a branch during a rebase.
//!
//! The file could be gone between a lookup and its open, and the kernel repeats the pair only once. So the server opens
//! whatever has the name, and keeps that file for a moment. The kernel does not cache such a name.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::time::{Duration, Instant};

use fuser::Errno;

use super::files::Files;
use crate::protocol::{FileId, Handle, Place, Reply, Request};

const PIN_DURATION: Duration = Duration::from_secs(2);
/// Pins count as open files of the share. Beyond this, the oldest ends early.
const PINS_MAX: usize = 256;

struct Pin {
    since: Instant,
    file: FileId,
    handle: Handle,
}

pub(super) struct Pins {
    files: Arc<Files>,
    queue: SyncSender<Pin>,
}

impl Pins {
    /// Also returns the work of a thread, which closes the files again.
    pub(super) fn new(files: Arc<Files>) -> (Pins, impl FnOnce()) {
        let (queue, pinned) = sync_channel(PINS_MAX);
        (Pins { files: files.clone(), queue }, move || expire(&files, &pinned))
    }

    /// Returns a file that the name has during this call. The replica shows `known` there.
    pub(super) fn pin(&self, place: &Place, known: FileId) -> Result<FileId, Errno> {
        let last_pin =
            self.files.inode(known).ok().and_then(|inode| inode.opens.values().rev().find_map(|open| open.pinned));
        if last_pin.is_some_and(|since| since.elapsed() < PIN_DURATION / 2) {
            return Ok(known);
        }
        let handle = self.files.new_handle();
        let Reply::Opened(attributes) = self.files.link.call(Request::OpenName(place.clone(), handle))? else {
            return Err(Errno::EIO);
        };
        let id = attributes.id;
        self.files.link.state().replica.add_pin(attributes, handle);
        self.queue.send(Pin { since: Instant::now(), file: id, handle }).map_err(|_| Errno::ENOTCONN)?;
        Ok(id)
    }
}

fn expire(files: &Files, queue: &Receiver<Pin>) {
    let mut pins = VecDeque::<Pin>::new();
    loop {
        let until_expiry = pins.front().map_or(Duration::MAX, |pin| PIN_DURATION.saturating_sub(pin.since.elapsed()));
        let is_oldest_due = match queue.recv_timeout(until_expiry) {
            Ok(pin) => {
                pins.push_back(pin);
                pins.len() > PINS_MAX
            }
            Err(RecvTimeoutError::Timeout) => true,
            Err(RecvTimeoutError::Disconnected) => return,
        };
        if is_oldest_due && let Some(oldest) = pins.pop_front() {
            files.close(oldest.file, oldest.handle);
        }
    }
}
