//! The relay's record of a client's session: its fids and its requests in flight. It performs no I/O.

use crate::frame::FrameWriter;
use crate::{Dialect, Extended, Header, Malformed, NumericId, Reply, Request};
use blixard_text::Code;
use std::collections::HashMap;
use std::sync::Arc;

/// An error that the relay itself reports to the client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fault {
    /// No node is reachable. The request was not sent.
    NoNode,
    /// The node was lost before it answered a request that may have taken effect.
    UnknownOutcome,
    /// The node was lost during a read, or while the file was open.
    NodeLost,
    /// The fid's path no longer leads to the same file.
    Stale,
    /// The attach is for a local user who may not use the mount.
    OtherUser,
}

impl Fault {
    /// Appends the error reply. In plain 9P2000, Linux knows only strerror(3) texts, and 9pfuse searches for keywords.
    pub fn reply(self, dialect: Dialect, is_linux: bool, tag: u16, output: &mut FrameWriter) -> Result<(), Malformed> {
        let (code, for_linux, message) = match self {
            Fault::NoNode => (Code::HostDown, "Host is down", "i/o error: no node accepts the proxy; see its log"),
            Fault::UnknownOutcome => {
                (Code::TimedOut, "Connection timed out", "timed out: the node was lost; see /log for the outcome")
            }
            Fault::NodeLost => (Code::Fault, "Input/output error", "i/o error: the node was lost; open the file again"),
            Fault::Stale => (Code::Stale, "Input/output error", "stale file: it was deleted or renamed"),
            Fault::OtherUser => (Code::NotPermitted, "Operation not permitted", "not permitted: another user's mount"),
        };
        let (errno, ename) = (code.errno().unsigned_abs(), if is_linux { for_linux } else { message });
        match dialect {
            Dialect::L => output.reply(dialect, tag, &Reply::Lerror { ecode: errno }),
            Dialect::U | Dialect::Plain => output.reply(dialect, tag, &Reply::Error { ename, errno: Extended(errno) }),
        }
    }
}

/// The arguments of a Tattach.
pub(super) struct Attach {
    pub uname: String,
    pub aname: String,
    pub n_uname: NumericId,
}

/// The way to a fid's file.
#[derive(Clone)]
pub(super) struct Location {
    pub attach: Arc<Attach>,
    pub names: Vec<String>,
    /// Identifies the file on every node.
    pub qid_path: u64,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum FidState {
    Walked,
    Open,
    /// The node does not have this fid. It can only be clunked.
    Broken(Fault),
}

struct Fid {
    location: Location,
    state: FidState,
    /// The node has acknowledged a write. Some files commit their writes only at the clunk.
    is_written: bool,
}

/// A request in flight, by its effect on the session.
enum Pending {
    Attach { fid: u32, attach: Arc<Attach> },
    Walk { fid: u32, newfid: u32, names: Vec<String> },
    Open { fid: u32 },
    Write { fid: u32 },
    Clunk { fid: u32 },
    Remove { fid: u32 },
    Flush { oldtag: u16 },
    Mutation,
    Query,
}

impl Pending {
    fn of(request: Result<Request<'_>, Malformed>) -> Pending {
        use Request::*;
        match request {
            Ok(Attach { fid, uname, aname, n_uname, .. }) => {
                let attach = self::Attach { uname: uname.to_owned(), aname: aname.to_owned(), n_uname };
                Pending::Attach { fid, attach: Arc::new(attach) }
            }
            Ok(Walk { fid, newfid, names }) => {
                Pending::Walk { fid, newfid, names: names.iter().map(str::to_owned).collect() }
            }
            Ok(Open { fid, .. } | Lopen { fid, .. } | Create { fid, .. } | Lcreate { fid, .. }) => {
                Pending::Open { fid }
            }
            Ok(Clunk { fid }) => Pending::Clunk { fid },
            Ok(Remove { fid }) => Pending::Remove { fid },
            Ok(Flush { oldtag }) => Pending::Flush { oldtag },
            Ok(Write { fid, .. }) => Pending::Write { fid },
            Ok(Unlinkat { .. } | Setattr { .. } | Wstat { .. }) => Pending::Mutation,
            _ => Pending::Query,
        }
    }
}

/// What the relay does with a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Route {
    /// Send it to the node.
    Forward,
    /// It has been answered.
    Answered,
    /// Connect to a node, then ask again.
    Connect,
}

/// Whether a request can be sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Link {
    Up,
    /// There is no connection, and an attempt is due.
    Down,
    /// The last attempt has just failed.
    Failed,
}

pub(super) struct Session {
    pub dialect: Dialect,
    pub msize: u32,
    /// An attach has declared the client to be Linux.
    is_linux: bool,
    /// The only uid besides root's that may attach; `None` for any.
    local_user: Option<u32>,
    fids: HashMap<u32, Fid>,
    /// The requests in flight by tag, each with its sequence number.
    pending: HashMap<u16, (u64, Pending)>,
    /// The number of requests forwarded so far.
    sent: u64,
}

impl Session {
    pub fn new(dialect: Dialect, msize: u32, local_user: Option<u32>) -> Session {
        Session { dialect, msize, is_linux: false, local_user, fids: HashMap::new(), pending: HashMap::new(), sent: 0 }
    }

    pub fn is_pending(&self, tag: u16) -> bool {
        self.pending.contains_key(&tag)
    }

    pub fn is_idle(&self) -> bool {
        self.pending.is_empty()
    }

