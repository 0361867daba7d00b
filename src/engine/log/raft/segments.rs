//! The segment files of the Raft log: naming, and recovery at startup.
//!
//! Segments are written in order. The unused tail of a segment is zeros, and the next segment may be preallocated as
//! all zeros. A segment is deleted once a snapshot covers all its entries.
//!
//! Only the tail of the newest segment can be torn. Any other damage is an error unless a snapshot covers it, because a
//! member that forgets acknowledged entries could undo a majority's commit.

use super::disk::{DiskFile, DiskPath, OpenMode};
use super::frame::{self, SegmentFrame, SegmentFrameError};
use super::index::{EntryIndex, FrameLocation, next_index};
use super::salvage::{self, Surroundings};
use super::types::{LogId, Vote};
use super::{damaged, failed};
use crate::LogError;
use rustix::io::Errno;
use std::collections::VecDeque;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

/// The directory of the segments, inside the log's directory.
pub(super) const DIR: &str = "raft";
const EXTENSION: &str = "log";
/// How many segments may have had unsynced writes when the process exited: the current, the previous and a preallocated
/// one.
const UNSYNCED_SEGMENTS_MAX: usize = 3;

/// A segment on disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct LogSegment {
    pub(super) number: u64,
    /// The last entry before this segment.
    pub(super) before: Option<LogId>,
}

/// The result of reading all segments.
#[derive(Default)]
pub(super) struct RecoveredSegments {
    pub(super) index: EntryIndex,
    /// Oldest first. There is at least one.
    pub(super) segments: VecDeque<LogSegment>,
    /// The bytes in use in the newest segment.
    pub(super) length: u32,
    /// The log was just created.
    pub(super) is_new: bool,
}

pub(super) fn path(dir: &DiskPath, number: u64) -> DiskPath {
    dir.join(format!("{number:016}.{EXTENSION}"))
}

/// Creates a segment file. Fails if it exists.
pub(super) fn create(path: &DiskPath) -> io::Result<Arc<dyn DiskFile>> {
    path.open(OpenMode::CreateNew)
}

/// The numbers of the segments, in ascending order.
fn segment_numbers(dir: &DiskPath) -> io::Result<Vec<u64>> {
    let mut numbers = Vec::new();
    for name in dir.list()? {
        let name = PathBuf::from(name);
        let number = name.file_stem().and_then(|stem| stem.to_str()).and_then(|stem| stem.parse::<u64>().ok());
        numbers.extend(number.filter(|_| name.extension().is_some_and(|end| end == EXTENSION)));
    }
    numbers.sort_unstable();
    Ok(numbers)
}

/// Creates a log with this vote, whose first entry will follow `last`.
pub(super) fn initialize(
    dir: &DiskPath,
    number: u64,
    vote: Option<Vote>,
    last: Option<LogId>,
) -> Result<RecoveredSegments, LogError> {
    let path = path(dir, number);
    let head = SegmentFrame::Head { vote, last };
    let mut bytes = Vec::new();
    let write = |bytes: &mut Vec<u8>| {
        frame::encode(bytes, &head)?;
        let file = create(&path)?;
        file.write_all_at(bytes, 0)?;
        file.sync_all()?;
        dir.sync_dir()
    };
    write(&mut bytes).map_err(failed(&path))?;
    let mut index = EntryIndex::default();
    let taken = index.apply(&head, FrameLocation { segment: number, offset: 0, size: 0 });
    taken.map_err(|what| damaged(&path, what))?;
    let segments = VecDeque::from([LogSegment { number, before: last }]);
    Ok(RecoveredSegments { index, segments, length: u32::try_from(bytes.len()).unwrap_or(u32::MAX), is_new: true })
}

/// How [`read`] treats damage.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct ReadOptions {
    /// A snapshot covers the entries up to this one.
    pub(super) covered: Option<LogId>,
    /// Truncate the log at the first damage that cannot be skipped, and set the rest aside.
    pub(super) accept_loss: bool,
    /// No other node depends on this one's votes.
    pub(super) standalone: bool,
}

