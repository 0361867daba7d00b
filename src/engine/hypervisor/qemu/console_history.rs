//! The console's past output in a run directory.
//!
//! Only QEMU writes the file of the serial port. Beside it, the daemon keeps a journal. Each record says that the
//! serial output had reached an offset by some time, and may have output of a service that follows there.

use super::console_filter::{ConsoleFilter, Destination};
use super::files;
use crate::{CONSOLE_LOG_BYTES_MAX, ConsoleLog};
use std::fs::{self, File, Metadata};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

/// The journal starts a new file at this size, and keeps the one before. The headers of short records take the rest.
const JOURNAL_BYTES_MAX: u64 = 2 * CONSOLE_LOG_BYTES_MAX;
/// The VM's user can replace any of the files with a larger one.
const READ_BYTES_MAX: u64 = 2 * JOURNAL_BYTES_MAX;

/// The serial port's offset, the time in milliseconds, and the length of the output that follows; little-endian.
type Header = [[u8; 8]; 3];

pub(super) struct Journal {
    run_dir: PathBuf,
    /// Until then, each append tries to create it. Later, a missing file means that its directory is being removed.
    exists: bool,
}

impl Journal {
    pub(super) fn open(run_dir: &Path) -> Journal {
        let mut journal = Journal { run_dir: run_dir.to_owned(), exists: false };
        // A VM starts on a full disk too.
        let _tried_again_at_its_use = journal.file();
        journal
    }

    fn file(&mut self) -> io::Result<File> {
        let path = self.run_dir.join(files::JOURNAL);
        let file = files::open(&path, File::options().create(!self.exists).append(true).mode(0o600))?;
        self.exists = true;
        Ok(file)
    }

    pub(super) fn append(&mut self, serial_offset: u64, time_ms: u64, output: &[u8]) -> io::Result<()> {
        let mut file = self.file()?;
        let mut length = file.metadata()?.len();
        if length >= JOURNAL_BYTES_MAX {
            fs::rename(self.run_dir.join(files::JOURNAL), self.run_dir.join(files::OLDER_JOURNAL))?;
            self.exists = false;
            file = self.file()?;
            length = 0;
        }
        let header: Header = [serial_offset, time_ms, output.len() as u64].map(u64::to_le_bytes);
        let written = file.write_all(&[header.as_flattened(), output].concat());
        if written.is_err() {
            // A part of a record would hide all later ones.
            file.set_len(length)?;
        }
        written
    }
}

/// The last [`CONSOLE_LOG_BYTES_MAX`] bytes of output. If older output is omitted, the result starts with a line.
pub(super) fn read(run_dir: &Path) -> io::Result<ConsoleLog> {
    let mut log = read_earlier(run_dir)?;
    let older = read_end(&run_dir.join(files::OLDER_JOURNAL), READ_BYTES_MAX)?;
    let newer = read_end(&run_dir.join(files::JOURNAL), READ_BYTES_MAX)?;
    // With one byte too many, `keep_last` removes the line that is cut.
    let serial = read_end(&run_dir.join(files::CONSOLE_LOG), CONSOLE_LOG_BYTES_MAX + 1)?;
    let mut done = 0;
    for (offset, time_ms, output) in records(&older.bytes).chain(records(&newer.bytes)) {
        let end = usize::try_from(offset.saturating_sub(serial.offset)).unwrap_or(usize::MAX);
        if let Some(text) = serial.bytes.get(done..end) {
            log.push(text, time_ms);
            done = end;
        }
        log.push(output, time_ms);
    }
    log.push(serial.bytes.get(done..).unwrap_or_default(), serial.modified_ms);
    log.keep_last(CONSOLE_LOG_BYTES_MAX as usize);
    Ok(filtered(&log))
}

fn filtered(raw: &ConsoleLog) -> ConsoleLog {
    let mut filter = ConsoleFilter::new(Destination::Log);
    let mut log = ConsoleLog::default();
    let mut last_ms = 0;
    for (time_ms, text) in raw.parts() {
        log.push(&filter.push(text), time_ms);
        last_ms = time_ms;
    }
    log.push(&filter.flush(), last_ms);
    log
}

pub(super) fn prepend(run_dir: &Path, mut log: ConsoleLog) -> io::Result<()> {
    log.append(read_earlier(run_dir)?);
    log.keep_last(CONSOLE_LOG_BYTES_MAX as usize);
    for (name, bytes) in [(files::EARLIER_CONSOLE_LOG, log.text()), (files::EARLIER_TIMES, &log.encode_times())] {
        // QEMU may have left a link there, which a new file does not follow.
        let _was_missing = fs::remove_file(run_dir.join(name));
        File::create_new(run_dir.join(name))?.write_all(bytes)?;
    }
    Ok(())
}

fn read_earlier(run_dir: &Path) -> io::Result<ConsoleLog> {
    let text = read_end(&run_dir.join(files::EARLIER_CONSOLE_LOG), CONSOLE_LOG_BYTES_MAX)?;
    let times = read_end(&run_dir.join(files::EARLIER_TIMES), READ_BYTES_MAX)?;
    Ok(ConsoleLog::decode(&text.bytes, &times.bytes, text.modified_ms))
}

