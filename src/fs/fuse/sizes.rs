//! The sizes of streams that can be measured. tar, rsync and `tail -f` read no more than the size.
//!
//! The exact size belongs to an open file: two opens of `backup` differ. The kernel does not say which open file an
//! fstat(2) is for, so it is matched by the caller. A stat without an open file gets an estimate.

use super::mountable::{Attributes, Mountable};
use super::program::{Program, is_same_process};
use super::short_stream::{READ_BYTES, Reader, Samples, ShortStream};
use blixard_fs_tree::{Completion, Handle, OpenMode, Sizing, StreamRequest};
use blixard_text::{Code, Refusal};
use bytes::{Bytes, BytesMut};
use fuser::FileType;
use parking_lot::{Mutex, MutexGuard};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// How long a stat waits for an estimate.
const ESTIMATE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long it waits for a stream to be read whole, if the caller depends on the size.
const COUNT_TIMEOUT: Duration = Duration::from_secs(120);
/// How long it waits for a stream to be generated. The caller may only want to know that the file exists.
const GENERATE_TIMEOUT: Duration = Duration::from_secs(5);
/// Reported after that. A program that relies on it meets an early end of file, and fails.
const UNREACHABLE_BYTES: u64 = 1 << 47;
/// Reported if there is no estimate. tar would archive a file of size 0 without opening it, and so miss the error.
const UNKNOWN_BYTES: u64 = 4096;

/// A measurable stream that is open for reading only.
pub(super) struct MeasuredStream {
    pub(super) handle: Arc<dyn Handle>,
    sizing: Sizing,
    reader: Reader,
    mode: OpenMode,
    /// The last size, and the modification time when it was first seen. tar rejects a file whose time changes.
    last: Mutex<Option<(u64, Duration)>>,
    /// Why it could not be measured. Reads report that, because rsync gives up altogether if an fstat fails.
    failure: Mutex<Option<Refusal>>,
    /// The kernel reads several pages of a mapping at once, and a stream takes one read at a time.
    turn: tokio::sync::Mutex<()>,
    /// It stays charged to its user's quota.
    _opened: Arc<dyn Handle>,
}

impl MeasuredStream {
    pub(super) fn new(
        opened: Arc<dyn Handle>,
        sizing: Sizing,
        reader: Reader,
        mode: OpenMode,
        samples: &Samples,
    ) -> MeasuredStream {
        let handle: Arc<dyn Handle> = match (samples.take(reader), sizing) {
            (Some(sample), _) => sample,
            (None, Sizing::Short | Sizing::Sample) => Arc::new(ShortStream::new(opened.clone())),
            (None, _) => opened.clone(),
        };
        MeasuredStream {
            handle,
            sizing,
            reader,
            mode,
            last: Mutex::default(),
            failure: Mutex::default(),
            turn: Default::default(),
            _opened: opened,
        }
    }

    pub(super) fn failure(&self) -> Option<Refusal> {
        self.failure.lock().clone()
    }

    fn last(&self) -> MutexGuard<'_, Option<(u64, Duration)>> {
        self.last.lock()
    }

    /// The size that a program has been given, if any.
    pub(super) fn reported_size(&self) -> Option<u64> {
        self.last().map(|(size, _)| size)
    }

    pub(super) fn is_growing(&self) -> bool {
        self.sizing == Sizing::Growing
    }

    /// Reads a growing stream. Fills the read up to `size`, because `tail` takes a short read for the end of the file.
    pub(super) async fn read_at(&self, offset: u64, count: usize, size: u64) -> Result<Bytes, Refusal> {
        let mut data = Vec::new();
        loop {
            let request = StreamRequest::At(offset + data.len() as u64);
            let part = self.handle.read(request.encode(), count - data.len()).resolve().await?;
            data.extend_from_slice(&part);
            if part.is_empty() || data.len() >= count || offset + data.len() as u64 >= size {
                return Ok(data.into());
            }
        }
    }

    /// Like `read_at`, but never waits for the stream to grow.
    pub(super) async fn read_existing(&self, offset: u64, count: usize) -> Result<Bytes, Refusal> {
        let _turn = self.turn.lock().await;
        let size = StreamRequest::Size.measure(&*self.handle).await?;
        if offset < size { self.read_at(offset, count, size).await } else { Ok(Bytes::new()) }
    }

    async fn size(&self, mounted: &dyn Mountable) -> Result<u64, Refusal> {
        if self.sizing != Sizing::Long {
            return StreamRequest::Size.measure(&*self.handle).await;
        }
        if let Some(size) = self.reported_size() {
            return self.failure().map_or(Ok(size), Err);
        }
        // A job's archive is the same at each open. Like a read, this waits for the job's end.
        let again = mounted.open(self.reader.uid, self.reader.inode, self.mode).resolve().await?;
        count(&*again.handle).await.map_err(|(NoSize::Refused(refusal) | NoSize::CutShort(refusal))| refusal)
    }

    /// Completes the attributes with the exact size.
    pub(super) async fn measure(&self, mounted: &dyn Mountable, attributes: Attributes) -> Attributes {
        let size = match self.size(mounted).await {
            Err(refusal) if refusal.code == Code::Unsupported => return attributes,
            measured => {
                *self.failure.lock() = measured.clone().err();
                match (measured, self.reported_size()) {
                    (Ok(size), _) => size,
                    // `tail -f` reads, and so learns of the failure, only if the size changes.
                    (Err(_), Some(last)) => last + 1,
                    (Err(_), None) => UNKNOWN_BYTES,
                }
            }
        };
        let mut last = self.last();
        let modified = last.filter(|(before, _)| *before == size).map_or(attributes.modified, |(_, time)| time);
        *last = Some((size, modified));
        Attributes { size, modified, ..attributes }
    }
}

