//! The files of Raft's log: how they are called, and what they say at a start.
//!
//! Each is written to its end, after which there are zeros, and the next one is begun, which may be there before, all zeros; one whose entries are all in
//! a snapshot is removed. Only the end of the newest can be unfinished. What is damaged is refused: a member of a cluster that has forgotten what it once
//! had could take a majority's word back.

use super::frame::{self, SegmentFrame, SegmentFrameError};
use super::index::{EntryIndex, FrameLocation, next_index};
use super::types::{LogId, Vote};
use super::{damaged, failed};
use crate::engine::log::LogError;
use rustix::io::Errno;
use std::collections::VecDeque;
use std::fs::{File, OpenOptions};
use std::io::{self, Read, Write};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

/// The folder of the files, in that of the log.
pub(super) const DIR: &str = "raft";
/// What their names end with.
const EXTENSION: &str = "log";
/// A file as long as this is followed by another one.
pub(super) const SEGMENT_BYTES: u32 = 16 << 20;
/// The files that may have had something on its way to the disk when the process ended: the newest, the one before, and one that was made in advance.
const UNSYNCED_SEGMENTS_MAX: usize = 3;

/// A file that is there.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct LogSegment {
    pub(super) number: u64,
    /// The last entry before it.
    pub(super) before: Option<LogId>,
}

/// What was found.
#[derive(Default)]
pub(super) struct RecoveredSegments {
    pub(super) index: EntryIndex,
    /// The oldest first; there is one at least.
    pub(super) segments: VecDeque<LogSegment>,
    /// How long the newest is.
    pub(super) length: u32,
    /// There was none before.
    pub(super) is_new: bool,
}

/// Where a file is.
pub(super) fn path(dir: &Path, number: u64) -> PathBuf {
    dir.join(format!("{number:016}.{EXTENSION}"))
}

/// Makes a file for frames, which must not be there yet.
pub(super) fn create(path: &Path) -> io::Result<File> {
    OpenOptions::new().write(true).create_new(true).mode(0o600).open(path)
}

/// The numbers of the files, in order.
fn segment_numbers(dir: &Path) -> io::Result<Vec<u64>> {
    let mut numbers = Vec::new();
    for entry in std::fs::read_dir(dir)? {
        let name = PathBuf::from(entry?.file_name());
        let number = name.file_stem().and_then(|stem| stem.to_str()).and_then(|stem| stem.parse::<u64>().ok());
        numbers.extend(number.filter(|_| name.extension().is_some_and(|end| end == EXTENSION)));
    }
    numbers.sort_unstable();
    Ok(numbers)
}

/// Begins a log whose next entry is the one after `last`, and that has voted so.
pub(super) fn initialize(
    dir: &Path,
    number: u64,
    vote: Option<Vote>,
    last: Option<LogId>,
) -> Result<RecoveredSegments, LogError> {
    let path = path(dir, number);
    let head = SegmentFrame::Head { vote, last };
    let mut bytes = Vec::new();
    let write = |bytes: &mut Vec<u8>| {
        frame::encode(bytes, &head)?;
        let mut file = create(&path)?;
        file.write_all(bytes)?;
        file.sync_all()?;
        File::open(dir)?.sync_all()
    };
    write(&mut bytes).map_err(failed(&path))?;
    let mut index = EntryIndex::default();
    let taken = index.apply(&head, FrameLocation { segment: number, offset: 0, size: 0 });
    taken.map_err(|what| damaged(&path, what))?;
    let segments = VecDeque::from([LogSegment { number, before: last }]);
    Ok(RecoveredSegments { index, segments, length: u32::try_from(bytes.len()).unwrap_or(u32::MAX), is_new: true })
}

