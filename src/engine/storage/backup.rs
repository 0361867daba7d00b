//! A backup: the whole state at one sequence number, as bytes that a new cluster can begin from.
//!
//! ```text
//! magic[8] head[2 + n] state[...] sha256[32]
//! ```
//! `head` is its length (big-endian) and a [`BackupHeader`] in postcard's encoding; `state` is the state in the format that the head names, compressed with zstd;
//! the hash is over all that comes before it. What is damaged, cut or somebody else's is found out before any of it is believed. There is no
//! key and no secret in it: the cluster has none in its state.
//!
//! It is written as it is read: a version of the state costs nothing to keep, and no more than a few pieces are ever in memory.

use crate::engine::log::STATE_BYTES_MAX;
use crate::engine::state::{DecodeError, ENTRY_FORMAT, State};
use crate::util::chunk_stream::{CHUNK_BYTES, ChunkReader};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use std::io::{self, Read, Write};
use std::sync::Arc;
use tokio::sync::OwnedSemaphorePermit;

/// What it begins with: what it is, and in which form.
const MAGIC: &[u8; 8] = b"blxback1";
const MAGIC_OF_ANY_VERSION: &[u8] = b"blxback";
/// Length of the hash.
const HASH_BYTES: usize = 32;
/// The most backups that are read from one node at a time: each has a thread and some MiB.
pub(crate) const BACKUPS_MAX: usize = 4;
/// zstd's own default: more gains little on this data.
const COMPRESSION_LEVEL: i32 = 3;
/// The longest head, in bytes: two names.
const HEAD_BYTES_MAX: usize = 1024;
/// The largest backup that is taken, in bytes. It is held in memory, by a process that does nothing else.
pub const BACKUP_BYTES_MAX: u64 = 1024 * 1024 * 1024;

/// What a backup says of itself.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupHeader {
    /// The format of the state.
    pub state_format: u8,
    /// The cluster's name.
    pub cluster: String,
    /// The last entry that is in it.
    pub seq: u64,
    /// The cluster's time then, in milliseconds since the epoch.
    pub at_ms: u64,
    /// The version of the blixard that wrote it.
    pub release: String,
}

impl BackupHeader {
    /// What a backup of this state says of itself.
    ///
    /// # Errors
    /// It is before its cluster's first entry.
    pub fn of(state: &State) -> io::Result<BackupHeader> {
        let cluster = state.cluster().ok_or_else(|| io::Error::other("there is no cluster yet"))?;
        Ok(BackupHeader {
            state_format: state.format(),
            cluster: cluster.to_owned(),
            seq: state.seq(),
            at_ms: state.now().millis(),
            release: env!("CARGO_PKG_VERSION").to_owned(),
        })
    }
}

/// Why bytes are no backup that can be used. Each message says what is so.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    /// Something else.
    #[error(
        "invalid: this is no backup of blixard's: it does not begin as one; make one with: cat /n/blixard/backup > FILE"
    )]
    Foreign,
    /// Cut or altered.
    #[error("invalid: this backup is damaged: {0}; nothing of it is used: take another copy")]
    Damaged(String),
    /// From another version.
    #[error(
        "invalid version: this backup of cluster '{}' was made by blixard {}: {reason}; restore it with that release or \
         a newer one", .head.cluster, .head.release
    )]
    Format {
        /// Its head.
        head: BackupHeader,
        /// The format or the rules that are not supported.
        reason: DecodeError,
    },
    /// From a version with another container format.
    #[error(
        "invalid version: this backup has an unknown format; restore it with the release that made it, or a newer one"
    )]
    Container,
    /// Too much.
    #[error("invalid: this backup is too long: it has more than {0} bytes, and no more are taken")]
    TooLong(u64),
    /// It can't be read.
    #[error("{0}")]
    Io(#[from] io::Error),
}

/// Counts and hashes what goes through.
struct HashingWriter<W> {
    inner: W,
    hash: Sha256,
}

impl<W: Write> Write for HashingWriter<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let count = self.inner.write(bytes)?;
        self.hash.update(bytes.get(..count).unwrap_or(bytes));
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner.flush()
    }
}

