//! `/backup`: the whole state and the history database at one sequence number, for admins. It is a stream, generated
//! as it is read.

use super::core::handles::{OpenContext, not_open_for};
use super::core::server::Server;
use super::core::table::RequestContext;
use super::forward;
use blixard_engine::storage::backup::{DatabaseCopy, PartReader, database_bytes, inputs_bytes};
use blixard_engine::{ChunkReader, Engine};
use blixard_engine_state::{AccessTarget, Permission, State};
use blixard_fs_tree::{Completion, Handle, OpenMode, StreamRequest};
use blixard_text::Refusal;
use bytes::Bytes;
use std::sync::Arc;
use tokio::sync::Mutex;

/// An estimate of the size stops counting here, so that `ls -l` stays fast.
const ESTIMATE_BYTES_MAX: u64 = 16 << 20;

struct BackupHandle {
    open: OpenContext,
    /// Created at the first read, so that an open alone costs nothing.
    backup: Arc<Mutex<Option<Backup>>>,
}

/// The backup of one open.
struct Backup {
    state: Arc<State>,
    /// Passed on to the reader, so that it is deleted as soon as it has been sent.
    database: Option<Arc<DatabaseCopy>>,
    /// What the database adds to the size.
    database_bytes: u64,
    size: Option<u64>,
    reader: Option<ChunkReader>,
}

impl Backup {
    /// The backup in this slot, which is started if there is none.
    async fn started<'b>(slot: &'b mut Option<Backup>, engine: &Engine) -> Result<&'b mut Backup, Refusal> {
        match slot {
            Some(backup) => Ok(backup),
            None => {
                // Not the state that readers see, which may show exits that are not in the log.
                let (state, database) = engine.backup_source().await?;
                let database_bytes = database_bytes(database.file.bytes);
                let database = Some(Arc::new(database));
                Ok(slot.insert(Backup { state, database, database_bytes, size: None, reader: None }))
            }
        }
    }

    async fn read(&mut self, server: &Server, count: usize) -> Result<Bytes, Refusal> {
        let reader = match &mut self.reader {
            Some(reader) => reader,
            none => none.insert(start(server, self.state.clone(), self.database.clone())?),
        };
        self.database = None;
        reader.read(count).await.map_err(Refusal::again)
    }

    async fn size(&mut self, engine: &Engine) -> Result<u64, Refusal> {
        let size = match self.size {
            Some(size) => size,
            None => self.database_bytes + count_bytes(engine, self.state.clone(), u64::MAX).await?,
        };
        self.size = Some(size);
        Ok(size)
    }
}

/// Generates the state's encoding and discards it, until its end or `limit`. Job input is counted without reading it.
async fn count_bytes(engine: &Engine, state: Arc<State>, limit: u64) -> Result<u64, Refusal> {
    let (mut reader, mut size) = (engine.backup_of(state.clone(), None, None)?, 0);
    while size < limit {
        match reader.read(usize::MAX).await.map_err(Refusal::again)?.len() {
            0 => break,
            length => size += length as u64,
        }
    }
    Ok(size + inputs_bytes(&state))
}

/// The approximate size, without copying the database.
async fn estimate(engine: &Engine) -> Result<u64, Refusal> {
    let state = engine.state();
    let database = engine.archive().map_or(0, |archive| database_bytes(archive.status().bytes));
    Ok(database + count_bytes(engine, state, ESTIMATE_BYTES_MAX).await?)
}

pub(super) fn open(request: &RequestContext<'_>, mode: OpenMode) -> Result<Arc<dyn Handle>, Refusal> {
    if request.server.engine().archive().is_none() {
        // Without a timeout, because the member first copies its database.
        return forward::open_on_member(request, "backup".to_owned(), mode, None);
    }
    Ok(Arc::new(BackupHandle { open: OpenContext::of(request), backup: Arc::default() }))
}

fn start(server: &Server, state: Arc<State>, database: Option<Arc<DatabaseCopy>>) -> Result<ChunkReader, Refusal> {
    let (parts, runtime) = (server.clone(), tokio::runtime::Handle::current());
    let read_part: PartReader = Box::new(move |job, held| {
        let read = runtime.block_on(parts.input_store()?.read_part(job, held));
        read.inspect_err(|refusal| blixard_util::warn!(%refusal, "the backup lacks the input of a job")).ok()
    });
    server.engine().backup_of(state, database, Some(read_part))
}

async fn serve(
    slot: &mut Option<Backup>,
    server: &Server,
    request: StreamRequest,
    count: usize,
) -> Result<Bytes, Refusal> {
    let engine = server.engine();
    let size = match request {
        StreamRequest::Next | StreamRequest::At(_) => {
            return Backup::started(slot, engine).await?.read(server, count).await;
        }
        StreamRequest::Size => Backup::started(slot, engine).await?.size(engine).await?,
        StreamRequest::SizeEstimate => estimate(engine).await?,
    };
    Ok(StreamRequest::size_reply(size))
}

impl Handle for BackupHandle {
    fn read(&self, offset: u64, count: usize) -> Completion<Bytes> {
        let (open, backup, request) = (self.open.clone(), self.backup.clone(), StreamRequest::decode(offset));
        // The user's role may have changed since the open.
        if !open.server.state().may(&open.caller.user, AccessTarget::Cluster, Permission::Administer) {
            let message = format!("no permission to read 'backup': user '{}' is no longer an admin", open.caller.user);
            return Completion::Now(open.record_error(Err(Refusal::denied(message))));
        }
        Completion::Later(Box::pin(async move {
            let mut backup = backup.lock().await;
            let read = serve(&mut backup, &open.server, request, count).await;
            open.record_read_error(request, read)
        }))
    }

    fn write(&self, _offset: u64, _data: Bytes) -> Completion<usize> {
        Completion::Now(Err(not_open_for("writing")))
    }
}
