//! Writes large sparse files without filling the file system.

use blixard_util::atomic_file;
use bytes::Bytes;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::Arc;

/// After this much data a writer starts writeback and checks the free space again.
const FLUSH_BYTES: u64 = 16 << 20;
/// A block of zeros of this size becomes a hole.
const BLOCK_BYTES: usize = 64 << 10;
static ZEROS: [u8; BLOCK_BYTES] = [0; BLOCK_BYTES];

/// Appends to a file, leaving holes for zeros. Its methods block.
#[derive(Debug)]
pub struct SparseWriter {
    file: Arc<File>,
    /// The free space that must remain on the file system.
    reserve_bytes: u64,
    len: u64,
    /// The offset up to which writeback was started.
    flushed: u64,
    /// The data that may be written before the free space is checked again.
    allowance: u64,
}

impl SparseWriter {
    pub fn new(file: Arc<File>, reserve_bytes: u64) -> SparseWriter {
        SparseWriter { file, reserve_bytes, len: 0, flushed: 0, allowance: 0 }
    }

    pub fn size_bytes(&self) -> u64 {
        self.len
    }

    /// Fails with [`io::ErrorKind::StorageFull`] if the data would use the reserve.
    pub fn append(&mut self, data: &[u8]) -> io::Result<()> {
        for block in data.chunks(BLOCK_BYTES) {
            if !ZEROS.starts_with(block) {
                self.allocate(block.len() as u64)?;
                self.file.write_all_at(block, self.len)?;
            }
            self.len += block.len() as u64;
        }
        Ok(())
    }

    /// Continues after bytes that the file already has.
    pub fn skip(&mut self, bytes: u64) {
        self.len += bytes;
    }

    /// Sets the file's length, which a trailing hole has not extended, and returns it.
    pub fn finish(self) -> io::Result<u64> {
        self.file.set_len(self.len).map(|()| self.len)
    }

    fn allocate(&mut self, bytes: u64) -> io::Result<()> {
        if self.allowance < bytes {
            // Dirty pages that pile up until the final sync would stall the log's own syncs.
            atomic_file::start_writeback(&self.file, self.flushed, self.len - self.flushed);
            self.flushed = self.len;
            self.allowance = usable_bytes(&self.file, self.reserve_bytes)?.min(FLUSH_BYTES);
        }
        self.allowance = self.allowance.checked_sub(bytes).ok_or(io::ErrorKind::StorageFull)?;
        Ok(())
    }
}

/// The free space on a file's file system, less a reserve.
pub fn usable_bytes(file: &File, reserve_bytes: u64) -> io::Result<u64> {
    let stats = rustix::fs::fstatvfs(file)?;
    Ok(stats.f_bavail.saturating_mul(stats.f_frsize).saturating_sub(reserve_bytes))
}

/// `count` zeros, or one block of them if that is less.
pub fn zeros(count: u64) -> Bytes {
    Bytes::from_static(&ZEROS).slice(..usize::try_from(count).unwrap_or(BLOCK_BYTES).min(BLOCK_BYTES))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn data_may_not_use_the_reserve_but_holes_need_no_space() {
        let file = Arc::new(tempfile::tempfile().unwrap());
        let mut writer = SparseWriter::new(file.clone(), u64::MAX);
        writer.append(&[0; 1_000]).unwrap();
        assert_eq!(writer.append(&[1]).unwrap_err().kind(), io::ErrorKind::StorageFull);
        assert_eq!(writer.finish().unwrap(), 1_000);
        assert_eq!(file.metadata().unwrap().len(), 1_000);
    }
}
