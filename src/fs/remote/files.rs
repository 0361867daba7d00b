//! Open files of a remote tree. After a connection loss a file is reopened at its next use. If it cannot resume where
//! it was, its reads fail with EIO. A live stream, such as `events`, fails only once.

use super::link::Origin;
use super::link::RemoteSession;
use super::{GETATTR_MASK, OpenAttributes, RemoteError, RemoteShared, RequestEffect, attributes};
use blixard_fs_tree::error_replay::ErrorReplay;
use blixard_fs_tree::{
    Behaviour, Completion, END_LINE_OFFSET, Handle, OpenMode, OpenedFile, Resumption, StreamRequest,
};
use blixard_ninep::client::{ClientFile, OpenPrefetch};
use blixard_ninep::linux::open;
use blixard_text::Refusal;
use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// How much of a file is prefetched with its open. This covers most files entirely.
const PREFETCH_BYTES: u32 = 8 * 1024;
/// The read timeout for files that are not streams.
const READ_TIMEOUT: Duration = Duration::from_secs(10);

/// The file as opened on one connection.
struct SessionFile {
    session: u64,
    file: Arc<ClientFile>,
    /// The loss of this connection has been reported to the reader.
    loss_reported: bool,
}

/// Data prefetched with the open. It serves one sequential read from the start, because later reads must see current
/// data.
enum Prefetched {
    Text(Bytes),
    /// All of it has been read; the file ends at this offset.
    End(u64),
    Empty,
}

struct RemoteFile {
    shared: Arc<RemoteShared>,
    inode: u64,
    mode: OpenMode,
    stream: bool,
    behaviour: Behaviour,
    /// The qid version at the open.
    version: u32,
    current: Mutex<SessionFile>,
    prefetched: Mutex<Prefetched>,
    /// Data has been written through this open.
    written: AtomicBool,
    /// The last write has ended within a line. The server loses that line with the connection.
    mid_line: AtomicBool,
    /// The stream has been read through this open.
    was_read: AtomicBool,
    /// A write reopened the file, and the gap has not been reported to the reader.
    unreported_gap: AtomicBool,
    error_replay: ErrorReplay,
    snapshot_call: Mutex<Option<SnapshotCall>>,
}

/// A guest's last write to a `call`, if that saves memory. A fork wakes in it, and has no such call on its host.
#[derive(Clone)]
enum SnapshotCall {
    WrittenOn(Arc<RemoteSession>),
    /// With the unread rest of the reply.
    Woken(Bytes),
}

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

fn saves_memory(verb: &[u8]) -> bool {
    verb.starts_with(b"snapshot ") && verb.split(u8::is_ascii_whitespace).any(|word| word == b"memory=yes")
}

fn gap_error() -> Refusal {
    Refusal::fault("the connection was lost; further data would not continue the data already read")
}

