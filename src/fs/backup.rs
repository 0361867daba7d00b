//! `/backup`: the whole state at one sequence number, for admins. It is a stream, generated as it is read.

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
    /// Created at the first read, so that an open alone costs nothing.
    reader: Arc<Mutex<Option<ChunkReader>>>,
}

pub(super) fn open(request: &RequestContext<'_>, _mode: OpenMode) -> Result<Arc<dyn Handle>, Refusal> {
    Ok(Arc::new(BackupHandle { open: OpenContext::of(request), reader: Arc::default() }))
}

impl Handle for BackupHandle {
    fn read(&self, _offset: u64, count: usize) -> Completion<Bytes> {
        let (open, reader) = (self.open.clone(), self.reader.clone());
        // The user's role may have changed since the open.
        if !open.server.state().may(&open.caller.user, AccessTarget::Cluster, Operation::Administer) {
            let message = format!("no permission to read 'backup': user '{}' is no longer an admin", open.caller.user);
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
