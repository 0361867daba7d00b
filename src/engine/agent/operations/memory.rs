//! The file with a snapshot's memory: its [`Hardware`] as a line of JSON, and then the hypervisor's stream. The log has
//! the checksum, because QEMU loads damaged memory without noticing.

use crate::vm::hardware::Hardware;
use blixard_engine_hypervisor::{Instance, SavedGuest};
use blixard_engine_state::{MemoryFile, SavedMemory, SnapshotId};
use blixard_engine_volumes::{Result, VolumeDriver, VolumeError, VolumeRef};
use blixard_text::hex;
use blixard_util::blocking;
use bytes::Bytes;
use futures::{Stream, StreamExt, TryFutureExt, stream};
use parking_lot::Mutex;
use sha2::{Digest, Sha256};
use std::fs::File;
use std::io::Read;
use std::io::{self, BufRead, BufReader, Seek, SeekFrom};
use std::sync::Arc;
use std::time::Duration;
use tokio::io::AsyncReadExt;
use tokio::net::UnixStream;
use tokio_util::sync::CancellationToken;
use xxhash_rust::xxh3::Xxh3;

const CHUNK_BYTES: usize = 1 << 20;
/// A stream has the guest's memory, eight bytes for each page, and at most this much for its devices.
const DEVICE_BYTES_MAX: u64 = 256 << 20;
/// QEMU flushes the disks before it ends the stream.
const STALL_TIMEOUT: Duration = Duration::from_secs(120);

/// Memory that was saved before rules 25 has SHA-256, which is slower than a disk on most CPUs.
enum Checksum {
    Sha256(Sha256),
    Xxh3(Box<Xxh3>),
}

impl Checksum {
    fn new(is_fast: bool) -> Checksum {
        if is_fast { Checksum::Xxh3(Box::default()) } else { Checksum::Sha256(Sha256::new()) }
    }

    fn update(&mut self, data: &[u8]) {
        match self {
            Checksum::Sha256(hash) => hash.update(data),
            Checksum::Xxh3(hash) => hash.update(data),
        }
    }

    fn print(&self) -> String {
        match self {
            Checksum::Sha256(hash) => hex(hash.clone().finalize()),
            Checksum::Xxh3(hash) => hex(hash.digest128().to_be_bytes()),
        }
    }
}

/// Saves a paused guest.
pub(crate) async fn save(
    driver: &dyn VolumeDriver,
    volume: &VolumeRef,
    id: SnapshotId,
    instance: &dyn Instance,
    hardware: &Hardware,
) -> Result<MemoryFile> {
    let (socket, other_end) = UnixStream::pair()?;
    let header = Bytes::from(serde_json::to_string(hardware).map_err(io::Error::from)? + "\n");
    let limit = hardware.ram_bytes() + hardware.ram_bytes() / 256 + DEVICE_BYTES_MAX;
    let mut hash = Checksum::Xxh3(Box::default());
    let header_sha256 = hex(Sha256::digest(&header));
    let mut bytes = 0;
    let failed = CancellationToken::new();
    let chunks = stream::iter([Ok(header)]).chain(read_chunks(socket, &failed)).map(|chunk| {
        let chunk = chunk?;
        hash.update(&chunk);
        bytes += chunk.len() as u64;
        if bytes > limit { Err(io::Error::other("QEMU sent more than the guest's memory").into()) } else { Ok(chunk) }
    });
    let saving = instance.save_memory(other_end.into_std()?.into()).inspect_err(|_| failed.cancel()).err_into();
    // If storing fails, so does QEMU, with a less helpful message.
    let (stored, saved) = tokio::join!(driver.store_memory(volume, id, chunks.boxed()), saving);
    stored.and(saved)?;
    Ok(MemoryFile { bytes, sha256: header_sha256, xxh3: Some(hash.print()) })
}

/// Ends early if the save has failed. QEMU keeps its end of the socket after a `migrate` that it has refused, and after
/// a `getfd` that it has answered too late. The guest would stay paused until the timeout, which would hide the cause.
fn read_chunks(socket: UnixStream, failed: &CancellationToken) -> impl Stream<Item = io::Result<Bytes>> {
    stream::try_unfold(socket, read_chunk).take_until(failed.cancelled())
}

