//! The audit trail's segment files. `FIRST.log` is the current one and `FIRST.log.zst` are older ones, where FIRST is
//! the lowest entry number that the file can hold. The oldest are deleted when they exceed the age or total size limit.

use super::checksums::{self, LINE_BYTES_MAX, Stretches};
use super::line;
use blixard_util::task::TaskKind;
use blixard_util::{atomic_file, disk_reserve};
use parking_lot::{Mutex, MutexGuard};
use std::fs::{File, OpenOptions};
use std::io::{BufRead, BufReader, Read, Seek, SeekFrom};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::thread::JoinHandle;
use std::time::Duration;

static COMPRESSOR: TaskKind = TaskKind::new("audit-pack");

/// The current file is closed and compressed at this size.
pub(super) const FILE_BYTES_MAX: u64 = 16 * 1024 * 1024;
/// Writeback is started each time this much has been appended.
const WRITEBACK_BYTES: u64 = 256 * 1024;
/// The size limit for all compressed files together.
const TOTAL_BYTES_MAX: u64 = 1024 * 1024 * 1024;
/// Files are kept at least this long, within the size limit.
const AGE_MAX: Duration = Duration::from_secs(90 * 24 * 3600);
/// The fastest level: text compresses well at any level.
const COMPRESSION_LEVEL: i32 = 1;
/// The compression thread's nice value: low priority, but high enough to finish before the next file fills on a busy
/// host.
const COMPRESSION_NICE: i32 = 10;

/// Appends to the current segment, and rotates it.
pub(super) struct SegmentWriter {
    dir: PathBuf,
    current: File,
    current_bytes: u64,
    /// How many bytes of the current file are on disk or under writeback.
    writeback_offset: u64,
    file_bytes_max: u64,
    /// The number of the last line.
    newest: u64,
    /// The entries after which the current file was damaged when it was opened.
    damaged_after: Vec<u64>,
    compressor: Compressor,
}

impl SegmentWriter {
    /// Opens the trail, and truncates a torn last line.
    pub(super) fn open(dir: &Path, file_bytes_max: u64) -> std::io::Result<SegmentWriter> {
        std::fs::DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
        drop_oldest(dir, TOTAL_BYTES_MAX)?;
        let files = list(dir)?;
        let (path, (newest, damaged_after)) = match files.last() {
            Some(file) if !file.compressed => {
                truncate_torn_line(&file.path)?;
                (file.path.clone(), scan(file)?)
            }
            // The daemon stopped between compressing one file and creating the next.
            Some(file) => {
                let (newest, damaged_after) = scan(file)?;
                (path_of(dir, newest + 1), (newest, damaged_after))
            }
            None => (path_of(dir, 1), (0, Vec::new())),
        };
        let current = append_to(&path)?;
        let current_bytes = current.metadata()?.len();
        let (dir, writeback_offset, compressor) = (dir.to_owned(), current_bytes, Compressor::default());
        Ok(SegmentWriter {
            dir,
            current,
            current_bytes,
            writeback_offset,
            file_bytes_max,
            newest,
            damaged_after,
            compressor,
        })
    }

    /// The number of the last line, or 0 if there is none.
    pub(super) fn newest(&self) -> u64 {
        self.newest
    }

    /// The entries after which the newest file was damaged when it was opened, in ascending order.
    pub(super) fn damaged_after(&self) -> &[u64] {
        &self.damaged_after
    }

    /// Appends newline-terminated lines, which cover the entries up to `newest`.
    pub(super) fn append(&mut self, lines: &str, newest: u64) -> std::io::Result<()> {
        let lines = checksums::add(lines);
        disk_reserve::write_all(&self.current, lines.as_bytes())?;
        self.current_bytes += lines.len() as u64;
        self.newest = newest;
        if self.current_bytes - self.writeback_offset >= WRITEBACK_BYTES {
            atomic_file::start_writeback(
                &self.current,
                self.writeback_offset,
                self.current_bytes - self.writeback_offset,
            );
            self.writeback_offset = self.current_bytes;
        }
        if self.current_bytes >= self.file_bytes_max { self.rotate() } else { Ok(()) }
    }

