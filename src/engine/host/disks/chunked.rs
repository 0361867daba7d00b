//! Reads a flattened disk in chunks of the guest's view, for backups.
//!
//! The file is qcow2 as `qemu-img convert` writes it, so its tables show the holes and those cost no reads. It came
//! from a sandbox: an offset in it is only ever used to read the file itself.

use super::qcow2::{HEADER_BYTES, Header};
use blixard_text::chunk_request::{CHUNK_BYTES, ChunkRequest, SEGMENT_BYTES};
use blixard_text::hex;
use sha2::{Digest, Sha256};
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use tokio::sync::OwnedSemaphorePermit;

const CLUSTER_BITS: u32 = 16;
const CLUSTER_BYTES: usize = 1 << CLUSTER_BITS;
const ENTRY_BYTES: usize = 8;
/// The part of an L2 table that maps one chunk.
const CHUNK_ENTRIES_BYTES: usize = CHUNK_BYTES as usize / CLUSTER_BYTES * ENTRY_BYTES;

// Table entries.
const OFFSET: u64 = 0x00ff_ffff_ffff_fe00;
const COMPRESSED: u64 = 1 << 62;
const READS_AS_ZERO: u64 = 1;

/// A self-contained copy of a disk.
#[derive(Debug)]
pub struct ChunkedDisk {
    file: File,
    header: Header,
    _reader_slot: OwnedSemaphorePermit,
}

impl ChunkedDisk {
    pub fn new(file: File, reader_slot: OwnedSemaphorePermit) -> io::Result<ChunkedDisk> {
        let mut start = [0; HEADER_BYTES];
        file.read_exact_at(&mut start, 0)?;
        let is_plain = |header: &Header| header.cluster_bits == CLUSTER_BITS && !header.has_extended_l2;
        let header = Header::parse(&start).filter(is_plain).ok_or_else(unexpected_layout)?;
        Ok(ChunkedDisk { file, header, _reader_slot: reader_slot })
    }

    /// The reply to a request. Beyond its end the disk reads as zeros. It blocks.
    pub fn reply(&self, request: ChunkRequest) -> io::Result<Vec<u8>> {
        match request {
            ChunkRequest::Size => Ok(format!("{}\n", self.header.virtual_bytes).into_bytes()),
            ChunkRequest::List(offset) => self.list(offset).map(String::into_bytes),
            ChunkRequest::Read(offset) => {
                let table = self.l2_table(offset)?;
                let entries = table.chunks(CHUNK_ENTRIES_BYTES).nth((offset % SEGMENT_BYTES / CHUNK_BYTES) as usize);
                zstd::bulk::compress(&self.chunk(entries.unwrap_or_default())?, zstd::DEFAULT_COMPRESSION_LEVEL)
            }
        }
    }

    fn list(&self, segment: u64) -> io::Result<String> {
        let (table, zeros) = (self.l2_table(segment)?, vec![0; CHUNK_BYTES as usize]);
        let mut listing = String::new();
        let chunks = table.chunks(CHUNK_ENTRIES_BYTES).zip(0_u64..);
        for (entries, number) in chunks.filter(|(entries, _)| !zeros.starts_with(entries)) {
            let chunk = self.chunk(entries)?;
            if chunk != zeros {
                listing += &format!("{} {}\n", segment + number * CHUNK_BYTES, hex(Sha256::digest(&chunk)));
            }
        }
        Ok(listing)
    }

    /// The table that maps this guest offset. It is empty if the whole segment is a hole.
    fn l2_table(&self, offset: u64) -> io::Result<Vec<u8>> {
        if offset >= self.header.virtual_bytes {
            return Ok(Vec::new());
        }
        let mut entry = [0; ENTRY_BYTES];
        let entry_offset = self.header.l1_offset.saturating_add(offset / SEGMENT_BYTES * ENTRY_BYTES as u64);
        self.file.read_exact_at(&mut entry, entry_offset)?;
        let table_offset = u64::from_be_bytes(entry) & OFFSET;
        let mut table = vec![0; if table_offset == 0 { 0 } else { CLUSTER_BYTES }];
        self.file.read_exact_at(&mut table, table_offset).map(|()| table)
    }

    /// The chunk that these entries of an L2 table map.
    fn chunk(&self, entries: &[u8]) -> io::Result<Vec<u8>> {
        let mut chunk = vec![0; CHUNK_BYTES as usize];
        let entries = entries.as_chunks::<ENTRY_BYTES>().0.iter().copied().map(u64::from_be_bytes);
        for (entry, cluster) in entries.zip(chunk.chunks_mut(CLUSTER_BYTES)) {
            if entry & COMPRESSED != 0 {
                return Err(unexpected_layout());
            }
            if entry & OFFSET != 0 && entry & READS_AS_ZERO == 0 {
                self.read_cluster(cluster, entry & OFFSET)?;
            }
        }
        Ok(chunk)
    }

    /// The file may end within its last cluster, whose rest is then zeros.
    fn read_cluster(&self, cluster: &mut [u8], offset: u64) -> io::Result<()> {
        let present = self.file.metadata()?.len().checked_sub(offset).ok_or_else(unexpected_layout)?;
        let (present, _rest) = cluster.split_at_mut(present.min(cluster.len() as u64) as usize);
        self.file.read_exact_at(present, offset)
    }
}

fn unexpected_layout() -> io::Error {
    io::Error::other("qemu-img wrote a copy with an unexpected layout")
}
