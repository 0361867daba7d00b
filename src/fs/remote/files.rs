//! Open files. After the connection was lost a file is opened anew when it is used next; what can't go on where it was says so
//! once, with EIO.

use super::link::RemoteSession;
use super::{GETATTR_MASK, OpenAttributes, RemoteError, RemoteShared, RequestEffect, attributes};
use crate::fs::core::error_replay::ErrorReplay;
use crate::fs::core::tree::{Completion, Handle, OpenMode, OpenedFile};
use crate::ninep::client::{ClientFile, OpenPrefetch};
use crate::ninep::linux::open;
use crate::text::Refusal;
use bytes::Bytes;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// How much of a text is fetched together with its open, in bytes: all of most files here.
const PREFETCH_BYTES: u32 = 8 * 1024;
/// How long the answer to a read of what is no stream may take.
const READ_TIMEOUT: Duration = Duration::from_secs(10);

/// The open file of one connection.
struct SessionFile {
    session: u64,
    file: Arc<ClientFile>,
    /// That the connection was lost has been said.
    loss_reported: bool,
}

/// What was fetched together with the open, and is given to who reads on from the start; once, since what is read later is to be
/// what is there later.
enum Prefetched {
    Text(Bytes),
    /// All of it was read, up to here.
    End(u64),
    Empty,
}

struct RemoteFile {
    shared: Arc<RemoteShared>,
    inode: u64,
    mode: OpenMode,
    stream: bool,
    /// The version of the text that was opened.
    version: u32,
    current: Mutex<SessionFile>,
    prefetched: Mutex<Prefetched>,
    /// Something was written through this open.
    written: AtomicBool,
    /// Something was read of this stream.
    was_read: AtomicBool,
    /// A write has opened it anew, and whoever reads it has not been told.
    unreported_gap: AtomicBool,
    error_replay: ErrorReplay,
}

/// An open file of a remote tree.
pub(super) struct RemoteHandle(Arc<RemoteFile>);

fn flags(mode: OpenMode) -> u32 {
    let access = match (mode.read, mode.write) {
        (true, true) => open::READ_WRITE,
        (false, true) => open::WRITE_ONLY,
        _ => open::READ_ONLY,
    };
    let flag_if = |wanted, flag| if wanted { flag } else { 0 };
    access
        | flag_if(mode.truncate, open::TRUNCATE)
        | flag_if(mode.append, open::APPEND)
        | flag_if(mode.nonblock, open::NONBLOCK)
}

fn gap_error() -> Refusal {
    Refusal::fault("the connection was lost, and what is read now does not follow what was read before")
}

/// Opens the file.
pub(super) async fn open(shared: Arc<RemoteShared>, inode: u64, mode: OpenMode) -> Result<OpenedFile, Refusal> {
    let stream = shared.inodes.is_stream(inode);
    let open_on = |session: Arc<RemoteSession>| open_and_prefetch(&shared, session, inode, mode, stream);
    let (current, version, prefetched) = shared.with_retry(open_on).await?;
    let (current, prefetched) = (Mutex::new(current), Mutex::new(prefetched));
    let [written, was_read, unreported_gap] = [(); 3].map(|()| AtomicBool::new(false));
    let error_replay = ErrorReplay::default();
    let open = RemoteFile {
        shared,
        inode,
        mode,
        stream,
        version,
        current,
        prefetched,
        written,
        was_read,
        unreported_gap,
        error_replay,
    };
    Ok(OpenedFile { handle: Arc::new(RemoteHandle(Arc::new(open))), stream, commands: false })
}

async fn open_and_prefetch(
    shared: &RemoteShared,
    session: Arc<RemoteSession>,
    inode: u64,
    mode: OpenMode,
    stream: bool,
) -> Result<(SessionFile, u32, Prefetched), RemoteError> {
    let fid = shared.fid(&session, inode).await?;
    let current = |file| SessionFile { session: session.number(), file: Arc::new(file), loss_reported: false };
    if stream || mode.write {
        return Ok((current(fid.open(flags(mode)).await?), 0, Prefetched::Empty));
    }
    let count = PREFETCH_BYTES.min(session.data_bytes_max());
    let (file, OpenPrefetch { getattr: stat, data }) = fid.open_and_read(flags(mode), GETATTR_MASK, count).await?;
    let whole = data.len() as u64 == stat.attributes.size;
    *shared.open_attributes() = Some(OpenAttributes { attributes: attributes(inode, &stat), at: Instant::now() });
    Ok((current(file), stat.qid.version, if whole { Prefetched::Text(data) } else { Prefetched::Empty }))
}

