//! Answers a backup's requests for the chunks of a snapshot. Holes cost no reads.

use crate::error::off_thread;
use crate::{Result, SnapshotReader};
use blixard_text::chunk_request::{CHUNK_BYTES, ChunkRequest, SEGMENT_BYTES};
use blixard_text::hex;
use sha2::{Digest, Sha256};
use std::collections::BTreeSet;
use std::ops::Range;

/// The numbers of the chunks that some extents touch.
#[derive(Debug, Default)]
pub struct ChunkSet(BTreeSet<u64>);

impl ChunkSet {
    pub(crate) fn add(&mut self, extent: Range<u64>) {
        self.0.extend(extent.start / CHUNK_BYTES..extent.end.div_ceil(CHUNK_BYTES));
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn offsets_in(&self, segment: u64) -> impl Iterator<Item = u64> {
        self.0
            .range(segment / CHUNK_BYTES..segment.saturating_add(SEGMENT_BYTES) / CHUNK_BYTES)
            .map(|number| number * CHUNK_BYTES)
    }
}

/// Beyond its end the disk reads as zeros.
pub async fn reply(
    reader: &mut dyn SnapshotReader,
    changes: Option<&ChunkSet>,
    request: ChunkRequest,
) -> Result<Vec<u8>> {
    match request {
        ChunkRequest::Changed(segment) => Ok(match changes {
            Some(changes) => String::from_iter(changes.offsets_in(segment).map(|offset| format!("{offset}\n"))).into(),
            None => b"all\n".into(),
        }),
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
    let mut used = ChunkSet::default();
    reader.extents(segment.min(end)..end).await?.into_iter().for_each(|extent| used.add(extent));
    let mut listing = String::new();
    for offset in Vec::from_iter(used.offsets_in(segment)) {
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
