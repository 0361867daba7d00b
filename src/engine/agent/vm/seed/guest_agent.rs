//! The host's copy of `blixard-guest`, which every seed carries into its guest.

use blixard_text::size;
use blixard_util::blocking;
use parking_lot::Mutex;
use std::fs::File;
use std::io::{self, Read};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

/// The largest agent. A debug build, which build.rs strips too, has about 6 MiB.
const BYTES_MAX: u64 = 32 << 20;
/// The images directory may be on a network file system that does not respond.
const READ_TIMEOUT: Duration = Duration::from_secs(10);

/// The agent's executable.
pub struct Executable {
    pub path: PathBuf,
    /// Its file name in the seed.
    pub(super) name: &'static str,
    pub bytes: Vec<u8>,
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
            "{error}; ready, exec and cp will not work in VMs of disk images; install blixard-guest there, or set \
             guest_agent"
        ))
    }

    /// None if no file is usable. A VM can still boot and serve ssh without the agent.
    pub(super) async fn read(&self) -> Option<Executable> {
        let candidates = self.candidates.clone();
        let reading = blocking::run(move || find_guest_agent(&candidates));
        let timed_out = |_| Err(not_found(&self.candidates, "reading it timed out"));
        let result = tokio::time::timeout(READ_TIMEOUT, reading).await.unwrap_or_else(timed_out).flatten();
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

fn read(file: File) -> io::Result<(&'static str, Vec<u8>)> {
    let mut bytes = Vec::new();
    file.take(BYTES_MAX + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > BYTES_MAX {
        return Err(io::Error::other(format!("it is larger than {}; strip it", size::print(BYTES_MAX))));
    }
    match bytes.as_slice() {
        [0x1f, 0x8b, ..] => Ok(("blixard-guest.gz", bytes)),
        [0x7f, b'E', b'L', b'F', ..] => Ok(("blixard-guest", bytes)),
        _ => Err(io::Error::other("it is neither an executable nor a gzip file")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
