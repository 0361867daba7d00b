//! One client's 9P session: version, attach, walk and request dispatch. Requests that block are deferred to
//! [`PendingRequests`]; all others are answered in arrival order.

use super::fids::{Fid, FidTable};
use super::peer::Peer;
use super::pending::{CompletedRequest, PendingRequests, RequestKind, RequestResult};
use crate::fs::access::sessions::SessionInfo;
use crate::fs::core::tree::{Caller, CreateKind, FileKind, QidInfo, QidPath, Tree};
use crate::ninep::frame::FrameWriter;
use crate::ninep::{
    Data, Dialect, Extended, Header, List, MSIZE_MAX, MSIZE_MIN, Malformed, NOFID, NOTAG, NumericId, Qid, Reply,
    Request, VERSION_UNKNOWN, linux, print,
};
use crate::text::{Code, Refusal};
use bytes::{Bytes, BytesMut};
use futures::future::Aborted;
use std::sync::Arc;
use std::task::{Context, Poll};

/// The tracing target that logs each message on one line, in the format of plan9port's `9pserve -D`.
const TRACE: &str = "blixard::ninep::trace";

/// Maximum length of the message in an Rerror. It fits any msize; clients truncate it at 128 (ERRMAX) or 256.
const ERROR_BYTES_MAX: usize = 1024;

/// The message types of the two replies that carry data.
const RREAD: u8 = 117;
const RREADDIR: u8 = 41;

const TVERSION: u8 = 100;
const TWALK: u8 = 110;

/// Why a request failed.
pub(super) enum RequestError {
    /// An error from the tree, which has already recorded it in `/err`.
    Tree(Refusal),
    /// An error from this frontend, which still has to record it.
    Frontend(Refusal),
}

impl From<Refusal> for RequestError {
    fn from(refusal: Refusal) -> Self {
        RequestError::Tree(refusal)
    }
}

pub(super) fn frontend_error(code: Code, message: impl Into<String>) -> RequestError {
    RequestError::Frontend(Refusal::new(code, message))
}

/// A protocol violation that makes the server close the connection.
#[derive(Debug, thiserror::Error)]
pub(super) enum ProtocolError {
    /// The input can no longer be decoded.
    #[error(transparent)]
    Malformed(#[from] Malformed),
    /// A message arrived before version negotiation.
    #[error("invalid session: message type {0} arrived before version negotiation")]
    NoVersion(u8),
    /// Two replies would have the same tag.
    #[error("invalid message: tag {0} is in use by a pending request")]
    TagInUse(u16),
}

/// The result of Tversion.
#[derive(Debug, Clone, Copy)]
struct Negotiated {
    dialect: Dialect,
    msize: u32,
}

pub(super) struct NinepSession {
    pub(super) tree: Arc<dyn Tree>,
    peer: Peer,
    /// This connection's entry in the session registry, with its counters.
    info: Arc<SessionInfo>,
    /// `None` until Tversion succeeds.
    negotiated: Option<Negotiated>,
    /// The last user to attach. The frontend's own errors are recorded in this user's `/err`.
    caller: Option<Arc<Caller>>,
    pub(super) fids: FidTable,
    pending: PendingRequests,
    pub(super) scratch: BytesMut,
}

/// Sends the reply to one request.
pub(super) struct Responder<'a> {
    pub dialect: Dialect,
    pub tag: u16,
    pub output: &'a mut FrameWriter,
}

impl Responder<'_> {
    pub fn send(&mut self, reply: &Reply<'_>) -> Result<(), RequestError> {
        self.reply(reply).map_err(|e| frontend_error(Code::Fault, e.to_string()))
    }

    fn reply(&mut self, reply: &Reply<'_>) -> Result<(), Malformed> {
        if is_tracing() {
            trace(&print::reply(self.dialect, self.tag, reply));
        }
        self.output.reply(self.dialect, self.tag, reply)
    }

    /// Sends an Rread of at most `count` bytes. Large data is not copied.
    pub fn send_read(&mut self, mut data: Bytes, count: usize) -> Result<(), RequestError> {
        data.truncate(count);
        if is_tracing() {
            trace(&print::reply(self.dialect, self.tag, &Reply::Read { data: Data(&data) }));
        }
        self.output.data(RREAD, self.tag, data).map_err(|e| frontend_error(Code::Fault, e.to_string()))
    }

    /// Sends an Rreaddir.
    pub fn send_readdir(&mut self, data: Bytes) -> Result<(), RequestError> {
        if is_tracing() {
            trace(&print::reply(self.dialect, self.tag, &Reply::Readdir { data: Data(&data) }));
        }
        self.output.data(RREADDIR, self.tag, data).map_err(|e| frontend_error(Code::Fault, e.to_string()))
    }

    /// Sends an Rwrite.
    pub fn send_write(&mut self, count: usize) -> Result<(), RequestError> {
        self.send(&Reply::Write { count: u32::try_from(count).unwrap_or(u32::MAX) })
    }
}

