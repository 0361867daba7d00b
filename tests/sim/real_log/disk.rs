//! A simulated disk with a page cache. It guarantees only what POSIX does.
//!
//! At a power failure, each unsynced sector, file size and directory change survives or is lost independently of the
//! others. Syncing a file does not sync its directory entry.

use crate::random::Random;
use crate::world::World;
use blixard::engine::log::raft::{Disk, DiskFile, InlineExecutor, OpenMode};
use futures::future::BoxFuture;
use parking_lot::{Mutex, MutexGuard};
use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

const SECTOR_BYTES: usize = 512;
/// The longest latency of a healthy disk.
pub const LATENCY_MAX_MS: u64 = 12;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Inode {
    Directory,
    /// An index into [`DiskState::files`].
    File(usize),
}

#[derive(Debug, Clone, Default)]
struct Contents {
    cached: Vec<u8>,
    durable: Vec<u8>,
}

impl Contents {
    /// The bytes after a power failure, in which each unsynced change survives with a chance of `percent`.
    fn after_power_failure(&self, percent: u64, random: &mut Random) -> Vec<u8> {
        let (old, new) = (self.durable.len(), self.cached.len());
        let size = match random.percent(percent) {
            true => new,
            false if old < new && random.percent(percent) => {
                (random.between(old as u64, new as u64) as usize).next_multiple_of(SECTOR_BYTES).min(new)
            }
            false => old,
        };
        let mut bytes = self.durable.clone();
        bytes.resize(size, 0);
        for (stored, cached) in bytes.chunks_mut(SECTOR_BYTES).zip(self.cached.chunks(SECTOR_BYTES)) {
            if random.percent(percent) {
                stored.iter_mut().zip(cached).for_each(|(stored, cached)| *stored = *cached);
            }
        }
        bytes
    }
}

type Names = BTreeMap<PathBuf, Inode>;
/// An atomic change of one directory: the names that it sets or removes.
type NameChange = Vec<(PathBuf, Option<Inode>)>;

fn apply(names: &mut Names, change: &NameChange) {
    for (path, inode) in change {
        match inode {
            Some(inode) => names.insert(path.clone(), *inode),
            None => names.remove(path),
        };
    }
}

#[derive(Debug, Clone, Default)]
struct DiskState {
    files: Vec<Contents>,
    names: Names,
    durable_names: Names,
    /// Oldest first.
    unsynced_names: Vec<NameChange>,
    /// The number of writes and syncs that succeed before the host halts.
    halts_after: Option<u64>,
    is_halted: bool,
    latency_max_ms: u64,
}

impl DiskState {
    fn change_names(&mut self, change: NameChange) {
        apply(&mut self.names, &change);
        self.unsynced_names.push(change);
    }

    fn find(&self, path: &Path) -> io::Result<Inode> {
        let root = path.parent().is_none().then_some(Inode::Directory);
        self.names.get(path).copied().or(root).ok_or_else(|| ErrorKind::NotFound.into())
    }
}

/// One host's disk. Clones share it.
#[derive(Clone)]
pub struct SimDisk {
    world: Arc<World>,
    /// Its name in the trace.
    name: Arc<str>,
    segment_bytes: u32,
    state: Arc<Mutex<DiskState>>,
}

impl std::fmt::Debug for SimDisk {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.name)
    }
}

impl SimDisk {
    pub fn new(world: &Arc<World>, host: usize) -> SimDisk {
        // Small segments, so that a run starts and deletes many.
        let segment_bytes = 1 << world.random().between(10, 14);
        let state = Arc::new(Mutex::new(DiskState { latency_max_ms: LATENCY_MAX_MS, ..DiskState::default() }));
        SimDisk { world: world.clone(), name: format!("disk {}", host + 1).into(), segment_bytes, state }
    }

