//! 9P file I/O: the handlers of open, read, write, readdir and remove.
//!
//! A request that the tree completes at once is answered at once. Any other is deferred, so that a blocked read or a
//! commit does not hold up the connection.

use super::error::{RequestError, frontend_error};
use super::fids::{DirCursor, Fid, OpenFid};
use super::pending::{Listing, RequestFuture, RequestKind, RequestResult, SendReply};
use super::responder::{Responder, qid, qid_kind};
use super::session::NinepSession;
use super::short_reads::ShortReads;
use super::walk::check_name;
use blixard_fs_tree::{Completion, DirEntry, END_LINE_OFFSET, FileKind, Handle, OpenMode, OpenedFile, QidPath};
use blixard_ninep::field::Field;
use blixard_ninep::{Dialect, Qid, Reply, linux};
use blixard_text::{Code, Refusal};
use bytes::{Bytes, BytesMut};
use futures::FutureExt;
use std::sync::Arc;

/// The cookies of `.` and `..`, which the tree does not list. The largest values of Linux's signed offsets leave
/// all others to the tree.
const DOT: u64 = i64::MAX.unsigned_abs() - 1;
const DOT_DOT: u64 = i64::MAX.unsigned_abs();

/// Wraps a pending operation so that it keeps its file open until it completes.
fn keep_open_during<T: Send + 'static>(
    handle: Arc<dyn Handle>,
    wait: futures::future::BoxFuture<'static, Result<T, Refusal>>,
    finished: impl FnOnce(T) -> RequestResult + Send + 'static,
) -> RequestFuture {
    wait.map(move |result| {
        drop(handle);
        result.map(finished)
    })
    .boxed()
}

impl NinepSession {
    pub(super) fn lopen(&mut self, number: u32, flags: u32, responder: &mut Responder<'_>) -> Result<(), RequestError> {
        let (qid, iounit) = self.open_fid(number, open_mode(flags)?, flags & linux::open::DIRECTORY != 0)?;
        responder.send(&Reply::Lopen { qid, iounit })
    }

    /// Opens a fid and returns its qid and iounit.
    pub(super) fn open_fid(
        &mut self,
        number: u32,
        mode: OpenMode,
        as_directory: bool,
    ) -> Result<(Qid, u32), RequestError> {
        let data_max = self.data_max();
        let iounit = u32::try_from(data_max).unwrap_or(u32::MAX);
        let fid = self.fids.get_mut(number)?;
        if fid.open.is_some() {
            return Err(frontend_error(Code::Busy, format!("invalid open: fid {number} is open already")));
        }
        let open = match fid.kind {
            FileKind::Directory if mode.write || mode.truncate => {
                return Err(frontend_error(Code::IsDirectory, "invalid open: a directory cannot be written"));
            }
            FileKind::Directory => OpenFid::Directory(DirCursor::default()),
            FileKind::Link => {
                return Err(frontend_error(Code::Invalid, "invalid open: it is a symbolic link; walk to its target"));
            }
            FileKind::File | FileKind::Stream if as_directory => {
                return Err(frontend_error(Code::NotDirectory, "invalid open: it is a file, not a directory"));
            }
            FileKind::File | FileKind::Stream => {
                if mode.truncate && !mode.write {
                    // open(5): truncation requires write permission.
                    self.tree.truncate(&fid.caller, fid.qid_path, 0)?;
                }
                let OpenedFile { mut handle, takes_lines, stream } = self.tree.open(&fid.caller, fid.qid_path, mode)?;
                // Linux's client would block until the caller's buffer is full, instead of returning what has arrived.
                if self.is_linux
                    && stream
                    && !mode.nonblock
                    && self.tree.behaviour(&fid.caller, fid.qid_path).blocking.is_some()
                {
                    handle = Arc::new(ShortReads::new(handle, data_max));
                }
                OpenFid::File { handle, mode, takes_lines }
            }
        };
        let qid = qid(self.tree.qid_info(&fid.caller, fid.qid_path)?);
        fid.open = Some(open);
        Ok((qid, iounit))
    }

    pub(super) fn read(
        &mut self,
        number: u32,
        offset: u64,
        count: u32,
        responder: &mut Responder<'_>,
    ) -> Result<(), RequestError> {
        let fid = self.fids.get(number)?;
        // Only 9P2000.L has Treaddir. The older dialects list a directory by reading it.
        if responder.dialect != Dialect::L && matches!(fid.open, Some(OpenFid::Directory(_))) {
            return self.list(Listing { fid: number, offset, count }, responder);
        }
        let OpenFile { handle, mode, .. } = open_file_of(fid, number)?;
        if !mode.read {
            return Err(frontend_error(Code::BadFile, format!("invalid read: fid {number} is not open for reading")));
        }
        let count = usize::try_from(count).unwrap_or(usize::MAX).min(self.data_max());
        let request_kind = RequestKind::Read { count };
        if count == 0 {
            return responder.send_read(Bytes::new(), 0);
        }
        self.check_can_defer(request_kind)?;
        match handle.read(offset, count) {
            Completion::Now(data) => responder.send_file_read(data?, count, || !handle.is_confidential()),
            Completion::Later(wait) => {
                let work = keep_open_during(handle.clone(), wait, RequestResult::Read);
                self.defer(responder.tag, request_kind, Some(number), work)
            }
        }
    }

