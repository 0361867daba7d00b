//! The files that a share's last requests have created, remembered across its connections.
//!
//! A guest repeats a request whose reply was lost. It cannot tell its own lock file from that of a program on this
//! machine, so only the server can answer a repeated creation: with success for the first, and EEXIST for the second.

use std::collections::VecDeque;
use std::sync::Arc;

use parking_lot::Mutex;

use crate::protocol::{FileId, Place};

/// Each unanswered creation blocks one thread of the guest's file system, and there are fewer of those.
const CREATIONS_MAX: usize = 64;

/// Its clones share the memory. Give the same one to each server of a share with `--keep`.
#[derive(Debug, Clone, Default)]
pub struct CreationLog(Arc<Mutex<Log>>);

#[derive(Debug, Default)]
struct Log {
    connections: u64,
    /// Each with the number of its connection.
    entries: VecDeque<(u64, Place, FileId)>,
}

/// One connection's view of the log.
pub(super) struct Creations {
    log: CreationLog,
    connection: u64,
}

impl CreationLog {
    pub(super) fn begin_connection(&self) -> Creations {
        let mut log = self.0.lock();
        log.connections += 1;
        Creations { log: self.clone(), connection: log.connections }
    }
}

impl Creations {
    pub(super) fn record(&self, place: &Place, file: FileId) {
        let entries = &mut self.log.0.lock().entries;
        entries.retain(|(_, known, _)| known != place);
        if entries.len() >= CREATIONS_MAX {
            entries.pop_front();
        }
        entries.push_back((self.connection, place.clone(), file));
    }

    /// The file that an earlier connection has created under this name. A guest that had got the reply would know of
    /// the name, and would not ask to create it.
    pub(super) fn earlier_at(&self, place: &Place) -> Option<FileId> {
        let log = self.log.0.lock();
        let (connection, _, file) = log.entries.iter().find(|(_, known, _)| known == place)?;
        (*connection < self.connection).then_some(*file)
    }
}
