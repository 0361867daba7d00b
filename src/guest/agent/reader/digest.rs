//! Lists a tree with a digest of each file, so that the host can compare two versions. A guest can forge times, so
//! every file is read.

use super::files::{buffered, children, describe, print};
use super::view::{ReadError, View, at};
use blixard_api::dump::{DIRECTORY, REGULAR, escape};
use blixard_text::hex;
use rustix::fs::{SeekFrom, seek};
use rustix::io::Errno;
use sha2::{Digest, Sha256};
use std::fs::File;
use std::io::{self, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::{Duration, Instant};

const BLOCK_BYTES: u64 = 128 << 10;
/// The host gives a silent reader up, so an empty line shows that this one works.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(5);

struct Walk<'a, W> {
    view: &'a View,
    output: W,
    last_heartbeat: Instant,
    block: Vec<u8>,
    zeros: Vec<u8>,
}

/// Prints a directory before its entries, and those in the order of their names. A missing path has no entries.
pub(super) fn print_tree(view: &View, path: &Path, output: File) -> Result<(), ReadError> {
    let real = match view.find(path) {
        Err(ReadError::NotFound(_)) => return Ok(()),
        found => found?,
    };
    let mut walk = Walk::new(view, buffered(output));
    walk.visit(&real, escape(path.as_os_str().as_bytes()))?;
    Ok(walk.output.flush()?)
}

impl<'a, W: Write> Walk<'a, W> {
    fn new(view: &'a View, output: W) -> Walk<'a, W> {
        let zeros = vec![0; BLOCK_BYTES as usize];
        Walk { view, output, last_heartbeat: Instant::now(), block: zeros.clone(), zeros }
    }

    /// The kernel's limit on the length of a path ends a loop of directories.
    fn visit(&mut self, real: &Path, path: String) -> io::Result<()> {
        self.show_progress()?;
        let mut entry = describe(self.view, real, path)?;
        if entry.file_type() == REGULAR {
            entry.digest = Some(self.digest(real, entry.size).map_err(at(real))?);
        }
        print(&mut self.output, &entry)?;
        if entry.file_type() == DIRECTORY && entry.problem.is_none() {
            for (name, child) in children(real)? {
                self.visit(&child, format!("{}/{name}", entry.name.trim_end_matches('/')))?;
            }
        }
        Ok(())
    }

    /// Blocks of zeros are left out, so a sparse file such as lastlog takes no time, and equals its dense copy.
    fn digest(&mut self, real: &Path, size: u64) -> io::Result<String> {
        let file = File::open(real)?;
        let mut hasher = Sha256::new();
        let mut offset = 0;
        while offset < size {
            offset = match seek(&file, SeekFrom::Data(offset)) {
                Ok(data) => data - data % BLOCK_BYTES,
                Err(Errno::NXIO) => break,
                Err(errno) => return Err(errno.into()),
            };
            let length = size.saturating_sub(offset).min(BLOCK_BYTES) as usize;
            let (block, _) = self.block.split_at_mut(length);
            file.read_exact_at(block, offset)?;
            if !self.zeros.starts_with(block) {
                hasher.update(offset.to_le_bytes());
                hasher.update(block);
            }
            offset += BLOCK_BYTES;
            self.show_progress()?;
        }
        Ok(hex(hasher.finalize()))
    }

    fn show_progress(&mut self) -> io::Result<()> {
        if self.last_heartbeat.elapsed() < HEARTBEAT_INTERVAL {
            return Ok(());
        }
        self.last_heartbeat = Instant::now();
        self.output.write_all(b"\n")?;
        self.output.flush()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_digest_depends_on_the_contents_and_not_on_holes() {
        const SIZE: u64 = 4 * BLOCK_BYTES;
        let directory = tempfile::tempdir().unwrap();
        let view = View::default();
        let digest = |is_dense: bool, offset: u64| {
            let path = directory.path().join("file");
            let file = File::create(&path).unwrap();
            file.set_len(SIZE).unwrap();
            if is_dense {
                file.write_all_at(&vec![0; SIZE as usize], 0).unwrap();
            }
            file.write_all_at(b"data", offset).unwrap();
            Walk::new(&view, io::sink()).digest(&path, SIZE).unwrap()
        };
        assert_eq!(digest(false, BLOCK_BYTES + 9000), digest(true, BLOCK_BYTES + 9000));
        assert_ne!(digest(false, BLOCK_BYTES + 9000), digest(false, 2 * BLOCK_BYTES + 9000));
    }
}
