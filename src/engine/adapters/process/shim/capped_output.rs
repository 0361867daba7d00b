//! Size-capped job output. Output beyond the limit is discarded, and a final line reports how much.

use super::files::check_free_space;
use crate::OutputStream;
use rustix::fs::{Mode, OFlags, openat};
use std::fs::File;
use std::io::{self, Write};
use std::os::fd::OwnedFd;
use std::rc::Rc;

/// An output file in the run directory. It is created on the first write, because most jobs leave one of the two
/// streams empty and creating a file costs more than writing to it.
#[derive(Debug)]
pub(crate) struct OutputFile {
    run_dir: Rc<OwnedFd>,
    stream: OutputStream,
    file: Option<File>,
}

impl OutputFile {
    pub(crate) fn new(run_dir: Rc<OwnedFd>, stream: OutputStream) -> OutputFile {
        OutputFile { run_dir, stream, file: None }
    }
}

impl Write for OutputFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::APPEND | OFlags::CLOEXEC;
        let file = match self.file.take() {
            Some(file) => file,
            None => openat(&self.run_dir, self.stream.name(), flags, Mode::RUSR | Mode::WUSR)?.into(),
        };
        self.file.insert(file).write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Consumes all of a job's output and stores the first `bytes_max` bytes.
#[derive(Debug)]
pub(crate) struct CappedOutput<W> {
    into: W,
    bytes_max: u64,
    stored_bytes: u64,
    total_bytes: u64,
    /// A write has failed, for example on a full disk, so nothing more is stored.
    broken: bool,
}

impl<W: Write> CappedOutput<W> {
    pub(crate) fn new(into: W, bytes_max: u64) -> CappedOutput<W> {
        CappedOutput { into, bytes_max, stored_bytes: 0, total_bytes: 0, broken: false }
    }

    /// Appends the next output, up to the limit.
    pub(crate) fn append(&mut self, bytes: &[u8]) {
        self.total_bytes = self.total_bytes.saturating_add(u64::try_from(bytes.len()).unwrap_or(u64::MAX));
        let room = usize::try_from(self.bytes_max - self.stored_bytes).unwrap_or(usize::MAX);
        let mut rest = bytes.get(..room.min(bytes.len())).unwrap_or_default();
        while !rest.is_empty() && !self.broken {
            match self.into.write(rest) {
                Ok(written) if written > 0 => {
                    self.stored_bytes += u64::try_from(written).unwrap_or(0);
                    rest = rest.get(written..).unwrap_or_default();
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                // Truncation is better than a gap in the middle.
                Ok(_) | Err(_) => self.broken = true,
            }
        }
    }

    /// Changes the limit. Output that is already stored stays.
    pub(crate) fn set_limit(&mut self, bytes_max: u64) {
        self.bytes_max = bytes_max.max(self.stored_bytes);
    }

    /// The number of bytes stored.
    pub(crate) fn stored_bytes(&self) -> u64 {
        self.stored_bytes
    }

    /// Appends the truncation marker if needed. Returns the total size of the output and whether it was truncated.
    pub(crate) fn finish(&mut self) -> (u64, bool) {
        let discarded = self.total_bytes - self.stored_bytes;
        if discarded > 0 {
            // On a full disk the marker is lost, but the exit record also reports the truncation.
            let _ = self.into.write_all(truncation_marker(discarded).as_bytes());
        }
        (self.total_bytes, discarded > 0)
    }
}

impl CappedOutput<OutputFile> {
    /// Like [`CappedOutput::append`], but stops storing when the host's disk is nearly full.
    pub(super) fn append_if_space(&mut self, bytes: &[u8]) {
        if self.stored_bytes < self.bytes_max && check_free_space(&self.into.run_dir, bytes.len() as u64).is_err() {
            self.set_limit(0);
        }
        self.append(bytes);
    }
}

/// The last line of an output from which `bytes` were discarded.
fn truncation_marker(bytes: u64) -> String {
    format!("\n# cut: {bytes} bytes more\n")
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    /// A fake disk with a limited capacity and short writes.
    struct FakeDisk {
        data: Vec<u8>,
        room: usize,
        at_once: usize,
    }

    impl Write for FakeDisk {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            let count = bytes.len().min(self.at_once).min(self.room - self.data.len());
            if count == 0 && !bytes.is_empty() {
                return Err(io::ErrorKind::StorageFull.into());
            }
            self.data.extend_from_slice(&bytes[..count]);
            Ok(count)
        }
        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    proptest! {
        #[test]
        fn output_is_truncated_at_the_limit_with_a_marker(
            pieces in proptest::collection::vec(proptest::collection::vec(any::<u8>(), 0..50), 0..20),
            bytes_max in 0_u64..300,
            at_once in 1_usize..40,
        ) {
            let all = pieces.concat();
            let mut kept = CappedOutput::new(FakeDisk { data: Vec::new(), room: usize::MAX, at_once }, bytes_max);
            for piece in &pieces {
                kept.append(piece);
                prop_assert_eq!(kept.stored_bytes() as usize, kept.into.data.len(), "the reported length is readable");
            }
            let length = all.len().min(bytes_max as usize);
            prop_assert_eq!(kept.stored_bytes() as usize, length);
            let more = all.len() - length;
            prop_assert_eq!(kept.finish(), (all.len() as u64, more > 0));
            let expected = if more > 0 { format!("\n# cut: {more} bytes more\n") } else { String::new() };
            prop_assert_eq!(&kept.into.data[..length], &all[..length]);
            prop_assert_eq!(&kept.into.data[length..], expected.as_bytes());
        }

        #[test]
        fn a_full_disk_truncates_the_output(
            pieces in proptest::collection::vec(proptest::collection::vec(any::<u8>(), 1..50), 1..20),
            room in 0_usize..200,
            at_once in 1_usize..40,
        ) {
            let all = pieces.concat();
            let mut kept = CappedOutput::new(FakeDisk { data: Vec::new(), room, at_once }, 10_000);
            pieces.iter().for_each(|piece| kept.append(piece));
            let length = all.len().min(room);
            prop_assert_eq!(kept.stored_bytes() as usize, length);
            prop_assert_eq!(kept.finish(), (all.len() as u64, length < all.len()));
            prop_assert_eq!(&kept.into.data[..length], &all[..length], "there is no gap in the middle");
        }
    }
}
