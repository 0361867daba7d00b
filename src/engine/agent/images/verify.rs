//! Verifies stored images. A file is hashed once in the life of the process, and again whenever it has changed.

use super::checksum::hash_file;
use blixard_util::blocking;
use sha2::Sha256;
use std::collections::BTreeMap;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

/// Beyond this many files, all results are forgotten.
const FILES_MAX: usize = 4_096;

/// Each file has its own lock, so that VMs that start together share one pass over it.
static VERDICTS: Mutex<BTreeMap<PathBuf, Arc<Mutex<Option<Verdict>>>>> = Mutex::new(BTreeMap::new());

#[derive(Clone, Copy)]
struct Verdict {
    /// The inode number and the ctime.
    version: (u64, i64, i64),
    is_damaged: bool,
}

/// Whether a blob's hash differs from its name. False if it cannot be read, which its reader reports.
pub(crate) async fn is_damaged(blob: PathBuf) -> bool {
    matches!(blocking::run(move || check(&blob)).await, Ok(Ok(true)))
}

fn check(blob: &Path) -> io::Result<bool> {
    let metadata = blob.metadata()?;
    let version = (metadata.ino(), metadata.ctime(), metadata.ctime_nsec());
    let slot = {
        let mut verdicts = VERDICTS.lock().unwrap_or_else(PoisonError::into_inner);
        if verdicts.len() > FILES_MAX {
            verdicts.clear();
        }
        verdicts.entry(blob.to_owned()).or_default().clone()
    };
    let mut verdict = slot.lock().unwrap_or_else(PoisonError::into_inner);
    if let Some(known) = verdict.filter(|known| known.version == version) {
        return Ok(known.is_damaged);
    }
    let is_damaged = !blob.ends_with(hash_file::<Sha256>(blob)?);
    *verdict = Some(Verdict { version, is_damaged });
    Ok(is_damaged)
}
