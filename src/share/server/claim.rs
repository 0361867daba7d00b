//! The sole use of a file that serves as shared memory, which two page caches cannot keep coherent.
//!
//! After a lost share the file lacks the guest's last changes. SQLite rebuilds it anyway, but an LMDB that has waited
//! for its lock would trust it and overwrite the last commit. So LMDB's magic number stays out of the file until the
//! claim ends in order. The waiting open then fails, even if this process is killed. The next one rebuilds the file.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use rustix::fs::MemfdFlags;

/// The start of a valid lock file of LMDB.
const LMDB_MAGIC: [u8; 4] = 0xbeef_c0de_u32.to_le_bytes();

pub(super) struct Claim {
    /// Has an exclusive lock on the whole file.
    description: File,
    /// An empty file on which the guest's own processes take their locks instead.
    pub(super) lock_table: File,
    is_magic_withheld: bool,
}

impl Claim {
    pub(super) fn new(description: File, is_read_only: bool) -> io::Result<Claim> {
        let lock_table = rustix::fs::memfd_create("locks", MemfdFlags::CLOEXEC)?.into();
        let mut claim = Claim { description, lock_table, is_magic_withheld: false };
        let mut start = [0; LMDB_MAGIC.len()];
        if !is_read_only && claim.description.read_exact_at(&mut start, 0).is_ok() && start == LMDB_MAGIC {
            claim.withhold_magic(&mut start);
            claim.description.write_all_at(&start, 0)?;
        }
        Ok(claim)
    }

    /// Edits what is about to be written at the start of the file.
    pub(super) fn withhold_magic(&mut self, data: &mut [u8]) {
        self.is_magic_withheld = data.starts_with(&LMDB_MAGIC);
        if self.is_magic_withheld
            && let Some(start) = data.first_chunk_mut()
        {
            *start = [0; LMDB_MAGIC.len()];
        }
    }

    /// Edits what was read from the start of the file.
    pub(super) fn show_magic(&self, data: &mut [u8]) {
        if self.is_magic_withheld
            && let Some(start) = data.first_chunk_mut()
        {
            *start = LMDB_MAGIC;
        }
    }

    /// The guest has closed the file, and has written all its changes before that.
    pub(super) fn end(self) {
        if self.is_magic_withheld {
            let _rebuilt_by_its_next_user = self.description.write_all_at(&LMDB_MAGIC, 0);
        }
    }
}
