//! The durable watermark: how far this node has stored and acknowledged the log. It is kept beside the log to detect a
//! lost tail.
//!
//! The file is one fixed-size record. It is overwritten in place before each acknowledgement, so it survives a process
//! crash. A background task syncs it at most [`SYNC_INTERVAL`] later. After a power failure it may be that stale, which
//! can hide a loss but never causes a false alarm.
//!
//! ```text
//! "blxmark2" seq[8] chain[16] checksum[8]               the first release reads only this one
//! "blxmark3" seq[8] chain[16] digest[16] checksum[8]
//! ```
//! The checksum is the start of the SHA-256 of the bytes before it.

use super::disk::{DiskFile, DiskPath, OpenMode};
use crate::{ChainHash, LogError, Watermark};
use blixard_util::task::{LinkedTask, TaskKind};
use sha2::{Digest, Sha256};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::Notify;

static SYNC: TaskKind = TaskKind::new("watermark-sync");

/// How long a watermark may stay unsynced.
const SYNC_INTERVAL: Duration = Duration::from_secs(1);

/// The file name, in the log's directory.
pub(super) const FILE: &str = "mark";
const MAGIC_WITHOUT_DIGEST: &[u8] = b"blxmark2";
const MAGIC_WITH_DIGEST: &[u8] = b"blxmark3";
const MAGIC_PREFIX: &[u8] = b"blxmark";
const CHECKSUM_BYTES: usize = 8;
const SIZE_WITHOUT_DIGEST: usize = 8 + 8 + size_of::<ChainHash>() + CHECKSUM_BYTES;
const SIZE_WITH_DIGEST: usize = SIZE_WITHOUT_DIGEST + size_of::<ChainHash>();

/// The open watermark file.
#[derive(Debug)]
pub(super) struct WatermarkFile {
    file: Arc<dyn DiskFile>,
    at_open: Option<Watermark>,
    /// The sequence number in the file that was set aside, if that was readable.
    abandoned_seq: Option<u64>,
    /// Whether the file is known to be long enough on the disk for a digest.
    is_extended: AtomicBool,
    changed: Arc<Notify>,
    syncing: LinkedTask,
}

impl WatermarkFile {
    /// Opens or creates the file. If `fresh`, the log is new and the file may be missing. With `accept_loss`, an
    /// existing file is set aside.
    pub(super) fn open(dir: &DiskPath, fresh: bool, accept_loss: bool) -> Result<WatermarkFile, LogError> {
        let path = dir.join(FILE);
        let mut abandoned_seq = None;
        if accept_loss && path.exists() {
            if let Ok(StoredWatermark::Valid(watermark)) = read(&path) {
                abandoned_seq = Some(watermark.seq);
            }
            set_aside(&path)?;
        }
        let at_open = match read(&path)? {
            StoredWatermark::Valid(watermark) => Some(watermark),
            StoredWatermark::Missing if fresh || accept_loss => None,
            // The first start crashed while writing the initial watermark, before anything was acknowledged.
            StoredWatermark::Torn if fresh => None,
            StoredWatermark::Missing => return Err(unreadable(&path, "it is missing")),
            StoredWatermark::Torn | StoredWatermark::Corrupt => return Err(unreadable(&path, "its checksum is wrong")),
        };
        let file = path.open(OpenMode::Create).map_err(|error| failed(&path, &error))?;
        if at_open.is_none() {
            write(&*file, Watermark::default()).map_err(|error| failed(&path, &error))?;
        }
        // The file must be durable before the log is. An earlier start may have died before its sync.
        if fresh || at_open.is_none() {
            file.sync_all().and_then(|()| path.sync_parent()).map_err(|error| failed(&path, &error))?;
        }
        let changed = Arc::new(Notify::new());
        let syncing = SYNC.link(sync_loop(path, file.clone(), changed.clone()));
        let is_extended = AtomicBool::new(at_open.is_some_and(|watermark| watermark.digest.is_some()));
        Ok(WatermarkFile { file, at_open, abandoned_seq, is_extended, changed, syncing })
    }

    /// The watermark that was stored at open. None if the log is new.
    pub(super) fn at_open(&self) -> Option<Watermark> {
        self.at_open
    }

    /// Describes an accepted loss for the operator. The log now ends at the record `kept`.
    pub(super) fn describe_loss(&self, kept: u64) -> String {
        let dropped = match self.abandoned_seq {
            Some(seq) if seq <= kept => "no acknowledged record is dropped".to_owned(),
            Some(seq) => format!("the acknowledged records {} to {seq} are dropped", kept + 1),
            None => "any later ones are dropped; their number is unknown, because the watermark is lost".to_owned(),
        };
        format!("--accept-loss: the records up to {kept} are kept, and {dropped}")
    }

    /// Overwrites the watermark. Fails if it would never be synced.
    pub(super) fn set(&self, watermark: Watermark) -> Result<(), LogError> {
        if let Some(failure) = self.syncing.failure() {
            return Err(LogError::Failed(failure));
        }
        self.extend_for(watermark)
            .and_then(|()| write(&*self.file, watermark))
            .map_err(|error| LogError::Failed(format!("cannot write the watermark: {error}")))?;
        self.changed.notify_one();
        Ok(())
    }

    /// Makes the longer size durable before the first digest is written. Otherwise a power cut could keep the new
    /// bytes and the old size.
    fn extend_for(&self, watermark: Watermark) -> std::io::Result<()> {
        if watermark.digest.is_some() && !self.is_extended.load(Ordering::Relaxed) {
            self.file.set_size(SIZE_WITH_DIGEST as u64)?;
            self.file.sync_all()?;
            self.is_extended.store(true, Ordering::Relaxed);
        }
        Ok(())
    }
}

