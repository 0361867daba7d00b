//! Lays out a qcow2 file so that it can be sent in order, with no temporary copy (QEMU's docs/interop/qcow2).
//!
//! The file has its header, the L1 table and the refcounts. Then, for each segment with data, come its L2 table and its
//! chunks. Zeros are left unallocated.

use super::manifest::Disk;
use super::store::Store;
use blixard_command::failure::Failure;
use blixard_text::chunk_request::{CHUNK_BYTES, SEGMENT_BYTES};
use std::collections::BTreeMap;

const CLUSTER_BITS: u32 = 16;
const CLUSTER_BYTES: u64 = 1 << CLUSTER_BITS;
const CHUNK_CLUSTERS: u64 = CHUNK_BYTES / CLUSTER_BYTES;
/// The 64-bit entries of a table that fit in a cluster.
const CLUSTER_ENTRIES: u64 = CLUSTER_BYTES / 8;
/// Refcounts have 2^4 bits.
const REFCOUNT_ORDER: u32 = 4;
const BLOCK_REFCOUNTS: u64 = CLUSTER_BYTES / 2;
/// The header, the L1 table and the refcount table of the largest disk fit in this many clusters.
const TABLE_CLUSTERS_MAX: u64 = 8;
const HEADER_BYTES: u32 = 104;
/// The flag of a table entry whose cluster has a refcount of 1.
const COPIED: u64 = 1 << 63;

/// The positions of a file's parts, in clusters.
pub struct Layout {
    disk_bytes: u64,
    refcount_table: u64,
    refcount_blocks: std::ops::Range<u64>,
    /// By the offset of the segment.
    l2_tables: BTreeMap<u64, u64>,
    end: u64,
}

impl Layout {
    pub fn of(store: &Store, disk: &Disk) -> Result<Layout, Failure> {
        let mut chunk_counts = BTreeMap::new();
        for (segment, index) in &disk.indexes {
            chunk_counts.insert(*segment, store.index(*segment, index)?.len() as u64);
        }
        Ok(Layout::new(disk.bytes, &chunk_counts))
    }

    /// `chunk_counts` has the number of chunks of each segment, by its offset.
    pub fn new(disk_bytes: u64, chunk_counts: &BTreeMap<u64, u64>) -> Layout {
        let clusters = |chunks: &u64| 1 + chunks * CHUNK_CLUSTERS;
        // Each block also counts itself.
        let blocks =
            (TABLE_CLUSTERS_MAX + chunk_counts.values().map(clusters).sum::<u64>()).div_ceil(BLOCK_REFCOUNTS - 1);
        let refcount_table = 1 + disk_bytes.div_ceil(SEGMENT_BYTES).div_ceil(CLUSTER_ENTRIES);
        let first_block = refcount_table + blocks.div_ceil(CLUSTER_ENTRIES);
        let (mut l2_tables, mut end) = (BTreeMap::new(), first_block + blocks);
        for (segment, chunks) in chunk_counts {
            l2_tables.insert(*segment, end);
            end += clusters(chunks);
        }
        Layout { disk_bytes, refcount_table, refcount_blocks: first_block..first_block + blocks, l2_tables, end }
    }

    /// The parts before the first segment.
    pub fn metadata(&self) -> impl Iterator<Item = Vec<u8>> {
        let segments = (0..self.disk_bytes).step_by(SEGMENT_BYTES as usize);
        let l1_table = table(segments.map(|segment| self.l2_tables.get(&segment).copied().map_or(0, entry)));
        let refcount_table = table(self.refcount_blocks.clone().map(|block| block * CLUSTER_BYTES));
        let blocks = (0..self.refcount_blocks.end - self.refcount_blocks.start).map(move |block| {
            let in_use = self.end.saturating_sub(block * BLOCK_REFCOUNTS).min(BLOCK_REFCOUNTS);
            padded(1_u16.to_be_bytes().repeat(in_use as usize))
        });
        [self.header(), l1_table, refcount_table].into_iter().chain(blocks)
    }

    fn header(&self) -> Vec<u8> {
        let refcount_table_clusters = (self.refcount_blocks.start - self.refcount_table) as u32;
        let fields: &[&[u8]] = &[
            b"QFI\xfb",
            &3_u32.to_be_bytes(), // version
            &[0; 12],             // no backing file
            &CLUSTER_BITS.to_be_bytes(),
            &self.disk_bytes.to_be_bytes(),
            &[0; 4],                                                         // no encryption
            &(self.disk_bytes.div_ceil(SEGMENT_BYTES) as u32).to_be_bytes(), // L1 entries
            &CLUSTER_BYTES.to_be_bytes(),                                    // L1 offset
            &(self.refcount_table * CLUSTER_BYTES).to_be_bytes(),
            &refcount_table_clusters.to_be_bytes(),
            &[0; 36], // no snapshots or features
            &REFCOUNT_ORDER.to_be_bytes(),
            &HEADER_BYTES.to_be_bytes(),
        ];
        padded(fields.concat())
    }

    /// The L2 table of a segment, which the chunks at these ascending offsets follow.
    pub fn l2_table(&self, segment: u64, chunks: impl Iterator<Item = u64>) -> Vec<u8> {
        let mut next = self.l2_tables.get(&segment).map_or(0, |table| table + 1);
        let mut entries = Vec::new();
        for offset in chunks {
            entries.resize((offset % SEGMENT_BYTES / CLUSTER_BYTES) as usize, 0);
            entries.extend((next..next + CHUNK_CLUSTERS).map(entry));
            next += CHUNK_CLUSTERS;
        }
        table(entries.into_iter())
    }
}

fn entry(cluster: u64) -> u64 {
    COPIED | (cluster * CLUSTER_BYTES)
}

fn table(entries: impl Iterator<Item = u64>) -> Vec<u8> {
    padded(entries.flat_map(u64::to_be_bytes).collect())
}

/// Fills the last cluster, of which there is at least one.
fn padded(mut bytes: Vec<u8>) -> Vec<u8> {
    bytes.resize(bytes.len().max(1).next_multiple_of(CLUSTER_BYTES as usize), 0);
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::{Seek, SeekFrom, Write};
    use std::process::Command;

    /// The data is left as holes, so that a disk with several refcount blocks and L1 clusters costs little.
    #[test]
    fn qemu_img_finds_no_fault_in_a_large_file() {
        let segments = (0..5).map(|number| number * SEGMENT_BYTES).chain([(16 << 40) - SEGMENT_BYTES]);
        let counts: BTreeMap<u64, u64> = segments.map(|segment| (segment, 511)).collect();
        let (layout, mut file) = (Layout::new(16 << 40, &counts), tempfile::NamedTempFile::new().unwrap());
        layout.metadata().for_each(|part| file.write_all(&part).unwrap());
        for segment in counts.keys() {
            file.write_all(&layout.l2_table(*segment, (1..512).map(|number| segment + number * CHUNK_BYTES))).unwrap();
            file.seek(SeekFrom::Current(511 << 20)).unwrap();
        }
        assert_eq!(file.stream_position().unwrap(), layout.end * CLUSTER_BYTES);
        file.as_file().set_len(layout.end * CLUSTER_BYTES).unwrap();
        let checked = Command::new("qemu-img").arg("check").arg(file.path()).output().unwrap();
        assert!(checked.status.success(), "{checked:?}");
    }
}