/// Whether message tracing is enabled. Called once per message; costs one load when it is off.
fn is_tracing() -> bool {
    tracing::enabled!(target: TRACE, tracing::Level::TRACE)
}

fn trace(line: &dyn std::fmt::Display) {
    tracing::trace!(target: TRACE, "{line}");
}

impl NinepSession {
    pub fn new(tree: Arc<dyn Tree>, peer: Peer, info: Arc<SessionInfo>) -> Self {
        let (fids, pending, scratch) = (FidTable::default(), PendingRequests::default(), BytesMut::new());
        NinepSession { tree, peer, info, negotiated: None, caller: None, fids, pending, scratch }
    }

    /// Updates the session's counters after a message.
    pub fn update_stats(&self) {
        self.info.record_request(self.fids.len(), self.pending.len());
    }

    pub fn is_negotiated(&self) -> bool {
        self.negotiated.is_some()
    }

    /// The negotiated dialect. Before negotiation it is plain 9P2000, which can decode any Tversion.
    pub(super) fn dialect(&self) -> Dialect {
        self.negotiated.map_or(Dialect::Plain, |negotiated| negotiated.dialect)
    }

    /// The largest message that is accepted.
    pub fn size_max(&self) -> u32 {
        self.negotiated.map_or(MSIZE_MIN, |negotiated| negotiated.msize)
    }

    /// The largest payload of one message.
    pub(super) fn data_max(&self) -> usize {
        usize::try_from(self.size_max().saturating_sub(crate::ninep::IO_HEADER_BYTES)).unwrap_or(usize::MAX)
    }

    /// Replies to one message, or defers it.
    pub fn handle(&mut self, header: Header, body: &[u8], output: &mut FrameWriter) -> Result<(), ProtocolError> {
        let tag = header.tag;
        let dialect = match self.negotiated {
            Some(negotiated) => negotiated.dialect,
            None if header.kind == TVERSION => Dialect::Plain,
            None => return Err(ProtocolError::NoVersion(header.kind)),
        };
        let request = Request::decode(dialect, header.kind, body);
        if is_tracing() {
            match &request {
                Ok(request) => trace(&print::request(dialect, tag, request)),
                Err(malformed) => trace(&format_args!("T{} tag {tag}: {malformed}", header.kind)),
            }
        }
        if let Ok(Request::Version { msize, version }) = request {
            return Ok(self.version(msize, version, tag, output)?);
        }
        if self.pending.has(tag) {
            return Err(ProtocolError::TagInUse(tag));
        }
        let mut responder = Responder { dialect, tag, output };
        let result = match request {
            Err(malformed @ Malformed::UnknownType { .. }) => {
                Err(frontend_error(Code::Unsupported, malformed.to_string()))
            }
            // As on the other frontends, such a name is simply not found.
            Err(Malformed::NotUtf8) if header.kind == TWALK => {
                let not_found = frontend_error(Code::NotFound, "the name was not found: it is not UTF-8");
                Err(canonical_not_found(not_found, dialect))
            }
            Err(malformed) => Err(frontend_error(Code::Invalid, malformed.to_string())),
            Ok(_) if tag == NOTAG => Err(frontend_error(Code::Invalid, "invalid tag: NOTAG is only for Tversion")),
            Ok(request) => self.dispatch(request, &mut responder),
        };
        match result {
            Ok(()) => Ok(()),
            Err(failure) => Ok(self.send_error(failure, &mut responder)?),
        }
    }