impl RemoteFile {
    fn current(&self) -> MutexGuard<'_, SessionFile> {
        self.current.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn prefetched(&self) -> MutexGuard<'_, Prefetched> {
        self.prefetched.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The next part of what was fetched with the open, if this is who reads it.
    fn take_prefetched(&self, offset: u64, count: usize) -> Option<Bytes> {
        let mut prefetched = self.prefetched();
        match std::mem::replace(&mut *prefetched, Prefetched::Empty) {
            Prefetched::Text(mut text) if offset == 0 => {
                if text.len() <= count {
                    *prefetched = Prefetched::End(text.len() as u64);
                }
                text.truncate(count);
                Some(text)
            }
            Prefetched::End(end) if offset == end => Some(Bytes::new()),
            _ => None,
        }
    }

    /// The file over this connection, if it is open there.
    fn file_on(&self, session: &RemoteSession) -> Option<Arc<ClientFile>> {
        let current = self.current();
        (current.session == session.number()).then(|| current.file.clone())
    }

    /// That the connection was lost is to be said now.
    fn mark_loss_reported(&self) -> bool {
        !std::mem::replace(&mut self.current().loss_reported, true)
    }

    /// Opens it over this connection.
    async fn reopen(&self, session: &RemoteSession, offset: u64) -> Result<Arc<ClientFile>, RemoteError> {
        let fid = self.shared.fid(session, self.inode).await?;
        // What is written next goes behind what was.
        let append = self.mode.append || self.written.load(Ordering::SeqCst);
        let mode = OpenMode { truncate: false, append, ..self.mode };
        let file = Arc::new(fid.open(flags(mode)).await?);
        if offset != 0 && !self.stream && fid.getattr(GETATTR_MASK).await?.qid.version != self.version {
            return Err(gap_error().into());
        }
        *self.current() = SessionFile { session: session.number(), file: file.clone(), loss_reported: false };
        Ok(file)
    }

    async fn read(&self, offset: u64, count: u32) -> Result<Bytes, Refusal> {
        if self.stream {
            return self.read_stream(count).await;
        }
        let read = |session: Arc<RemoteSession>| async move {
            let file = match self.file_on(&session) {
                Some(file) => file,
                None => self.reopen(&session, offset).await?,
            };
            Ok(file.read_some(offset, count, Some(READ_TIMEOUT)).await?)
        };
        self.shared.with_retry(read).await
    }

    async fn read_stream(&self, count: u32) -> Result<Bytes, Refusal> {
        let session = self.shared.link.session().await?;
        if self.unreported_gap.swap(false, Ordering::SeqCst) {
            return Err(gap_error());
        }
        let file = match self.file_on(&session) {
            Some(file) => file,
            None if self.mark_loss_reported() => return Err(gap_error()),
            None => self.reopen(&session, 0).await.map_err(|trouble| trouble.into_refusal(RequestEffect::ReadOnly))?,
        };
        self.was_read.store(true, Ordering::SeqCst);
        file.read_stream(0, count, None).await.map_err(|error| {
            let trouble = RemoteError::Client(error);
            if trouble.is_connection_loss() {
                self.mark_loss_reported();
                return gap_error();
            }
            trouble.into_refusal(RequestEffect::ReadOnly)
        })
    }

    /// Writes, once: what was sent over a connection that is lost may have been done.
    async fn write(&self, offset: u64, data: &[u8]) -> Result<usize, Refusal> {
        let write = |session: Arc<RemoteSession>| async move {
            let file = match self.file_on(&session) {
                Some(file) => file,
                None => {
                    let loss_reported = self.current().loss_reported;
                    let file = self.reopen(&session, 0).await?;
                    self.unreported_gap
                        .fetch_or(!loss_reported && self.was_read.load(Ordering::SeqCst), Ordering::SeqCst);
                    file
                }
            };
            file.write(offset, data).await?;
            self.written.store(true, Ordering::SeqCst);
            Ok(data.len())
        };
        self.shared.without_retry(write).await
    }
}

impl Handle for RemoteHandle {
    fn read(&self, offset: u64, count: usize) -> Completion<Bytes> {
        if let Some(part) = self.0.take_prefetched(offset, count) {
            return Completion::Now(Ok(part));
        }
        let (open, count) = (self.0.clone(), u32::try_from(count).unwrap_or(u32::MAX));
        Completion::Later(Box::pin(async move { open.read(offset, count).await }))
    }

    fn write(&self, offset: u64, data: Bytes) -> Completion<usize> {
        *self.0.prefetched() = Prefetched::Empty;
        if let Some(refusal) = self.0.error_replay.replay(&data) {
            return Completion::Now(Err(refusal));
        }
        let open = self.0.clone();
        Completion::Later(Box::pin(async move {
            let written = open.write(offset, &data).await;
            open.error_replay.record(&data, written)
        }))
    }
}