async fn read_chunk(mut socket: UnixStream) -> io::Result<Option<(Bytes, UnixStream)>> {
    let mut chunk = Vec::with_capacity(CHUNK_BYTES);
    tokio::time::timeout(STALL_TIMEOUT, (&mut socket).take(CHUNK_BYTES as u64).read_to_end(&mut chunk)).await??;
    Ok((!chunk.is_empty()).then(|| (chunk.into(), socket)))
}

/// The hypervisor's part of a file. Its guest must not run before [`MemoryStream::verify`]. Clones share a position.
#[derive(Clone)]
pub(crate) struct MemoryStream(Arc<Mutex<Reading>>);

struct Reading {
    file: File,
    /// The hash of what has been read, and its value for the whole. None if the file is known to be intact.
    check: Option<(Checksum, String)>,
}

impl MemoryStream {
    pub(crate) fn intact(file: File) -> MemoryStream {
        MemoryStream(Arc::new(Mutex::new(Reading { file, check: None })))
    }

    pub(crate) fn to_load(&self) -> io::Result<SavedGuest> {
        Ok(SavedGuest { reader: Box::new(self.clone()), file: self.0.lock().file.try_clone()? })
    }

    /// Reads the rest, and checks the whole.
    pub(crate) async fn verify(self) -> Result<()> {
        blocking::run(move || self.0.lock().verify()).await.map_err(io::Error::other)?
    }
}

impl Reading {
    fn verify(&mut self) -> Result<()> {
        io::copy(&mut BufReader::with_capacity(CHUNK_BYTES, &mut *self), &mut io::sink())?;
        match self.check.take() {
            Some((hash, expected)) if hash.print() != expected => Err(damaged()),
            _ => Ok(()),
        }
    }
}

impl Read for Reading {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.file.read(buffer)?;
        if let Some((hash, _)) = &mut self.check {
            hash.update(buffer.get(..count).unwrap_or_default());
        }
        Ok(count)
    }
}

impl Read for MemoryStream {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.lock().read(buffer)
    }
}

/// The hardware has been checked.
pub(crate) async fn open(
    driver: &dyn VolumeDriver,
    volume: &VolumeRef,
    id: SnapshotId,
    saved: &SavedMemory,
) -> Result<(Hardware, MemoryStream)> {
    let expected = saved.file.clone().ok_or_else(|| VolumeError::Missing("it was never saved".to_owned()))?;
    let file = driver.open_memory(volume, id).await?;
    // An older header has no checksum of its own, and loading overwrites the stored state of a TPM.
    let checks_first = expected.xxh3.is_none() || saved.spec.has_tpm();
    let read_header = move || {
        let mut header = Vec::new();
        BufReader::new(&file).take(CHUNK_BYTES as u64).read_until(b'\n', &mut header)?;
        if expected.xxh3.is_some() && hex(Sha256::digest(&header)) != expected.sha256 {
            return Err(damaged());
        }
        let mut hash = Checksum::new(expected.xxh3.is_some());
        hash.update(&header);
        let mut reading = Reading { file, check: Some((hash, expected.xxh3.unwrap_or(expected.sha256))) };
        let stream_start = SeekFrom::Start(header.len() as u64);
        reading.file.seek(stream_start)?;
        if checks_first {
            reading.verify()?;
            reading.file.seek(stream_start)?;
        }
        Ok((serde_json::from_slice(&header).map_err(io::Error::from)?, MemoryStream(Arc::new(Mutex::new(reading)))))
    };
    blocking::run(read_header).await.map_err(io::Error::other)?
}

fn damaged() -> VolumeError {
    VolumeError::Missing("it is damaged: its checksum does not match".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_failed_save_does_not_wait_for_qemu_to_close_its_socket() {
        let (socket, _kept_by_qemu) = UnixStream::pair().unwrap();
        let failed = CancellationToken::new();
        let (chunks, ()) = tokio::join!(read_chunks(socket, &failed).count(), async { failed.cancel() });
        assert_eq!(chunks, 0, "a timeout would be an item");
    }
}
