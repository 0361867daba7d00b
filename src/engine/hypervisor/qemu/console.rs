//! The serial console: live output for any number of readers, and history in a file of bounded size.
//!
//! QEMU writes the guest's output only to the file, and the daemon tails it. The guest therefore never blocks on a
//! daemon that is slow, frozen or down. Input goes through a FIFO.
//!
//! Each time the file has grown by a fraction of the limit, older blocks are freed by punching a hole. Unlike rewriting
//! the file, this cannot lose concurrent output. While the daemon is down, the file grows without limit.

use super::file_watch::{FileWatcher, WatchedFile};
use super::files;
use crate::{CONSOLE_LOG_BYTES_MAX, Console, HypervisorError};
use blixard_util::task::{LinkedTask, TaskKind};
use bytes::Bytes;
use rustix::fs::{CWD, Mode, mkfifoat};
use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::{FileExt, FileTypeExt, lchown};
use std::path::{Path, PathBuf};
use tokio::io::{AsyncWriteExt, Interest};
use tokio::net::unix::pipe;
use tokio::sync::{broadcast, mpsc};

static CONSOLE: TaskKind = TaskKind::new("console");

/// How many chunks of output a slow reader may lag behind.
const OUTPUT_CHUNKS_MAX: usize = 4096;
const CHUNK_BYTES_MAX: usize = 4096;
/// How many chunks of input may wait for the guest.
const INPUT_CHUNKS_MAX: usize = 16;
/// The file is trimmed after this much output.
const TRIM_EVERY_BYTES: u64 = CONSOLE_LOG_BYTES_MAX / 4;

/// Creates the console's two files for `owner`. Must be called before the directory is handed to that user.
pub(super) fn create_files(run_dir: &Path, owner: Option<(u32, u32)>) -> io::Result<()> {
    let (pending_input, log) = (run_dir.join(files::CONSOLE_INPUT), run_dir.join(files::CONSOLE_LOG));
    mkfifoat(CWD, &pending_input, Mode::RUSR | Mode::WUSR)?;
    File::create_new(&log)?;
    let (uid, gid) = owner.unzip();
    lchown(pending_input, uid, gid).and_then(|()| lchown(log, uid, gid))
}

/// The connection to a console.
#[derive(Debug)]
pub(super) struct SerialConsole {
    output: broadcast::Sender<Bytes>,
    input: mpsc::Sender<Bytes>,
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
        let mut log = ConsoleTail::open(watcher, run_dir.join(files::CONSOLE_LOG), output.clone())?;
        let task = CONSOLE.link(async move {
            tokio::select! {
                Err(error) = log.follow() => Err(format!("cannot read the console: {error}")),
                () = forward_input(fifo, pending_input) => Ok(()),
            }
        });
        Ok(SerialConsole { output, input, task })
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
}

impl ConsoleTail {
    /// Starts at the end of the file.
    fn open(watcher: &FileWatcher, path: PathBuf, output: broadcast::Sender<Bytes>) -> io::Result<ConsoleTail> {
        let (file, watched) = (files::open(&path, File::options().read(true))?, watcher.watch_file(&path)?);
        Ok(ConsoleTail { offset: file.metadata()?.len(), path, file, watched, output })
    }

    async fn follow(&mut self) -> io::Result<()> {
        loop {
            files::trim(&self.path, CONSOLE_LOG_BYTES_MAX);
            let trimmed_at = self.offset;
            while self.offset - trimmed_at < TRIM_EVERY_BYTES {
                if !self.watched.changed().await.map_err(io::Error::other)? {
                    return Ok(());
                }
                self.broadcast_new()?;
            }
        }
    }

    /// Broadcasts new output, at most the last [`CONSOLE_LOG_BYTES_MAX`] bytes of it.
    fn broadcast_new(&mut self) -> io::Result<()> {
        let length = self.file.metadata()?.len();
        self.offset = self.offset.max(length.saturating_sub(CONSOLE_LOG_BYTES_MAX));
        while self.offset < length {
            let mut chunk = vec![0; usize::try_from(length - self.offset).unwrap_or(usize::MAX).min(CHUNK_BYTES_MAX)];
            self.file.read_exact_at(&mut chunk, self.offset)?;
            self.offset += chunk.len() as u64;
            // Sending fails only if there are no readers.
            let _ = self.output.send(chunk.into());
        }
        Ok(())
    }
}