    fn state(&self) -> MutexGuard<'_, DiskState> {
        self.state.lock()
    }

    /// An independent disk with the same contents.
    pub fn copy(&self) -> SimDisk {
        let state = Arc::new(Mutex::new(self.state().clone()));
        SimDisk { name: format!("copy of {}", self.name).into(), state, ..self.clone() }
    }

    /// Puts back the contents of a copy.
    pub fn restore(&self, copy: &SimDisk) {
        *self.state() = copy.state().clone();
    }

    pub fn set_latency_max(&self, ms: u64) {
        self.state().latency_max_ms = ms;
    }

    /// Halts the host after this many more writes and syncs, which is how a crash lands between two system calls.
    pub fn halt_after(&self, operations: Option<u64>) {
        self.state().halts_after = operations;
    }

    /// Whether the host has halted. Its process runs to the end of its turn, but can neither write nor send.
    pub fn is_halted(&self) -> bool {
        self.state().is_halted
    }

    /// Prepares for the next process. The page cache is kept.
    pub fn resume(&self) {
        let mut state = self.state();
        (state.halts_after, state.is_halted) = (None, false);
    }

    /// Loses some of the unsynced changes.
    pub fn cut_power(&self) {
        let (mut state, mut random) = (self.state(), self.world.random());
        let percent = [0, 30, 50, 80][random.index(4)];
        let mut survivors = state.durable_names.clone();
        state
            .unsynced_names
            .iter()
            .filter(|_| random.percent(percent))
            .for_each(|change| apply(&mut survivors, change));
        let mut next = DiskState { latency_max_ms: state.latency_max_ms, ..DiskState::default() };
        // A directory sorts before its contents, which are lost with it.
        for (path, mut inode) in survivors {
            if path.parent().is_some_and(|parent| next.find(parent).is_err()) {
                continue;
            }
            if let Inode::File(file) = &mut inode {
                let bytes = state.files[*file].after_power_failure(percent, &mut random);
                *file = next.files.len();
                next.files.push(Contents { cached: bytes.clone(), durable: bytes });
            }
            next.names.insert(path, inode);
        }
        next.durable_names = next.names.clone();
        *state = next;
    }

    /// Counts an atomic, durable write to data that is kept elsewhere. Fails if the host has halted.
    pub fn count_write(&self, operation: std::fmt::Arguments<'_>) -> io::Result<()> {
        self.modify(operation).map(drop)
    }

    /// Starts a write or a sync. Fails if the host has halted.
    fn modify(&self, operation: std::fmt::Arguments<'_>) -> io::Result<MutexGuard<'_, DiskState>> {
        let mut state = self.state();
        state.is_halted |= state.halts_after == Some(0);
        if state.is_halted {
            return Err(io::Error::other("the host has halted"));
        }
        state.halts_after = state.halts_after.map(|operations| operations - 1);
        self.world.trace(format_args!("{}: {operation}", self.name));
        Ok(state)
    }

    fn create(&self, path: &Path) -> io::Result<usize> {
        let mut state = self.modify(format_args!("create {}", path.display()))?;
        state.find(path.parent().unwrap_or(path))?;
        let file = state.files.len();
        state.files.push(Contents::default());
        state.change_names(vec![(path.to_owned(), Some(Inode::File(file)))]);
        Ok(file)
    }
}

impl Disk for SimDisk {
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn DiskFile>> {
        let found = self.state().find(path);
        let index = match (found, mode) {
            (Ok(_), OpenMode::CreateNew) => return Err(ErrorKind::AlreadyExists.into()),
            (Ok(Inode::Directory), _) => return Err(ErrorKind::IsADirectory.into()),
            (Ok(Inode::File(index)), _) => index,
            (Err(error), OpenMode::Read | OpenMode::Write) => return Err(error),
            (Err(_), _) => self.create(path)?,
        };
        let file = SimFile { disk: self.clone(), path: path.to_owned(), index };
        if mode == OpenMode::Truncate {
            file.set_size(0)?;
        }
        Ok(Arc::new(file))
    }