/// Creates the watermark file of a log that starts at this record.
pub(super) fn create(dir: &DiskPath, watermark: Watermark) -> Result<(), LogError> {
    let path = dir.join(FILE);
    path.open(OpenMode::CreateNew)
        .and_then(|file| write(&*file, watermark).and_then(|()| file.sync_all()))
        .and_then(|()| path.sync_parent())
        .map_err(|error| failed(&path, &error))
}

enum StoredWatermark {
    Missing,
    /// No complete watermark was ever written: the file is short, or all zeros after a power failure.
    Torn,
    Corrupt,
    Valid(Watermark),
}

fn read(path: &DiskPath) -> Result<StoredWatermark, LogError> {
    let bytes = match path.read() {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(StoredWatermark::Missing),
        Err(error) => return Err(failed(path, &error)),
    };
    // Any other byte in the place of the version is damage.
    let has_version = bytes.strip_prefix(MAGIC_PREFIX).and_then(<[u8]>::first).is_some_and(u8::is_ascii_digit);
    if has_version && !bytes.starts_with(MAGIC_WITHOUT_DIGEST) && !bytes.starts_with(MAGIC_WITH_DIGEST) {
        let detail = format!("{} has an unknown format", path.display());
        return Err(LogError::Version { path: path.path.parent().unwrap_or(&path.path).display().to_string(), detail });
    }
    let torn = bytes.len() < SIZE_WITHOUT_DIGEST || bytes.iter().all(|byte| *byte == 0);
    Ok(match parse(&bytes) {
        Some(watermark) => StoredWatermark::Valid(watermark),
        None if torn => StoredWatermark::Torn,
        None => StoredWatermark::Corrupt,
    })
}

fn parse(bytes: &[u8]) -> Option<Watermark> {
    let (magic, rest) = bytes.split_first_chunk::<8>()?;
    let (seq, rest) = rest.split_first_chunk::<8>()?;
    let (chain, rest) = rest.split_first_chunk::<{ size_of::<ChainHash>() }>()?;
    let digest = if magic == MAGIC_WITH_DIGEST { Some(*rest.first_chunk()?) } else { None };
    let watermark = Watermark { seq: u64::from_le_bytes(*seq), chain: *chain, digest };
    // Zeros follow if the process died after it had extended the file.
    let padding = bytes.strip_prefix(encode(watermark).as_slice())?;
    padding.iter().all(|byte| *byte == 0).then_some(watermark)
}

fn encode(Watermark { seq, chain, digest }: Watermark) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(SIZE_WITH_DIGEST);
    bytes.extend(if digest.is_some() { MAGIC_WITH_DIGEST } else { MAGIC_WITHOUT_DIGEST });
    bytes.extend(seq.to_le_bytes());
    bytes.extend(chain);
    bytes.extend(digest.into_iter().flatten());
    let checksum = Sha256::digest(&bytes);
    bytes.extend(checksum.iter().take(CHECKSUM_BYTES));
    bytes
}

fn write(file: &dyn DiskFile, watermark: Watermark) -> std::io::Result<()> {
    file.write_all_at(&encode(watermark), 0)
}

/// Syncs the file in the background, once for many updates.
async fn sync_loop(path: DiskPath, file: Arc<dyn DiskFile>, changed: Arc<Notify>) -> Result<(), String> {
    loop {
        changed.notified().await;
        // There can be thousands of updates per second; sync only once per interval.
        tokio::time::sleep(SYNC_INTERVAL).await;
        let file = file.clone();
        match path.blocking(move |_| file.sync_data()).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => blixard_util::warn!(%error, "cannot sync the log's watermark"),
            Err(error) => return Err(error.to_string()),
        }
    }
}

/// Renames the old watermark file, so that an operator can find out how much was lost.
fn set_aside(path: &DiskPath) -> Result<(), LogError> {
    let aside = (1..=u32::MAX)
        .map(|number| path.with_extension(&format!("lost-{number}")))
        .find(|candidate| !candidate.exists());
    match aside {
        Some(aside) => path.rename(&aside).map_err(|error| failed(path, &error)),
        None => Ok(()),
    }
}

fn unreadable(path: &DiskPath, detail: &str) -> LogError {
    LogError::Damaged {
        path: path.display().to_string(),
        detail: format!("the watermark is unusable: {detail}, so the log cannot be checked for lost records"),
        advice: super::DAMAGE_REMEDY.to_owned(),
    }
}

fn failed(path: &DiskPath, error: &std::io::Error) -> LogError {
    LogError::Failed(format!("{}: {error}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::super::host_disk::host_path;
    use super::*;

    #[tokio::test]
    async fn every_step_from_the_old_form_to_the_new_one_is_readable() {
        let directory = tempfile::tempdir().unwrap();
        let open = || WatermarkFile::open(&host_path(directory.path()), false, false).unwrap();
        let old = Watermark { seq: 7, chain: [1; 16], digest: None };
        let new = Watermark { seq: 8, chain: [2; 16], digest: Some([3; 16]) };
        create(&host_path(directory.path()), old).unwrap();
        assert_eq!(open().at_open(), Some(old));
        open().extend_for(new).unwrap();
        assert_eq!(open().at_open(), Some(old));
        open().set(new).unwrap();
        assert_eq!(open().at_open(), Some(new));
    }

    #[test]
    fn a_flipped_bit_is_detected() {
        let bytes = encode(Watermark { seq: 8, chain: [2; 16], digest: Some([3; 16]) });
        for position in 0..bytes.len() {
            let mut flipped = bytes.clone();
            flipped[position] ^= 1;
            assert_eq!(parse(&flipped), None, "byte {position}");
        }
    }
}
