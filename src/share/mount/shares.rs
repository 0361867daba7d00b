//! The shares of one file system, and the directories that lead to their roots.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use fuser::{Errno, FileAttr, FileType, Generation, INodeNo, ReplyAttr, ReplyEntry, Request as Caller};
use parking_lot::{Mutex, RwLock};

use super::frontend::Frontend;
use super::nodes::{Node, Nodes, ShareNumber};
use crate::protocol::FileId;

pub(super) struct Shares {
    pub(super) nodes: Arc<Mutex<Nodes>>,
    frontends: RwLock<BTreeMap<ShareNumber, Arc<Frontend>>>,
}

impl Shares {
    pub(super) fn new() -> Shares {
        Shares { nodes: Arc::new(Nodes::new().into()), frontends: RwLock::default() }
    }

    pub(super) fn add(&self, share: ShareNumber, frontend: Frontend) {
        self.frontends.write().insert(share, Arc::new(frontend));
    }

    pub(super) fn remove(&self, share: ShareNumber) {
        self.frontends.write().remove(&share);
    }

    pub(super) fn get(&self, share: ShareNumber) -> Option<Arc<Frontend>> {
        self.frontends.read().get(&share).cloned()
    }

    pub(super) fn all(&self) -> Vec<Arc<Frontend>> {
        self.frontends.read().values().cloned().collect()
    }

    /// Waits while its share has lost the client. None if the share has ended, or the client stays away.
    pub(super) fn file(&self, id: INodeNo) -> Option<(Arc<Frontend>, FileId)> {
        let (share, file) = self.file_at_once(id)?;
        share.files.link.wait_for_return().ok()?;
        Some((share, file))
    }

    /// None if its share has ended.
    pub(super) fn file_at_once(&self, id: INodeNo) -> Option<(Arc<Frontend>, FileId)> {
        let Node::File(share, file) = self.nodes.lock().get(id)? else { return None };
        Some((self.get(share)?, file))
    }

    /// None unless both are files of one share. The kernel allows no rename or link between two mounts.
    pub(super) fn two_files(&self, first: INodeNo, second: INodeNo) -> Option<(Arc<Frontend>, FileId, FileId)> {
        let (share, first) = self.file(first)?;
        let (other_share, second) = self.file(second)?;
        Arc::ptr_eq(&share, &other_share).then_some((share, first, second))
    }

    /// Answers a lookup in a directory above the shares. Below a share's number, any name leads towards its root.
    pub(super) fn look_up_above(&self, caller: &Caller, dir: INodeNo, name: &OsStr, reply: ReplyEntry) {
        let node = self.nodes.lock().get(dir);
        let number = match node {
            Some(Node::Top) => name.to_string_lossy().parse().ok(),
            Some(Node::Above(number, _)) => Some(number),
            Some(Node::File(..)) | None => None,
        };
        let (Some(number), Some(share)) = (number, number.and_then(|number| self.get(number))) else {
            return reply.error(Errno::ENOTCONN);
        };
        let levels = match node {
            Some(Node::Above(_, levels)) => levels - 1,
            _ => share.origin_depth,
        };
        if levels == 0 {
            return share.names.look_up_root(caller, reply);
        }
        let id = self.nodes.lock().add_reference(Node::Above(number, levels));
        reply.entry(&Duration::ZERO, &directory(id), Generation(0));
    }

    /// Answers a request for the attributes of a directory above the shares.
    pub(super) fn get_attributes_above(&self, id: INodeNo, reply: ReplyAttr) {
        let node = self.nodes.lock().get(id);
        match node {
            Some(Node::Top | Node::Above(..)) => reply.attr(&Duration::ZERO, &directory(id)),
            Some(Node::File(..)) | None => reply.error(Errno::ENOTCONN),
        }
    }
}

fn directory(id: INodeNo) -> FileAttr {
    FileAttr {
        ino: id,
        size: 0,
        blocks: 0,
        atime: UNIX_EPOCH,
        mtime: UNIX_EPOCH,
        ctime: UNIX_EPOCH,
        crtime: UNIX_EPOCH,
        kind: FileType::Directory,
        perm: 0o500,
        nlink: 2,
        uid: 0,
        gid: 0,
        rdev: 0,
        blksize: 0,
        flags: 0,
    }
}