    fn exists(&self, path: &Path) -> bool {
        self.state().find(path).is_ok()
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let mut state = self.modify(format_args!("rename {} to {}", from.display(), to.display()))?;
        let inode = state.find(from)?;
        state.change_names(vec![(from.to_owned(), None), (to.to_owned(), Some(inode))]);
        Ok(())
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        let mut state = self.modify(format_args!("remove {}", path.display()))?;
        state.find(path)?;
        state.change_names(vec![(path.to_owned(), None)]);
        Ok(())
    }

    fn create_dir(&self, dir: &Path) -> io::Result<PathBuf> {
        if let Some(parent) = dir.parent().filter(|_| !self.exists(dir)) {
            self.create_dir(parent)?;
            let change = vec![(dir.to_owned(), Some(Inode::Directory))];
            self.modify(format_args!("mkdir {}", dir.display()))?.change_names(change);
        }
        Ok(dir.to_owned())
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<OsString>> {
        let state = self.state();
        state.find(dir)?;
        let children = state.names.keys().filter(|path| path.parent() == Some(dir));
        let mut names: Vec<OsString> = children.filter_map(|path| path.file_name()).map(OsString::from).collect();
        self.world.random().shuffle(&mut names);
        Ok(names)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        let mut state = self.modify(format_args!("sync {}", dir.display()))?;
        let DiskState { durable_names, unsynced_names, .. } = &mut *state;
        for change in unsynced_names.extract_if(.., |change| change[0].0.parent() == Some(dir)) {
            apply(durable_names, &change);
        }
        Ok(())
    }

    fn check_space(&self, _dir: &Path, _bytes: u64) -> Result<(), String> {
        Ok(())
    }

    fn segment_bytes(&self) -> u32 {
        self.segment_bytes
    }

    fn inline_executor(&self) -> Option<&dyn InlineExecutor> {
        Some(self)
    }
}

impl InlineExecutor for SimDisk {
    fn start(&self, task: BoxFuture<'static, ()>) {
        tokio::spawn(task);
    }

    fn latency(&self) -> Duration {
        let max_ms = self.state().latency_max_ms;
        Duration::from_millis(self.world.random().between(0, max_ms))
    }
}

#[derive(Debug)]
struct SimFile {
    disk: SimDisk,
    /// The path with which it was opened, for the trace.
    path: PathBuf,
    index: usize,
}

impl DiskFile for SimFile {
    fn read_all(&self, into: &mut Vec<u8>) -> io::Result<()> {
        into.extend_from_slice(&self.disk.state().files[self.index].cached);
        Ok(())
    }

    fn read_exact_at(&self, into: &mut [u8], offset: u64) -> io::Result<()> {
        let (state, offset) = (self.disk.state(), offset as usize);
        let bytes = state.files[self.index].cached.get(offset..offset + into.len()).ok_or(ErrorKind::UnexpectedEof)?;
        into.copy_from_slice(bytes);
        Ok(())
    }

    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        let range = offset as usize..offset as usize + bytes.len();
        let mut state = self.disk.modify(format_args!("write {range:?} of {}", self.path.display()))?;
        let cached = &mut state.files[self.index].cached;
        cached.resize(cached.len().max(range.end), 0);
        cached[range].copy_from_slice(bytes);
        Ok(())
    }

    fn size(&self) -> io::Result<u64> {
        Ok(self.disk.state().files[self.index].cached.len() as u64)
    }

    fn set_size(&self, bytes: u64) -> io::Result<()> {
        let mut state = self.disk.modify(format_args!("resize {} to {bytes}", self.path.display()))?;
        state.files[self.index].cached.resize(bytes as usize, 0);
        Ok(())
    }

    fn sync_all(&self) -> io::Result<()> {
        let mut state = self.disk.modify(format_args!("sync {}", self.path.display()))?;
        let Contents { cached, durable } = &mut state.files[self.index];
        durable.clone_from(cached);
        Ok(())
    }

    fn sync_data(&self) -> io::Result<()> {
        self.sync_all()
    }

    fn start_writeback(&self, _offset: u64, _bytes: u64) {}

    fn evict(&self) -> io::Result<()> {
        Ok(())
    }
}
