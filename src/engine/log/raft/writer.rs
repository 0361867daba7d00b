//! The thread that writes Raft's log: what comes while it waits for the disk is written together next time, with one wait for all.
//!
//! What is written goes over zeros that are on the disk already: a file that grows costs the file system a commit of its own, which takes as long as ours
//! and twice its processor. So that nobody waits for the zeros either, the next file is made before it is needed, as etcd does.
//!
//! After an error nothing is written any more: what the kernel has not brought to the disk once it may say to have brought there the next time.

use super::files::{self, FILE_BYTES};
use super::types::Types;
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
const FRAMES_KEPT_BYTES: usize = 1 << 20;

/// So many zeros are written at once, in bytes.
const ZEROS: usize = 256 << 10;
static SOME_ZEROS: [u8; ZEROS] = [0; ZEROS];
/// And so often after each write at the most: after a start there may be much to make up for.
const PIECES_MAX: usize = 4;

/// Who is told that it is on the disk.
pub(super) enum Done {
    Raft(IOFlushed<Types>),
    Waits(oneshot::Sender<io::Result<()>>),
    /// It is there before whatever comes next.
    Nobody,
}

impl Done {
    fn tell(self, result: io::Result<()>) {
        match self {
            Done::Raft(flushed) => flushed.io_completed(result),
            Done::Waits(waits) => drop(waits.send(result)),
            Done::Nobody => {}
        }
    }
}

/// What is to be done, in this order.
pub(super) enum Job {
    /// Frames, for the end of the newest file.
    Write(Vec<u8>, Done),
    /// The file with this number, from now on the newest.
    Begin(u64),
    /// The file with this number, which nobody needs any more.
    Remove(u64),
    /// The end of the thread.
    End(oneshot::Sender<()>),
}

/// Where jobs go; the number of those that have been written, by which it is known what can be read from the files.
pub(super) type Jobs = (mpsc::Sender<Job>, Arc<AtomicU64>);

/// The next file, which is being made.
struct Next {
    file: File,
    /// So many are written, in bytes.
    zeros: u64,
    /// There is no room for more, say. What is wrong will be known when it is needed.
    failed: bool,
}

impl Next {
    /// Writes so many more, and does not wait for the disk.
    fn grow(&mut self) {
        self.failed = self.file.write_all_at(&SOME_ZEROS, self.zeros).is_err();
        if !self.failed {
            atomic_file::hurry(&self.file, self.zeros, ZEROS as u64);
            self.zeros += ZEROS as u64;
        }
    }
}

struct Writer {
    folder: PathBuf,
    number: u64,
    file: File,
    /// Where the next frame goes.
    at: u64,
    /// Up to there are zeros after that; None: there is no room for any.
    zeros: Option<u64>,
    next: Option<Next>,
    written: Arc<AtomicU64>,
    /// Frames that are to be written together, and who waits for them.
    frames: Vec<u8>,
    waiting: Vec<Done>,
    failed: Option<String>,
}

