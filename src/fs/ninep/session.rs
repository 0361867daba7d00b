//! One client's session: version, attach, walk, and which function answers which request. What may wait is put aside in
//! [`PendingRequests`]; everything else is answered in the order of arrival.

use super::fids::{Fid, FidTable};
use super::peer::Peer;
use super::waiting::{CompletedRequest, PendingRequests, RequestKind, RequestResult};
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

/// The target of the trace, in which every message is a line as `9pserve -D` of plan9port prints it.
const TRACE: &str = "blixard::ninep::trace";

/// The most bytes of a sentence in an Rerror: it fits into every message, and clients cut it at 128 (ERRMAX) or 256.
const ERROR_BYTES_MAX: usize = 1024;

/// The types of the two replies that carry data.
const RREAD: u8 = 117;
const RREADDIR: u8 = 41;

/// The type of the message with which a session begins.
const TVERSION: u8 = 100;
/// The type of a message that names files.
const TWALK: u8 = 110;

/// Why a request is refused.
pub(super) enum RequestError {
    /// The tree refused, and has noted it.
    Tree(Refusal),
    /// The front refuses, and has to note it.
    Frontend(Refusal),
}

impl From<Refusal> for RequestError {
    fn from(refusal: Refusal) -> Self {
        RequestError::Tree(refusal)
    }
}

/// A refusal of the front itself.
pub(super) fn frontend_error(code: Code, message: impl Into<String>) -> RequestError {
    RequestError::Frontend(Refusal::new(code, message))
}

/// Why a connection is ended by the server.
#[derive(Debug, thiserror::Error)]
pub(super) enum ProtocolError {
    /// What arrives can't be understood any more.
    #[error(transparent)]
    Malformed(#[from] Malformed),
    /// Something else came before an agreement on the version.
    #[error("invalid session: message type {0} came before a version was agreed on")]
    NoVersion(u8),
    /// An answer could not be told from another's.
    #[error("invalid message: its tag {0} is that of a request which is not answered yet")]
    TagInUse(u16),
}

/// What Tversion settles.
#[derive(Debug, Clone, Copy)]
struct Negotiated {
    dialect: Dialect,
    msize: u32,
}

/// A session.
pub(super) struct NinepSession {
    pub(super) tree: Arc<dyn Tree>,
    peer: Peer,
    /// Where it is counted.
    info: Arc<SessionInfo>,
    /// Agreed on by Tversion; no session before that.
    negotiated: Option<Negotiated>,
    /// Who attached last; whose `/err` is told of refusals that belong to no fid.
    caller: Option<Arc<Caller>>,
    pub(super) fids: FidTable,
    pending: PendingRequests,
    pub(super) scratch: BytesMut,
}

/// Where the answer to one request goes.
pub(super) struct Responder<'a> {
    pub dialect: Dialect,
    pub tag: u16,
    pub output: &'a mut FrameWriter,
}

impl Responder<'_> {
    /// Sends this answer.
    pub fn send(&mut self, reply: &Reply<'_>) -> Result<(), RequestError> {
        self.reply(reply).map_err(|e| frontend_error(Code::Fault, e.to_string()))
    }

    fn reply(&mut self, reply: &Reply<'_>) -> Result<(), Malformed> {
        if is_tracing() {
            trace(&print::reply(self.dialect, self.tag, reply));
        }
        self.output.reply(self.dialect, self.tag, reply)
    }

    /// Rread, of at most `count` bytes. Long data is not copied.
    pub fn send_read(&mut self, mut data: Bytes, count: usize) -> Result<(), RequestError> {
        data.truncate(count);
        if is_tracing() {
            trace(&print::reply(self.dialect, self.tag, &Reply::Read { data: Data(&data) }));
        }
        self.output.data(RREAD, self.tag, data).map_err(|e| frontend_error(Code::Fault, e.to_string()))
    }

    /// Rreaddir.
    pub fn send_readdir(&mut self, data: Bytes) -> Result<(), RequestError> {
        if is_tracing() {
            trace(&print::reply(self.dialect, self.tag, &Reply::Readdir { data: Data(&data) }));
        }
        self.output.data(RREADDIR, self.tag, data).map_err(|e| frontend_error(Code::Fault, e.to_string()))
    }

    /// Rwrite.
    pub fn send_write(&mut self, count: usize) -> Result<(), RequestError> {
        self.send(&Reply::Write { count: u32::try_from(count).unwrap_or(u32::MAX) })
    }
}