    fn dispatch(&mut self, request: Request<'_>, responder: &mut Responder<'_>) -> Result<(), RequestError> {
        use Request::*;
        match request {
            Version { .. } => Ok(()),
            // diod's clients read ENOENT as "no authentication required". Linux never sends Tauth.
            Auth { .. } => {
                Err(frontend_error(Code::NotFound, "not found: authentication is not required; attach without an afid"))
            }
            Attach { fid, afid, uname, aname, n_uname } => self.attach(fid, afid, (uname, n_uname), aname, responder),
            Flush { oldtag } => self.flush(oldtag, responder),
            Walk { fid, newfid, names } => self.walk(fid, newfid, names, responder),
            Lopen { fid, flags } => self.lopen(fid, flags, responder),
            Read { fid, offset, count } => self.read(fid, offset, count, responder),
            Write { fid, offset, data } => self.write(fid, offset, data.0, responder),
            Readdir { fid, offset, count } => self.readdir(fid, offset, count, responder),
            Clunk { fid } => self.clunk(fid, responder),
            Remove { fid } => self.remove(fid, responder),
            Unlinkat { dirfid, name, flags } => self.unlinkat(dirfid, name, flags, responder),
            Getattr { fid, request_mask } => self.getattr(fid, request_mask, responder),
            Setattr { fid, valid, size, .. } => self.setattr(fid, valid, size, responder),
            Statfs { fid } => self.statfs(fid, responder),
            Readlink { fid } => self.readlink(fid, responder),
            Fsync { fid, .. } => self.fsync(fid, responder),
            Lcreate { fid, name, .. } => self.refuse_create(fid, name, CreateKind::File),
            Mkdir { dfid, name, .. } => self.refuse_create(dfid, name, CreateKind::Directory),
            Symlink { fid, name, .. } => self.refuse_create(fid, name, CreateKind::Link),
            Link { dfid, name, .. } => self.refuse_create(dfid, name, CreateKind::Link),
            Mknod { dfid, name, .. } => self.refuse_create(dfid, name, CreateKind::Special),
            Rename { dfid, name, .. } => self.refuse_create(dfid, name, CreateKind::Rename),
            Renameat { newdirfid, newname, .. } => self.refuse_create(newdirfid, newname, CreateKind::Rename),
            // Linux reads EOPNOTSUPP as "no extended attributes", and ls and cp do not report it.
            Xattrwalk { fid, .. } | Xattrcreate { fid, .. } => self.unsupported(fid, "extended attributes"),
            Lock { fid, .. } | Getlock { fid, .. } => self.unsupported(fid, "locks"),
            Open { fid, mode } => self.open(fid, mode, responder),
            Create { fid, name, perm, .. } => self.create(fid, name, perm),
            Stat { fid } => self.stat(fid, responder),
            Wstat { fid, stat } => self.wstat(fid, &stat.0, responder),
        }
    }

    /// Replies with an errno or an error message, depending on the dialect, and makes sure that the message is in the
    /// user's `/err`.
    fn send_error(&self, failure: RequestError, responder: &mut Responder<'_>) -> Result<(), Malformed> {
        let refusal = match failure {
            RequestError::Tree(refusal) => refusal,
            RequestError::Frontend(refusal) => {
                // EBADF is not recorded. It is either a client bug or a follow-on failure of a pipelined request, and
                // of no use to the user.
                if let Some(caller) = self.caller.as_ref().filter(|_| refusal.code != Code::BadFile) {
                    self.tree.record_error(caller, &refusal);
                }
                refusal
            }
        };
        let errno = refusal.code.errno().unsigned_abs();
        match responder.dialect {
            Dialect::L => responder.reply(&Reply::Lerror { ecode: errno }),
            Dialect::Plain | Dialect::U => {
                let message = &refusal.message;
                let ename = message.get(..message.floor_char_boundary(ERROR_BYTES_MAX)).unwrap_or(message);
                responder.reply(&Reply::Error { ename, errno: Extended(errno) })
            }
        }
    }

    /// Tversion resets the session; see version(5).
    fn version(
        &mut self,
        requested_msize: u32,
        version: &str,
        tag: u16,
        output: &mut FrameWriter,
    ) -> Result<(), Malformed> {
        (self.fids, self.pending, self.negotiated) = (FidTable::default(), PendingRequests::default(), None);
        let (supported, msize) = (Dialect::negotiate(version), requested_msize.min(MSIZE_MAX));
        let mut responder = Responder { dialect: supported.unwrap_or(Dialect::Plain), tag, output };
        let Some(dialect) = supported else {
            return responder.reply(&Reply::Version { msize, version: VERSION_UNKNOWN });
        };
        if requested_msize < MSIZE_MIN {
            return self.send_error(
                frontend_error(Code::Invalid, format!("invalid msize {requested_msize}: the minimum is {MSIZE_MIN}")),
                &mut responder,
            );
        }
        self.negotiated = Some(Negotiated { dialect, msize });
        self.info.record_version(dialect.name(), msize);
        responder.reply(&Reply::Version { msize, version: dialect.name() })
    }

