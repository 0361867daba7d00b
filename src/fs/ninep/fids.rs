//! The fids of one session: what a client's numbers stand for.

use super::limits::FIDS_MAX;
use super::session::{RequestError, frontend_error};
use crate::fs::core::tree::{Caller, FileKind, Handle, OpenMode, QidPath};
use crate::text::Code;
use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::Arc;

/// What a fid stands for.
pub(super) struct Fid {
    /// Who attached.
    pub caller: Arc<Caller>,
    /// Where it attached: `..` leads no further up.
    pub root: QidPath,
    /// Where it is.
    pub qid_path: QidPath,
    /// What is there.
    pub kind: FileKind,
    /// Whether and how it is open.
    pub open: Option<OpenFid>,
    /// Requests that wait on it.
    pub pending: u32,
}

/// How far a directory was read by Tread; Treaddir carries the cookie itself.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct DirCursor {
    /// The offset with which the next read goes on.
    pub offset: u64,
    /// The cookie of the last entry before it.
    pub after: u64,
}

/// An open fid.
pub(super) enum OpenFid {
    /// A directory: it is read anew each time.
    Directory(DirCursor),
    /// A file.
    File {
        /// Its handle.
        handle: Arc<dyn Handle>,
        /// How it was opened.
        mode: OpenMode,
        /// A write must not have been cut.
        commands: bool,
    },
}

impl Fid {
    /// The same place, not open.
    pub fn clone_unopened(&self) -> Fid {
        let caller = self.caller.clone();
        Fid { caller, root: self.root, qid_path: self.qid_path, kind: self.kind, open: None, pending: 0 }
    }

    /// It, if it is a directory.
    pub fn directory(&self) -> Result<&Fid, RequestError> {
        match self.kind {
            FileKind::Directory => Ok(self),
            _ => Err(frontend_error(Code::NotDirectory, "invalid fid: it is a file, and a directory is needed")),
        }
    }
}

/// The table.
#[derive(Default)]
pub(super) struct FidTable {
    table: HashMap<u32, Fid>,
}

impl FidTable {
    /// The fid with this number.
    pub fn get(&self, number: u32) -> Result<&Fid, RequestError> {
        self.table.get(&number).ok_or_else(|| unknown_fid(number))
    }

    /// The fid with this number, to be changed.
    pub fn get_mut(&mut self, number: u32) -> Result<&mut Fid, RequestError> {
        self.table.get_mut(&number).ok_or_else(|| unknown_fid(number))
    }

    /// May this number be given to a new fid?
    pub fn check_free(&self, number: u32) -> Result<(), RequestError> {
        if number == crate::ninep::NOFID {
            Err(frontend_error(Code::Invalid, "invalid fid: NOFID stands for none"))
        } else if self.table.contains_key(&number) {
            Err(frontend_error(
                Code::Invalid,
                format!("invalid newfid: fid {number} exists and is in use; clunk it first"),
            ))
        } else if self.table.len() >= FIDS_MAX {
            Err(frontend_error(
                Code::NoSpace,
                format!("no space: this connection has {FIDS_MAX} fids, which is the most"),
            ))
        } else {
            Ok(())
        }
    }

    /// Gives a number to a fid; what had it before is dropped.
    pub fn insert(&mut self, number: u32, fid: Fid) {
        self.table.insert(number, fid);
    }

    /// How many there are.
    pub fn len(&self) -> usize {
        self.table.len()
    }

    /// Takes a fid out.
    pub fn remove(&mut self, number: u32) -> Result<Fid, RequestError> {
        match self.table.entry(number) {
            Entry::Occupied(entry) => Ok(entry.remove()),
            Entry::Vacant(_) => Err(unknown_fid(number)),
        }
    }

    /// A request that waited on this fid has ended.
    pub fn finish_request(&mut self, number: u32) {
        if let Some(fid) = self.table.get_mut(&number) {
            fid.pending = fid.pending.saturating_sub(1);
        }
    }
}

fn unknown_fid(number: u32) -> RequestError {
    frontend_error(Code::BadFile, format!("invalid fid: there is no fid {number}"))
}
