//! Lookups of a name whose file others keep replacing, as git does with a branch during a rebase.
//!
//! The file could be gone between a lookup and its open, and the kernel repeats the pair only once. So the server opens
//! whatever has the name, and keeps that file for a moment. The kernel does not cache such a name.

use std::sync::Arc;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::time::{Duration, Instant};

use fuser::Errno;

use super::files::Files;
use crate::protocol::{FileId, Handle, Place, Reply, Request};

const PIN_DURATION: Duration = Duration::from_secs(2);
/// They count as open files of the share.
const PINS_MAX: usize = 256;

pub(super) struct Pins {
    files: Arc<Files>,
    queue: SyncSender<(Instant, FileId, Handle)>,
}

impl Pins {
    /// Also returns the work of a thread, which closes the files again.
    pub(super) fn new(files: Arc<Files>) -> (Pins, impl FnOnce()) {
        let (queue, pinned) = sync_channel(PINS_MAX);
        let pins = Pins { files: files.clone(), queue };
        let expire = move || {
            for (since, id, handle) in pinned {
                std::thread::sleep(PIN_DURATION.saturating_sub(since.elapsed()));
                files.close(id, handle);
            }
        };
        (pins, expire)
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
        if self.queue.try_send((Instant::now(), id, handle)).is_err() {
            self.files.close(id, handle);
        }
        Ok(id)
    }
}
