//! The fid table of one session.

use super::error::{RequestError, frontend_error};
use super::limits::FIDS_MAX;
use blixard_fs_tree::{Caller, FileKind, Handle, OpenMode, QidPath};
use blixard_text::Code;
use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::Arc;

/// The state of a fid.
pub(super) struct Fid {
    /// The user who attached.
    pub caller: Arc<Caller>,
    /// The attach point, above which `..` does not lead.
    pub root: QidPath,
    /// The file that the fid refers to.
    pub qid_path: QidPath,
    pub kind: FileKind,
    /// `None` until it is opened.
    pub open: Option<OpenFid>,
    /// The number of pending requests on this fid.
    pub pending: u32,
}

/// The position of a directory that is read with Tread. Treaddir carries its own cookie.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct DirCursor {
    /// The offset that the next read must have.
    pub offset: u64,
    /// The cookie of the last entry returned.
    pub after: u64,
}

/// The state of an open fid.
pub(super) enum OpenFid {
    /// Entries are listed from the current state at each read.
    Directory(DirCursor),
    File {
        handle: Arc<dyn Handle>,
        mode: OpenMode,
        /// A Tfsync or a Tclunk ends its unfinished line.
        takes_lines: bool,
    },
}

impl Fid {
    /// A new, unopened fid for the same file.
    pub fn clone_unopened(&self) -> Fid {
        let caller = self.caller.clone();
        Fid { caller, root: self.root, qid_path: self.qid_path, kind: self.kind, open: None, pending: 0 }
    }

    /// Fails unless the fid is a directory.
    pub fn directory(&self) -> Result<&Fid, RequestError> {
        match self.kind {
            FileKind::Directory => Ok(self),
            _ => Err(frontend_error(Code::NotDirectory, "invalid fid: it is a file, and a directory is needed")),
        }
    }

    /// The open file, if it holds back unfinished lines.
    pub fn file_of_lines(&self) -> Option<Arc<dyn Handle>> {
        match &self.open {
            Some(OpenFid::File { handle, takes_lines: true, .. }) => Some(handle.clone()),
            _ => None,
        }
    }
}

#[derive(Default)]
pub(super) struct FidTable {
    table: HashMap<u32, Fid>,
}

impl FidTable {
    pub fn get(&self, number: u32) -> Result<&Fid, RequestError> {
        self.table.get(&number).ok_or_else(|| unknown_fid(number))
    }

    pub fn get_mut(&mut self, number: u32) -> Result<&mut Fid, RequestError> {
        self.table.get_mut(&number).ok_or_else(|| unknown_fid(number))
    }

    /// False for a confidential file, and for a fid that is not open: its open of such a file may have failed.
    pub fn may_trace_data(&self, number: u32) -> bool {
        let open = self.table.get(&number).and_then(|fid| fid.open.as_ref());
        matches!(open, Some(OpenFid::File { handle, .. }) if !handle.is_confidential())
    }

    /// Checks that a new fid with this number may be created.
    pub fn check_free(&self, number: u32) -> Result<(), RequestError> {
        if number == blixard_ninep::NOFID {
            Err(frontend_error(Code::Invalid, "invalid fid: NOFID is reserved"))
        } else if self.table.contains_key(&number) {
            Err(frontend_error(
                Code::Invalid,
                format!("invalid newfid: fid {number} exists and is in use; clunk it first"),
            ))
        } else if self.table.len() >= FIDS_MAX {
            Err(frontend_error(
                Code::NoSpace,
                format!("no space: this connection has reached the limit of {FIDS_MAX} fids"),
            ))
        } else {
            Ok(())
        }
    }

    /// Inserts a fid, dropping any previous one with this number.
    pub fn insert(&mut self, number: u32, fid: Fid) {
        self.table.insert(number, fid);
    }

    pub fn len(&self) -> usize {
        self.table.len()
    }

    pub fn remove(&mut self, number: u32) -> Result<Fid, RequestError> {
        match self.table.entry(number) {
            Entry::Occupied(entry) => Ok(entry.remove()),
            Entry::Vacant(_) => Err(unknown_fid(number)),
        }
    }

    /// Records that a pending request on this fid has completed.
    pub fn finish_request(&mut self, number: u32) {
        if let Some(fid) = self.table.get_mut(&number) {
            fid.pending = fid.pending.saturating_sub(1);
        }
    }
}

/// The end of a session is not a clunk: the client may have had more to write.
impl Drop for FidTable {
    fn drop(&mut self) {
        for fid in self.table.values() {
            if let Some(OpenFid::File { handle, .. }) = &fid.open {
                handle.abort_upload();
            }
        }
    }
}

fn unknown_fid(number: u32) -> RequestError {
    frontend_error(Code::BadFile, format!("invalid fid: there is no fid {number}"))
}