/// Are messages to be printed? It is asked once a message, and costs a load while they are not.
fn is_tracing() -> bool {
    tracing::enabled!(target: TRACE, tracing::Level::TRACE)
}

fn trace(line: &dyn std::fmt::Display) {
    tracing::trace!(target: TRACE, "{line}");
}

impl NinepSession {
    /// A session in which nothing has been said.
    pub fn new(tree: Arc<dyn Tree>, peer: Peer, info: Arc<SessionInfo>) -> Self {
        let (fids, pending, scratch) = (FidTable::default(), PendingRequests::default(), BytesMut::new());
        NinepSession { tree, peer, info, negotiated: None, caller: None, fids, pending, scratch }
    }

    /// A message was handled.
    pub fn update_stats(&self) {
        self.info.record_request(self.fids.len(), self.pending.len());
    }

    /// Has a version been agreed on?
    pub fn is_negotiated(&self) -> bool {
        self.negotiated.is_some()
    }

    /// What is spoken. Before anything was agreed on: the dialect in which every Tversion can be read.
    pub(super) fn dialect(&self) -> Dialect {
        self.negotiated.map_or(Dialect::Plain, |negotiated| negotiated.dialect)
    }

    /// The longest message that may come.
    pub fn size_max(&self) -> u32 {
        self.negotiated.map_or(MSIZE_MIN, |negotiated| negotiated.msize)
    }

    /// The most data in one message.
    pub(super) fn data_max(&self) -> usize {
        usize::try_from(self.size_max().saturating_sub(crate::ninep::IO_HEADER_BYTES)).unwrap_or(usize::MAX)
    }

