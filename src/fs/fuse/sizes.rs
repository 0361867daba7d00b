//! The sizes of streams that can be measured. tar, rsync and `tail -f` read no more than the size.
//!
//! The exact size belongs to an open file: two opens of `backup` differ. The kernel does not say which open file an
//! fstat(2) is for, so it is matched by the caller. A stat without an open file gets an estimate.

use super::mountable::{Attributes, Mountable};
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
/// Reported if there is no estimate. tar would archive a file of size 0 without opening it, and so miss the error.
const UNKNOWN_BYTES: u64 = 4096;

/// A measurable stream that is open for reading only.
pub(super) struct MeasuredStream {
    handle: Arc<dyn Handle>,
    sizing: Sizing,
    uid: u32,
    pid: u32,
    /// The last size, and the modification time when it was first seen. tar rejects a file whose time changes.
    last: Mutex<Option<(u64, Duration)>>,
}

impl MeasuredStream {
    pub(super) fn new(handle: Arc<dyn Handle>, sizing: Sizing, uid: u32, pid: u32) -> MeasuredStream {
        MeasuredStream { handle, sizing, uid, pid, last: Mutex::default() }
    }

    fn last(&self) -> MutexGuard<'_, Option<(u64, Duration)>> {
        self.last.lock()
    }

    /// The size that a program has been given, if any.
    pub(super) fn reported_size(&self) -> Option<u64> {
        self.last().map(|(size, _)| size)
    }

    /// Completes the attributes with the exact size.
    pub(super) async fn measure(&self, attributes: Attributes) -> Result<Attributes, Refusal> {
        let size = match StreamRequest::Size.measure(&*self.handle).await {
            Err(refusal) if refusal.code == Code::Unsupported => return Ok(attributes),
            size => size?,
        };
        let mut last = self.last();
        let modified = last.filter(|(before, _)| *before == size).map_or(attributes.modified, |(_, time)| time);
        *last = Some((size, modified));
        Ok(Attributes { size, modified, ..attributes })
    }
}

/// Fills each read of a stream up to the size that was reported. tar takes a short read for a file that has shrunk.
pub(super) struct FullReads {
    stream: Arc<MeasuredStream>,
    progress: Arc<tokio::sync::Mutex<Progress>>,
}

#[derive(Default)]
struct Progress {
    fetched: u64,
    /// Fetched but not delivered. It outlives a read that is interrupted.
    pending: BytesMut,
}

impl FullReads {
    pub(super) fn new(stream: Arc<MeasuredStream>) -> FullReads {
        FullReads { stream, progress: Arc::default() }
    }
}

impl Handle for FullReads {
    fn read(&self, _offset: u64, count: usize) -> Completion<Bytes> {
        let (stream, progress) = (self.stream.clone(), self.progress.clone());
        Completion::Later(Box::pin(async move {
            let mut progress = progress.lock().await;
            let size = stream.reported_size().unwrap_or(0);
            while progress.pending.len() < count && (progress.pending.is_empty() || progress.fetched < size) {
                let wanted = count - progress.pending.len();
                let part = stream.handle.read(StreamRequest::Next.encode(), wanted).resolve().await?;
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
        self.stream.handle.write(offset, data)
    }
}

/// Completes the attributes of a file that the caller has not opened, if it is a measurable stream that they may read.
pub(super) fn with_estimate(
    mounted: &Arc<dyn Mountable>,
    uid: u32,
    found: Completion<Attributes>,
) -> Completion<Attributes> {
    let needs_estimate = move |mounted: &dyn Mountable, file: Attributes| {
        let may_be_stream = file.size == 0 && file.kind() == FileType::RegularFile;
        may_be_stream && file.mode & 0o444 != 0 && mounted.sizing(uid, file.inode).is_some()
    };
    match found {
        Completion::Now(Ok(file)) if !needs_estimate(&**mounted, file) => Completion::Now(Ok(file)),
        found => {
            let mounted = mounted.clone();
            Completion::Later(Box::pin(async move {
                let file = found.resolve().await?;
                Ok(if needs_estimate(&*mounted, file) { estimate(&*mounted, uid, file).await } else { file })
            }))
        }
    }
}

/// Never fails, so that `ls -l` does not.
async fn estimate(mounted: &dyn Mountable, uid: u32, attributes: Attributes) -> Attributes {
    let measure = async {
        let mode = OpenMode { read: true, nonblock: true, ..OpenMode::default() };
        let opened = mounted.open(uid, attributes.inode, mode).resolve().await?;
        StreamRequest::SizeEstimate.measure(&*opened.handle).await
    };
    let size = match tokio::time::timeout(ESTIMATE_TIMEOUT, measure).await {
        Ok(Ok(size)) => size,
        Ok(Err(refusal)) if refusal.code == Code::Unsupported => 0,
        _ => UNKNOWN_BYTES,
    };
    Attributes { size, ..attributes }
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

    /// The newest open by this thread. Failing that, for a stream whose estimate is inexact, the newest by this user:
    /// the descriptor may come from another thread or a parent.
    pub(super) fn of_caller(&self, inode: u64, uid: u32, pid: u32) -> Option<Arc<MeasuredStream>> {
        let table = self.table();
        let opens = || table.range((inode, 0)..=(inode, u64::MAX)).rev().map(|(_, open)| open).filter(|o| o.uid == uid);
        opens().find(|open| open.pid == pid).or_else(|| opens().find(|open| open.sizing == Sizing::Generated)).cloned()
    }
}