    /// Records a request that is to be forwarded, or answers it in `output`.
    pub fn route(
        &mut self,
        (Header { kind, tag, .. }, body): (Header, &[u8]),
        link: Link,
        output: &mut FrameWriter,
    ) -> Result<Route, Malformed> {
        let request = Request::decode(self.dialect, kind, body);
        let fid = match request {
            Ok(Request::Auth { .. } | Request::Attach { .. } | Request::Flush { .. }) | Err(_) => None,
            // Every other request starts with the fid that it acts on.
            Ok(_) => body.first_chunk().and_then(|bytes| self.fids.get(&u32::from_le_bytes(*bytes))),
        };
        let pending = Pending::of(request);
        let fault = match (fid.map(|fid| fid.state), link) {
            (Some(FidState::Broken(fault)), _) => fault,
            _ if matches!(&pending, Pending::Attach { attach, .. } if !self.admits(attach.n_uname)) => Fault::OtherUser,
            (_, Link::Up) => {
                self.pending.insert(tag, (self.sent, pending));
                self.sent += 1;
                return Ok(Route::Forward);
            }
            // An unmount must not wait for a node.
            (_, Link::Down) if !matches!(pending, Pending::Clunk { .. } | Pending::Flush { .. }) => {
                return Ok(Route::Connect);
            }
            (_, Link::Down | Link::Failed) => Fault::NoNode,
        };
        self.answer(tag, &pending, fault, output)?;
        Ok(Route::Answered)
    }

    /// Whether a local user may attach. Linux attaches without a uid for mount(2) itself, and then once for each user.
    fn admits(&self, uid: NumericId) -> bool {
        // Plain 9P2000 has no uids, so its users cannot be told apart.
        let is_allowed = |user| self.dialect != Dialect::Plain && [NumericId::NONE.0, 0, user].contains(&uid.0);
        self.local_user.is_none_or(is_allowed)
    }

    /// Answers a request in the node's place.
    fn answer(&mut self, tag: u16, pending: &Pending, fault: Fault, output: &mut FrameWriter) -> Result<(), Malformed> {
        let is_written = match pending {
            Pending::Clunk { fid } | Pending::Remove { fid } => self.fids.remove(fid).is_some_and(|fid| fid.is_written),
            _ => false,
        };
        match pending {
            Pending::Clunk { .. } if !is_written => output.reply(self.dialect, tag, &Reply::Clunk {}),
            Pending::Flush { .. } => output.reply(self.dialect, tag, &Reply::Flush {}),
            _ => fault.reply(self.dialect, self.is_linux, tag, output),
        }
    }

    /// Records a reply from the node. Fids change here and not in `route`, because a request may fail, and may use a
    /// fid that an earlier request in flight creates.
    pub fn record_reply(&mut self, header: Header, body: &[u8]) {
        let Some((_, pending)) = self.pending.remove(&header.tag) else { return };
        match (pending, Reply::decode(self.dialect, header.kind, body)) {
            (Pending::Clunk { fid } | Pending::Remove { fid }, _) => drop(self.fids.remove(&fid)),
            (Pending::Flush { oldtag }, _) => drop(self.pending.remove(&oldtag)),
            (_, Ok(Reply::Error { .. } | Reply::Lerror { .. })) => {}
            (Pending::Attach { fid, attach }, Ok(Reply::Attach { qid })) => {
                self.is_linux |= attach.aname.ends_with(":linux");
                let location = Location { attach, names: Vec::new(), qid_path: qid.path };
                self.fids.insert(fid, Fid { location, state: FidState::Walked, is_written: false });
            }
            (Pending::Walk { fid, newfid, names }, Ok(Reply::Walk { qids })) if qids.len() == names.len() => {
                let Some(mut location) = self.fids.get(&fid).map(|from| from.location.clone()) else { return };
                location.qid_path = qids.iter().last().map_or(location.qid_path, |qid| qid.path);
                for name in names {
                    match name.as_str() {
                        ".." => drop(location.names.pop()),
                        _ => location.names.push(name),
                    }
                }
                self.fids.insert(newfid, Fid { location, state: FidState::Walked, is_written: false });
            }
            (Pending::Open { fid }, _) => self.set_state(fid, FidState::Open),
            (Pending::Write { fid }, _) => {
                if let Some(fid) = self.fids.get_mut(&fid) {
                    fid.is_written = true;
                }
            }
            _ => {}
        }
    }

    /// Fails the requests in flight and the open fids, after the loss of the node. Nothing is ever sent again.
    pub fn fail_all(&mut self, output: &mut FrameWriter) -> Result<(), Malformed> {
        let mut pending: Vec<_> = self.pending.drain().collect();
        // No reply to a request may follow its Rflush, and several flushes are answered in order; see flush(5).
        pending.sort_by_key(|(_, (sequence, _))| *sequence);
        for (tag, (_, pending)) in pending {
            let is_mutation = match &pending {
                Pending::Mutation | Pending::Write { .. } | Pending::Remove { .. } => true,
                Pending::Clunk { fid } => self.fids.get(fid).is_some_and(|fid| fid.is_written),
                _ => false,
            };
            self.answer(tag, &pending, if is_mutation { Fault::UnknownOutcome } else { Fault::NodeLost }, output)?;
        }
        for fid in self.fids.values_mut().filter(|fid| fid.state == FidState::Open) {
            fid.state = FidState::Broken(Fault::NodeLost);
        }
        Ok(())
    }

    /// The fids to create on the next node.
    pub fn walked_fids(&self) -> Vec<(u32, &Location)> {
        let walked = self.fids.iter().filter(|(_, fid)| fid.state == FidState::Walked);
        walked.map(|(number, fid)| (*number, &fid.location)).collect()
    }

    pub fn mark_stale(&mut self, fid: u32) {
        self.set_state(fid, FidState::Broken(Fault::Stale));
    }

    fn set_state(&mut self, fid: u32, state: FidState) {
        if let Some(fid) = self.fids.get_mut(&fid) {
            fid.state = state;
        }
    }
}
