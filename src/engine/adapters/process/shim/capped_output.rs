//! An output as it is kept: up to its limit, and then a line that says how much more there was.

use super::files::check_free_space;
use crate::engine::adapters::OutputStream;
use rustix::fs::{Mode, OFlags, openat};
use std::fs::File;
use std::io::{self, Write};
use std::os::fd::OwnedFd;
use std::rc::Rc;

/// The file of an output in the run folder. It is made with its first byte: most jobs have nothing for one of the two, and to make a file costs more
/// than to write to it.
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

/// Takes all that a job prints, and keeps the beginning.
#[derive(Debug)]
pub(crate) struct CappedOutput<W> {
    into: W,
    bytes_max: u64,
    stored_bytes: u64,
    total_bytes: u64,
    /// It can't be written to any more, as when the host's disk is full.
    broken: bool,
}

impl<W: Write> CappedOutput<W> {
    pub(crate) fn new(into: W, bytes_max: u64) -> CappedOutput<W> {
        CappedOutput { into, bytes_max, stored_bytes: 0, total_bytes: 0, broken: false }
    }

    /// The next that the job has printed.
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
                // A gap in the middle would be worse than a cut.
                Ok(_) | Err(_) => self.broken = true,
            }
        }
    }

    /// From now on so much is kept.
    pub(crate) fn set_limit(&mut self, bytes_max: u64) {
        self.bytes_max = bytes_max.max(self.stored_bytes);
    }

    /// How long it is, as far as it is kept.
    pub(crate) fn stored_bytes(&self) -> u64 {
        self.stored_bytes
    }

    /// There is no more: marks where it was cut. Gives how much there was, and whether not all of it is kept.
    pub(crate) fn finish(&mut self) -> (u64, bool) {
        let discarded = self.total_bytes - self.stored_bytes;
        if discarded > 0 {
            // On a full disk there is no mark; the exit says it, too.
            let _ = self.into.write_all(truncation_marker(discarded).as_bytes());
        }
        (self.total_bytes, discarded > 0)
    }
}

impl CappedOutput<OutputFile> {
    /// The same, as long as there is room on the host's disk.
    pub(super) fn append_if_space(&mut self, bytes: &[u8]) {
        if self.stored_bytes < self.bytes_max && check_free_space(&self.into.run_dir, bytes.len() as u64).is_err() {
            self.set_limit(0);
        }
        self.append(bytes);
    }
}

/// The line at the end of an output of which so much was cut.
fn truncation_marker(bytes: u64) -> String {
    format!("\n# cut: {bytes} bytes more\n")
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    /// A disk with so much room, that takes so much at once.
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
                prop_assert_eq!(kept.stored_bytes() as usize, kept.into.data.len(), "a reader may have what is there");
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
            prop_assert_eq!(&kept.into.data[..length], &all[..length], "nothing is left out in the middle");
        }
    }
}
