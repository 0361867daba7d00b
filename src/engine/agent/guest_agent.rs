//! The host's copy of `blixard-guest`, which a seed or the initrd of `tiny` carries into each guest.

use blixard_text::size;
use blixard_util::blocking;
use flate2::read::MultiGzDecoder;
use parking_lot::Mutex;
use std::borrow::Cow;
use std::fs::File;
use std::io::{self, Read};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

/// The largest agent. A debug build, which build.rs strips too, has about 6 MiB.
const BYTES_MAX: u64 = 32 << 20;
/// The images directory may be on a network file system that does not respond.
const READ_TIMEOUT: Duration = Duration::from_secs(10);
const COMPRESSED_NAME: &str = "blixard-guest.gz";

/// The agent's executable.
pub struct Executable {
    pub path: PathBuf,
    /// Its file name in the seed.
    pub(crate) name: &'static str,
    pub(crate) bytes: Vec<u8>,
}

/// Why a file would not run in a guest that has no libraries.
#[derive(Debug, thiserror::Error)]
pub(crate) enum UnusableAgent {
    #[error("cannot be decompressed: {0}")]
    Gzip(#[from] io::Error),
    #[error("is not a complete 64-bit executable")]
    Incomplete,
    #[error("is dynamically linked")]
    Dynamic,
}

impl Executable {
    pub fn is_dynamic(&self) -> bool {
        matches!(self.static_program(), Err(UnusableAgent::Dynamic))
    }

    /// The uncompressed program. It is checked, because it takes the place of one that works.
    pub(crate) fn static_program(&self) -> Result<Cow<'_, [u8]>, UnusableAgent> {
        const PT_INTERP: u32 = 3;
        let mut program = Cow::Borrowed(self.bytes.as_slice());
        if self.name == COMPRESSED_NAME {
            let (_name, bytes) = read(MultiGzDecoder::new(self.bytes.as_slice()))?;
            program = Cow::Owned(bytes);
        }
        let segments = segment_types(&program).ok_or(UnusableAgent::Incomplete)?;
        if segments.contains(&PT_INTERP) {
            return Err(UnusableAgent::Dynamic);
        }
        Ok(program)
    }
}

/// The `p_type` of each program header (elf(5)). None unless this is a 64-bit ELF file with all of its segments.
fn segment_types(file: &[u8]) -> Option<Vec<u32>> {
    const PROGRAM_HEADER_BYTES: usize = 56;
    if !file.starts_with(b"\x7fELF\x02") {
        return None;
    }
    let headers_start = size_at(file, 32)?;
    let count = u16::from_le_bytes(*file.get(56..)?.first_chunk()?);
    let headers = file.get(headers_start..)?.get(..usize::from(count) * PROGRAM_HEADER_BYTES)?;
    let mut types = Vec::new();
    for header in headers.chunks(PROGRAM_HEADER_BYTES) {
        let start = size_at(header, 8)?;
        let length = size_at(header, 32)?;
        if start.checked_add(length)? > file.len() {
            return None;
        }
        types.push(u32::from_le_bytes(*header.first_chunk()?));
    }
    Some(types)
}

fn size_at(bytes: &[u8], offset: usize) -> Option<usize> {
    u64::from_le_bytes(*bytes.get(offset..)?.first_chunk()?).try_into().ok()
}

/// The agent's file on this node.
#[derive(Debug)]
pub struct GuestAgent {
    candidates: Arc<[PathBuf]>,
    /// The file that the last read found, or why it failed.
    last_read: Mutex<Option<Result<PathBuf, String>>>,
}

impl GuestAgent {
    pub(crate) fn new(candidates: &[PathBuf]) -> GuestAgent {
        GuestAgent { candidates: candidates.into(), last_read: Mutex::default() }
    }

    /// Updates the path and the warning.
    pub(crate) async fn check(&self) {
        self.read().await;
    }

    /// The file that was usable at the last read.
    pub(crate) fn path(&self) -> Option<PathBuf> {
        self.last_read.lock().clone()?.ok()
    }

    /// A line for the node's status if no file was usable at the last read.
    pub(crate) fn warning(&self) -> Option<String> {
        let error = self.last_read.lock().clone()?.err()?;
        Some(format!(
            "{error}; ready, exec and cp will not work in VMs of disk images, and 'tiny' keeps the agent that it was \
             built with; install blixard-guest there, or set guest_agent"
        ))
    }

