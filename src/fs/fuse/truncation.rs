//! O_TRUNC, which arrives as a setattr after the open.
//!
//! FUSE_ATOMIC_O_TRUNC would save that request. But the kernel would then set its cached size to 0, and the splice(2)
//! of another program would take that for the end of the file.

use super::document::Document;
use super::files::{FileTable, OpenFile};
use super::mountable::Mountable;
use super::short_stream::Reader as Opener;
use blixard_fs_tree::{Completion, OpenMode, Writes};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The files that are open for writing and have not been written, by inode and file handle.
#[derive(Default)]
pub(super) struct UnwrittenFiles(Mutex<BTreeMap<(u64, u64), (Opener, OpenMode)>>);

impl UnwrittenFiles {
    pub(super) fn insert(&self, opener: Opener, fh: u64, mode: OpenMode) {
        self.0.lock().insert((opener.inode, fh), (opener, mode));
    }

    pub(super) fn remove(&self, inode: u64, fh: u64) {
        self.0.lock().remove(&(inode, fh));
    }

    /// Applies O_TRUNC to the file that the caller has just opened. `None` if there is no such file, or if the
    /// tree must get the truncation as a request of its own.
    pub(super) fn truncate(
        &self,
        caller: Opener,
        mounted: &dyn Mountable,
        files: &Arc<FileTable>,
    ) -> Option<Completion<()>> {
        let Opener { uid, inode, .. } = caller;
        let mut table = self.0.lock();
        let mut newest_first = table.range((inode, 0)..=(inode, u64::MAX)).rev();
        let (&(_, fh), &(_, mode)) = newest_first.find(|(_, (opener, _))| *opener == caller)?;
        table.remove(&(inode, fh));
        drop(table);
        match mounted.behaviour(uid, inode).writes {
            Writes::OpenEndedDocument => {}
            // The tree reports a truncation that no write follows.
            Writes::Text => return None,
            _ => return Some(Completion::Now(Ok(()))),
        }
        let files = files.clone();
        let reopened = mounted.open(uid, inode, OpenMode { truncate: true, ..mode });
        Some(reopened.map(move |opened| files.replace(fh, OpenFile::Document(Arc::new(Document::new(opened.handle))))))
    }
}
