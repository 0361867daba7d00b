//! `/backup`: the whole state at one sequence number, for admins. A stream: it is made as it is read.

use super::core::handles::{OpenContext, not_open_for};
use super::core::table::RequestContext;
use super::core::tree::{Completion, Handle, OpenMode};
use crate::engine::ChunkReader;
use crate::engine::state::{AccessTarget, Operation};
use crate::text::Refusal;
use bytes::Bytes;
use std::sync::Arc;
use tokio::sync::Mutex;

struct BackupHandle {
    open: OpenContext,
    /// None until the first read: whoever only opens it costs nothing.
    reader: Arc<Mutex<Option<ChunkReader>>>,
}

/// Opens it.
pub(super) fn open(request: &RequestContext<'_>, _mode: OpenMode) -> Result<Arc<dyn Handle>, Refusal> {
    Ok(Arc::new(BackupHandle { open: OpenContext::of(request), reader: Arc::default() }))
}

impl Handle for BackupHandle {
    fn read(&self, _offset: u64, count: usize) -> Completion<Bytes> {
        let (open, reader) = (self.open.clone(), self.reader.clone());
        // The role may have been another at the open.
        if !open.server.state().may(&open.caller.user, AccessTarget::Cluster, Operation::Administer) {
            let message = format!("no permission to read 'backup': user '{}' is no admin any more", open.caller.user);
            return Completion::Now(open.record_error(Err(Refusal::denied(message))));
        }
        Completion::Later(Box::pin(async move {
            let mut reader = reader.lock().await;
            let reading = match &mut *reader {
                Some(reading) => reading,
                none => none.insert(open.record_error(open.server.engine().backup())?),
            };
            let read = reading.read(count).await;
            open.record_error(read.map_err(Refusal::again))
        }))
    }

    fn write(&self, _offset: u64, _data: Bytes) -> Completion<usize> {
        Completion::Now(Err(not_open_for("writing")))
    }
}