    /// Moves the lines after `upto` into `.lost` files. Their numbers will be written again.
    pub(super) fn rewind(&mut self, upto: u64) -> std::io::Result<()> {
        self.compressor.finish();
        let (kept, lost): (Vec<_>, Vec<_>) = list(&self.dir)?.into_iter().partition(|file| file.first <= upto);
        for file in lost {
            std::fs::rename(&file.path, format!("{}.lost", file.path.display()))?;
        }
        if let Some(last) = kept.last() {
            let mut bytes = Vec::new();
            // Of a damaged compressed file, the readable part is kept.
            let _unreadable_rest = contents(last)?.read_to_end(&mut bytes);
            let retained = Stretches::new(bytes.as_slice(), last.first)
                .take_while(|stretch| stretch.line.as_ref().is_some_and(|(_, seq)| *seq <= upto));
            let split = retained.last().map_or(0, |stretch| stretch.end);
            let (retained, dropped) =
                usize::try_from(split).ok().and_then(|split| bytes.split_at_checked(split)).unwrap_or((&bytes, &[]));
            atomic_file::replace(&self.dir.join(format!("{:020}.log.lost", upto + 1)), 0o600, dropped)?;
            if last.compressed {
                atomic_file::replace(&path_of(&self.dir, last.first), 0o600, retained)?;
                std::fs::remove_file(&last.path)?;
            } else {
                OpenOptions::new().write(true).open(&last.path)?.set_len(split)?;
            }
        }
        blixard_util::warn!(dir = %self.dir.display(), "moved the audit lines after entry {upto} to files named *.lost");
        *self = SegmentWriter::open(&self.dir, self.file_bytes_max)?;
        self.newest = upto;
        Ok(())
    }

    pub(super) fn sync(&self) -> std::io::Result<()> {
        self.current.sync_data()
    }

    /// Starts a new file, and compresses the old one in the background.
    fn rotate(&mut self) -> std::io::Result<()> {
        self.current.sync_all()?;
        self.compressor.finish();
        let old: Vec<Segment> = list(&self.dir)?.into_iter().filter(|file| !file.compressed).collect();
        self.current = append_to(&path_of(&self.dir, self.newest + 1))?;
        (self.current_bytes, self.writeback_offset) = (0, 0);
        let dir = self.dir.clone();
        self.compressor = Compressor::start(move || {
            old.iter().try_for_each(|file| compress(&file.path))?;
            drop_oldest(&dir, TOTAL_BYTES_MAX)
        });
        Ok(())
    }
}

/// A low-priority thread that compresses old segments while writing continues. A file that fails is retried at the next
/// rotation.
#[derive(Default)]
struct Compressor(Option<JoinHandle<Result<(), String>>>);

impl Compressor {
    fn start(task: impl FnOnce() -> std::io::Result<()> + Send + 'static) -> Compressor {
        let warn = |error: std::io::Error| blixard_util::warn!(%error, "cannot compress an audit file yet");
        let task = move || {
            // This affects only the calling thread (setpriority(2)). A failure is harmless.
            let _best_effort = rustix::process::setpriority_process(None, COMPRESSION_NICE);
            task().unwrap_or_else(warn);
        };
        Compressor(COMPRESSOR.thread(task).map_err(warn).ok())
    }

    fn finish(&mut self) {
        // A panic has been logged, and its file is retried like any other that failed.
        let _panicked = self.0.take().map(JoinHandle::join);
    }
}

impl Drop for Compressor {
    /// Joins the thread, so that the trail is not being modified when it is next opened.
    fn drop(&mut self) {
        self.finish();
    }
}

/// One file of the trail.
#[derive(PartialEq)]
struct Segment {
    path: PathBuf,
    first: u64,
    compressed: bool,
}

fn path_of(dir: &Path, first: u64) -> PathBuf {
    dir.join(format!("{first:020}.log"))
}

fn append_to(path: &Path) -> std::io::Result<File> {
    disk_reserve::retry(0, || OpenOptions::new().append(true).create(true).mode(0o600).open(path))
}

