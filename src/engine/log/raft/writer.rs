//! The thread that writes the Raft log. Writes that arrive during an fsync are batched and share the next one.
//!
//! Frames overwrite preallocated zeros, because growing a file needs a file system journal commit that takes as long as
//! our own write and twice the CPU time. As in etcd, the next segment is preallocated in advance, so that no write
//! waits for the zeros.
//!
//! After any error nothing more is written: once an fsync has failed, the kernel may report success for the next one
//! without having written the data.

use super::disk::{DiskFile, DiskPath, InlineExecutor, OpenMode};
use super::segments;
use super::types::RaftTypes;
use blixard_util::disk_reserve;
use blixard_util::mutants::{Mutant, injected};
use blixard_util::task::TaskKind;
use openraft::storage::IOFlushed;
use std::io;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::sync::{mpsc, oneshot};

static WRITER: TaskKind = TaskKind::new("log");

/// The most queued jobs. Beyond this Raft waits.
const JOBS_MAX: usize = 1024;

/// The capacity that the frame buffer keeps between batches.
const BUFFER_RETAINED_BYTES: usize = 1 << 20;

/// Zeros are written in chunks of this size, or of an eighth of a segment if that is less.
const ZERO_CHUNK_BYTES: usize = 256 << 10;
static ZERO_CHUNK: [u8; ZERO_CHUNK_BYTES] = [0; ZERO_CHUNK_BYTES];
/// The most chunks preallocated after one batch. After a start there may be a large backlog.
const ZERO_CHUNKS_MAX: usize = 4;

/// The party to notify when a write is durable.
pub(super) enum WriteCompletion {
    Raft(IOFlushed<RaftTypes>),
    Channel(oneshot::Sender<io::Result<()>>),
    /// No notification. The write is still durable before any later one.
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

/// A job for the writer thread. Jobs run in order.
pub(super) enum WriterJob {
    /// Appends frames to the newest segment.
    Write(Vec<u8>, WriteCompletion),
    /// Switches to a new segment with this number.
    StartSegment(u64),
    /// Deletes the obsolete segment with this number.
    RemoveSegment(u64),
    /// Stops the thread.
    Stop(oneshot::Sender<()>),
}

/// The job queue, and the number of completed write jobs, which shows which entries can be read from the files.
pub(super) type WriterHandle = (mpsc::Sender<WriterJob>, Arc<AtomicU64>);

/// The next segment, while it is being preallocated.
struct NextSegment {
    file: Arc<dyn DiskFile>,
    /// The bytes of zeros written so far.
    zeros: u64,
    /// Preallocation failed, for example on a full disk. A lasting error resurfaces when the segment is used.
    failed: bool,
}

impl NextSegment {
    /// Writes one more chunk of zeros and starts writeback without waiting for it.
    fn grow(&mut self, chunk: &[u8]) {
        self.failed = self.file.write_all_at(chunk, self.zeros).is_err();
        if !self.failed {
            self.file.start_writeback(self.zeros, chunk.len() as u64);
            self.zeros += chunk.len() as u64;
        }
    }
}

struct SegmentWriter {
    dir: DiskPath,
    number: u64,
    file: Arc<dyn DiskFile>,
    /// The offset of the next frame.
    offset: u64,
    /// The end of the preallocated zeros. None if preallocation failed.
    zeros: Option<u64>,
    zero_chunk: &'static [u8],
    next: Option<NextSegment>,
    written: Arc<AtomicU64>,
    /// The frames of the current batch, and their completions.
    frames: Vec<u8>,
    waiting: Vec<WriteCompletion>,
    failed: Option<String>,
}

/// Starts the thread. It continues at `offset` in the newest segment, which must hold only zeros from there on. The
/// thread exits on [`WriterJob::Stop`], or when all senders are dropped.
pub(super) fn start(dir: &DiskPath, number: u64, offset: u64) -> io::Result<WriterHandle> {
    let file = segments::path(dir, number).open(OpenMode::Write)?;
    let zeros = Some(file.size()?);
    let written = Arc::new(AtomicU64::new(0));
    let (sender, receiver) = mpsc::channel(JOBS_MAX);
    let writer = SegmentWriter {
        dir: dir.clone(),
        number,
        file,
        offset,
        zeros,
        zero_chunk: ZERO_CHUNK.get(..dir.disk.segment_bytes() as usize / 8).unwrap_or(&ZERO_CHUNK),
        next: None,
        written: written.clone(),
        frames: Vec::new(),
        waiting: Vec::new(),
        failed: None,
    };
    if let Some(executor) = dir.disk.inline_executor() {
        executor.start(Box::pin(writer.run_inline(receiver)));
    } else {
        let thread = WriterThread { writer, jobs: receiver };
        WRITER.thread(move || thread.run())?;
    }
    Ok((sender, written))
}

struct WriterThread {
    writer: SegmentWriter,
    jobs: mpsc::Receiver<WriterJob>,
}

impl WriterThread {
    fn run(mut self) {
        while let Some(first) = self.jobs.blocking_recv() {
            if self.writer.run_batch(first, &mut self.jobs).is_break() {
                return;
            }
        }
    }
}

impl Drop for WriterThread {
    /// Fails the unfinished writes after a panic, which stops Raft. It would wait forever for a dropped completion.
    fn drop(&mut self) {
        if !std::thread::panicking() {
            return;
        }
        self.jobs.close();
        while let Ok(job) = self.jobs.try_recv() {
            if let WriterJob::Write(_, done) = job {
                self.writer.waiting.push(done);
            }
        }
        for done in self.writer.waiting.drain(..) {
            done.notify(Err(io::Error::other("the thread that writes the log has panicked")));
        }
    }
}

impl SegmentWriter {
    /// Like [`WriterThread::run`], as a task of an [`InlineExecutor`].
    async fn run_inline(mut self, mut jobs: mpsc::Receiver<WriterJob>) {
        while let Some(first) = jobs.recv().await {
            let latency = self.dir.disk.inline_executor().map(InlineExecutor::latency);
            tokio::time::sleep(latency.unwrap_or_default()).await;
            if self.run_batch(first, &mut jobs).is_break() {
                return;
            }
        }
    }

