//! One client's 9P session: version negotiation and request dispatch. Requests that block are deferred to
//! [`PendingRequests`]; all others are answered in arrival order.

use super::error::{RequestError, frontend_error, lookup_error};
use super::error_strings;
use super::fids::{Fid, FidTable};
use super::peer::Peer;
use super::pending::{Listing, PendingRequests};
use super::responder::{Responder, is_tracing, trace};
use blixard_fs_tree::sessions::SessionInfo;
use blixard_fs_tree::{Caller, CreateKind, Tree};
use blixard_ninep::frame::FrameWriter;
use blixard_ninep::{
    Dialect, Extended, Header, MSIZE_MAX, MSIZE_MIN, Malformed, NOTAG, Reply, Request, VERSION_UNKNOWN, print,
};
use blixard_text::{Code, Refusal};
use bytes::BytesMut;
use std::borrow::Cow;
use std::sync::Arc;

/// Maximum length of the message in an Rerror. It fits any msize; clients truncate it at 128 (ERRMAX) or 256.
const ERROR_BYTES_MAX: usize = 1024;

const TVERSION: u8 = 100;
const TWALK: u8 = 110;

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
    pub(super) peer: Peer,
    /// This connection's entry in the session registry, with its counters.
    info: Arc<SessionInfo>,
    /// `None` until Tversion succeeds.
    negotiated: Option<Negotiated>,
    /// The last user to attach. The frontend's own errors are recorded in this user's `/err`.
    pub(super) caller: Option<Arc<Caller>>,
    /// An attach has declared the client to be Linux, which needs its own error strings and short reads.
    pub(super) is_linux: bool,
    pub(super) fids: FidTable,
    pub(super) pending: PendingRequests,
    pub(super) scratch: BytesMut,
}

impl NinepSession {
    pub fn new(tree: Arc<dyn Tree>, peer: Peer, info: Arc<SessionInfo>) -> Self {
        let (fids, pending, scratch) = (FidTable::default(), PendingRequests::default(), BytesMut::new());
        NinepSession { tree, peer, info, negotiated: None, caller: None, is_linux: false, fids, pending, scratch }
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
        usize::try_from(self.size_max().saturating_sub(blixard_ninep::IO_HEADER_BYTES)).unwrap_or(usize::MAX)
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
                Ok(Request::Write { fid, offset, data }) if !self.fids.may_trace_data(*fid) => {
                    trace(&format_args!("Twrite tag {tag} fid {fid} offset {offset} count {} (hidden)", data.0.len()));
                }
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
                Err(lookup_error(not_found, dialect))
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
            Readdir { fid, offset, count } => self.list(Listing { fid, offset, count }, responder),
            Clunk { fid } => self.clunk(fid, responder),
            Remove { fid } => self.remove(fid, responder),
            Unlinkat { dirfid, name, flags } => self.unlinkat(dirfid, name, flags, responder),
            Getattr { fid, request_mask } => self.getattr(fid, request_mask, responder),
            Setattr { fid, valid, size, mode, uid, gid, .. } => {
                self.setattr(fid, valid, size, (mode, uid, gid), responder)
            }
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
            Xattrcreate { fid, name, .. } if name.starts_with("user.") => {
                Err(RequestError::Frontend(self.unsupported(fid, "extended attributes")?))
            }
            // Linux asks for security.capability at each truncation, ls for ACLs, and editors copy both.
            Xattrwalk { fid, .. } | Xattrcreate { fid, .. } => {
                Err(RequestError::Incidental(self.unsupported(fid, "extended attributes")?))
            }
            Lock { fid, .. } | Getlock { fid, .. } => Err(RequestError::Frontend(self.unsupported(fid, "locks")?)),
            Open { fid, mode } => self.open(fid, mode, responder),
            Create { fid, name, perm, .. } => self.create(fid, name, perm),
            Stat { fid } => self.stat(fid, responder),
            Wstat { fid, stat } => self.wstat(fid, &stat.0, responder),
        }
    }

    /// Replies with an errno or an error message, depending on the dialect, and makes sure that the message is in the
    /// user's `/err`.
    pub(super) fn send_error(&self, failure: RequestError, responder: &mut Responder<'_>) -> Result<(), Malformed> {
        let refusal = match failure {
            RequestError::Tree(refusal) | RequestError::Incidental(refusal) => refusal,
            RequestError::Frontend(refusal) => {
                // EBADF is not recorded. It is either a client bug or a follow-on failure of a pipelined request, and
                // of no use to the user.
                if let Some(caller) = self.caller.as_ref().filter(|_| refusal.code != Code::BadFile) {
                    self.tree.record_error(caller, &refusal);
                }
                refusal
            }
        };
        // Linux 6.12 resends a write that fails with EAGAIN, with no pause or limit, and the writer cannot be killed.
        let code = if self.is_linux && refusal.code == Code::Again { Code::Busy } else { refusal.code };
        let errno = code.errno().unsigned_abs();
        let message: Cow<'_, str> = match responder.dialect {
            Dialect::L => return responder.reply(&Reply::Lerror { ecode: errno }),
            Dialect::U => refusal.message.into(),
            Dialect::Plain if self.is_linux => error_strings::for_linux(code).map_or(refusal.message.into(), Cow::from),
            Dialect::Plain => error_strings::for_keyword_search(&refusal).into(),
        };
        let ename = message.get(..message.floor_char_boundary(ERROR_BYTES_MAX)).unwrap_or(&message);
        responder.reply(&Reply::Error { ename, errno: Extended(errno) })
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
        self.is_linux = false;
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

    fn clunk(&mut self, fid: u32, responder: &mut Responder<'_>) -> Result<(), RequestError> {
        let file = self.remove_fid(fid)?.file_of_lines();
        self.end_line(file, Reply::Clunk {}, responder)
    }

    /// Removes a fid from the table and cancels its pending reads.
    pub(super) fn remove_fid(&mut self, number: u32) -> Result<Fid, RequestError> {
        let fid = self.fids.remove(number)?;
        if fid.pending > 0 {
            self.pending.on_clunk(number);
        }
        Ok(fid)
    }

    pub(super) fn refuse_create(&self, dir: u32, name: &str, kind: CreateKind) -> Result<(), RequestError> {
        let fid = self.fids.get(dir)?.directory()?;
        Err(self.tree.refuse_create(&fid.caller, fid.qid_path, name, kind).into())
    }

    fn unsupported(&self, fid: u32, kind: &str) -> Result<Refusal, RequestError> {
        self.fids.get(fid)?;
        Ok(Refusal::new(Code::Unsupported, format!("not supported: files of this tree have no {kind}")))
    }
}