/// Reads all files; there are none yet if this is the first start. `covered`: entries up to this one are in a snapshot. `accept_loss`: what is damaged
/// ends the log, and is set aside.
pub(super) fn read(dir: &Path, covered: Option<LogId>, accept_loss: bool) -> Result<RecoveredSegments, LogError> {
    let mut numbers = segment_numbers(dir).map_err(failed(dir))?;
    for number in numbers.iter().rev().take(UNSYNCED_SEGMENTS_MAX) {
        let path = path(dir, *number);
        sync_and_evict(&path).map_err(failed(&path))?;
    }
    while let Some(newest) = numbers.last().copied() {
        let path = path(dir, newest);
        if has_header(&path).map_err(failed(&path))? {
            break;
        }
        numbers.pop();
        if numbers.is_empty() && newest > 1 && !accept_loss {
            return Err(damaged(&path, "it is empty, and those before it are missing"));
        }
        std::fs::remove_file(&path).map_err(failed(&path))?;
    }
    let mut recovered = RecoveredSegments::default();
    for (position, number) in numbers.iter().copied().enumerate() {
        let path = path(dir, number);
        let (bytes, is_complete) = read_until_eio(&path).map_err(failed(&path))?;
        let later = numbers.get(position + 1..).unwrap_or_default();
        let (valid_bytes, end) = match read_segment(&bytes, number, &mut recovered) {
            (valid_bytes, SegmentEnd::Clean | SegmentEnd::Torn) if !is_complete => {
                (valid_bytes, SegmentEnd::Damaged(format!("the disk can't read it from byte {} on", bytes.len())))
            }
            read => read,
        };
        let what = match end {
            SegmentEnd::Clean => continue,
            SegmentEnd::Torn if later.is_empty() => {
                zero_range(&path, valid_bytes, bytes.len()).map_err(failed(&path))?;
                continue;
            }
            SegmentEnd::Torn => "it ends too soon".to_owned(),
            SegmentEnd::Damaged(what) => what,
        };
        let is_covered = |last: LogId| last.index() < next_index(covered.as_ref());
        if later.first().and_then(|next| entry_before(&self::path(dir, *next))).is_some_and(is_covered) {
            tracing::warn!(path = %path.display(), what, "the log begins after this: a snapshot has what was in it");
            let obsolete = std::mem::take(&mut recovered).segments;
            remove(dir, &obsolete, number).map_err(failed(&path))?;
        } else if accept_loss {
            tracing::warn!(path = %path.display(), what, "the log ends here: loss was accepted");
            set_aside(&path, (&bytes, is_complete), valid_bytes).map_err(failed(&path))?;
            for number in later {
                let path = self::path(dir, *number);
                std::fs::rename(&path, path.with_extension("lost")).map_err(failed(&path))?;
            }
            if valid_bytes == 0 {
                // Nothing can follow in a file without its first frame: the next write begins it anew.
                std::fs::remove_file(&path).map_err(failed(&path))?;
                recovered.segments.pop_back();
                recovered.length = SEGMENT_BYTES;
            }
            break;
        } else {
            return Err(damaged(&path, what));
        }
    }
    if recovered.segments.is_empty() { initialize(dir, 1, None, None) } else { Ok(recovered) }
}

/// Has what is read be what a power cut would leave. Raft tells a leader who asks again that it has what is here, without another write, and in the page
/// cache there can be more than on the disk: what was written when the process ended, and what the disk has refused, which the kernel does not
/// try to write again (Rebello 2020, "Can Applications Recover from fsync Failures?").
fn sync_and_evict(path: &Path) -> io::Result<()> {
    let file = File::open(path)?;
    file.sync_all()?;
    rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed)?;
    Ok(())
}

/// Is its first frame there? Nothing in it was acknowledged otherwise.
fn has_header(path: &Path) -> io::Result<bool> {
    let (bytes, is_complete) = read_until_eio(path)?;
    Ok(!is_complete || !matches!(frame::decode(&bytes, 0), Err(SegmentFrameError::Torn)))
}

/// What is in a file up to where the disk can't read it any more, which is damage as any other; and whether that is all.
fn read_until_eio(path: &Path) -> io::Result<(Vec<u8>, bool)> {
    let mut bytes = Vec::new();
    match File::open(path)?.read_to_end(&mut bytes) {
        Err(error) if error.raw_os_error() == Some(Errno::IO.raw_os_error()) => Ok((bytes, false)),
        read => read.map(|_length| (bytes, true)),
    }
}