/// The segments in order. If interrupted compression left both forms of a file, the uncompressed one is used.
fn list(dir: &Path) -> std::io::Result<Vec<Segment>> {
    let mut files = Vec::new();
    for entry in std::fs::read_dir(dir)? {
        let path = entry?.path();
        let Some(name) = path.file_name().and_then(|name| name.to_str()) else { continue };
        let (name, compressed) = name.strip_suffix(".zst").map_or((name, false), |name| (name, true));
        let Some(first) = name.strip_suffix(".log").and_then(|first| first.parse().ok()) else { continue };
        files.push(Segment { path, first, compressed });
    }
    files.sort_by_key(|file| (file.first, file.compressed));
    files.dedup_by_key(|file| file.first);
    Ok(files)
}

/// Like [`list`], but repeats until the result is stable. A file that is replaced by compression during a listing may
/// appear under neither name.
fn list_stable(dir: &Path) -> std::io::Result<Vec<Segment>> {
    let mut before = list(dir)?;
    loop {
        let files = list(dir)?;
        if files == before {
            return Ok(files);
        }
        before = files;
    }
}

/// Truncates an uncompressed file after its last complete line.
fn truncate_torn_line(path: &Path) -> std::io::Result<()> {
    let file = OpenOptions::new().read(true).write(true).open(path)?;
    let (length, complete) = (file.metadata()?.len(), complete_bytes(&file)?);
    if length > complete {
        blixard_util::warn!(path = %path.display(), bytes = length - complete,
            "truncating an incomplete line at the end of the audit trail");
        file.set_len(complete)?;
    }
    Ok(())
}

/// The last entry that a file's intact lines cover, and the entries after which it is damaged.
fn scan(file: &Segment) -> std::io::Result<(u64, Vec<u64>)> {
    let (mut newest, mut damaged_after) = (file.first.saturating_sub(1), Vec::new());
    for stretch in Stretches::new(contents(file)?, file.first) {
        if stretch.damage.is_some() {
            blixard_util::warn!(path = %file.path.display(), after = stretch.after, "the audit trail is damaged");
            damaged_after.push(stretch.after);
        }
        newest = stretch.line.map_or(newest, |(_, seq)| seq);
    }
    Ok((newest, damaged_after))
}

/// Streams a file's intact lines, and notes in place of the others. `next` is the file after it.
fn lines_of(file: &Segment, next: Option<&Segment>) -> std::io::Result<LineStream> {
    let last = next.map(|next| next.first.saturating_sub(1));
    Ok(Box::new(Stretches::new(contents(file)?, file.first).flat_map(move |stretch| stretch.into_lines(last))))
}

/// Streams a file's complete lines as stored, decompressing if needed.
fn contents(file: &Segment) -> std::io::Result<Box<dyn BufRead + Send>> {
    let (plain, compressed) = match File::open(&file.path) {
        // The file has just been compressed.
        Err(error) if error.kind() == std::io::ErrorKind::NotFound && !file.compressed => {
            (File::open(compressed_path(&file.path))?, true)
        }
        opened => (opened?, file.compressed),
    };
    if compressed {
        let decoder = zstd::stream::read::Decoder::new(plain)?;
        return Ok(Box::new(BufReader::new(decoder)));
    }
    // The last line may be partly written, so stop at the last newline.
    let complete = complete_bytes(&plain)?;
    Ok(Box::new(BufReader::new(plain.take(complete))))
}

/// The length of a file up to and including its last newline.
fn complete_bytes(mut file: &File) -> std::io::Result<u64> {
    let length = file.seek(SeekFrom::End(0))?;
    let tail = length.min(LINE_BYTES_MAX);
    file.seek(SeekFrom::Start(length - tail))?;
    let mut bytes = Vec::new();
    file.take(tail).read_to_end(&mut bytes)?;
    file.seek(SeekFrom::Start(0))?;
    let cut = bytes.iter().rev().position(|byte| *byte == b'\n').unwrap_or(bytes.len());
    Ok(length.saturating_sub(cut as u64))
}

fn compressed_path(plain: &Path) -> PathBuf {
    plain.with_extension("log.zst")
}