    pub(super) fn write(
        &mut self,
        number: u32,
        offset: u64,
        data: &[u8],
        responder: &mut Responder<'_>,
    ) -> Result<(), RequestError> {
        let OpenFile { handle, mode, takes_lines } = open_file_of(self.fids.get(number)?, number)?;
        if !mode.write {
            return Err(frontend_error(Code::BadFile, format!("invalid write: fid {number} is not open for writing")));
        }
        // The limits are checked first, because the write may take effect as soon as the handle has it.
        let request_kind = RequestKind::Write { count: data.len() };
        if let Err(error) = self.check_can_defer(request_kind) {
            // The pieces before and after this one must not be joined.
            if takes_lines {
                handle.abort_upload();
            }
            return Err(error);
        }
        match handle.write(offset, Bytes::copy_from_slice(data)) {
            Completion::Now(count) => responder.send_write(count?),
            Completion::Later(wait) => {
                let work = keep_open_during(handle.clone(), wait, RequestResult::Wrote);
                self.defer(responder.tag, request_kind, Some(number), work)
            }
        }
    }

    pub(super) fn fsync(&mut self, number: u32, responder: &mut Responder<'_>) -> Result<(), RequestError> {
        self.sync_fid(number, Reply::Fsync {}, responder)
    }

    pub(super) fn sync_fid(
        &mut self,
        number: u32,
        reply: Reply<'static>,
        responder: &mut Responder<'_>,
    ) -> Result<(), RequestError> {
        let file = self.fids.get(number)?.file_of_lines();
        if file.is_some() {
            self.check_can_defer(RequestKind::Write { count: 0 })?;
        }
        self.end_line(file, reply, responder)
    }

    /// Sends `reply` once the file's unfinished line is done. Any other data was committed before its Rwrite.
    ///
    /// No limit applies, because a Tclunk cannot be repeated. A waiting request keeps its file open, so the user's
    /// quota of open files bounds those that have no fid.
    pub(super) fn end_line(
        &mut self,
        file: Option<Arc<dyn Handle>>,
        reply: Reply<'static>,
        responder: &mut Responder<'_>,
    ) -> Result<(), RequestError> {
        let Some(file) = file else { return responder.send(&reply) };
        match file.write(END_LINE_OFFSET, Bytes::new()) {
            Completion::Now(ended) => {
                ended?;
                responder.send(&reply)
            }
            Completion::Later(wait) => {
                let send: SendReply = Box::new(move |responder| responder.send(&reply));
                let work = keep_open_during(file, wait, |_| RequestResult::Reply(send));
                self.defer(responder.tag, RequestKind::Write { count: 0 }, None, work)
            }
        }
    }

    /// Returns only whole records. Each record's offset is the cookie from which the next Treaddir continues.
    pub(super) fn readdir(
        &mut self,
        number: u32,
        offset: u64,
        count: u32,
        remote: Vec<DirEntry>,
        responder: &mut Responder<'_>,
    ) -> Result<(), RequestError> {
        let fid = self.fids.get(number)?.directory()?;
        if fid.open.is_none() {
            return Err(frontend_error(Code::BadFile, format!("invalid fid: {number} is not open")));
        }
        let capacity = usize::try_from(count).unwrap_or(usize::MAX).min(self.data_max());
        let mut records = ReaddirRecords { capacity, bytes: std::mem::take(&mut self.scratch), full: false };
        records.bytes.clear();
        if offset == 0 {
            records.push(fid.qid_path, FileKind::Directory, DOT, ".");
        }
        if matches!(offset, 0 | DOT) {
            let parent = if fid.qid_path == fid.root {
                fid.qid_path
            } else {
                self.tree.walk(&fid.caller, fid.qid_path, "..")?
            };
            records.push(parent, FileKind::Directory, DOT_DOT, "..");
        }
        let after = if matches!(offset, DOT | DOT_DOT) { 0 } else { offset };
        if !records.full {
            self.tree.readdir_with(&fid.caller, fid.qid_path, after, remote, &mut |entry: DirEntry| {
                records.push(entry.qid_path, entry.kind, entry.cookie, &entry.name)
            })?;
        }
        let ReaddirRecords { mut bytes, full, .. } = records;
        if full && bytes.is_empty() {
            return Err(frontend_error(Code::Invalid, format!("invalid count {count}: too small for the next record")));
        }
        let data = bytes.split().freeze();
        self.scratch = bytes;
        responder.send_readdir(data)
    }

