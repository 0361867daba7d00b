//! The parts of one share that answer FUSE requests.

use std::path::PathBuf;
use std::sync::Arc;

use fuser::{ReplyAttr, Request as Caller};

use super::files::Files;
use super::locks::Locks;
use super::names::Names;
use super::own_mount::OwnMount;
use super::replies::Replies;
use crate::protocol::{FileId, Start};

pub(super) struct Frontend {
    pub(super) files: Arc<Files>,
    pub(super) names: Names,
    pub(super) locks: Locks,
    pub(super) replies: Arc<Replies>,
    pub(super) own_mount: Arc<OwnMount>,
    /// The number of names in the directory's path on the client.
    pub(super) origin_depth: usize,
    /// Its mount point, if its client will mount it again after an unmount.
    pub(super) kept_at: Option<PathBuf>,
    pub(super) start: Start,
}

impl Frontend {
    pub(super) fn reply_uncached(&self, caller: &Caller, id: FileId, reply: ReplyAttr) {
        match self.names.uncached_entry(id) {
            Ok(entry) => self.replies.attributes(caller.request_id(), &entry),
            Err(errno) => reply.error(errno),
        }
    }

    pub(super) fn reply_attributes(&self, caller: &Caller, id: FileId, reply: ReplyAttr) {
        if let Some(entry) = self.names.staging.former_directory(caller.pid(), id) {
            return self.replies.attributes(caller.request_id(), &entry);
        }
        if let Some(local) = self.names.local_on(id) {
            return local.redirect(reply);
        }
        self.names.record_stat(caller, id);
        match self.names.entry(id) {
            Ok(entry) => self.replies.attributes(caller.request_id(), &entry),
            Err(errno) => reply.error(errno),
        }
    }
}
