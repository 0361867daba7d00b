//! The thread that writes Raft's log: what comes while it waits for the disk is written together next time, with one wait for all.
//!
//! What is written goes over zeros that are on the disk already: a file that grows costs the file system a commit of its own, which takes as long as ours
//! and twice its processor. So that nobody waits for the zeros either, the next file is made before it is needed, as etcd does.
//!
//! After an error nothing is written any more: what the kernel has not brought to the disk once it may say to have brought there the next time.

use super::files::{self, SEGMENT_BYTES};
use super::types::RaftTypes;
use crate::util::atomic_file;
use openraft::storage::IOFlushed;
use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::Builder;
use tokio::sync::{mpsc, oneshot};

/// Writes on their way at a time: Raft waits for more of them.
const JOBS_MAX: usize = 1024;

/// What is kept of the memory for frames, in bytes.
const BUFFER_RETAINED_BYTES: usize = 1 << 20;

/// So many zeros are written at once, in bytes.
const ZERO_CHUNK_BYTES: usize = 256 << 10;
static ZERO_CHUNK: [u8; ZERO_CHUNK_BYTES] = [0; ZERO_CHUNK_BYTES];
/// And so often after each write at the most: after a start there may be much to make up for.
const ZERO_CHUNKS_MAX: usize = 4;

/// Who is told that it is on the disk.
pub(super) enum WriteCompletion {
    Raft(IOFlushed<RaftTypes>),
    Channel(oneshot::Sender<io::Result<()>>),
    /// It is there before whatever comes next.
    Ignore,
}

impl WriteCompletion {
    fn notify(self, result: io::Result<()>) {
        match self {
            WriteCompletion::Raft(flushed) => flushed.io_completed(result),
            WriteCompletion::Channel(channel) => drop(channel.send(result)),
            WriteCompletion::Ignore => {}
        }
    }
}

/// What is to be done, in this order.
pub(super) enum WriterJob {
    /// Frames, for the end of the newest file.
    Write(Vec<u8>, WriteCompletion),
    /// The file with this number, from now on the newest.
    StartSegment(u64),
    /// The file with this number, which nobody needs any more.
    RemoveSegment(u64),
    /// The end of the thread.
    Stop(oneshot::Sender<()>),
}

/// Where jobs go; the number of those that have been written, by which it is known what can be read from the files.
pub(super) type WriterHandle = (mpsc::Sender<WriterJob>, Arc<AtomicU64>);

/// The next file, which is being made.
struct NextSegment {
    file: File,
    /// So many are written, in bytes.
    zeros: u64,
    /// There is no room for more, say. What is wrong will be known when it is needed.
    failed: bool,
}

impl NextSegment {
    /// Writes so many more, and does not wait for the disk.
    fn grow(&mut self) {
        self.failed = self.file.write_all_at(&ZERO_CHUNK, self.zeros).is_err();
        if !self.failed {
            atomic_file::start_writeback(&self.file, self.zeros, ZERO_CHUNK_BYTES as u64);
            self.zeros += ZERO_CHUNK_BYTES as u64;
        }
    }
}

struct SegmentWriter {
    dir: PathBuf,
    number: u64,
    file: File,
    /// Where the next frame goes.
    offset: u64,
    /// Up to there are zeros after that; None: there is no room for any.
    zeros: Option<u64>,
    next: Option<NextSegment>,
    written: Arc<AtomicU64>,
    /// Frames that are to be written together, and who waits for them.
    frames: Vec<u8>,
    waiting: Vec<WriteCompletion>,
    failed: Option<String>,
}

/// Starts the thread, which goes on at this place of the newest file, after which there are zeros alone. It ends when it is told to, or when nobody can tell
/// it anything any more.
pub(super) fn start(dir: &Path, number: u64, offset: u64) -> io::Result<WriterHandle> {
    let file = OpenOptions::new().write(true).open(files::path(dir, number))?;
    let zeros = Some(file.metadata()?.len());
    let written = Arc::new(AtomicU64::new(0));
    let (sender, receiver) = mpsc::channel(JOBS_MAX);
    let writer = SegmentWriter {
        dir: dir.to_owned(),
        number,
        file,
        offset,
        zeros,
        next: None,
        written: written.clone(),
        frames: Vec::new(),
        waiting: Vec::new(),
        failed: None,
    };
    Builder::new().name("log".to_owned()).spawn(move || writer.run(receiver))?;
    Ok((sender, written))
}

