//! The transfer format of frozen layers. They precede the rest of a disk that moves to another node.
//!
//! Each layer is [`MARKER`], its id and its length, the length of its UEFI variables, those variables and the qcow2
//! file. Numbers are big-endian. A disk without snapshots adds nothing to the stream.

use super::LayerFiles;
use crate::vm::disk::transfer::{encode_companion, receive_companion, take};
use blixard_engine_host::HostError;
use blixard_engine_host::disks::{DiskChunks, set_owner, write_sparse};
use bytes::{Buf, BytesMut};
use futures::{StreamExt, TryStreamExt, stream};
use std::fs::File;
use std::io::{self, Read};

/// Neither the start of a qcow2 file nor the length of a companion file.
const MARKER: &[u8] = b"LAYR";
/// The most bytes of a layer that are buffered.
const CHUNK_BYTES: u64 = 1 << 20;

/// The frozen layers, encoded. The caller ensures that no job changes them.
pub(crate) fn send(files: &LayerFiles) -> io::Result<Box<dyn Read + Send>> {
    let mut encoded: Box<dyn Read + Send> = Box::new(io::empty());
    for id in files.ids()? {
        let layer = File::open(files.layer(id))?;
        let (length, mut header) = (layer.metadata()?.len(), MARKER.to_vec());
        header.extend([id, length].into_iter().flat_map(u64::to_be_bytes));
        header.extend(encode_companion(&files.uefi_vars(id))?);
        encoded = Box::new(encoded.chain(io::Cursor::new(header)).chain(layer.take(length)));
    }
    Ok(encoded)
}

/// Replaces the frozen layers with those at the start of the stream, and returns the rest of the stream. They are
/// complete only once the active layer has arrived too.
pub(crate) async fn receive(
    files: &LayerFiles,
    mut chunks: DiskChunks,
    owner: Option<(u32, u32)>,
) -> Result<DiskChunks, HostError> {
    let failed = |error: io::Error| HostError::io(files.directory.display(), error);
    for name in files.snapshot_files().map_err(failed)? {
        std::fs::remove_file(files.directory.join(name)).map_err(failed)?;
    }
    let mut buffer = BytesMut::new();
    while has_marker(&mut buffer, &mut chunks).await? {
        let mut header = take(&mut buffer, &mut chunks, MARKER.len() + 2 * size_of::<u64>()).await?;
        header.advance(MARKER.len());
        let (id, length) = (header.get_u64(), header.get_u64());
        receive_companion(&mut buffer, &mut chunks, &files.uefi_vars(id)).await?;
        let contents = stream::try_unfold((&mut buffer, &mut chunks, length), |(buffer, chunks, left)| async move {
            let count = left.min(CHUNK_BYTES);
            let chunk = take(buffer, chunks, count as usize).await?.freeze();
            Ok::<_, HostError>((count > 0).then_some((chunk, (buffer, chunks, left - count))))
        });
        let (layer, contents) = (files.layer(id), contents.boxed());
        write_sparse(&layer, contents).await?;
        set_owner(&layer, owner).map_err(failed)?;
    }
    if buffer.is_empty() {
        return Ok(stream::empty().boxed());
    }
    Ok(stream::iter([Ok(buffer.freeze())]).chain(chunks).boxed())
}

async fn has_marker(buffer: &mut BytesMut, chunks: &mut DiskChunks) -> Result<bool, HostError> {
    while buffer.len() < MARKER.len()
        && let Some(chunk) = chunks.try_next().await?
    {
        buffer.extend_from_slice(&chunk);
    }
    Ok(buffer.starts_with(MARKER))
}
