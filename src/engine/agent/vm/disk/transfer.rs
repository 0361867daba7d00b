//! The transfer format for moving the root disk of a disk-image VM between nodes.
//!
//! The overlay is sent unchanged, because the other node has the image too. It is preceded by the [`COMPANION_FILES`],
//! each as a big-endian 32-bit length and that many bytes. Length 0 means that the file does not exist.

use crate::vm::boot::{MACHINE_TYPE, UEFI_VARS};
use blixard_engine_host::HostError;
use blixard_engine_host::disks::DiskChunks;
use blixard_engine_host::files::{ignore_missing, remove_if_exists};
use blixard_util::atomic_file;
use bytes::{Buf, BytesMut};
use futures::{StreamExt, TryStreamExt, stream};
use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

/// The files in a VM's directory that belong with its disk.
pub(super) const COMPANION_FILES: [&str; 2] = [MACHINE_TYPE, UEFI_VARS];
/// The largest companion file, in bytes. OVMF's variable store has 528 KiB.
const FILE_BYTES_MAX: u32 = 4 << 20;

/// The companion files in this directory, encoded.
pub(super) fn encode_companions(directory: &Path) -> io::Result<Vec<u8>> {
    let mut encoded = Vec::new();
    for name in COMPANION_FILES {
        encoded.extend(encode_companion(&directory.join(name))?);
    }
    Ok(encoded)
}

pub(super) fn encode_companion(path: &Path) -> io::Result<Vec<u8>> {
    let contents = read_companion(path)?;
    let length = u32::try_from(contents.len()).map_err(io::Error::other)?;
    Ok(length.to_be_bytes().into_iter().chain(contents).collect())
}

/// The contents of a companion file; empty if it does not exist.
pub(super) fn read_companion(path: &Path) -> io::Result<Vec<u8>> {
    let mut contents = Vec::new();
    let read = File::open(path).and_then(|file| file.take(u64::from(FILE_BYTES_MAX) + 1).read_to_end(&mut contents));
    ignore_missing(read.map(drop))?;
    if contents.len() > FILE_BYTES_MAX as usize {
        return Err(io::Error::other(format!("{} is too large", path.display())));
    }
    Ok(contents)
}

/// Stores the companion files at the start of the stream in this directory, and returns the rest: the disk.
pub(super) async fn receive_companions(directory: &Path, mut chunks: DiskChunks) -> Result<DiskChunks, HostError> {
    // An empty stream means that the disk was never created.
    let Some(first) = chunks.try_next().await? else { return Ok(stream::empty().boxed()) };
    let mut buffer = BytesMut::from(first);
    for name in COMPANION_FILES {
        receive_companion(&mut buffer, &mut chunks, &directory.join(name)).await?;
    }
    Ok(stream::iter([Ok(buffer.freeze())]).chain(chunks).boxed())
}

pub(super) async fn receive_companion(
    buffer: &mut BytesMut,
    chunks: &mut DiskChunks,
    path: &Path,
) -> Result<(), HostError> {
    let length = take(buffer, chunks, size_of::<u32>()).await?.get_u32();
    if length > FILE_BYTES_MAX {
        return Err(HostError(format!("the other node sent {length} bytes for {}, which is too many", path.display())));
    }
    let contents = take(buffer, chunks, length as usize).await?;
    let stored = if length == 0 { remove_if_exists(path) } else { atomic_file::replace(path, 0o600, &contents) };
    stored.map_err(|error| HostError::io(path.display(), error))
}

/// The next `count` bytes of the stream, of which `buffer` holds the start.
pub(super) async fn take(buffer: &mut BytesMut, chunks: &mut DiskChunks, count: usize) -> Result<BytesMut, HostError> {
    while buffer.len() < count {
        let chunk = chunks.try_next().await?.ok_or_else(|| HostError("the transfer was truncated".to_owned()))?;
        buffer.extend_from_slice(&chunk);
    }
    Ok(buffer.split_to(count))
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;

    fn chunked(bytes: &[u8]) -> DiskChunks {
        stream::iter(bytes.chunks(3).map(|chunk| Ok(Bytes::copy_from_slice(chunk))).collect::<Vec<_>>()).boxed()
    }

    #[tokio::test]
    async fn the_receiver_ends_up_with_the_senders_files() {
        let (from, to) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        std::fs::write(from.path().join(UEFI_VARS), "variables").unwrap();
        std::fs::write(to.path().join(MACHINE_TYPE), "stale").unwrap();
        let sent = [encode_companions(from.path()).unwrap(), b"disk".to_vec()].concat();
        let disk = receive_companions(to.path(), chunked(&sent)).await.unwrap();
        assert_eq!(disk.try_collect::<Vec<_>>().await.unwrap().concat(), b"disk");
        assert_eq!(std::fs::read(to.path().join(UEFI_VARS)).unwrap(), b"variables");
        assert!(!to.path().join(MACHINE_TYPE).exists());
        assert!(receive_companions(to.path(), chunked(&sent[..10])).await.is_err());
    }
}