impl SegmentWriter {
    fn run(mut self, mut jobs: mpsc::Receiver<WriterJob>) {
        while let Some(first) = jobs.blocking_recv() {
            let mut next = Some(first);
            while let Some(job) = next {
                if let WriterJob::Stop(stopped) = job {
                    self.flush();
                    self.remove_next();
                    let _ignored = stopped.send(());
                    return;
                }
                self.handle(job);
                next = jobs.try_recv().ok();
            }
            self.flush();
        }
    }

    fn handle(&mut self, job: WriterJob) {
        if let WriterJob::Write(frames, done) = job {
            self.frames.extend(frames);
            self.waiting.push(done);
            return;
        }
        // What is in a file that goes is also in what was to be written before: that is on the disk first.
        self.flush();
        if self.failed.is_some() {
            return;
        }
        let done = match job {
            WriterJob::StartSegment(number) => self.start_segment(number),
            WriterJob::RemoveSegment(number) => std::fs::remove_file(files::path(&self.dir, number)),
            WriterJob::Write(..) | WriterJob::Stop(_) => Ok(()),
        };
        if let Err(error) = done {
            self.failed.get_or_insert_with(|| error.to_string());
        }
    }

    fn start_segment(&mut self, number: u64) -> io::Result<()> {
        let (file, zeros) = match self.next.take() {
            Some(next) => (next.file, next.zeros),
            None => (files::create(&files::path(&self.dir, number))?, 0),
        };
        file.sync_all()?;
        File::open(&self.dir)?.sync_all()?;
        (self.file, self.zeros, self.number, self.offset) = (file, Some(zeros), number, 0);
        Ok(())
    }

    /// Has the next file grow as this one is filled. Made at once it keeps the disk from everybody for a fifth of a second.
    fn preallocate(&mut self) {
        if self.next.is_none() {
            let file = files::create(&files::path(&self.dir, self.number + 1)).ok();
            self.next = file.map(|file| NextSegment { file, zeros: 0, failed: false });
        }
        let target = self.offset.min(u64::from(SEGMENT_BYTES));
        let Some(next) = &mut self.next else { return };
        for _ in 0..ZERO_CHUNKS_MAX {
            if next.zeros < target && !next.failed {
                next.grow();
            }
        }
    }

    /// Whoever opens the log next makes it anew.
    fn remove_next(&mut self) {
        if self.next.take().is_some() {
            let _ignored = std::fs::remove_file(files::path(&self.dir, self.number + 1));
        }
    }

    fn write(&mut self) -> io::Result<()> {
        let end = self.offset + self.frames.len() as u64;
        if let Some(zeros) = self.zeros.filter(|zeros| *zeros < end) {
            let more = usize::try_from(end - zeros).unwrap_or_default() + ZERO_CHUNK_BYTES;
            self.zeros = self.file.write_all_at(&vec![0; more], zeros).is_ok().then_some(zeros + more as u64);
        }
        self.file.write_all_at(&self.frames, self.offset)?;
        self.file.sync_data()?;
        self.offset = end;
        Ok(())
    }

    /// Brings what has come to the disk, and says so.
    fn flush(&mut self) {
        if self.waiting.is_empty() {
            return;
        }
        let written = match &self.failed {
            Some(reason) => Err(io::Error::other(reason.clone())),
            None => self.write(),
        };
        if let Err(error) = &written {
            self.failed.get_or_insert_with(|| error.to_string());
        }
        self.frames.clear();
        self.frames.shrink_to(BUFFER_RETAINED_BYTES);
        let count = self.waiting.len() as u64;
        if written.is_ok() {
            self.written.fetch_add(count, Ordering::Release);
        }
        for done in self.waiting.drain(..) {
            let result = match &written {
                Ok(()) => Ok(()),
                Err(error) => Err(io::Error::new(error.kind(), error.to_string())),
            };
            done.notify(result);
        }
        if written.is_ok() {
            self.preallocate();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The null device takes every write, and is no disk that could be waited for: EINVAL (fsync(2)).
    #[test]
    fn a_write_is_not_acknowledged_before_fsync_succeeds() {
        let dir = tempfile::tempdir().unwrap();
        std::os::unix::fs::symlink("/dev/null", files::path(dir.path(), 1)).unwrap();
        let (jobs, written) = start(dir.path(), 1, 0).unwrap();
        let (done, channel) = oneshot::channel();
        jobs.blocking_send(WriterJob::Write(b"a frame".to_vec(), WriteCompletion::Channel(done))).unwrap();
        assert_eq!(channel.blocking_recv().unwrap().unwrap_err().kind(), io::ErrorKind::InvalidInput);
        assert_eq!(written.load(Ordering::Acquire), 0);
    }
}
