//! Sparse files.

use rustix::fs::{SeekFrom, seek};
use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::FileExt;

/// The smallest hole on the usual file systems.
const BLOCK_BYTES: usize = 4096;
static ZEROS: [u8; BLOCK_BYTES] = [0; BLOCK_BYTES];

/// Writes a new file, and leaves a hole for each block of zeros.
pub struct SparseFile {
    file: File,
    length: u64,
}

impl SparseFile {
    /// The file must be empty.
    pub fn new(file: File) -> SparseFile {
        SparseFile { file, length: 0 }
    }
}

impl Write for SparseFile {
    /// Takes the data up to the next change between zeros and other bytes.
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        let to_boundary = BLOCK_BYTES - (self.length % BLOCK_BYTES as u64) as usize;
        let (first, rest) = data.split_at(to_boundary.min(data.len()));
        let is_hole = ZEROS.starts_with(first);
        let alike = rest.chunks(BLOCK_BYTES).take_while(|block| ZEROS.starts_with(block) == is_hole);
        let (run, _) = data.split_at(first.len() + alike.map(<[u8]>::len).sum::<usize>());
        if !is_hole {
            self.file.write_all_at(run, self.length)?;
        }
        self.length += run.len() as u64;
        Ok(run.len())
    }

    /// Without this, the file would lack a hole at its end.
    fn flush(&mut self) -> io::Result<()> {
        self.file.set_len(self.length)
    }
}

/// The count of blocks does not show that, because the file system may compress.
pub fn has_hole(file: &File, length: u64) -> io::Result<bool> {
    let first = seek(file, SeekFrom::Hole(0));
    seek(file, SeekFrom::Start(0))?;
    Ok(first.is_ok_and(|offset| offset < length))
}
