//! The reserve file: preallocated space in the data directory that keeps the daemon working on a full disk.
//!
//! A write that fails with ENOSPC shrinks the file by about its own size and tries again. Releasing the whole file at
//! once would not help, because the guest that filled the disk would take that space too.
//!
//! A daemon has one data directory, so the reserve belongs to the process. Without [`attach`], writes simply fail.

use parking_lot::Mutex;
use rustix::fs::FallocateFlags;
use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

/// The size of a full reserve: the log and the audit trail of some 100,000 commands.
const FULL_BYTES: u64 = 64 << 20;
/// Space is released in multiples of this. Another writer may take whatever the write leaves over.
const RELEASE_UNIT_BYTES: u64 = 16 << 10;
/// Refilling leaves this much free, and a start releases it, for the small writes of child processes.
const HEADROOM_BYTES: u64 = 1 << 20;
const FILE: &str = "reserve";
/// The unit of `st_blocks` (stat(2)).
const BLOCK_BYTES: u64 = 512;

static PATH: OnceLock<PathBuf> = OnceLock::new();
/// Held while the file's size changes.
static RESIZING: Mutex<()> = Mutex::new(());

/// Makes this process use the reserve of a data directory. Writes nothing.
pub fn attach(data_dir: &Path) {
    PATH.get_or_init(|| data_dir.join(FILE));
}

/// Makes sure that a little space is free.
pub fn make_headroom() {
    if let Some(Ok(free)) = PATH.get().map(|path| free_bytes(path))
        && free < HEADROOM_BYTES
    {
        release(HEADROOM_BYTES - free);
    }
}

/// The space that the reserve holds on the file system of `dir`.
pub fn held_bytes(dir: &Path) -> u64 {
    match (PATH.get().map(std::fs::metadata), std::fs::metadata(dir)) {
        (Some(Ok(reserve)), Ok(dir)) if reserve.dev() == dir.dev() => allocated_bytes(&reserve),
        _ => 0,
    }
}

/// A copy of the file may be sparse.
fn allocated_bytes(reserve: &std::fs::Metadata) -> u64 {
    reserve.len().min(reserve.blocks().saturating_mul(BLOCK_BYTES))
}

fn free_bytes(path: &Path) -> io::Result<u64> {
    let stats = rustix::fs::statvfs(path)?;
    Ok(stats.f_bavail.saturating_mul(stats.f_frsize))
}

/// Creates the reserve, or grows it towards its full size as far as there is space. Blocking.
pub fn refill() -> io::Result<()> {
    let Some(path) = PATH.get() else { return Ok(()) };
    if std::fs::metadata(path).is_ok_and(|reserve| allocated_bytes(&reserve) >= FULL_BYTES) {
        return Ok(());
    }
    let _resizing = RESIZING.lock();
    let file = OpenOptions::new().write(true).create(true).truncate(false).mode(0o600).open(path)?;
    let spare = free_bytes(path)?.saturating_sub(HEADROOM_BYTES);
    if spare >= RELEASE_UNIT_BYTES {
        let size = allocated_bytes(&file.metadata()?).saturating_add(spare).min(FULL_BYTES);
        rustix::fs::fallocate(&file, FallocateFlags::empty(), 0, size)?;
    }
    Ok(())
}

/// Frees at least `bytes`, or all that is left. Returns false if nothing is left.
fn release(bytes: u64) -> bool {
    let Some(path) = PATH.get() else { return false };
    let _resizing = RESIZING.lock();
    let shrink = || {
        let file = OpenOptions::new().write(true).open(path)?;
        let length = file.metadata()?.len();
        file.set_len(length.saturating_sub(bytes.max(1).next_multiple_of(RELEASE_UNIT_BYTES)))?;
        io::Result::Ok(length > 0)
    };
    shrink().unwrap_or(false)
}

/// Runs an operation that needs about `bytes` of space, and repeats it with space from the reserve while it fails with
/// ENOSPC. It must be safe to repeat.
pub fn retry<T>(bytes: usize, mut operation: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    loop {
        match operation() {
            Err(error) if error.kind() == io::ErrorKind::StorageFull && release(bytes as u64) => {}
            result => return result,
        }
    }
}

/// Like [`Write::write_all`], with space from the reserve if necessary.
pub fn write_all(mut file: &File, mut bytes: &[u8]) -> io::Result<()> {
    while !bytes.is_empty() {
        match retry(bytes.len(), || file.write(bytes)) {
            Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
            Ok(count) => bytes = bytes.get(count..).unwrap_or_default(),
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// Like [`std::fs::write`], with space from the reserve if necessary.
pub fn write(path: impl AsRef<Path>, bytes: impl AsRef<[u8]>) -> io::Result<()> {
    write_all(&retry(0, || File::create(&path))?, bytes.as_ref())
}
