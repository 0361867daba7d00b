//! A short stream as a regular file: it is read whole at its first use, and then has a size and offsets.

use blixard_fs_tree::{Completion, Handle, StreamRequest};
use blixard_text::{Code, Refusal};
use blixard_util::task::TaskKind;
use bytes::Bytes;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Mutex;
use tokio::time::Instant;

pub(super) const READ_BYTES: usize = 1 << 20;
/// The tree holds these streams in memory too, and none comes near this.
const BYTES_MAX: usize = 1 << 30;
/// How long after a stat the same thread's open gets the sample that was measured.
const SAMPLE_LIFETIME: Duration = Duration::from_secs(2);
const SAMPLES_MAX: usize = 16;

static EXPIRY: TaskKind = TaskKind::new("fuse-sample-expiry");

pub(super) struct ShortStream(Arc<Mutex<Contents>>);

struct Contents {
    /// None at its end.
    source: Option<Arc<dyn Handle>>,
    data: Vec<u8>,
}

impl ShortStream {
    pub(super) fn new(source: Arc<dyn Handle>) -> ShortStream {
        ShortStream(Arc::new(Mutex::new(Contents { source: Some(source), data: Vec::new() })))
    }
}

impl Contents {
    async fn whole(&mut self) -> Result<&[u8], Refusal> {
        while let Some(source) = &self.source {
            if self.data.len() > BYTES_MAX {
                return Err(Refusal::new(Code::TooLong, "the file is too long; read it with 'blixard cat'"));
            }
            match &*source.read(self.data.len() as u64, READ_BYTES).resolve().await? {
                [] => self.source = None,
                part => self.data.extend_from_slice(part),
            }
        }
        Ok(&self.data)
    }
}

impl Handle for ShortStream {
    fn read(&self, offset: u64, count: usize) -> Completion<Bytes> {
        let contents = self.0.clone();
        Completion::Later(Box::pin(async move {
            let mut contents = contents.lock().await;
            let data = contents.whole().await?;
            if StreamRequest::decode(offset) == StreamRequest::Size {
                return Ok(StreamRequest::size_reply(data.len() as u64));
            }
            let rest = data.get(usize::try_from(offset).unwrap_or(usize::MAX)..).unwrap_or_default();
            Ok(Bytes::copy_from_slice(rest.get(..count).unwrap_or(rest)))
        }))
    }

    fn write(&self, _offset: u64, _data: Bytes) -> Completion<usize> {
        Completion::Now(Err(Refusal::new(Code::BadFile, "invalid use: this file was not opened for writing")))
    }
}

/// A thread and the file that it asks about.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Reader {
    pub(super) uid: u32,
    pub(super) pid: u32,
    pub(super) inode: u64,
}

/// The streams that were measured for a stat. git and Python's tarfile read as many bytes as the stat before their open
/// has reported.
#[derive(Default)]
pub(super) struct Samples(parking_lot::Mutex<VecDeque<Sample>>);

struct Sample {
    reader: Reader,
    taken: Instant,
    handle: Arc<dyn Handle>,
}

impl Samples {
    pub(super) fn keep(self: &Arc<Self>, reader: Reader, handle: Arc<dyn Handle>) {
        let mut samples = self.0.lock();
        samples.retain(|sample| sample.reader != reader);
        samples.push_front(Sample { reader, taken: Instant::now(), handle });
        samples.truncate(SAMPLES_MAX);
        // An open export holds disk space.
        EXPIRY.spawn(self.clone().expire()).detach();
    }

    async fn expire(self: Arc<Self>) {
        tokio::time::sleep(SAMPLE_LIFETIME).await;
        self.0.lock().retain(|sample| sample.taken.elapsed() < SAMPLE_LIFETIME);
    }

    pub(super) fn forget_thread(&self, pid: u32) {
        self.0.lock().retain(|sample| sample.reader.pid != pid);
    }

    pub(super) fn take(&self, reader: Reader) -> Option<Arc<dyn Handle>> {
        let mut samples = self.0.lock();
        let position = samples.iter().position(|sample| sample.reader == reader)?;
        Some(samples.remove(position)?.handle)
    }
}
