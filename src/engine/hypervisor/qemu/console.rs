//! The serial console: live output for any number of readers, and history in a file of bounded size.
//!
//! QEMU writes the guest's output only to the file, and the daemon tails it. The guest therefore never blocks on a
//! daemon that is slow, frozen or down. Input goes through a FIFO.
//!
//! Each time the file has grown by a fraction of the limit, older blocks are freed by punching a hole. Unlike rewriting
//! the file, this cannot lose concurrent output. While the daemon is down, the file grows without limit.

use super::console_filter::{ConsoleFilter, Destination};
use super::console_history::{Journal, epoch_ms, modified_ms};
use super::file_watch::{FileWatcher, WatchedFile};
use super::files;
use crate::{CONSOLE_LOG_BYTES_MAX, Console, HypervisorError};
use blixard_util::task::{LinkedTask, TaskKind};
use bytes::Bytes;
use rustix::fs::{CWD, Mode, mkfifoat};
use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, FileTypeExt, lchown};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};
use tokio::io::{AsyncWriteExt, Interest};
use tokio::net::unix::pipe;
use tokio::sync::{broadcast, mpsc, oneshot};

static CONSOLE: TaskKind = TaskKind::new("console");

/// How many chunks of output a slow reader may lag behind.
const OUTPUT_CHUNKS_MAX: usize = 4096;
const CHUNK_BYTES_MAX: usize = 4096;
/// How many chunks of input may wait for the guest.
const INPUT_CHUNKS_MAX: usize = 16;
/// The file is trimmed after this much output.
const TRIM_EVERY_BYTES: u64 = CONSOLE_LOG_BYTES_MAX / 4;
/// Output within this time shares a record of the journal.
const TIME_PRECISION_MS: u64 = 100;
/// How long output that begins like the firmware's reset waits for its rest.
const HOLD_TIMEOUT: Duration = Duration::from_millis(500);

/// Creates the console's two files for `owner`. Must be called before the directory is handed to that user.
pub(super) fn create_files(run_dir: &Path, owner: Option<(u32, u32)>) -> io::Result<()> {
    let (pending_input, log) = (run_dir.join(files::CONSOLE_INPUT), run_dir.join(files::CONSOLE_LOG));
    mkfifoat(CWD, &pending_input, Mode::RUSR | Mode::WUSR)?;
    File::create_new(&log)?;
    let (uid, gid) = owner.unzip();
    lchown(pending_input, uid, gid).and_then(|()| lchown(log, uid, gid))
}

/// Output that has bypassed the serial port, and whom to tell once it is in the log.
type Addition = (Bytes, oneshot::Sender<()>);

/// The connection to a console.
#[derive(Debug)]
pub(super) struct SerialConsole {
    output: broadcast::Sender<Bytes>,
    input: mpsc::Sender<Bytes>,
    additions: mpsc::Sender<Addition>,
    pub(super) task: LinkedTask,
}

impl SerialConsole {
    /// Connects to the console of the VM in this run directory.
    pub(super) fn new(watcher: &FileWatcher, run_dir: &Path) -> io::Result<SerialConsole> {
        let fifo =
            files::open_as(&run_dir.join(files::CONSOLE_INPUT), File::options().write(true), FileTypeExt::is_fifo)?;
        let fifo = pipe::Sender::from_file(fifo)?;
        let (output, _) = broadcast::channel(OUTPUT_CHUNKS_MAX);
        let (input, pending_input) = mpsc::channel(INPUT_CHUNKS_MAX);
        let (additions, pending_additions) = mpsc::channel(1);
        let mut log = ConsoleTail::open(watcher, run_dir, output.clone())?;
        let task = CONSOLE.link(async move {
            tokio::select! {
                Err(error) = log.follow(pending_additions) => Err(format!("cannot read the console: {error}")),
                () = forward_input(fifo, pending_input) => Ok(()),
            }
        });
        Ok(SerialConsole { output, input, additions, task })
    }

    pub(super) async fn add(&self, output: Bytes) -> Result<(), HypervisorError> {
        let (stored, is_stored) = oneshot::channel();
        self.additions.send((output, stored)).await.map_err(|_| HypervisorError::Gone)?;
        is_stored.await.map_err(|_| HypervisorError::Gone)
    }

    pub(super) fn open(&self) -> Result<Console, HypervisorError> {
        if self.input.is_closed() {
            return Err(HypervisorError::Gone);
        }
        Ok(Console { output: self.output.subscribe(), input: self.input.clone() })
    }
}

/// Forwards input to the FIFO until QEMU closes it.
async fn forward_input(mut fifo: pipe::Sender, mut pending_input: mpsc::Receiver<Bytes>) {
    loop {
        let chunk = tokio::select! {
            Some(chunk) = pending_input.recv() => chunk,
            _no_reader = fifo.ready(Interest::ERROR) => return,
        };
        if fifo.write_all(&chunk).await.is_err() {
            return;
        }
    }
}

/// Tails the console log and broadcasts new output.
struct ConsoleTail {
    path: PathBuf,
    file: File,
    watched: WatchedFile,
    output: broadcast::Sender<Bytes>,
    offset: u64,
    filter: ConsoleFilter,
    journal: Journal,
    /// The times of the first and the last output that the journal does not cover yet.
    unrecorded_ms: Option<(u64, u64)>,
}