impl Drop for ConsoleTail {
    /// Flushes the final output: the VM's exit may be noticed before that is read.
    fn drop(&mut self) {
        if let Err(error) = self.broadcast_new() {
            blixard_util::debug!(%error, "cannot read the final console output");
        }
    }
}

/// The last [`CONSOLE_LOG_BYTES_MAX`] bytes of output. If older output is omitted, the result starts at a line
/// boundary.
pub(super) fn read_history(log: &Path) -> io::Result<Vec<u8>> {
    let mut file = match files::open(log, File::options().read(true)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        other => other?,
    };
    let excess = file.metadata()?.len().saturating_sub(CONSOLE_LOG_BYTES_MAX);
    file.seek(SeekFrom::Start(excess))?;
    let mut text = Vec::new();
    file.take(CONSOLE_LOG_BYTES_MAX).read_to_end(&mut text)?;
    if excess > 0 {
        let line = text.iter().position(|b| *b == b'\n').map_or(0, |end| end + 1);
        text.drain(..line);
    }
    Ok(text)
}

pub(super) fn prepend_history(log: &Path, text: &[u8]) -> io::Result<()> {
    let whole = [text, &read_history(log)?].concat();
    // QEMU may have left a link there, which a new file does not follow.
    let _was_missing = std::fs::remove_file(log);
    File::create_new(log)?.write_all(last_lines(&whole))
}

/// The lines that fit into [`CONSOLE_LOG_BYTES_MAX`].
pub(super) fn last_lines(text: &[u8]) -> &[u8] {
    let (older, last) = text.split_at(text.len().saturating_sub(CONSOLE_LOG_BYTES_MAX as usize));
    if older.is_empty() { last } else { last.splitn(2, |byte| *byte == b'\n').last().unwrap_or_default() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::MetadataExt;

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
        log.write_all(b"last").unwrap();
        drop(fifo);
        console.input.closed().await;
        assert!(matches!(line.open(), Err(HypervisorError::Gone)));
        assert_eq!(console.output.try_recv().unwrap(), "last");
    }

    #[test]
    fn the_log_is_bounded_on_disk_and_when_read() {
        let dir = tempfile::tempdir().unwrap();
        let log = dir.path().join("log");
        assert_eq!(read_history(&log).unwrap(), b"");
        let mut file = File::options().create(true).append(true).open(&log).unwrap();
        let line = [b'x'; 99];
        for _ in 0..(3 * CONSOLE_LOG_BYTES_MAX / 100) {
            file.write_all(&line).unwrap();
            file.write_all(b"\n").unwrap();
        }
        files::trim(&log, CONSOLE_LOG_BYTES_MAX);
        let blocks = std::fs::metadata(&log).unwrap().blocks() * 512;
        assert!(blocks < CONSOLE_LOG_BYTES_MAX + (64 << 10), "{blocks} bytes on disk");
        let text = read_history(&log).unwrap();
        assert!(text.len() as u64 <= CONSOLE_LOG_BYTES_MAX && text.len() as u64 > CONSOLE_LOG_BYTES_MAX - 200);
        assert!(text.starts_with(b"xxx") && text.ends_with(b"x\n"), "whole lines");
        file.write_all(b"more\n").unwrap();
        assert!(read_history(&log).unwrap().ends_with(b"x\nmore\n"), "output after a trim is kept");
    }

    #[test]
    fn a_link_or_fifo_in_place_of_the_log_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let (secret, log) = (dir.path().join("secret"), dir.path().join("log"));
        std::fs::write(&secret, vec![b's'; 2 * CONSOLE_LOG_BYTES_MAX as usize]).unwrap();
        let before = std::fs::metadata(&secret).unwrap().blocks();
        let assert_rejected = |case: &str| {
            assert!(read_history(&log).is_err(), "{case}");
            files::trim(&log, CONSOLE_LOG_BYTES_MAX);
            std::fs::remove_file(&log).unwrap();
        };
        std::os::unix::fs::symlink(&secret, &log).unwrap();
        assert_rejected("a symbolic link");
        std::fs::hard_link(&secret, &log).unwrap();
        assert_rejected("a hard link");
        rustix::fs::mknodat(rustix::fs::CWD, &log, rustix::fs::FileType::Fifo, 0o600.into(), 0).unwrap();
        assert_rejected("a FIFO, which would block the open");
        assert_eq!(std::fs::metadata(&secret).unwrap().blocks(), before, "the link's target is not trimmed");
    }
}