/// Reads all segments, or creates the first one if there are none.
pub(super) fn read(dir: &DiskPath, options: ReadOptions) -> Result<RecoveredSegments, LogError> {
    let ReadOptions { covered, accept_loss, standalone } = options;
    let is_covered = |last: LogId| last.index() < next_index(covered.as_ref());
    let mut numbers = segment_numbers(dir).map_err(failed(dir))?;
    for number in numbers.iter().rev().take(UNSYNCED_SEGMENTS_MAX) {
        let path = path(dir, *number);
        sync_and_evict(&path).map_err(failed(&path))?;
    }
    while let Some(newest) = numbers.last().copied() {
        let path = path(dir, newest);
        if was_started(&path, covered).map_err(failed(&path))? {
            break;
        }
        numbers.pop();
        if numbers.is_empty() && newest > 1 && !accept_loss {
            return Err(damaged(&path, "the file is empty, and the files before it are missing"));
        }
        path.remove().map_err(failed(&path))?;
    }
    let mut recovered = RecoveredSegments::default();
    for (position, number) in numbers.iter().copied().enumerate() {
        let path = path(dir, number);
        let (bytes, is_complete) = read_until_eio(&path).map_err(failed(&path))?;
        let later = numbers.get(position + 1..).unwrap_or_default();
        if let Ok((SegmentFrame::Head { last: Some(last), .. }, _)) = frame::decode(&bytes, 0)
            && recovered.index.last.is_some_and(|reached| reached != last)
            && is_covered(last)
        {
            blixard_util::warn!(path = %path.display(), "entries before this file are missing; a snapshot covers them");
            recovered.index.restart_after(last);
        }
        let mut read = read_segment(&bytes, number, &mut recovered);
        let last = match read {
            (_, SegmentEnd::Clean) if is_complete => None,
            _ => later.first().and_then(|next| entry_before(&self::path(dir, *next))),
        };
        let is_obsolete = last.is_some_and(is_covered);
        let surroundings =
            Surroundings { covered, last, may_lose_vote: standalone || accept_loss || !later.is_empty() };
        while let (offset, end @ (SegmentEnd::Torn | SegmentEnd::Corrupt)) = &read
            && is_complete
            && !is_obsolete
            && let Some(resume_at) =
                salvage::skip_damage(&bytes, *offset, *end == SegmentEnd::Torn, surroundings, &mut recovered.index)
        {
            blixard_util::warn!(path = %path.display(), offset, "skipping damage in the log: nothing is lost");
            read = read_frames(&bytes, number, resume_at, &mut recovered);
        }
        let (valid_bytes, end) = match read {
            (valid_bytes, SegmentEnd::Clean | SegmentEnd::Torn) if !is_complete => {
                (valid_bytes, SegmentEnd::Damaged(format!("I/O error when reading at byte {}", bytes.len())))
            }
            read => read,
        };
        let what = match end {
            SegmentEnd::Clean => continue,
            SegmentEnd::Torn if later.is_empty() && valid_bytes > 0 => {
                zero_range(&path, valid_bytes, bytes.len()).map_err(failed(&path))?;
                continue;
            }
            SegmentEnd::Torn => "the file is truncated".to_owned(),
            SegmentEnd::Corrupt => format!("the frame at byte {valid_bytes} is corrupt"),
            SegmentEnd::Damaged(what) => what,
        };
        if is_obsolete {
            blixard_util::warn!(path = %path.display(), what, "skipping a damaged file: a snapshot covers its entries");
            let obsolete = std::mem::take(&mut recovered).segments;
            remove(dir, &obsolete, number).map_err(failed(&path))?;
        } else if accept_loss {
            blixard_util::warn!(path = %path.display(), what, "truncating the log here because of --accept-loss");
            set_aside(&path, (&bytes, is_complete), valid_bytes).map_err(failed(&path))?;
            for number in later {
                let path = self::path(dir, *number);
                path.rename(&path.with_extension("lost")).map_err(failed(&path))?;
            }
            if valid_bytes == 0 {
                // Frames cannot be added to a segment without a header, so make the next write start a new one.
                path.remove().map_err(failed(&path))?;
                recovered.segments.pop_back();
                recovered.length = dir.disk.segment_bytes();
            }
            break;
        } else {
            return Err(damaged(&path, what));
        }
    }
    if recovered.segments.is_empty() { initialize(dir, 1, None, None) } else { Ok(recovered) }
}

/// Syncs a segment and drops it from the page cache, so that reads return only durable data.
///
/// When a leader resends entries that are already here, Raft acknowledges them without writing again. The page cache
/// can hold more than the disk: unsynced writes of the previous process, and pages whose writeback failed, which the
/// kernel does not retry (Rebello 2020, "Can Applications Recover from fsync Failures?").
fn sync_and_evict(path: &DiskPath) -> io::Result<()> {
    let file = path.open(OpenMode::Read)?;
    file.sync_all()?;
    file.evict()
}

/// Whether the segment's first frame was written. If not, nothing in the segment was acknowledged. A header that was
/// zeroed later looks the same, but then a snapshot may vouch for the entries.
fn was_started(path: &DiskPath, covered: Option<LogId>) -> io::Result<bool> {
    let (bytes, is_complete) = read_until_eio(path)?;
    let is_torn = matches!(frame::decode(&bytes, 0), Err(SegmentFrameError::Torn));
    Ok(!is_complete || !is_torn || (!is_zeros(&bytes) && salvage::reaches_snapshot(&bytes, covered)))
}

/// Reads a file up to the first EIO, which counts as damage. Also returns whether the whole file was read.
fn read_until_eio(path: &DiskPath) -> io::Result<(Vec<u8>, bool)> {
    let mut bytes = Vec::new();
    match path.open(OpenMode::Read)?.read_all(&mut bytes) {
        Err(error) if error.raw_os_error() == Some(Errno::IO.raw_os_error()) => Ok((bytes, false)),
        read => read.map(|()| (bytes, true)),
    }
}