/// Starts the thread, which goes on at this place of the newest file, after which there are zeros alone. It ends when it is told to, or when nobody can tell
/// it anything any more.
pub(super) fn start(folder: &Path, number: u64, at: u64) -> io::Result<Jobs> {
    let file = OpenOptions::new().write(true).open(files::path(folder, number))?;
    let zeros = Some(file.metadata()?.len());
    let written = Arc::new(AtomicU64::new(0));
    let (sender, receiver) = mpsc::channel(JOBS_MAX);
    let writer = Writer {
        folder: folder.to_owned(),
        number,
        file,
        at,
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

impl Writer {
    fn run(mut self, mut jobs: mpsc::Receiver<Job>) {
        while let Some(first) = jobs.blocking_recv() {
            let mut next = Some(first);
            while let Some(job) = next {
                if let Job::End(ended) = job {
                    self.flush();
                    self.drop_next();
                    let _nobody_waits = ended.send(());
                    return;
                }
                self.take(job);
                next = jobs.try_recv().ok();
            }
            self.flush();
        }
    }

    fn take(&mut self, job: Job) {
        if let Job::Write(frames, done) = job {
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
            Job::Begin(number) => self.begin(number),
            Job::Remove(number) => std::fs::remove_file(files::path(&self.folder, number)),
            Job::Write(..) | Job::End(_) => Ok(()),
        };
        if let Err(error) = done {
            self.failed.get_or_insert_with(|| error.to_string());
        }
    }

    fn begin(&mut self, number: u64) -> io::Result<()> {
        let (file, zeros) = match self.next.take() {
            Some(next) => (next.file, next.zeros),
            None => (files::create(&files::path(&self.folder, number))?, 0),
        };
        file.sync_all()?;
        File::open(&self.folder)?.sync_all()?;
        (self.file, self.zeros, self.number, self.at) = (file, Some(zeros), number, 0);
        Ok(())
    }

    /// Has the next file grow as this one is filled. Made at once it keeps the disk from everybody for a fifth of a second.
    fn look_ahead(&mut self) {
        if self.next.is_none() {
            let file = files::create(&files::path(&self.folder, self.number + 1)).ok();
            self.next = file.map(|file| Next { file, zeros: 0, failed: false });
        }
        let due = self.at.min(u64::from(FILE_BYTES));
        let Some(next) = &mut self.next else { return };
        for _ in 0..PIECES_MAX {
            if next.zeros < due && !next.failed {
                next.grow();
            }
        }
    }

    /// Whoever opens the log next makes it anew.
    fn drop_next(&mut self) {
        if self.next.take().is_some() {
            let _there_or_not = std::fs::remove_file(files::path(&self.folder, self.number + 1));
        }
    }

    fn write(&mut self) -> io::Result<()> {
        let end = self.at + self.frames.len() as u64;
        if let Some(zeros) = self.zeros.filter(|zeros| *zeros < end) {
            let more = usize::try_from(end - zeros).unwrap_or_default() + ZEROS;
            self.zeros = self.file.write_all_at(&vec![0; more], zeros).is_ok().then_some(zeros + more as u64);
        }
        self.file.write_all_at(&self.frames, self.at)?;
        self.file.sync_data()?;
        self.at = end;
        Ok(())
    }

    /// Brings what has come to the disk, and says so.
    fn flush(&mut self) {
        if self.waiting.is_empty() {
            return;
        }
        let written = match &self.failed {
            Some(why) => Err(io::Error::other(why.clone())),
            None => self.write(),
        };
        if let Err(error) = &written {
            self.failed.get_or_insert_with(|| error.to_string());
        }
        self.frames.clear();
        self.frames.shrink_to(FRAMES_KEPT_BYTES);
        let count = self.waiting.len() as u64;
        if written.is_ok() {
            self.written.fetch_add(count, Ordering::Release);
        }
        for done in self.waiting.drain(..) {
            let result = match &written {
                Ok(()) => Ok(()),
                Err(error) => Err(io::Error::new(error.kind(), error.to_string())),
            };
            done.tell(result);
        }
        if written.is_ok() {
            self.look_ahead();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The null device takes every write, and is no disk that could be waited for: EINVAL (fsync(2)).
    #[test]
    fn nothing_is_said_to_be_written_before_the_disk_was_waited_for() {
        let folder = tempfile::tempdir().unwrap();
        std::os::unix::fs::symlink("/dev/null", files::path(folder.path(), 1)).unwrap();
        let (jobs, written) = start(folder.path(), 1, 0).unwrap();
        let (done, waits) = oneshot::channel();
        jobs.blocking_send(Job::Write(b"a frame".to_vec(), Done::Waits(done))).unwrap();
        assert_eq!(waits.blocking_recv().unwrap().unwrap_err().kind(), io::ErrorKind::InvalidInput);
        assert_eq!(written.load(Ordering::Acquire), 0);
    }
}