/// Writes a backup of this state.
///
/// # Errors
/// Those of the writer; a state before its cluster's first entry.
pub fn write(state: &State, inner: impl Write) -> io::Result<()> {
    let header = postcard::to_stdvec(&BackupHeader::of(state)?).map_err(io::Error::other)?;
    let mut hashing = HashingWriter { inner, hash: Sha256::new() };
    hashing.write_all(MAGIC)?;
    hashing.write_all(&u16::try_from(header.len()).map_err(io::Error::other)?.to_be_bytes())?;
    hashing.write_all(&header)?;
    let mut encoder = zstd::Encoder::new(&mut hashing, COMPRESSION_LEVEL)?;
    // Piece by piece: the encoder writes each number by itself.
    let mut buffered = io::BufWriter::with_capacity(CHUNK_BYTES, &mut encoder);
    state.write_body(&mut buffered)?;
    buffered.flush()?;
    drop(buffered);
    encoder.finish()?;
    let hash = hashing.hash.clone().finalize();
    hashing.inner.write_all(&hash)?;
    hashing.inner.flush()
}

/// Reads a backup, all of it or nothing.
///
/// # Errors
/// See [`BackupError`].
pub fn read(from: impl Read) -> Result<(BackupHeader, State), BackupError> {
    let mut bytes = Vec::new();
    from.take(BACKUP_BYTES_MAX + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > BACKUP_BYTES_MAX {
        return Err(BackupError::TooLong(BACKUP_BYTES_MAX));
    }
    let damaged = |detail: &str| BackupError::Damaged(detail.to_owned());
    // Of a file that is too short for the magic nobody can say whose it is.
    if !bytes.starts_with(MAGIC) {
        let is_backup = bytes.len() >= MAGIC.len() && bytes.starts_with(MAGIC_OF_ANY_VERSION);
        return Err(if is_backup { BackupError::Container } else { BackupError::Foreign });
    }
    let (contents, hash) = bytes.split_last_chunk::<HASH_BYTES>().ok_or_else(|| damaged("it is cut"))?;
    if Sha256::digest(contents).as_slice() != hash {
        return Err(damaged("its hash is not that of what is in it: it was cut or altered"));
    }
    let body = contents.get(MAGIC.len()..).unwrap_or_default();
    let (length, rest) = body.split_first_chunk::<2>().ok_or_else(|| damaged("it has no head"))?;
    let length = usize::from(u16::from_be_bytes(*length));
    let (header, compressed) =
        rest.split_at_checked(length).filter(|_| length <= HEAD_BYTES_MAX).ok_or_else(|| damaged("its head is cut"))?;
    let header: BackupHeader = postcard::from_bytes(header).map_err(|error| damaged(&error.to_string()))?;
    if let Err(reason) = State::check_format(header.state_format, ENTRY_FORMAT) {
        return Err(BackupError::Format { head: header, reason });
    }
    let mut decompressed = Vec::new();
    let decoder = zstd::Decoder::new(compressed).map_err(|error| damaged(&error.to_string()))?;
    let read = decoder.take(STATE_BYTES_MAX + 1).read_to_end(&mut decompressed);
    read.map_err(|error| damaged(&error.to_string()))?;
    if decompressed.len() as u64 > STATE_BYTES_MAX {
        return Err(BackupError::TooLong(STATE_BYTES_MAX));
    }
    let state = match State::read_body(header.state_format, &decompressed) {
        Ok(state) => state,
        Err(DecodeError::Damaged(why)) => return Err(BackupError::Damaged(why)),
        Err(reason) => return Err(BackupError::Format { head: header, reason }),
    };
    state.check().map_err(|violation| BackupError::Damaged(format!("its state can't be: {violation}")))?;
    if (state.seq(), state.cluster()) != (header.seq, Some(header.cluster.as_str())) {
        return Err(damaged("its head is about another state"));
    }
    Ok((header, state))
}

/// Begins to write a backup of this state, on a thread that is for what blocks; it ends with its reader.
pub(crate) fn stream(state: Arc<State>, permit: OwnedSemaphorePermit) -> ChunkReader {
    ChunkReader::spawn(permit, move |out| write(&state, out))
}
