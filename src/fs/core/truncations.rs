//! Tells a writer's open file of a truncation, which arrives as a request for the file and names no open.
//!
//! cp(1) ends a sparse file with ftruncate(2), and the shell's `: >` is a truncation without any write. In both cases
//! only the close shows that no further data will follow.

use blixard_fs_tree::{Caller, QidPath};
use blixard_text::Refusal;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The open files that watch for truncations.
#[derive(Default)]
pub(crate) struct Truncations(Arc<Mutex<Table>>);

#[derive(Default)]
struct Table {
    writers: BTreeMap<WriterId, Writer>,
    last_number: u64,
}

type WriterId = (QidPath, u64);

struct Writer {
    user: String,
    holes: Holes,
    written_bytes: u64,
    /// The size that the file was given since the last write.
    size: Option<u64>,
}

/// Whether a file may end with a hole.
#[derive(Clone, Copy)]
pub(crate) enum Holes {
    Allowed,
    /// The noun names the value in the error.
    Refused(&'static str),
}

/// One open file's entry, which is removed on drop.
pub(crate) struct TruncationWatch {
    table: Arc<Mutex<Table>>,
    id: WriterId,
}

impl Truncations {
    pub(crate) fn watch(&self, caller: &Caller, file: QidPath, holes: Holes) -> TruncationWatch {
        let mut table = self.0.lock();
        table.last_number += 1;
        let id = (file, table.last_number);
        table.writers.insert(id, Writer { user: caller.user.clone(), holes, written_bytes: 0, size: None });
        TruncationWatch { table: self.0.clone(), id }
    }

    /// Gives the size to the caller's open files. Fails if that ends one with a hole that it cannot have.
    pub(super) fn record(&self, caller: &Caller, file: QidPath, size: u64) -> Result<(), Refusal> {
        let mut table = self.0.lock();
        for (_, writer) in table.writers.range_mut((file, 0)..=(file, u64::MAX)) {
            if writer.user != caller.user {
                continue;
            }
            // The O_TRUNC of another open must not take back the size of a file that is about to be closed.
            writer.size = writer.size.max(Some(size));
            // A size before the first write may merely announce the data.
            let leaves_hole = writer.written_bytes > 0 && size > writer.written_bytes;
            if leaves_hole && let Holes::Refused(noun) = writer.holes {
                return Err(hole_at_end(noun));
            }
        }
        Ok(())
    }
}

impl TruncationWatch {
    /// Notes a write that has ended at this offset. A size that was set in advance must not pad a file that is cut
    /// short, so it is forgotten.
    pub(crate) fn record_write(&self, end: u64) {
        if let Some(writer) = self.table.lock().writers.get_mut(&self.id) {
            (writer.written_bytes, writer.size) = (end, None);
        }
    }

    /// Whether the file was truncated to 0 bytes since the last write.
    pub(crate) fn is_emptied(&self) -> bool {
        self.table.lock().writers.get(&self.id).is_some_and(|writer| writer.size == Some(0))
    }

    /// The length of the hole between the last write and the size that the file was given afterwards.
    pub(crate) fn hole_bytes(&self) -> u64 {
        let table = self.table.lock();
        let Some(writer) = table.writers.get(&self.id) else { return 0 };
        writer.size.unwrap_or(0).saturating_sub(writer.written_bytes)
    }
}

impl Drop for TruncationWatch {
    fn drop(&mut self) {
        self.table.lock().writers.remove(&self.id);
    }
}

/// The remedy for a file that takes no holes.
pub(crate) const SPARSE_ADVICE: &str = "copy a sparse file with 'cp --sparse=never'";

pub(crate) fn hole_at_end(noun: &str) -> Refusal {
    Refusal::invalid(format!("invalid {noun}: it ends with a hole, and was not saved; {SPARSE_ADVICE}"))
}