    /// Answers one message, or puts it aside.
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
            // As over any other front: there is no file of such a name.
            Err(Malformed::NotUtf8) if header.kind == TWALK => {
                let not_found =
                    frontend_error(Code::NotFound, "the name was not found: it is not UTF-8, as all names here are");
                Err(canonical_not_found(not_found, dialect))
            }
            Err(malformed) => Err(frontend_error(Code::Invalid, malformed.to_string())),
            Ok(_) if tag == NOTAG => Err(frontend_error(Code::Invalid, "invalid tag: NOTAG is for Tversion alone")),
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
            // ENOENT is what diod's programs take for "not required"; Linux asks nobody.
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
            // Linux takes EOPNOTSUPP for "no such attributes here", and says nothing of it to ls or cp.
            Xattrwalk { fid, .. } | Xattrcreate { fid, .. } => self.unsupported(fid, "extended attributes"),
            Lock { fid, .. } | Getlock { fid, .. } => self.unsupported(fid, "locks"),
            Open { fid, mode } => self.open(fid, mode, responder),
            Create { fid, name, perm, .. } => self.create(fid, name, perm),
            Stat { fid } => self.stat(fid, responder),
            Wstat { fid, stat } => self.wstat(fid, &stat.0, responder),
        }
    }

    /// Answers with an errno or a sentence, and puts the sentence where the client's user can read it.
    fn send_error(&self, failure: RequestError, responder: &mut Responder<'_>) -> Result<(), Malformed> {
        let refusal = match failure {
            RequestError::Tree(refusal) => refusal,
            RequestError::Frontend(refusal) => {
                // A wrong fid is a mistake of the client, and no news to its user; or it asked for several things at once, and
                // what comes after the first that failed fails, too.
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

    /// Tversion begins a session anew, whatever was before: version(5).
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
                frontend_error(Code::Invalid, format!("invalid msize {requested_msize}: {MSIZE_MIN} is the least")),
                &mut responder,
            );
        }
        self.negotiated = Some(Negotiated { dialect, msize });
        self.info.record_version(dialect.name(), msize);
        responder.reply(&Reply::Version { msize, version: dialect.name() })
    }

    /// Who the user is was settled by the connection; [`Peer::caller_as`] says whose word counts for `uname` and `n_uname`.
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
                format!("user '{user}' is not known here yet, or not any more; ask again"),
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

    /// walk(5). An open directory may be walked from, but only to another fid: Linux 5.11 to 6.0 needs it, and QEMU's
    /// server allows it as well.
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
                format!("invalid walk: fid {fid} is open, and can't stand for something else"),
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

    /// One name further.
    fn walk_one(&self, at: &mut Fid, name: &str) -> Result<Qid, RequestError> {
        at.directory()?;
        check_name(name)?;
        let mut found = self.lookup(at, name)?;
        if found.kind == FileKind::Link && self.dialect() == Dialect::Plain {
            // 9P2000 has no links: the name stands for what it leads to.
            let target = self.tree.readlink(&at.caller, found.qid_path)?;
            for name in target.split('/') {
                found = self.lookup(at, name)?;
                (at.qid_path, at.kind) = (found.qid_path, found.kind);
            }
        }
        (at.qid_path, at.kind) = (found.qid_path, found.kind);
        Ok(qid(found))
    }

    /// What is at a name; `..` leads no further up than what was attached to.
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

    /// Takes a fid out of the table; what waits on it is told.
    pub(super) fn remove_fid(&mut self, number: u32) -> Result<Fid, RequestError> {
        let fid = self.fids.remove(number)?;
        if fid.pending > 0 {
            self.pending.on_clunk(number);
        }
        Ok(fid)
    }

    /// flush(5): the answer comes when the old request is cancelled, or at once if there is none. What may change something is not cancelled:
    /// the client is to hear what came of it, and hears that first.
    fn flush(&mut self, oldtag: u16, responder: &mut Responder<'_>) -> Result<(), RequestError> {
        if self.pending.flush(oldtag, responder.tag) { Ok(()) } else { responder.send(&Reply::Flush {}) }
    }

    /// Puts a request aside until its work is done.
    pub(super) fn defer(
        &mut self,
        tag: u16,
        kind: RequestKind,
        fid: Option<u32>,
        work: super::waiting::RequestFuture,
    ) -> Result<(), RequestError> {
        if let Some(number) = fid {
            self.fids.get_mut(number)?.pending += 1;
        }
        self.pending.add(tag, kind, fid, work);
        Ok(())
    }

    /// May a request such as this be put aside, should it have to be?
    pub(super) fn check_can_defer(&self, kind: RequestKind) -> Result<(), RequestError> {
        self.pending.check_capacity(kind).map_err(RequestError::Frontend)
    }

    /// Answers the next request that was put aside and has ended.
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

/// A name that is not there. In 9P2000 a sentence is all that a client has to tell it from other failures: Linux, which makes
/// files where it finds none, knows a few sentences by heart, and this is one of them.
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

/// What no name in a message may be; everything else is the tree's to judge.
pub(super) fn check_name(name: &str) -> Result<(), RequestError> {
    if name.is_empty() || name == "." {
        return Err(frontend_error(
            Code::Invalid,
            format!("invalid name '{name}': '..' or a name in the directory is needed"),
        ));
    }
    if name.contains(['/', '\0']) {
        return Err(frontend_error(Code::Invalid, "invalid name: it has a slash or a NUL byte"));
    }
    if name.len() > linux::NAME_MAX as usize {
        let limit = linux::NAME_MAX;
        return Err(frontend_error(
            Code::NameTooLong,
            format!("invalid name: it has {} bytes, and {limit} is the most", name.len()),
        ));
    }
    Ok(())
}

/// A place's qid.
pub(super) fn qid(identity: QidInfo) -> Qid {
    Qid { kind: qid_kind(identity.kind), version: identity.version, path: identity.qid_path.0 }
}

/// The kind of a qid.
pub(super) fn qid_kind(kind: FileKind) -> u8 {
    match kind {
        FileKind::Directory => Qid::DIRECTORY,
        FileKind::Link => Qid::LINK,
        FileKind::File | FileKind::Stream => Qid::FILE,
    }
}