/// The last entry before a segment, according to its header.
fn entry_before(path: &DiskPath) -> Option<LogId> {
    match frame::decode(&path.read().ok()?, 0) {
        Ok((SegmentFrame::Head { last, .. }, _)) => last,
        _ => None,
    }
}

/// Deletes obsolete segments. The damaged one is renamed instead, for inspection.
fn remove(dir: &DiskPath, obsolete: &VecDeque<LogSegment>, damaged: u64) -> io::Result<()> {
    for file in obsolete {
        let path = path(dir, file.number);
        if file.number == damaged {
            path.rename(&path.with_extension("damaged"))?;
        } else {
            path.remove()?;
        }
    }
    Ok(())
}

/// How a segment's contents end.
#[derive(PartialEq)]
enum SegmentEnd {
    Clean,
    Torn,
    /// A frame does not match its checksum.
    Corrupt,
    Damaged(String),
}

/// Whether all bytes are zero. Comparing the slice with itself shifted by one is much faster on 16 MiB than a loop over
/// the bytes.
fn is_zeros(bytes: &[u8]) -> bool {
    bytes.split_first().is_none_or(|(first, rest)| *first == 0 && bytes.get(..rest.len()) == Some(rest))
}

/// Adds a segment's frames to the index. Returns the length of the valid prefix and how it ends.
fn read_segment(bytes: &[u8], number: u64, recovered: &mut RecoveredSegments) -> (usize, SegmentEnd) {
    recovered.segments.push_back(LogSegment { number, before: recovered.index.last });
    read_frames(bytes, number, 0, recovered)
}

/// Like [`read_segment`], for the frames from `offset` on.
fn read_frames(bytes: &[u8], number: u64, mut offset: usize, recovered: &mut RecoveredSegments) -> (usize, SegmentEnd) {
    recovered.length = u32::try_from(offset).unwrap_or(u32::MAX);
    while let Some(rest) = bytes.get(offset..).filter(|rest| !is_zeros(rest)) {
        let (frame, size) = match frame::decode(rest, offset) {
            Ok(taken) => taken,
            Err(SegmentFrameError::Torn) => return (offset, SegmentEnd::Torn),
            Err(SegmentFrameError::Damaged) => return (offset, SegmentEnd::Corrupt),
        };
        if (offset == 0) != matches!(frame, SegmentFrame::Head { .. }) {
            return (offset, SegmentEnd::Damaged(format!("the frame at byte {offset} is out of place")));
        }
        let location = FrameLocation { segment: number, offset: recovered.length, size };
        if let Err(what) = recovered.index.apply(&frame, location) {
            return (offset, SegmentEnd::Damaged(what));
        }
        if let (SegmentFrame::Head { last, .. }, Some(file)) = (&frame, recovered.segments.back_mut()) {
            file.before = *last;
        }
        recovered.length = recovered.length.saturating_add(size);
        offset += size as usize;
    }
    (offset, SegmentEnd::Clean)
}

/// Overwrites a torn or abandoned range with zeros.
fn zero_range(path: &DiskPath, from: usize, to: usize) -> io::Result<()> {
    let file = path.open(OpenMode::Write)?;
    file.write_all_at(&vec![0; to.saturating_sub(from)], from as u64)?;
    file.sync_all()
}

/// Keeps the damaged segment under another name for inspection, and leaves only its valid prefix in the log.
/// `is_complete` is false if part of the file is unreadable.
fn set_aside(path: &DiskPath, (bytes, is_complete): (&[u8], bool), valid_bytes: usize) -> io::Result<()> {
    let aside = path.with_extension("damaged");
    if is_complete {
        aside.open(OpenMode::Truncate)?.write_all_at(bytes, 0)?;
        return zero_range(path, valid_bytes, bytes.len());
    }
    path.rename(&aside)?;
    let file = create(path)?;
    file.write_all_at(bytes.get(..valid_bytes).unwrap_or_default(), 0)?;
    file.sync_all()
}

#[cfg(test)]
mod tests {
    use super::super::host_disk::host_path;
    use super::*;
    use std::path::Path;

    #[test]
    fn eio_counts_as_damage_but_a_missing_file_does_not() {
        // The first page is never mapped, so reading it fails with EIO.
        assert_eq!(read_until_eio(&host_path(Path::new("/proc/self/mem"))).unwrap(), (Vec::new(), false));
        assert!(was_started(&host_path(Path::new("/proc/self/mem")), None).unwrap());
        assert_eq!(read_until_eio(&host_path(Path::new("/nowhere"))).unwrap_err().kind(), io::ErrorKind::NotFound);
    }

    #[test]
    fn the_valid_prefix_of_a_partly_unreadable_file_is_kept() {
        let dir = tempfile::tempdir().unwrap();
        let path = path(&host_path(dir.path()), 1).path;
        std::fs::write(&path, b"good, odd, and what is unreadable").unwrap();
        set_aside(&host_path(&path), (b"good, odd", false), 4).unwrap();
        assert_eq!(std::fs::read(&path).unwrap(), b"good");
        assert_eq!(std::fs::read(path.with_extension("damaged")).unwrap(), b"good, odd, and what is unreadable");
    }
}
