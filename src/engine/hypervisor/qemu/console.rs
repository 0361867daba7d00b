//! The serial console: live to any number of readers, and its past in a file of bounded size.
//!
//! QEMU writes what the guest prints to the file, and to nothing else; we follow the file. So a guest never waits for us, whether we are slow,
//! stopped or away. What is typed goes through a named pipe.
//!
//! Whenever the file has grown by a part of what is kept, the blocks before that are given back (a hole): nothing is lost between, as it
//! would be by rewriting the file. While we are away nobody punches: a guest that chatters then fills as much as it says.

use super::file_watch::{FileWatcher, WatchedFile};
use super::files;
use crate::engine::hypervisor::{CONSOLE_LOG_BYTES_MAX, Console, HypervisorError};
use bytes::Bytes;
use rustix::fs::{CWD, Mode, mkfifoat};
use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::os::unix::fs::{FileExt, FileTypeExt, lchown};
use std::path::{Path, PathBuf};
use tokio::io::{AsyncWriteExt, Interest};
use tokio::net::unix::pipe;
use tokio::sync::{broadcast, mpsc};
use tokio_util::task::AbortOnDropHandle;

/// Pieces of output that a slow reader may be behind, of [`CHUNK_BYTES_MAX`] at the most.
const OUTPUT_CHUNKS_MAX: usize = 4096;
/// A piece of output, in bytes.
const CHUNK_BYTES_MAX: usize = 4096;
/// Pieces typed and not yet taken by the guest.
const INPUT_CHUNKS_MAX: usize = 16;
/// The file is trimmed after so much output, in bytes.
const TRIM_EVERY_BYTES: u64 = CONSOLE_LOG_BYTES_MAX / 4;

/// Makes the two files of a console, for this user. Before the folder is that user's.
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
    _task: AbortOnDropHandle<()>,
}

impl SerialConsole {
    /// To that of the machine which runs in this folder.
    pub(super) fn new(watcher: &FileWatcher, run_dir: &Path) -> io::Result<SerialConsole> {
        let fifo =
            files::open_as(&run_dir.join(files::CONSOLE_INPUT), File::options().write(true), FileTypeExt::is_fifo)?;
        let fifo = pipe::Sender::from_file(fifo)?;
        let (output, _) = broadcast::channel(OUTPUT_CHUNKS_MAX);
        let (input, pending_input) = mpsc::channel(INPUT_CHUNKS_MAX);
        let mut log = ConsoleTail::open(watcher, run_dir.join(files::CONSOLE_LOG), output.clone())?;
        let task = tokio::spawn(async move {
            tokio::select! {
                Err(error) = log.follow() => tracing::warn!(%error, "a console can't be read any more"),
                () = forward_input(fifo, pending_input) => {}
            }
        });
        Ok(SerialConsole { output, input, _task: AbortOnDropHandle::new(task) })
    }

    pub(super) fn open(&self) -> Result<Console, HypervisorError> {
        if self.input.is_closed() {
            return Err(HypervisorError::Gone);
        }
        Ok(Console { output: self.output.subscribe(), input: self.input.clone() })
    }
}

/// Until the machine is gone.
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

/// The log, and how far its readers have it.
struct ConsoleTail {
    path: PathBuf,
    file: File,
    watched: WatchedFile,
    output: broadcast::Sender<Bytes>,
    offset: u64,
}

impl ConsoleTail {
    /// At its end.
    fn open(watcher: &FileWatcher, path: PathBuf, output: broadcast::Sender<Bytes>) -> io::Result<ConsoleTail> {
        let (file, watched) = (files::open(&path, File::options().read(true))?, watcher.watch_file(&path)?);
        Ok(ConsoleTail { offset: file.metadata()?.len(), path, file, watched, output })
    }

    async fn follow(&mut self) -> io::Result<()> {
        loop {
            files::trim(&self.path, CONSOLE_LOG_BYTES_MAX);
            let trimmed_at = self.offset;
            while self.offset - trimmed_at < TRIM_EVERY_BYTES {
                if !self.watched.changed().await {
                    return Ok(());
                }
                self.broadcast_new()?;
            }
        }
    }

    /// What is new, and no more of it than is kept.
    fn broadcast_new(&mut self) -> io::Result<()> {
        let length = self.file.metadata()?.len();
        self.offset = self.offset.max(length.saturating_sub(CONSOLE_LOG_BYTES_MAX));
        while self.offset < length {
            let mut chunk = vec![0; usize::try_from(length - self.offset).unwrap_or(usize::MAX).min(CHUNK_BYTES_MAX)];
            self.file.read_exact_at(&mut chunk, self.offset)?;
            self.offset += chunk.len() as u64;
            // Nobody reading is no fault.
            let _ = self.output.send(chunk.into());
        }
        Ok(())
    }
}

impl Drop for ConsoleTail {
    /// A machine's end may be known before its last words are.
    fn drop(&mut self) {
        if let Err(error) = self.broadcast_new() {
            tracing::debug!(%error, "the last of a console can't be read");
        }
    }
}

/// The last [`CONSOLE_LOG_BYTES_MAX`] bytes of output, from the beginning of a line if anything is left out.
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

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write;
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
        assert!(read_history(&log).unwrap().ends_with(b"x\nmore\n"), "what comes after a trim is kept");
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
        assert_rejected("a pipe, which would never open");
        assert_eq!(std::fs::metadata(&secret).unwrap().blocks(), before, "no hole in what is not the machine's");
    }
}