    /// Runs `first` and the jobs that are queued behind it.
    fn run_batch(&mut self, first: WriterJob, jobs: &mut mpsc::Receiver<WriterJob>) -> ControlFlow<()> {
        let mut next = Some(first);
        while let Some(job) = next {
            if let WriterJob::Stop(stopped) = job {
                self.flush();
                self.remove_next();
                let _ignored = stopped.send(());
                return ControlFlow::Break(());
            }
            self.handle(job);
            next = jobs.try_recv().ok();
        }
        self.flush();
        ControlFlow::Continue(())
    }

    fn handle(&mut self, job: WriterJob) {
        if let WriterJob::Write(frames, done) = job {
            self.frames.extend(frames);
            self.waiting.push(done);
            return;
        }
        // Flush first: a segment may be deleted only after the frames that make it obsolete are durable.
        self.flush();
        if self.failed.is_some() {
            return;
        }
        let done = match job {
            WriterJob::StartSegment(number) => self.start_segment(number),
            WriterJob::RemoveSegment(number) => segments::path(&self.dir, number).remove(),
            WriterJob::Write(..) | WriterJob::Stop(_) => Ok(()),
        };
        if let Err(error) = done {
            self.failed.get_or_insert_with(|| error.to_string());
        }
    }

    fn start_segment(&mut self, number: u64) -> io::Result<()> {
        let (file, zeros) = match self.next.take() {
            Some(next) => (next.file, next.zeros),
            None => (disk_reserve::retry(0, || segments::create(&segments::path(&self.dir, number)))?, 0),
        };
        file.sync_all()?;
        if !injected(Mutant::RaftDirUnsynced) {
            self.dir.sync_dir()?;
        }
        (self.file, self.zeros, self.number, self.offset) = (file, Some(zeros), number, 0);
        Ok(())
    }

