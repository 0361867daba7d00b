//! Answers a backup's requests for the chunks of a snapshot. Holes cost no reads.

use crate::error::off_thread;
use crate::{Result, SnapshotReader};
use blixard_text::chunk_request::{CHUNK_BYTES, ChunkRequest, SEGMENT_BYTES};
use blixard_text::hex;
use sha2::{Digest, Sha256};
use std::collections::BTreeSet;

/// Beyond its end the disk reads as zeros.
pub async fn reply(reader: &mut dyn SnapshotReader, request: ChunkRequest) -> Result<Vec<u8>> {
    match request {
        ChunkRequest::Size => Ok(format!("{}\n", reader.disk_bytes()).into_bytes()),
        ChunkRequest::List(offset) => list(reader, offset).await.map(String::into_bytes),
        ChunkRequest::Read(offset) => {
            let chunk = read(reader, offset).await?;
            off_thread(move || Ok(zstd::bulk::compress(&chunk, zstd::DEFAULT_COMPRESSION_LEVEL)?)).await
        }
    }
}

async fn list(reader: &mut dyn SnapshotReader, segment: u64) -> Result<String> {
    let end = segment.saturating_add(SEGMENT_BYTES).min(reader.disk_bytes());
    let mut numbers = BTreeSet::new();
    for extent in reader.extents(segment.min(end)..end).await? {
        numbers.extend(extent.start / CHUNK_BYTES..extent.end.div_ceil(CHUNK_BYTES));
    }
    let mut listing = String::new();
    for number in numbers {
        let offset = number * CHUNK_BYTES;
        let chunk = read(reader, offset).await?;
        let hashed = off_thread(move || Ok((chunk != vec![0; chunk.len()]).then(|| hex(Sha256::digest(&chunk)))));
        listing.extend(hashed.await?.map(|hash| format!("{offset} {hash}\n")));
    }
    Ok(listing)
}

async fn read(reader: &mut dyn SnapshotReader, offset: u64) -> Result<Vec<u8>> {
    let mut chunk = vec![0; CHUNK_BYTES as usize];
    let (within, _padding) = chunk.split_at_mut(reader.disk_bytes().saturating_sub(offset).min(CHUNK_BYTES) as usize);
    if !within.is_empty() {
        reader.read_at(offset, within).await?;
    }
    Ok(chunk)
}
