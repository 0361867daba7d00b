//! The file with a snapshot's memory: its [`Hardware`] as a line of JSON, and then the hypervisor's stream. The log has
//! the checksum, because QEMU loads damaged memory without noticing.

use crate::vm::hardware::Hardware;
use blixard_engine_hypervisor::Instance;
use blixard_engine_state::{MemoryFile, SavedMemory, SnapshotId};
use blixard_engine_volumes::{Result, VolumeDriver, VolumeError, VolumeRef};
use blixard_text::hex;
use blixard_util::blocking;
use bytes::Bytes;
use futures::{StreamExt, TryFutureExt, stream};
use sha2::{Digest, Sha256};
use std::fs::File;
use std::io::{self, BufRead, BufReader, Seek, SeekFrom};
use std::time::Duration;
use tokio::io::AsyncReadExt;
use tokio::net::UnixStream;

const CHUNK_BYTES: usize = 1 << 20;
/// A stream has the guest's memory, eight bytes for each page, and at most this much for its devices.
const DEVICE_BYTES_MAX: u64 = 256 << 20;
/// QEMU flushes the disks before it ends the stream.
const STALL_TIMEOUT: Duration = Duration::from_secs(120);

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
    let mut hash = Sha256::new();
    let mut bytes = 0;
    let chunks = stream::iter([Ok(header)]).chain(stream::try_unfold(socket, read_chunk)).map(|chunk| {
        let chunk = chunk?;
        hash.update(&chunk);
        bytes += chunk.len() as u64;
        if bytes > limit { Err(io::Error::other("QEMU sent more than the guest's memory").into()) } else { Ok(chunk) }
    });
    let saving = instance.save_memory(other_end.into_std()?.into()).err_into();
    // If storing fails, so does QEMU, with a less helpful message.
    let (stored, saved) = tokio::join!(driver.store_memory(volume, id, chunks.boxed()), saving);
    stored.and(saved).map(|()| MemoryFile { bytes, sha256: hex(hash.finalize()) })
}

async fn read_chunk(mut socket: UnixStream) -> io::Result<Option<(Bytes, UnixStream)>> {
    let mut chunk = Vec::with_capacity(CHUNK_BYTES);
    tokio::time::timeout(STALL_TIMEOUT, (&mut socket).take(CHUNK_BYTES as u64).read_to_end(&mut chunk)).await??;
    Ok((!chunk.is_empty()).then(|| (chunk.into(), socket)))
}

/// Checks the whole file, and returns it positioned at the hypervisor's stream.
pub(crate) async fn open(
    driver: &dyn VolumeDriver,
    volume: &VolumeRef,
    id: SnapshotId,
    saved: &SavedMemory,
) -> Result<(Hardware, File)> {
    let expected = saved.file.clone().ok_or_else(|| VolumeError::Missing("it was never saved".to_owned()))?;
    let file = driver.open_memory(volume, id).await?;
    let check = move || {
        let mut reader = BufReader::with_capacity(CHUNK_BYTES, &file);
        let mut hash = Sha256::new();
        while let chunk @ [_, ..] = reader.fill_buf()? {
            hash.update(chunk);
            reader.consume(CHUNK_BYTES);
        }
        if hex(hash.finalize()) != expected.sha256 {
            return Err(VolumeError::Missing("it is damaged: its checksum does not match".to_owned()));
        }
        let mut header = String::new();
        reader.rewind().and_then(|()| reader.read_line(&mut header))?;
        (&file).seek(SeekFrom::Start(header.len() as u64))?;
        Ok((serde_json::from_str(&header).map_err(io::Error::from)?, file))
    };
    blocking::run(check).await.map_err(io::Error::other)?
}