/// Fills each read of a stream up to the size that was reported. tar takes a short read for a file that has shrunk.
pub(super) struct FullReads {
    handle: Arc<dyn Handle>,
    /// None fills all reads.
    measured: Option<Arc<MeasuredStream>>,
    progress: Arc<tokio::sync::Mutex<Progress>>,
}

#[derive(Default)]
struct Progress {
    fetched: u64,
    /// Fetched but not delivered. It outlives a read that is interrupted.
    pending: BytesMut,
    /// Each later read fails too, because the kernel drops the error of a read(2) that has got some data.
    failure: Option<Refusal>,
}

impl FullReads {
    pub(super) fn new(handle: Arc<dyn Handle>, measured: Option<Arc<MeasuredStream>>) -> FullReads {
        FullReads { handle, measured, progress: Arc::default() }
    }
}

impl Handle for FullReads {
    fn read(&self, offset: u64, count: usize) -> Completion<Bytes> {
        let (handle, progress) = (self.handle.clone(), self.progress.clone());
        let size = self.measured.as_ref().map_or(u64::MAX, |stream| stream.reported_size().unwrap_or(0));
        Completion::Later(Box::pin(async move {
            let mut progress = progress.lock().await;
            if let Some(failure) = &progress.failure {
                return Err(failure.clone());
            }
            // read(2) has no offset here. The reads for a mapping do, and may arrive in any order.
            let delivered = progress.fetched - progress.pending.len() as u64;
            if offset != 0 && offset != delivered {
                return Err(Refusal::invalid("invalid offset: this file can only be read in order"));
            }
            while progress.pending.len() < count && (progress.pending.is_empty() || progress.fetched < size) {
                let wanted = count - progress.pending.len();
                let part = match handle.read(StreamRequest::Next.encode(), wanted).resolve().await {
                    Ok(part) => part,
                    Err(refusal) if progress.fetched == 0 => return Err(refusal),
                    Err(refusal) => return Err(progress.failure.insert(refusal).clone()),
                };
                if part.is_empty() {
                    break;
                }
                progress.fetched += part.len() as u64;
                progress.pending.extend_from_slice(&part);
            }
            let length = count.min(progress.pending.len());
            Ok(progress.pending.split_to(length).freeze())
        }))
    }

    fn write(&self, offset: u64, data: Bytes) -> Completion<usize> {
        self.handle.write(offset, data)
    }
}

/// Completes the attributes of a file that the caller has not opened, if it is a measurable stream that they may read.
pub(super) fn with_estimate(
    mounted: &Arc<dyn Mountable>,
    samples: &Arc<Samples>,
    reader: Reader,
    found: Completion<Attributes>,
) -> Completion<Attributes> {
    if matches!(found, Completion::Now(Ok(file)) if missing_size(&**mounted, reader, file).is_none()) {
        return found;
    }
    let mounted = mounted.clone();
    let samples = samples.clone();
    Completion::Later(Box::pin(async move {
        let file = found.resolve().await?;
        let Some(sizing) = missing_size(&*mounted, reader, file) else { return Ok(file) };
        let program = Program::of(reader.pid);
        // A generated stream has no exact size before its open, so the stat opens it for the caller.
        if sizing == Sizing::Generated && program == Program::EarlySizer {
            match tokio::time::timeout(GENERATE_TIMEOUT, generate(&*mounted, &samples, reader)).await {
                Ok(Ok(size)) => return Ok(Attributes { size, ..file }),
                // Such as a disk in use, whose estimate is an upper bound.
                Ok(Err(refusal)) if !is_transient(&refusal) => {}
                Ok(Err(_)) | Err(_) => return Ok(Attributes { size: UNREACHABLE_BYTES, ..file }),
            }
        }
        let must_be_exact = sizing != Sizing::Generated && matches!(program, Program::Archiver | Program::EarlySizer);
        if sizing == Sizing::Long && !must_be_exact {
            return Ok(file);
        }
        let limit = if must_be_exact { COUNT_TIMEOUT } else { ESTIMATE_TIMEOUT };
        let size = match tokio::time::timeout(limit, estimate(&*mounted, &samples, reader, sizing)).await {
            Ok(Ok(size)) => size,
            Ok(Err(NoSize::Refused(refusal))) if refusal.code == Code::Unsupported => 0,
            // With any made-up size, the caller would stop before the error, and take that part for the whole.
            Ok(Err(NoSize::CutShort(refusal))) if must_be_exact => return Err(refusal),
            // So it would if the node were back by the time of its read.
            Ok(Err(NoSize::Refused(refusal))) if must_be_exact && is_transient(&refusal) => return Err(refusal),
            Err(_elapsed) if must_be_exact => return Err(Refusal::timed_out("timed out: the file has no size yet")),
            // `ls -l` must not fail.
            _ => UNKNOWN_BYTES,
        };
        Ok(Attributes { size, ..file })
    }))
}