/// Ends at a record that is incomplete.
fn records(mut journal: &[u8]) -> impl Iterator<Item = (u64, u64, &[u8])> {
    std::iter::from_fn(move || {
        let mut header = Header::default();
        journal.read_exact(header.as_flattened_mut()).ok()?;
        let [offset, time_ms, length] = header.map(u64::from_le_bytes);
        let output = journal.split_off(..usize::try_from(length).ok()?)?;
        Some((offset, time_ms, output))
    })
}

#[derive(Default)]
struct FileEnd {
    offset: u64,
    bytes: Vec<u8>,
    modified_ms: u64,
}

/// A missing file is empty.
fn read_end(path: &Path, bytes_max: u64) -> io::Result<FileEnd> {
    let mut file = match files::open(path, File::options().read(true)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(FileEnd::default()),
        other => other?,
    };
    let metadata = file.metadata()?;
    let offset = file.seek(SeekFrom::Start(metadata.len().saturating_sub(bytes_max)))?;
    let mut bytes = Vec::new();
    file.take(bytes_max).read_to_end(&mut bytes)?;
    Ok(FileEnd { offset, bytes, modified_ms: modified_ms(&metadata) })
}

pub(super) fn modified_ms(file: &Metadata) -> u64 {
    file.modified().map_or(0, epoch_ms)
}

pub(super) fn epoch_ms(time: SystemTime) -> u64 {
    time.duration_since(UNIX_EPOCH).map_or(0, |since| u64::try_from(since.as_millis()).unwrap_or(u64::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::MetadataExt;

    #[test]
    fn the_journal_gives_the_order_and_the_times() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join(files::CONSOLE_LOG), "boot\nready\nended\n").unwrap();
        let mut journal = Journal::open(dir.path());
        for (offset, time_ms, output) in [(5, 3, ""), (11, 4, ""), (11, 5, "service\n"), (17, 6, "")] {
            journal.append(offset, time_ms, output.as_bytes()).unwrap();
        }
        prepend(dir.path(), ConsoleLog::new(b"second\n", 2)).unwrap();
        prepend(dir.path(), ConsoleLog::new(b"first\n", 1)).unwrap();
        let log = read(dir.path()).unwrap();
        assert_eq!(log.text(), b"first\nsecond\nboot\nready\nservice\nended\n");
        assert!(log.lines().map(|(time_ms, _)| time_ms).eq(1..=6));
    }

    #[test]
    fn the_log_is_bounded_on_disk_and_when_read() {
        let line = [&[b'x'; 999][..], b"\n"].concat();
        for is_serial in [true, false] {
            let dir = tempfile::tempdir().unwrap();
            let serial = dir.path().join(files::CONSOLE_LOG);
            assert_eq!(read(dir.path()).unwrap().text(), b"");
            let mut journal = Journal::open(dir.path());
            let mut file = File::create(&serial).unwrap();
            let mut write = |text: &[u8]| if is_serial { file.write_all(text) } else { journal.append(0, 1, text) };
            for _ in 0..(7 * CONSOLE_LOG_BYTES_MAX / 1_000) {
                write(&line).unwrap();
            }
            files::trim(&serial, CONSOLE_LOG_BYTES_MAX);
            let sizes = fs::read_dir(dir.path()).unwrap().map(|file| file.unwrap().metadata().unwrap().blocks() * 512);
            assert!(sizes.sum::<u64>() < if is_serial { 2 } else { 5 } * CONSOLE_LOG_BYTES_MAX);
            let log = read(dir.path()).unwrap();
            assert_eq!(log.text(), line.repeat(CONSOLE_LOG_BYTES_MAX as usize / line.len()), "whole lines");
            write(b"more\n").unwrap();
            assert!(read(dir.path()).unwrap().text().ends_with(b"x\nmore\n"), "output after a trim is kept");
        }
    }

    #[test]
    fn a_link_or_fifo_in_place_of_a_file_is_rejected() {
        for name in [files::CONSOLE_LOG, files::JOURNAL] {
            let dir = tempfile::tempdir().unwrap();
            let secret = dir.path().join("secret");
            let path = dir.path().join(name);
            let contents = vec![b's'; 2 * CONSOLE_LOG_BYTES_MAX as usize];
            fs::write(&secret, &contents).unwrap();
            let assert_rejected = |case: &str| {
                assert!(read(dir.path()).is_err(), "{case}");
                files::trim(&path, CONSOLE_LOG_BYTES_MAX);
                assert_eq!(Journal::open(dir.path()).append(0, 0, b"x").is_err(), name == files::JOURNAL);
                fs::remove_file(&path).unwrap();
            };
            std::os::unix::fs::symlink(&secret, &path).unwrap();
            assert_rejected("a symbolic link");
            fs::hard_link(&secret, &path).unwrap();
            assert_rejected("a hard link");
            rustix::fs::mkfifoat(rustix::fs::CWD, &path, 0o600.into()).unwrap();
            assert_rejected("a FIFO, which would block the open");
            assert!(fs::read(&secret).unwrap() == contents, "the link's target is unchanged");
        }
    }
}