    /// The connection's credential determines the user. See [`Peer::caller_as`] for when `uname` and `n_uname` are
    /// honoured.
    fn attach(
        &mut self,
        fid: u32,
        afid: u32,
        attach_as: (&str, NumericId),
        aname: &str,
        responder: &mut Responder<'_>,
    ) -> Result<(), RequestError> {
        if afid != NOFID {
            return Err(frontend_error(
                Code::Invalid,
                "invalid afid: authentication is not required, so it must be NOFID",
            ));
        }
        self.fids.check_free(fid)?;
        let caller = Arc::new(self.peer.caller_as(&*self.tree, responder.dialect.name(), attach_as));
        if let Some(user) = self.peer.unknown_user(attach_as.0, &caller) {
            return Err(frontend_error(
                Code::Again,
                format!("user '{user}' is not known on this node, or not yet; try again"),
            ));
        }
        self.caller = Some(caller.clone());
        let (root, kind) = (QidPath::ROOT, FileKind::Directory);
        let mut at = Fid { caller, root, qid_path: root, kind, open: None, pending: 0 };
        let mut qid = qid(self.tree.qid_info(&at.caller, root)?);
        for name in aname.split('/').filter(|name| !name.is_empty()) {
            qid = self.walk_one(&mut at, name)?;
        }
        at.directory()?;
        at.root = at.qid_path;
        self.fids.insert(fid, at);
        responder.send(&Reply::Attach { qid })
    }

    /// walk(5). Walking from an open directory is allowed, but only to a different fid: Linux 5.11 to 6.0 needs this,
    /// and QEMU's server allows it too.
    fn walk(
        &mut self,
        fid: u32,
        newfid: u32,
        names: List<'_, &str>,
        responder: &mut Responder<'_>,
    ) -> Result<(), RequestError> {
        let from = self.fids.get(fid)?;
        if fid != newfid {
            self.fids.check_free(newfid)?;
        } else if from.open.is_some() {
            return Err(frontend_error(
                Code::Busy,
                format!("invalid walk: fid {fid} is open, so newfid must be a different fid"),
            ));
        }
        let mut at = from.clone_unopened();
        let mut qids = [Qid::default(); crate::ninep::WALK_NAMES_MAX];
        let mut reached = 0;
        for (name, slot) in names.iter().zip(&mut qids) {
            match self.walk_one(&mut at, name) {
                Ok(qid) => *slot = qid,
                Err(failure) if reached == 0 => return Err(canonical_not_found(failure, responder.dialect)),
                Err(_) => break,
            }
            reached += 1;
        }
        if reached == names.len() {
            self.fids.insert(newfid, at);
        }
        let reached = qids.get(..reached).unwrap_or_default();
        let qids = List::of(reached, &mut self.scratch).map_err(|e| frontend_error(Code::Fault, e.to_string()))?;
        responder.send(&Reply::Walk { qids })
    }

    /// Walks one name.
    fn walk_one(&self, at: &mut Fid, name: &str) -> Result<Qid, RequestError> {
        at.directory()?;
        check_name(name)?;
        let mut found = self.lookup(at, name)?;
        if found.kind == FileKind::Link && self.dialect() == Dialect::Plain {
            // 9P2000 has no symbolic links, so the server follows the link.
            let target = self.tree.readlink(&at.caller, found.qid_path)?;
            for name in target.split('/') {
                found = self.lookup(at, name)?;
                (at.qid_path, at.kind) = (found.qid_path, found.kind);
            }
        }
        (at.qid_path, at.kind) = (found.qid_path, found.kind);
        Ok(qid(found))
    }

    /// Looks up a name. `..` does not lead above the attach point.
    fn lookup(&self, at: &Fid, name: &str) -> Result<QidInfo, Refusal> {
        let up = name == "..";
        let qid_path =
            if up && at.qid_path == at.root { at.qid_path } else { self.tree.walk(&at.caller, at.qid_path, name)? };
        self.tree.qid_info(&at.caller, qid_path)
    }

    fn clunk(&mut self, fid: u32, responder: &mut Responder<'_>) -> Result<(), RequestError> {
        self.remove_fid(fid)?;
        responder.send(&Reply::Clunk {})
    }

    /// Removes a fid from the table and cancels its pending reads.
    pub(super) fn remove_fid(&mut self, number: u32) -> Result<Fid, RequestError> {
        let fid = self.fids.remove(number)?;
        if fid.pending > 0 {
            self.pending.on_clunk(number);
        }
        Ok(fid)
    }

    /// flush(5). The reply is sent once the old request has ended, or immediately if there is none. A request with side
    /// effects is not cancelled: the client must learn its outcome, so its reply precedes the Rflush.
    fn flush(&mut self, oldtag: u16, responder: &mut Responder<'_>) -> Result<(), RequestError> {
        if self.pending.flush(oldtag, responder.tag) { Ok(()) } else { responder.send(&Reply::Flush {}) }
    }

