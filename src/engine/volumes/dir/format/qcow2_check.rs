//! Checks that a qcow2 file is self-contained and complete. QEMU reads zeros beyond the end of a truncated one.

use super::{SECTOR_BYTES, check_length, read_at, unreadable};
use crate::dir::qcow2::Header;
use std::fs::File;

/// The header of version 3. No usable file of version 2 is shorter.
const HEADER_BYTES: u64 = 104;
/// QEMU's own limit for the L1 table.
const L1_BYTES_MAX: u64 = 32 << 20;
/// The L1 table is read in parts of this size.
const L1_PART_BYTES: u64 = 64 << 10;

// Table entries.
const OFFSET: u64 = 0x00ff_ffff_ffff_fe00;
const COMPRESSED: u64 = 1 << 62;
const READS_AS_ZERO: u64 = 1;

struct Layout<'f> {
    file: &'f File,
    len: u64,
    virtual_bytes: u64,
    cluster_bits: u64,
    extended_l2: bool,
}

/// Returns the virtual size of a qcow2 file. It blocks.
///
/// # Errors
/// The file is not qcow2, names another file, is encrypted, corrupt or truncated.
pub fn check(file: &File) -> Result<u64, String> {
    check_file(file, false)
}

/// Like [`check`], for a file that may have a backing file.
pub(in crate::dir) fn check_layer(file: &File) -> Result<u64, String> {
    check_file(file, true)
}

/// True if the file is sound and has no L2 table, so that nothing has been written to it or discarded in it. It blocks.
pub(in crate::dir) fn is_empty_layer(file: &File) -> bool {
    let header = read_at(file, 0, HEADER_BYTES).ok().and_then(|bytes| Header::parse(&bytes));
    let Some(header) = header else { return false };
    let l1_bytes = u64::from(header.l1_entries) * 8;
    let l2_entries = 2_u64.saturating_pow(header.cluster_bits) / if header.has_extended_l2 { 16 } else { 8 };
    let clusters = header.virtual_bytes.div_ceil(2_u64.saturating_pow(header.cluster_bits));
    if l1_bytes > L1_BYTES_MAX || l2_entries.saturating_mul(header.l1_entries.into()) < clusters {
        // QEMU would refuse such a table.
        return false;
    }
    let has_no_table = read_at(file, header.l1_offset, l1_bytes).is_ok_and(|l1| l1.iter().all(|byte| *byte == 0));
    has_no_table && check_layer(file).is_ok()
}

fn check_file(file: &File, may_be_overlay: bool) -> Result<u64, String> {
    let len = file.metadata().map_err(unreadable)?.len();
    check_length(HEADER_BYTES, len, "qcow2")?;
    let header = Header::parse(&read_at(file, 0, HEADER_BYTES)?).filter(|header| (2..=3).contains(&header.version));
    let header = header.ok_or("the qcow2 image is not qcow2 of version 2 or 3")?;
    let (cluster_bits, l1_bytes) = (u64::from(header.cluster_bits), u64::from(header.l1_entries) * 8);
    let faults = [
        (header.has_backing_file && !may_be_overlay, "has a backing file; flatten it with qemu-img convert first"),
        (header.has_data_file, "has an external data file; flatten it with qemu-img convert first"),
        (header.is_encrypted, "is encrypted"),
        (header.is_corrupt || !(9..=21).contains(&cluster_bits) || l1_bytes > L1_BYTES_MAX, "is corrupt"),
    ];
    if let Some((_, fault)) = faults.iter().find(|(found, _)| *found) {
        return Err(format!("the qcow2 image {fault}"));
    }
    let Header { virtual_bytes, has_extended_l2: extended_l2, .. } = header;
    let layout = Layout { file, len, virtual_bytes, cluster_bits, extended_l2 };
    layout.contains(header.refcount_offset, u64::from(header.refcount_clusters) << cluster_bits)?;
    layout.check_l1(header.l1_offset, l1_bytes)?;
    Ok(layout.virtual_bytes)
}

/// The first 64 bits of a table entry.
fn descriptor(entry: &[u8]) -> u64 {
    entry.first_chunk().copied().map_or(0, u64::from_be_bytes)
}

impl Layout<'_> {
    fn contains(&self, offset: u64, bytes: u64) -> Result<(), String> {
        check_length(offset.saturating_add(bytes), self.len, "qcow2")
    }

    fn l2_entry_bytes(&self) -> usize {
        if self.extended_l2 { 16 } else { 8 }
    }

    fn check_l1(&self, offset: u64, bytes: u64) -> Result<(), String> {
        self.contains(offset, bytes)?;
        let guest_bytes_per_table = (1 << (2 * self.cluster_bits)) / self.l2_entry_bytes() as u64;
        // Entries that share tables could otherwise make this read far more than the file holds.
        let mut tables_left = self.len >> self.cluster_bits;
        for start in (0..bytes.div_ceil(L1_PART_BYTES)).map(|part| part * L1_PART_BYTES) {
            let part = read_at(self.file, offset + start, L1_PART_BYTES.min(bytes - start))?;
            let tables = (start / 8..).zip(part.chunks(8).map(|entry| descriptor(entry) & OFFSET));
            for (index, table) in tables.filter(|(_, table)| *table != 0) {
                self.check_l2(table, index.saturating_mul(guest_bytes_per_table))?;
                tables_left = tables_left.checked_sub(1).ok_or("the qcow2 image is corrupt")?;
            }
        }
        Ok(())
    }

    fn check_l2(&self, offset: u64, guest_offset: u64) -> Result<(), String> {
        let cluster_bytes = 1 << self.cluster_bits;
        self.contains(offset, cluster_bytes)?;
        let table = read_at(self.file, offset, cluster_bytes)?;
        let mut guest_bytes_left = self.virtual_bytes.saturating_sub(guest_offset);
        for entry in table.chunks(self.l2_entry_bytes()).map(descriptor) {
            if entry & COMPRESSED != 0 {
                // The count is of the sectors after the first. The last one may be partial.
                let offset_bits = 70 - self.cluster_bits;
                let start = entry & ((1 << offset_bits) - 1);
                let sectors = (entry & (COMPRESSED - 1)) >> offset_bits;
                self.contains(start - start % SECTOR_BYTES, sectors * SECTOR_BYTES + 1)?;
            } else if entry & OFFSET != 0 && entry & READS_AS_ZERO == 0 {
                // With subclusters only a part of the cluster may have been written.
                let needed = if self.extended_l2 { 0 } else { cluster_bytes.min(guest_bytes_left) };
                self.contains(entry & OFFSET, needed)?;
            }
            guest_bytes_left = guest_bytes_left.saturating_sub(cluster_bytes);
        }
        Ok(())
    }
}