    /// Preallocates the next segment at the rate at which this one fills. Doing it all at once would stall the disk for
    /// 200 ms.
    fn preallocate(&mut self) {
        if self.next.is_none() {
            let file = segments::create(&segments::path(&self.dir, self.number + 1)).ok();
            self.next = file.map(|file| NextSegment { file, zeros: 0, failed: false });
        }
        let target = self.offset.min(u64::from(self.dir.disk.segment_bytes()));
        let Some(next) = &mut self.next else { return };
        for _ in 0..ZERO_CHUNKS_MAX {
            if next.zeros < target && !next.failed {
                next.grow(self.zero_chunk);
            }
        }
    }

    /// Deletes the preallocated segment. It is recreated after the log is next opened.
    fn remove_next(&mut self) {
        if self.next.take().is_some() {
            let _ignored = segments::path(&self.dir, self.number + 1).remove();
        }
    }

    fn write(&mut self) -> io::Result<()> {
        let end = self.offset + self.frames.len() as u64;
        if let Some(zeros) = self.zeros.filter(|zeros| *zeros < end) {
            let more = usize::try_from(end - zeros).unwrap_or_default() + self.zero_chunk.len();
            let filler = vec![0; more];
            let written = disk_reserve::retry(more, || self.file.write_all_at(&filler, zeros));
            self.zeros = written.is_ok().then_some(zeros + more as u64);
        }
        if injected(Mutant::RaftSyncLate) {
            self.file.sync_data()?;
        }
        disk_reserve::retry(self.frames.len(), || self.file.write_all_at(&self.frames, self.offset))?;
        if !injected(Mutant::RaftSyncLate) {
            self.file.sync_data()?;
        }
        self.offset = end;
        Ok(())
    }

    /// Writes and syncs the current batch, and notifies its completions.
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
    use super::super::host_disk::host_path;
    use super::*;

    /// /dev/null accepts every write, but fsync fails on it with EINVAL (fsync(2)).
    #[test]
    fn a_write_is_not_acknowledged_before_fsync_succeeds() {
        let dir = tempfile::tempdir().unwrap();
        std::os::unix::fs::symlink("/dev/null", segments::path(&host_path(dir.path()), 1).path).unwrap();
        let (jobs, written) = start(&host_path(dir.path()), 1, 0).unwrap();
        let (done, channel) = oneshot::channel();
        jobs.blocking_send(WriterJob::Write(b"a frame".to_vec(), WriteCompletion::Channel(done))).unwrap();
        assert_eq!(channel.blocking_recv().unwrap().unwrap_err().kind(), io::ErrorKind::InvalidInput);
        assert_eq!(written.load(Ordering::Acquire), 0);
    }

    #[test]
    fn a_panic_fails_the_current_batch_and_the_queued_writes() {
        let dir = tempfile::tempdir().unwrap();
        let dir = host_path(dir.path());
        let ((current, first), (queued, second)) = (oneshot::channel(), oneshot::channel());
        let (sender, jobs) = mpsc::channel(1);
        sender.blocking_send(WriterJob::Write(Vec::new(), WriteCompletion::Channel(queued))).unwrap();
        let writer = SegmentWriter {
            file: segments::create(&segments::path(&dir, 1)).unwrap(),
            dir,
            number: 1,
            offset: 0,
            zeros: None,
            zero_chunk: &[],
            next: None,
            written: Arc::default(),
            frames: Vec::new(),
            waiting: vec![WriteCompletion::Channel(current)],
            failed: None,
        };
        let panicking = move || {
            let _thread = WriterThread { writer, jobs };
            panic!("injected");
        };
        let ended: Result<(), String> = WRITER.thread(panicking).unwrap().join().unwrap();
        assert!(ended.is_err() && sender.is_closed());
        for result in [first, second] {
            assert!(result.blocking_recv().unwrap().unwrap_err().to_string().contains("panicked"));
        }
    }
}