pub(super) async fn open(shared: Arc<RemoteShared>, inode: u64, mode: OpenMode) -> Result<OpenedFile, Refusal> {
    let (stream, behaviour) = (shared.inodes.is_stream(inode), shared.inodes.behaviour(inode));
    let open_on = |session: Arc<RemoteSession>| open_and_prefetch(&shared, session, inode, mode, stream);
    let (current, version, prefetched) = shared.with_retry(open_on).await?;
    let (current, prefetched) = (Mutex::new(current), Mutex::new(prefetched));
    let [written, mid_line, was_read, unreported_gap] = [(); 4].map(|()| AtomicBool::new(false));
    let error_replay = ErrorReplay::default();
    let open = RemoteFile {
        shared,
        inode,
        mode,
        stream,
        behaviour,
        version,
        current,
        prefetched,
        written,
        mid_line,
        was_read,
        unreported_gap,
        error_replay,
        snapshot_call: Mutex::default(),
    };
    Ok(OpenedFile { handle: Arc::new(RemoteHandle(Arc::new(open))), stream, takes_lines: false })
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
        self.current.lock()
    }

    fn prefetched(&self) -> MutexGuard<'_, Prefetched> {
        self.prefetched.lock()
    }

    /// Serves a read from the prefetched data, if it is the expected sequential read.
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

    /// The file, if it is open on this connection.
    fn file_on(&self, session: &RemoteSession) -> Option<Arc<ClientFile>> {
        let current = self.current();
        (current.session == session.number()).then(|| current.file.clone())
    }

    /// Marks the connection loss as reported. Returns true the first time.
    fn mark_loss_reported(&self) -> bool {
        !std::mem::replace(&mut self.current().loss_reported, true)
    }

    /// Reopens the file on this connection.
    async fn reopen(&self, session: &RemoteSession, offset: u64) -> Result<Arc<ClientFile>, RemoteError> {
        let fid = self.shared.fid(session, self.inode).await?;
        // Further writes must append to the earlier ones.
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
        // A read ends the line, unless that was lost.
        if self.mid_line.load(Ordering::SeqCst) {
            let session = self.shared.link.session().await?;
            self.file_on(&session).ok_or_else(gap_error)?;
            self.mid_line.store(false, Ordering::SeqCst);
        }
        if self.stream {
            return match StreamRequest::decode(offset) {
                StreamRequest::Next => self.read_next(count).await,
                _ => self.query(offset, count).await,
            };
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

    /// Passes on a request that does not use the cursor. Its answer would mean nothing for a reopened file.
    async fn query(&self, offset: u64, count: u32) -> Result<Bytes, Refusal> {
        let session = self.shared.link.session().await?;
        let data = self.file_on(&session).ok_or_else(gap_error)?.read_some(offset, count, None).await;
        data.map_err(|error| RemoteError::Client(error).into_refusal(RequestEffect::ReadOnly))
    }

    async fn read_next(&self, count: u32) -> Result<Bytes, Refusal> {
        let call = self.snapshot_call.lock().clone();
        let mut reply = match call {
            None => return self.read_stream(count).await,
            Some(SnapshotCall::Woken(rest)) => rest,
            Some(SnapshotCall::WrittenOn(session)) => {
                let file = self.current().file.clone();
                match file.read_stream(0, count, None).await.map_err(RemoteError::Client) {
                    Err(error) if error.is_connection_loss() => self.reply_after_loss(&session).await?,
                    Ok(data) if !data.is_empty() => return Ok(data),
                    end => {
                        *self.snapshot_call.lock() = None;
                        return end.map_err(|error| error.into_refusal(RequestEffect::ReadOnly));
                    }
                }
            }
        };
        let part = reply.split_to(reply.len().min(count as usize));
        *self.snapshot_call.lock() = Some(SnapshotCall::Woken(reply));
        Ok(part)
    }

    /// A fork exists only if the snapshot has succeeded. The same VM may have been suspended after its failure.
    async fn reply_after_loss(&self, lost: &RemoteSession) -> Result<Bytes, Refusal> {
        let is_fork = self.shared.link.next_session(lost).await?.origin.vm() != lost.origin.vm();
        Ok(if is_fork { "done\n" } else { "unknown the connection to the host was interrupted\n" }.into())
    }

    async fn read_stream(&self, count: u32) -> Result<Bytes, Refusal> {
        let session = self.shared.link.session().await?;
        let resumption = self.behaviour.resumption;
        if resumption == Resumption::BeforeFirstByte && !self.was_read.load(Ordering::SeqCst) {
            return self.await_first_part(count).await;
        }
        if self.unreported_gap.swap(false, Ordering::SeqCst) {
            return Err(gap_error());
        }
        let file = match self.file_on(&session) {
            Some(file) => file,
            // Programs read on after an error, as BusyBox's cat does after sendfile(2). They must not get the start of
            // the data again, or the usage text in place of a reply.
            None if self.mark_loss_reported() || resumption != Resumption::AfterGap => return Err(gap_error()),
            None => self.reopen(&session, 0).await.map_err(|error| error.into_refusal(RequestEffect::ReadOnly))?,
        };
        self.was_read.store(true, Ordering::SeqCst);
        file.read_stream(0, count, None).await.map_err(|error| {
            let error = RemoteError::Client(error);
            if error.is_connection_loss() {
                self.mark_loss_reported();
                return gap_error();
            }
            error.into_refusal(RequestEffect::ReadOnly)
        })
    }

    /// Whether it is one of these files, in a guest's mount.
    fn is_guests(&self, session: &RemoteSession, names: &[&str]) -> bool {
        let is_guest = matches!(session.origin, Origin::Host { .. });
        is_guest && self.shared.inodes.name(self.inode).is_some_and(|name| names.contains(&name.as_str()))
    }

    /// Asks again on each new connection, as after the loss of a node. A guest that saves its memory is frozen in this
    /// read, and each of its forks wakes here.
    async fn await_first_part(&self, count: u32) -> Result<Bytes, Refusal> {
        let mut session = self.shared.link.session().await?;
        loop {
            let read = async {
                let file = match self.file_on(&session) {
                    Some(file) => file,
                    None => self.reopen(&session, 0).await?,
                };
                Ok::<_, RemoteError>(file.read_stream(0, count, None).await?)
            };
            match read.await {
                Err(error) if error.is_connection_loss() => session = self.shared.link.next_session(&session).await?,
                Err(error) => return Err(error.into_refusal(RequestEffect::ReadOnly)),
                Ok(part) => {
                    self.was_read.store(true, Ordering::SeqCst);
                    return Ok(part);
                }
            }
        }
    }

    /// The guest may be frozen before it has the reply to its verb. If it then wakes in another start, the verb worked.
    async fn woke_from_snapshot(&self, lost: &RemoteSession, verb: &[u8]) -> bool {
        if !self.is_guests(lost, &["ctl", "call"]) || !verb.starts_with(b"snapshot ") {
            return false;
        }
        self.shared.link.next_session(lost).await.is_ok_and(|next| next.origin != lost.origin)
    }

    /// Whether the server holds written data that it discards with the connection.
    fn has_draft(&self) -> bool {
        let is_replaced = self.behaviour.writes.is_replaced_at_close();
        self.mid_line.load(Ordering::SeqCst) || is_replaced && self.written.load(Ordering::SeqCst)
    }

    /// Writes without retrying: a write sent on a lost connection may have taken effect.
    async fn write(&self, offset: u64, data: &[u8]) -> Result<usize, Refusal> {
        let write = |session: Arc<RemoteSession>| async move {
            let file = match self.file_on(&session) {
                Some(file) => file,
                None if self.has_draft() => return Err(gap_error().into()),
                None if offset == END_LINE_OFFSET => return Ok(0),
                None => {
                    let loss_reported = self.current().loss_reported;
                    let file = self.reopen(&session, 0).await?;
                    self.unreported_gap
                        .fetch_or(!loss_reported && self.was_read.load(Ordering::SeqCst), Ordering::SeqCst);
                    file
                }
            };
            *self.snapshot_call.lock() = None;
            match file.write(offset, data).await.map_err(RemoteError::Client) {
                Err(error) if error.is_connection_loss() && self.woke_from_snapshot(&session, data).await => {}
                written => written?,
            }
            if self.is_guests(&session, &["call"]) && saves_memory(data) {
                *self.snapshot_call.lock() = Some(SnapshotCall::WrittenOn(session));
            }
            self.written.store(true, Ordering::SeqCst);
            Ok(data.len())
        };
        let written = self.shared.without_retry(write).await;
        if offset == END_LINE_OFFSET {
            self.mid_line.store(false, Ordering::SeqCst);
        } else if self.behaviour.writes.takes_lines() && !data.is_empty() {
            // After a failed write, the next one may start within a line too.
            let is_rest_lost = written.is_err() && self.mid_line.load(Ordering::SeqCst);
            self.mid_line.store(is_rest_lost || !data.ends_with(b"\n"), Ordering::SeqCst);
        }
        written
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