    /// Defers a request until its future completes.
    pub(super) fn defer(
        &mut self,
        tag: u16,
        kind: RequestKind,
        fid: Option<u32>,
        work: super::pending::RequestFuture,
    ) -> Result<(), RequestError> {
        if let Some(number) = fid {
            self.fids.get_mut(number)?.pending += 1;
        }
        self.pending.add(tag, kind, fid, work);
        Ok(())
    }

    /// Checks that the limits allow this request to be deferred, in case it blocks.
    pub(super) fn check_can_defer(&self, kind: RequestKind) -> Result<(), RequestError> {
        self.pending.check_capacity(kind).map_err(RequestError::Frontend)
    }

    /// Replies to the next deferred request that has ended.
    pub fn poll_pending(&mut self, output: &mut FrameWriter, context: &mut Context<'_>) -> Poll<Result<(), Malformed>> {
        self.pending.poll_completed(context).map(|completed| self.complete(completed, output))
    }

    fn complete(&mut self, completed: CompletedRequest, output: &mut FrameWriter) -> Result<(), Malformed> {
        if let Some(number) = completed.fid {
            self.fids.finish_request(number);
        }
        let mut responder = Responder { dialect: self.dialect(), tag: completed.tag, output };
        let result = match (completed.kind, completed.result) {
            (_, Err(Aborted)) if !completed.flushes.is_empty() => Ok(()),
            (_, Err(Aborted)) => Err(frontend_error(Code::Interrupted, "interrupted: the fid was clunked")),
            (_, Ok(Err(refusal))) => Err(RequestError::Tree(refusal)),
            (RequestKind::Read { count }, Ok(Ok(RequestResult::Read(data)))) => responder.send_read(data, count),
            (_, Ok(Ok(RequestResult::Read(data)))) => responder.send_read(data, 0),
            (_, Ok(Ok(RequestResult::Wrote(count)))) => responder.send_write(count),
            (RequestKind::Unlinkat, Ok(Ok(RequestResult::Removed))) => responder.send(&Reply::Unlinkat {}),
            (_, Ok(Ok(RequestResult::Removed))) => responder.send(&Reply::Remove {}),
        };
        result.or_else(|failure| self.send_error(failure, &mut responder))?;
        completed.flushes.into_iter().try_for_each(|flush| {
            responder.tag = flush;
            responder.reply(&Reply::Flush {})
        })
    }

    pub(super) fn refuse_create(&self, dir: u32, name: &str, kind: CreateKind) -> Result<(), RequestError> {
        let fid = self.fids.get(dir)?.directory()?;
        Err(self.tree.refuse_create(&fid.caller, fid.qid_path, name, kind).into())
    }

    fn unsupported(&self, fid: u32, kind: &str) -> Result<(), RequestError> {
        self.fids.get(fid)?;
        Err(frontend_error(Code::Unsupported, format!("not supported: files of this tree have no {kind}")))
    }
}

/// Rewrites a not-found error for plain 9P2000, which has no errno. Linux maps a few fixed strings to errnos, this one
/// among them, and needs ENOENT before it tries to create a file.
fn canonical_not_found(failure: RequestError, dialect: Dialect) -> RequestError {
    match failure {
        RequestError::Tree(refusal) | RequestError::Frontend(refusal)
            if dialect == Dialect::Plain && refusal.code == Code::NotFound =>
        {
            RequestError::Tree(Refusal::not_found("file not found"))
        }
        other => other,
    }
}

/// Rejects names that the protocol forbids. The tree validates the rest.
pub(super) fn check_name(name: &str) -> Result<(), RequestError> {
    if name.is_empty() || name == "." {
        return Err(frontend_error(
            Code::Invalid,
            format!("invalid name '{name}': expected '..' or the name of a directory entry"),
        ));
    }
    if name.contains(['/', '\0']) {
        return Err(frontend_error(Code::Invalid, "invalid name: it has a slash or a NUL byte"));
    }
    if name.len() > linux::NAME_MAX as usize {
        let limit = linux::NAME_MAX;
        return Err(frontend_error(
            Code::NameTooLong,
            format!("invalid name: it has {} bytes; the limit is {limit}", name.len()),
        ));
    }
    Ok(())
}

pub(super) fn qid(identity: QidInfo) -> Qid {
    Qid { kind: qid_kind(identity.kind), version: identity.version, path: identity.qid_path.0 }
}

pub(super) fn qid_kind(kind: FileKind) -> u8 {
    match kind {
        FileKind::Directory => Qid::DIRECTORY,
        FileKind::Link => Qid::LINK,
        FileKind::File | FileKind::Stream => Qid::FILE,
    }
}
