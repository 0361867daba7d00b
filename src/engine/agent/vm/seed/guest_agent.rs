//! The host's copy of `blixard-guest`, which every seed carries into its guest.

use crate::text::size;
use crate::util::blocking;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

/// The largest agent. A stripped debug build has about 4 MiB.
const BYTES_MAX: u64 = 32 << 20;
/// The images directory may be on a network file system that does not respond.
const READ_TIMEOUT: Duration = Duration::from_secs(10);

/// The agent's executable, and its file name in the seed.
pub(super) struct Executable {
    pub(super) name: &'static str,
    pub(super) bytes: Vec<u8>,
}

/// The agent's file on this node.
#[derive(Debug)]
pub(crate) struct GuestAgent {
    path: PathBuf,
    /// Why the last read failed.
    error: Mutex<Option<String>>,
}

impl GuestAgent {
    pub(crate) fn new(path: &Path) -> GuestAgent {
        GuestAgent { path: path.to_owned(), error: Mutex::default() }
    }

    /// Updates the warning.
    pub(crate) async fn check(&self) {
        self.read().await;
    }

    /// A line for the node's status if the file was unusable when it was last read.
    pub(crate) fn warning(&self) -> Option<String> {
        let error = self.error.lock().unwrap_or_else(PoisonError::into_inner).clone()?;
        Some(format!(
            "no guest agent at {}: {error}; ready, exec and cp will not work in VMs of disk images; \
             run ./run --setup or set guest_agent",
            self.path.display()
        ))
    }

    /// None if the file is unusable. A VM can still boot and serve ssh without the agent.
    pub(super) async fn read(&self) -> Option<Executable> {
        let path = self.path.clone();
        let reading = blocking::run(move || read(&path).map_err(|error| error.to_string()));
        let timed_out = |_| Err("reading it timed out".to_owned());
        let result = tokio::time::timeout(READ_TIMEOUT, reading).await.unwrap_or_else(timed_out).flatten();
        *self.error.lock().unwrap_or_else(PoisonError::into_inner) = result.as_ref().err().cloned();
        result.ok()
    }
}

fn read(path: &Path) -> io::Result<Executable> {
    let mut bytes = Vec::new();
    std::fs::File::open(path)?.take(BYTES_MAX + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > BYTES_MAX {
        return Err(io::Error::other(format!("it is larger than {}; strip it", size::print(BYTES_MAX))));
    }
    match bytes.as_slice() {
        [0x1f, 0x8b, ..] => Ok(Executable { name: "blixard-guest.gz", bytes }),
        [0x7f, b'E', b'L', b'F', ..] => Ok(Executable { name: "blixard-guest", bytes }),
        _ => Err(io::Error::other("it is neither an executable nor a gzip file")),
    }
}