    pub(super) fn unlinkat(
        &mut self,
        dirfid: u32,
        name: &str,
        flags: u32,
        responder: &mut Responder<'_>,
    ) -> Result<(), RequestError> {
        let fid = self.fids.get(dirfid)?.directory()?;
        check_name(name)?;
        if flags & !linux::AT_REMOVEDIR != 0 {
            return Err(frontend_error(
                Code::Invalid,
                format!("invalid flags {flags:#x}: only AT_REMOVEDIR is supported"),
            ));
        }
        self.check_can_defer(RequestKind::Unlinkat)?;
        match self.tree.remove(&fid.caller, fid.qid_path, name, flags != 0) {
            Completion::Now(done) => {
                done?;
                responder.send(&Reply::Unlinkat {})
            }
            Completion::Later(wait) => {
                let work = wait.map(|done| done.map(|()| RequestResult::Removed)).boxed();
                self.defer(responder.tag, RequestKind::Unlinkat, None, work)
            }
        }
    }

    /// remove(5): the fid is clunked even if the removal fails.
    pub(super) fn remove(&mut self, number: u32, responder: &mut Responder<'_>) -> Result<(), RequestError> {
        let fid = self.remove_fid(number)?;
        if fid.qid_path == fid.root {
            return Err(frontend_error(Code::Busy, "busy: the root cannot be removed"));
        }
        self.check_can_defer(RequestKind::Remove)?;
        let (dir, name) = (self.parent_of(&fid)?, self.name_of(&fid)?);
        match self.tree.remove(&fid.caller, dir, &name, fid.kind == FileKind::Directory) {
            Completion::Now(done) => {
                done?;
                responder.send(&Reply::Remove {})
            }
            Completion::Later(wait) => {
                let work = wait.map(|done| done.map(|()| RequestResult::Removed)).boxed();
                self.defer(responder.tag, RequestKind::Remove, None, work)
            }
        }
    }
}

struct OpenFile<'f> {
    handle: &'f Arc<dyn Handle>,
    mode: OpenMode,
    takes_lines: bool,
}

fn open_file_of(fid: &Fid, number: u32) -> Result<OpenFile<'_>, RequestError> {
    match &fid.open {
        Some(OpenFid::File { handle, mode, takes_lines }) => {
            Ok(OpenFile { handle, mode: *mode, takes_lines: *takes_lines })
        }
        Some(OpenFid::Directory(_)) => Err(frontend_error(Code::IsDirectory, "invalid operation: it is a directory")),
        None => Err(frontend_error(Code::BadFile, format!("invalid fid: {number} is not open"))),
    }
}

/// The records of one Rreaddir.
struct ReaddirRecords {
    bytes: BytesMut,
    capacity: usize,
    full: bool,
}

impl ReaddirRecords {
    /// Appends a record if it fits. Returns false once the buffer is full.
    fn push(&mut self, qid_path: QidPath, kind: FileKind, cookie: u64, name: &str) -> bool {
        let qid = Qid { kind: qid_kind(kind), version: 0, path: qid_path.0 };
        let record = blixard_ninep::DirEntry { qid, offset: cookie, kind: dirent_kind(kind), name };
        if self.bytes.len() + record.size() > self.capacity {
            self.full = true;
            return false;
        }
        if record.put(Dialect::L, &mut self.bytes).is_err() {
            self.full = true;
        }
        !self.full
    }
}

fn dirent_kind(kind: FileKind) -> u8 {
    match kind {
        FileKind::Directory => linux::dirent::DIRECTORY,
        FileKind::Link => linux::dirent::LINK,
        FileKind::File | FileKind::Stream => linux::dirent::FILE,
    }
}

fn open_mode(flags: u32) -> Result<OpenMode, RequestError> {
    use linux::open::{ACCESS, APPEND, NOFOLLOW, NONBLOCK, READ_ONLY, READ_WRITE, TRUNCATE, WRITE_ONLY};
    let (read, write) = match flags & ACCESS {
        READ_ONLY => (true, false),
        WRITE_ONLY => (false, true),
        READ_WRITE => (true, true),
        _ => return Err(frontend_error(Code::Invalid, "invalid flags: open for reading, for writing, or for both")),
    };
    let has = |flag| flags & flag != 0;
    // O_NOFOLLOW marks a program that walks a directory, such as `cp -r`, and wants only the data that exists.
    let nonblock = has(NONBLOCK) || (has(NOFOLLOW) && !write);
    Ok(OpenMode { read, write, truncate: has(TRUNCATE), append: has(APPEND), nonblock })
}