impl ConsoleTail {
    /// Starts at the end of the file.
    fn open(watcher: &FileWatcher, run_dir: &Path, output: broadcast::Sender<Bytes>) -> io::Result<ConsoleTail> {
        let path = run_dir.join(files::CONSOLE_LOG);
        let file = files::open(&path, File::options().read(true))?;
        let watched = watcher.watch_file(&path)?;
        let metadata = file.metadata()?;
        let journal = Journal::open(run_dir);
        let filter = ConsoleFilter::new(Destination::Live);
        let mut tail =
            ConsoleTail { offset: metadata.len(), path, file, watched, output, filter, journal, unrecorded_ms: None };
        if tail.offset > 0 {
            // The guest may have written while no daemon ran.
            tail.note_output(modified_ms(&metadata));
            tail.record_time();
        }
        Ok(tail)
    }

    async fn follow(&mut self, mut additions: mpsc::Receiver<Addition>) -> io::Result<()> {
        loop {
            files::trim(&self.path, CONSOLE_LOG_BYTES_MAX);
            let trimmed_at = self.offset;
            while self.offset - trimmed_at < TRIM_EVERY_BYTES {
                let addition = tokio::select! {
                    changed = self.watched.changed() => match changed.map_err(io::Error::other)? {
                        true => None,
                        false => return Ok(()),
                    },
                    Some(addition) = additions.recv() => Some(addition),
                    () = tokio::time::sleep(HOLD_TIMEOUT), if self.filter.is_holding() => {
                        // If this task was delayed, the rest may be in the file already.
                        if self.file.metadata()?.len() <= self.offset {
                            self.broadcast_held();
                        }
                        None
                    }
                };
                self.broadcast_new()?;
                if let Some((output, stored)) = addition {
                    self.add(&output);
                    let _nobody_waits = stored.send(());
                }
            }
        }
    }

    fn add(&mut self, output: &Bytes) {
        self.record_time();
        if let Err(error) = self.journal.append(self.offset, epoch_ms(SystemTime::now()), output) {
            blixard_util::debug!(%error, "cannot store a service's output");
        }
        for chunk in output.chunks(CHUNK_BYTES_MAX) {
            let _has_no_readers = self.output.send(output.slice_ref(chunk));
        }
    }

    /// Broadcasts new output, at most the last [`CONSOLE_LOG_BYTES_MAX`] bytes of it.
    fn broadcast_new(&mut self) -> io::Result<()> {
        let metadata = self.file.metadata()?;
        let length = metadata.len();
        if length > self.offset {
            self.note_output(modified_ms(&metadata));
        }
        self.offset = self.offset.max(length.saturating_sub(CONSOLE_LOG_BYTES_MAX));
        while self.offset < length {
            let mut chunk = vec![0; usize::try_from(length - self.offset).unwrap_or(usize::MAX).min(CHUNK_BYTES_MAX)];
            self.file.read_exact_at(&mut chunk, self.offset)?;
            self.offset += chunk.len() as u64;
            let shown = self.filter.push(&chunk);
            self.broadcast(shown);
        }
        Ok(())
    }

    fn broadcast_held(&mut self) {
        let held = self.filter.flush();
        self.broadcast(held);
    }

    fn broadcast(&self, chunk: Vec<u8>) {
        // A reader would take an empty chunk for the end.
        if !chunk.is_empty() {
            let _has_no_readers = self.output.send(chunk.into());
        }
    }

    /// Called before the offset passes the new output.
    fn note_output(&mut self, time_ms: u64) {
        if self.unrecorded_ms.is_some_and(|(first_ms, _)| time_ms.abs_diff(first_ms) >= TIME_PRECISION_MS) {
            self.record_time();
        }
        let first_ms = self.unrecorded_ms.map_or(time_ms, |(first_ms, _)| first_ms);
        self.unrecorded_ms = Some((first_ms, time_ms));
    }

    fn record_time(&mut self) {
        if let Some((_, last_ms)) = self.unrecorded_ms.take() {
            let _gets_a_later_time = self.journal.append(self.offset, last_ms, &[]);
        }
    }
}

impl Drop for ConsoleTail {
    /// Flushes the final output: the VM's exit may be noticed before that is read.
    fn drop(&mut self) {
        if let Err(error) = self.broadcast_new() {
            blixard_util::debug!(%error, "cannot read the final console output");
        }
        self.broadcast_held();
        self.record_time();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write;

    #[tokio::test]
    async fn a_reader_gets_new_output_up_to_the_exit() {
        let dir = tempfile::tempdir().unwrap();
        create_files(dir.path(), None).unwrap();
        let as_qemu = |name| File::options().read(true).write(true).open(dir.path().join(name)).unwrap();
        let (fifo, mut log) = (as_qemu(files::CONSOLE_INPUT), as_qemu(files::CONSOLE_LOG));
        log.write_all(b"old").unwrap();
        let line = SerialConsole::new(&FileWatcher::default(), dir.path()).unwrap();
        let mut console = line.open().unwrap();
        log.write_all(b"new").unwrap();
        assert_eq!(console.output.recv().await.unwrap(), "new");
        log.write_all(b"\x1b[2J").unwrap();
        assert_eq!(console.output.recv().await.unwrap(), "\x1b[2J", "held output arrives without more");
        log.write_all(b"\x1bc\x1b[?7l\x1b[2Jlast").unwrap();
        drop(fifo);
        console.input.closed().await;
        assert!(matches!(line.open(), Err(HypervisorError::Gone)));
        assert_eq!(console.output.try_recv().unwrap(), "last");
    }
}