/// Replaces a file with its compressed form. One of the two is complete at all times.
fn compress(path: &Path) -> std::io::Result<()> {
    let compressed = compressed_path(path);
    let temporary = compressed.with_extension("zst.new");
    let to = OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(&temporary)?;
    zstd::stream::copy_encode(File::open(path)?, &to, COMPRESSION_LEVEL)?;
    to.sync_all()?;
    std::fs::rename(&temporary, &compressed)?;
    std::fs::remove_file(path)
}

/// Deletes the oldest compressed files until the rest are within the size and age limits.
///
/// Age is measured from the earlier of the last two compression times, not from now. A host that boots with its clock
/// years ahead must not delete everything.
fn drop_oldest(dir: &Path, bytes_max: u64) -> std::io::Result<()> {
    let mut files = Vec::new();
    for file in list(dir)?.into_iter().filter(|file| file.compressed) {
        let metadata = std::fs::metadata(&file.path)?;
        files.push((file.path, metadata.len(), metadata.modified()?));
    }
    let Some(now) = files.iter().rev().take(2).map(|(.., compressed)| *compressed).min() else { return Ok(()) };
    let mut all: u64 = files.iter().map(|(_, bytes, _)| bytes).sum();
    for (path, bytes, modified) in files {
        let age = now.duration_since(modified).unwrap_or_default();
        if all <= bytes_max && age <= AGE_MAX {
            break;
        }
        std::fs::remove_file(&path)?;
        all -= bytes;
    }
    Ok(())
}

type LineStream = Box<dyn Iterator<Item = String> + Send>;

/// The position of the last read. Without it, paging through a file would reread it from the start for every page.
#[derive(Default)]
pub(super) struct ReadCursor(Mutex<Option<CursorPosition>>);

struct CursorPosition {
    /// The page started after this entry.
    after: u64,
    /// The page, kept in case the reader consumed only part of it.
    page: Vec<String>,
    rest: LineStream,
}

impl std::fmt::Debug for ReadCursor {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("LeftOff")
    }
}

impl ReadCursor {
    fn position(&self) -> MutexGuard<'_, Option<CursorPosition>> {
        self.0.lock()
    }

    /// Resumes after `seq`, if that is within the cached page. Returns at most `max` cached lines and the rest of their
    /// file.
    fn resume_after(&self, seq: u64, max: usize) -> Option<(Vec<String>, LineStream)> {
        let upto = |line: &String| line::last_covered_seq(line).unwrap_or_default();
        let is_hit = |position: &mut CursorPosition| {
            let left = position.page.iter().filter(|line| upto(line) > seq).count();
            position.after <= seq && position.page.last().is_some_and(|last| seq <= upto(last)) && left <= max
        };
        let CursorPosition { mut page, rest, .. } = self.position().take_if(is_hit)?;
        page.retain(|line| upto(line) > seq);
        Some((page, rest))
    }
}

/// Returns the number of the oldest retained line, and up to `max` lines after `seq`.
pub(super) fn read_after(dir: &Path, cursor: &ReadCursor, seq: u64, max: usize) -> std::io::Result<(u64, Vec<String>)> {
    let files = list_stable(dir)?;
    let first_seq = files.first().map_or(1, |file| file.first);
    // Read the last file that starts at or before the wanted line, and all later ones.
    let start = files.partition_point(|file| file.first <= seq + 1).saturating_sub(1);
    let (found, known) = cursor.resume_after(seq, max).map(|(read, rest)| (read, Ok(rest))).unzip();
    let mut found: Vec<String> = found.unwrap_or_default();
    // When the cached stream ends, read the files from the start to find later or newly appended lines.
    let fresh = files.iter().enumerate().skip(start).map(|(position, file)| lines_of(file, files.get(position + 1)));
    for lines in known.into_iter().chain(fresh) {
        let mut lines = lines?;
        let last = found.last().and_then(|line| line::last_covered_seq(line)).unwrap_or(seq);
        while found.len() < max {
            let Some(line) = lines.next() else { break };
            if line::last_covered_seq(&line).is_some_and(|upto| upto > last) {
                found.push(line);
            }
        }
        if found.len() >= max {
            *cursor.position() = Some(CursorPosition { after: seq, page: found.clone(), rest: lines });
            break;
        }
    }
    Ok((first_seq, found))
}

#[cfg(test)]
mod tests;