    /// None if no file is usable. A VM can still boot and serve ssh without the agent.
    pub(crate) async fn read(&self) -> Option<Executable> {
        let candidates = self.candidates.clone();
        let reading = blocking::run(move || find_guest_agent(&candidates));
        let timed_out = |_| Err(not_found(&self.candidates, "reading it timed out"));
        let result = tokio::time::timeout(READ_TIMEOUT, reading).await.unwrap_or_else(timed_out).flatten();
        self.record(result)
    }

    /// Like [`GuestAgent::read`], for a caller that has its own thread and timeout.
    pub(crate) fn read_blocking(&self) -> Option<Executable> {
        self.record(find_guest_agent(&self.candidates))
    }

    pub(crate) fn candidates(&self) -> &[PathBuf] {
        &self.candidates
    }

    fn record(&self, result: Result<Executable, String>) -> Option<Executable> {
        let outcome = result.as_ref().map(|executable| executable.path.clone()).map_err(String::clone);
        *self.last_read.lock() = Some(outcome);
        result.ok()
    }
}

/// Reads the first of the files that exists. If that one is unusable, the others are not tried.
pub fn find_guest_agent(candidates: &[PathBuf]) -> Result<Executable, String> {
    for path in candidates {
        match File::open(path).and_then(read) {
            Ok((name, bytes)) => return Ok(Executable { path: path.clone(), name, bytes }),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(not_found(std::slice::from_ref(path), error)),
        }
    }
    Err(not_found(candidates, "no such file"))
}

fn not_found(paths: &[PathBuf], reason: impl std::fmt::Display) -> String {
    let paths: Vec<_> = paths.iter().map(|path| path.to_string_lossy()).collect();
    format!("no guest agent at {}: {reason}", paths.join(" or "))
}

fn read(file: impl Read) -> io::Result<(&'static str, Vec<u8>)> {
    let mut bytes = Vec::new();
    file.take(BYTES_MAX + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > BYTES_MAX {
        return Err(io::Error::other(format!("it is larger than {}; strip it", size::print(BYTES_MAX))));
    }
    match bytes.as_slice() {
        [0x1f, 0x8b, ..] => Ok((COMPRESSED_NAME, bytes)),
        [0x7f, b'E', b'L', b'F', ..] => Ok(("blixard-guest", bytes)),
        _ => Err(io::Error::other("it is neither an executable nor a gzip file")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_dynamic_or_damaged_program_is_unusable() {
        let fault = |file: &[u8]| {
            let (name, bytes) = read(file).unwrap();
            Executable { path: PathBuf::new(), name, bytes }.static_program().err().unwrap()
        };
        let shell = std::fs::read("/bin/sh").unwrap();
        let mut gzip = Vec::new();
        flate2::read::GzEncoder::new(shell.as_slice(), flate2::Compression::fast()).read_to_end(&mut gzip).unwrap();
        assert!(matches!(fault(&shell), UnusableAgent::Dynamic));
        assert!(matches!(fault(&gzip), UnusableAgent::Dynamic));
        assert!(matches!(fault(&shell[..4096]), UnusableAgent::Incomplete));
        assert!(matches!(fault(&gzip[..4096]), UnusableAgent::Gzip(_)));
    }

    #[test]
    fn the_first_file_that_exists_decides() {
        let dir = tempfile::tempdir().unwrap();
        let paths = ["a", "b", "c"].map(|name| dir.path().join(name));
        let find = || find_guest_agent(&paths).map(|executable| executable.path);
        assert!(find().unwrap_err().contains(&format!("{} or {}", paths[1].display(), paths[2].display())));
        std::fs::write(&paths[2], b"\x7fELF").unwrap();
        assert_eq!(find().as_ref(), Ok(&paths[2]));
        std::fs::write(&paths[1], b"\x1f\x8b").unwrap();
        assert_eq!(find().as_ref(), Ok(&paths[1]));
        File::create(&paths[0]).unwrap().set_len(BYTES_MAX + 1).unwrap();
        assert!(find().unwrap_err().ends_with("/a: it is larger than 32M; strip it"));
    }
}
