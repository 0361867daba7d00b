//! The messages that create fids: Tattach and Twalk.

use super::error::{RequestError, frontend_error, lookup_error};
use super::fids::Fid;
use super::responder::{Responder, qid};
use super::session::NinepSession;
use blixard_fs_tree::{FileKind, QidInfo, QidPath};
use blixard_ninep::{Dialect, List, NOFID, NumericId, Qid, Reply, WALK_NAMES_MAX, linux};
use blixard_text::{Code, Refusal};
use std::sync::Arc;

/// The suffix of `aname` by which a mount declares that the client is Linux. No file name has a colon.
const LINUX_SUFFIX: &str = ":linux";

impl NinepSession {
    /// The connection's credential determines the user. See `Peer::caller_as` for when `uname` and `n_uname` are
    /// honoured.
    pub(super) fn attach(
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
        let path = aname.strip_suffix(LINUX_SUFFIX);
        self.is_linux |= path.is_some();
        for name in path.unwrap_or(aname).split('/').filter(|name| !name.is_empty()) {
            qid = self.walk_one(&mut at, name)?;
        }
        at.directory()?;
        at.root = at.qid_path;
        self.fids.insert(fid, at);
        responder.send(&Reply::Attach { qid })
    }

    /// walk(5). Walking from an open directory is allowed, but only to a different fid: Linux 5.11 to 6.0 needs this,
    /// and QEMU's server allows it too.
    pub(super) fn walk(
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
        let mut qids = [Qid::default(); WALK_NAMES_MAX];
        let mut reached = 0;
        for (name, slot) in names.iter().zip(&mut qids) {
            match self.walk_one(&mut at, name) {
                Ok(qid) => *slot = qid,
                Err(failure) if reached == 0 => return Err(lookup_error(failure, responder.dialect)),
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
        // walk(5) has no `.`, but Treaddir lists it, and clients such as diodls walk every name that they get.
        if name == "." && self.dialect() == Dialect::L {
            return Ok(qid(self.tree.qid_info(&at.caller, at.qid_path)?));
        }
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