fn missing_size(mounted: &dyn Mountable, reader: Reader, file: Attributes) -> Option<Sizing> {
    let may_be_stream = file.size == 0 && file.kind() == FileType::RegularFile;
    if may_be_stream && file.mode & 0o444 != 0 { mounted.sizing(reader.uid, reader.inode) } else { None }
}

/// Why a stream could not be measured.
enum NoSize {
    /// A reader gets this error before any data, or when fstat(2) measures its open file.
    Refused(Refusal),
    /// A reader gets this error after some data.
    CutShort(Refusal),
}

fn is_transient(refusal: &Refusal) -> bool {
    matches!(refusal.code, Code::HostDown | Code::TimedOut | Code::Again)
}

async fn generate(mounted: &dyn Mountable, samples: &Arc<Samples>, reader: Reader) -> Result<u64, Refusal> {
    // A node serves only a few exports at a time.
    samples.forget_thread(reader.pid);
    let mode = OpenMode { read: true, ..OpenMode::default() };
    let handle = mounted.open(reader.uid, reader.inode, mode).resolve().await?.handle;
    let size = StreamRequest::Size.measure(&*handle).await?;
    samples.keep(reader, handle);
    Ok(size)
}

async fn estimate(
    mounted: &dyn Mountable,
    samples: &Arc<Samples>,
    reader: Reader,
    sizing: Sizing,
) -> Result<u64, NoSize> {
    let mode = OpenMode { read: true, nonblock: true, ..OpenMode::default() };
    let handle = mounted.open(reader.uid, reader.inode, mode).resolve().await.map_err(NoSize::Refused)?.handle;
    match sizing {
        Sizing::Growing | Sizing::Generated => {
            StreamRequest::SizeEstimate.measure(&*handle).await.map_err(NoSize::Refused)
        }
        Sizing::Sample => {
            let sample = ShortStream::new(handle);
            let size = StreamRequest::Size.measure(&sample).await.map_err(NoSize::Refused)?;
            samples.keep(reader, Arc::new(sample));
            Ok(size)
        }
        Sizing::Short | Sizing::Long => count(&*handle).await,
    }
}

/// Reads a stream to its end.
async fn count(handle: &dyn Handle) -> Result<u64, NoSize> {
    let mut size = 0;
    loop {
        match handle.read(size, READ_BYTES).resolve().await {
            Ok(part) if part.is_empty() => return Ok(size),
            Ok(part) => size += part.len() as u64,
            Err(refusal) if size == 0 => return Err(NoSize::Refused(refusal)),
            Err(refusal) => return Err(NoSize::CutShort(refusal)),
        }
    }
}

/// The measurable streams that are open, by inode and file handle.
#[derive(Default)]
pub(super) struct MeasuredStreams(Mutex<BTreeMap<(u64, u64), Arc<MeasuredStream>>>);

impl MeasuredStreams {
    fn table(&self) -> MutexGuard<'_, BTreeMap<(u64, u64), Arc<MeasuredStream>>> {
        self.0.lock()
    }

    pub(super) fn insert(&self, inode: u64, fh: u64, stream: Arc<MeasuredStream>) {
        self.table().insert((inode, fh), stream);
    }

    pub(super) fn get(&self, inode: u64, fh: u64) -> Option<Arc<MeasuredStream>> {
        self.table().get(&(inode, fh)).cloned()
    }

    pub(super) fn remove(&self, inode: u64, fh: u64) -> Option<Arc<MeasuredStream>> {
        self.table().remove(&(inode, fh))
    }

    /// The newest open by this thread, or else by its process: Node calls fstat(2) from any thread of a pool. Failing
    /// that, for a stream whose estimate is inexact, the newest by this user: the descriptor may come from a parent.
    pub(super) fn of_caller(&self, inode: u64, uid: u32, pid: u32) -> Option<Arc<MeasuredStream>> {
        let mut opens =
            Vec::from_iter(self.table().range((inode, 0)..=(inode, u64::MAX)).rev().map(|(_, open)| open.clone()));
        opens.retain(|open| open.reader.uid == uid);
        let own = opens.iter().find(|open| open.reader.pid == pid);
        let own = own.or_else(|| opens.iter().find(|open| is_same_process(open.reader.pid, pid)));
        own.or_else(|| opens.iter().find(|open| open.sizing == Sizing::Generated)).cloned()
    }
}