/// The last entry before a file.
fn entry_before(path: &Path) -> Option<LogId> {
    match frame::decode(&std::fs::read(path).ok()?, 0) {
        Ok((SegmentFrame::Head { last, .. }, _)) => last,
        _ => None,
    }
}

/// Removes what nobody needs, but for the one that is damaged, which is kept for whoever wants to look.
fn remove(dir: &Path, obsolete: &VecDeque<LogSegment>, damaged: u64) -> io::Result<()> {
    for file in obsolete {
        let path = path(dir, file.number);
        if file.number == damaged {
            std::fs::rename(&path, path.with_extension("damaged"))?;
        } else {
            std::fs::remove_file(path)?;
        }
    }
    Ok(())
}

/// How what is in a file ends.
enum SegmentEnd {
    Clean,
    Torn,
    Damaged(String),
}

/// Each byte is as the next one, and the first is 0: 16 MiB compared with themselves, which is much faster than one byte after the other.
fn is_zeros(bytes: &[u8]) -> bool {
    bytes.split_first().is_none_or(|(first, rest)| *first == 0 && bytes.get(..rest.len()) == Some(rest))
}

/// Takes what is in a file; gives up to where it is good.
fn read_segment(bytes: &[u8], number: u64, recovered: &mut RecoveredSegments) -> (usize, SegmentEnd) {
    recovered.segments.push_back(LogSegment { number, before: recovered.index.last });
    recovered.length = 0;
    let mut offset = 0;
    while let Some(rest) = bytes.get(offset..).filter(|rest| !is_zeros(rest)) {
        let (frame, size) = match frame::decode(rest, offset) {
            Ok(taken) => taken,
            Err(SegmentFrameError::Torn) => return (offset, SegmentEnd::Torn),
            Err(SegmentFrameError::Damaged) => {
                return (offset, SegmentEnd::Damaged(format!("what is at byte {offset} was altered")));
            }
        };
        if (offset == 0) != matches!(frame, SegmentFrame::Head { .. }) {
            return (offset, SegmentEnd::Damaged(format!("what is at byte {offset} belongs elsewhere")));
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

/// What is there from one place to the other was never finished, or is given up.
fn zero_range(path: &Path, from: usize, to: usize) -> io::Result<()> {
    let file = OpenOptions::new().write(true).open(path)?;
    file.write_all_at(&vec![0; to.saturating_sub(from)], from as u64)?;
    file.sync_all()
}

/// Keeps what is damaged beside the log, for whoever wants to look, and of the log what is good. `is_complete`: nothing of it is unreadable.
fn set_aside(path: &Path, (bytes, is_complete): (&[u8], bool), valid_bytes: usize) -> io::Result<()> {
    let aside = path.with_extension("damaged");
    if is_complete {
        std::fs::write(aside, bytes)?;
        return zero_range(path, valid_bytes, bytes.len());
    }
    std::fs::rename(path, aside)?;
    let mut file = create(path)?;
    file.write_all(bytes.get(..valid_bytes).unwrap_or_default())?;
    file.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn eio_counts_as_damage_but_a_missing_file_does_not() {
        // Its first page is never mapped, and to read it is EIO.
        assert_eq!(read_until_eio(Path::new("/proc/self/mem")).unwrap(), (Vec::new(), false));
        assert!(has_header(Path::new("/proc/self/mem")).unwrap());
        assert_eq!(read_until_eio(Path::new("/nowhere")).unwrap_err().kind(), io::ErrorKind::NotFound);
    }

    #[test]
    fn the_valid_prefix_of_a_partly_unreadable_file_is_kept() {
        let dir = tempfile::tempdir().unwrap();
        let path = path(dir.path(), 1);
        std::fs::write(&path, b"good, odd, and what is unreadable").unwrap();
        set_aside(&path, (b"good, odd", false), 4).unwrap();
        assert_eq!(std::fs::read(&path).unwrap(), b"good");
        assert_eq!(std::fs::read(path.with_extension("damaged")).unwrap(), b"good, odd, and what is unreadable");
    }
}
