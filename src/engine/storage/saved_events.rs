//! The recent events, saved at a clean stop.
//!
//! A node rebuilds its events by replaying the log, but after a clean stop it starts from a snapshot and replays
//! nothing. Without this file, `from=SEQ` could not resume across a restart. The file is only a cache: if it is
//! missing, damaged or belongs to another snapshot, readers get a notice of the lost events.

use blixard_engine_log::ChainHash;
use blixard_engine_state::Event;
use blixard_util::atomic_file;
use serde::{Deserialize, Serialize};
use std::io;
use std::path::Path;

/// The events that led to one state.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct SavedEvents {
    /// The decision digest of that state.
    pub digest: ChainHash,
    /// The last entry whose events are not included.
    pub after: u64,
    pub events: Vec<Event>,
}

impl SavedEvents {
    /// Replaces the file atomically. It blocks.
    pub fn write(&self, path: &Path) -> io::Result<()> {
        let mut bytes = postcard::to_stdvec(self).map_err(io::Error::other)?;
        bytes.extend(crc32fast::hash(&bytes).to_be_bytes());
        atomic_file::replace(path, 0o600, &bytes)
    }

    /// The file's contents, if it is intact and belongs to the state with this digest. It blocks.
    pub fn read(path: &Path, digest: &ChainHash) -> Option<SavedEvents> {
        let bytes = std::fs::read(path).ok()?;
        let (body, _) = bytes.split_last_chunk().filter(|(body, sum)| crc32fast::hash(body).to_be_bytes() == **sum)?;
        postcard::from_bytes::<SavedEvents>(body).ok().filter(|saved| saved.digest == *digest)
    }
}
