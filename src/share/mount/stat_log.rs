//! A record of which program has called stat(2) on which file of a share, for [`super::self_copy`].
//!
//! Each share is a process of its own, so the others query the record through a Unix socket.

use std::collections::{HashSet, VecDeque};
use std::fs::{self, Permissions};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io::{self, ErrorKind, Read, Write};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::time::Duration;

use parking_lot::Mutex;

/// Some programs examine all files of a directory before they copy the first. Beyond this, the oldest is forgotten.
const STATS_MAX: usize = 200_000;
const QUERY_TIMEOUT: Duration = Duration::from_secs(10);
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// The hash of a running program and a file. All shares of a guest run the same program, so they hash alike.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct Stat([u8; 8]);

impl Stat {
    pub(super) fn new(program: &[&str], file: &Path) -> Stat {
        let mut hasher = DefaultHasher::new();
        (program, file).hash(&mut hasher);
        Stat(hasher.finish().to_ne_bytes())
    }
}

#[derive(Default)]
struct Recent {
    all: HashSet<Stat>,
    oldest_first: VecDeque<Stat>,
}

pub(super) struct StatLog {
    recent: Mutex<Recent>,
    listener: UnixListener,
    path: PathBuf,
}

impl StatLog {
    pub(super) fn listen(device: (u32, u32)) -> io::Result<StatLog> {
        let path = socket_path(device);
        let _unless_a_share_was_killed = fs::remove_file(&path);
        let listener = UnixListener::bind(&path)?;
        fs::set_permissions(&path, Permissions::from_mode(0o600))?;
        Ok(StatLog { recent: Mutex::default(), listener, path })
    }

    pub(super) fn record(&self, stat: Stat) {
        let mut recent = self.recent.lock();
        if recent.all.insert(stat) {
            recent.oldest_first.push_back(stat);
        }
        if recent.oldest_first.len() > STATS_MAX
            && let Some(oldest) = recent.oldest_first.pop_front()
        {
            recent.all.remove(&oldest);
        }
    }

    /// Answers the other shares until [`StatLog::close`].
    pub(super) fn serve(&self) {
        loop {
            match self.listener.accept() {
                Ok((stream, _)) => drop(self.answer(stream)),
                Err(error) if error.kind() == ErrorKind::InvalidInput => return,
                // The guest has run out of memory or descriptors.
                Err(_) => std::thread::sleep(ACCEPT_RETRY_DELAY),
            }
        }
    }

    /// Must come before the unmount, which frees the device number for another share.
    pub(super) fn close(&self) {
        let _gone_already = fs::remove_file(&self.path);
        let _closed_already = rustix::net::shutdown(&self.listener, rustix::net::Shutdown::Both);
    }

    fn answer(&self, mut stream: UnixStream) -> io::Result<()> {
        stream.set_read_timeout(Some(QUERY_TIMEOUT))?;
        let mut stat = Stat([0; 8]);
        stream.read_exact(&mut stat.0)?;
        let is_recorded = self.recent.lock().all.contains(&stat);
        stream.write_all(&[u8::from(is_recorded)])
    }
}

/// Asks the share with this device number.
pub(super) fn has_recorded(device: (u32, u32), stat: Stat) -> bool {
    match query(device, stat) {
        Ok(is_recorded) => is_recorded,
        // That share has ended, so nothing is being copied from it.
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::ConnectionRefused) => false,
        // A refusal loses nothing.
        Err(_) => true,
    }
}

fn query(device: (u32, u32), stat: Stat) -> io::Result<bool> {
    let mut stream = UnixStream::connect(socket_path(device))?;
    stream.set_read_timeout(Some(QUERY_TIMEOUT))?;
    stream.write_all(&stat.0)?;
    let mut answer = [0];
    stream.read_exact(&mut answer)?;
    Ok(answer == [1])
}

/// Unlike a container's /run, /dev is in memory, so this works on a full disk.
fn socket_path((major, minor): (u32, u32)) -> PathBuf {
    format!("/dev/.blixard-share-{major}:{minor}").into()
}
