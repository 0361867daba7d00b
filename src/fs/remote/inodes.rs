//! What the kernel remembers: each inode with the way to it, and for some of them a fid. The kernel bounds it: what it forgets goes.

use crate::ninep::client::Fid;
use std::collections::{HashMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// The most fids that are kept for what is not open. The kernel may remember more inodes than a server lets one connection have
/// fids; what has none is walked to by its path.
const FIDS_MAX: usize = 4096;
/// The deepest path. A server whose directories go in a circle has no deeper one.
const PATH_DEPTH_MAX: usize = 1024;

struct Inode {
    parent: u64,
    name: Box<str>,
    /// How often the kernel has looked it up and not forgotten.
    lookups: u64,
    stream: bool,
    fid: Option<CachedFid>,
}

struct CachedFid {
    session: u64,
    fid: Arc<Fid>,
    /// Tells it from others that the inode has had.
    generation: u64,
}

#[derive(Default)]
struct InodeTable {
    inodes: HashMap<u64, Inode>,
    /// Inodes with a fid, by stamp, the oldest first. Those whose stamp is another by now have one further behind.
    eviction_queue: VecDeque<(u64, u64)>,
    last_generation: u64,
}

/// The table.
#[derive(Default)]
pub(super) struct Inodes(Mutex<InodeTable>);

impl InodeTable {
    /// Keeps a fid; what it is in the place of, and what is too old, is handed back to be dropped outside the lock.
    fn cache_fid(&mut self, ino: u64, session: u64, fid: Arc<Fid>) -> [Option<CachedFid>; 2] {
        self.last_generation += 1;
        let generation = self.last_generation;
        let Some(inode) = self.inodes.get_mut(&ino) else { return [None, None] };
        let replaced = inode.fid.replace(CachedFid { session, fid, generation });
        self.eviction_queue.push_back((ino, generation));
        let oldest = if self.eviction_queue.len() > FIDS_MAX { self.eviction_queue.pop_front() } else { None };
        let dropped = oldest.and_then(|(ino, generation)| {
            let inode = self.inodes.get_mut(&ino)?;
            inode.fid.take_if(|cached| cached.generation == generation)
        });
        [replaced, dropped]
    }
}

impl Inodes {
    fn table(&self) -> MutexGuard<'_, InodeTable> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The kernel is about to learn that this name of a directory is this inode.
    pub(super) fn record_lookup(&self, ino: u64, entry: (u64, &str), (session, fid): (u64, Arc<Fid>), stream: bool) {
        let (parent, name) = entry;
        let mut table = self.table();
        let inode = table.inodes.entry(ino).or_insert_with(|| Inode {
            parent,
            name: name.into(),
            lookups: 0,
            stream,
            fid: None,
        });
        inode.lookups += 1;
        inode.stream = stream;
        if inode.parent != parent || *inode.name != *name {
            (inode.parent, inode.name) = (parent, name.into());
        }
        let dropped = table.cache_fid(ino, session, fid);
        drop(table);
        drop(dropped);
    }

    /// Keeps a fid that was walked to anew.
    pub(super) fn cache_fid(&self, ino: u64, session: u64, fid: Arc<Fid>) {
        let dropped = self.table().cache_fid(ino, session, fid);
        drop(dropped);
    }

    /// Its fid over this connection, if it has one.
    pub(super) fn fid(&self, ino: u64, session: u64) -> Option<Arc<Fid>> {
        let table = self.table();
        let cached = table.inodes.get(&ino)?.fid.as_ref()?;
        (cached.session == session).then(|| cached.fid.clone())
    }

    /// Do offsets mean nothing to it?
    pub(super) fn is_stream(&self, ino: u64) -> bool {
        self.table().inodes.get(&ino).is_some_and(|inode| inode.stream)
    }

    /// The names from the root to it.
    pub(super) fn path(&self, ino: u64) -> Option<Vec<Box<str>>> {
        let table = self.table();
        let (mut names, mut at) = (Vec::new(), ino);
        while at != crate::fs::fuse::ROOT_INODE {
            let inode = table.inodes.get(&at)?;
            names.push(inode.name.clone());
            at = inode.parent;
            if names.len() > PATH_DEPTH_MAX {
                return None;
            }
        }
        names.reverse();
        Some(names)
    }

    /// The kernel forgets so many lookups.
    pub(super) fn forget(&self, ino: u64, lookups: u64) {
        let mut table = self.table();
        let Some(inode) = table.inodes.get_mut(&ino) else { return };
        inode.lookups = inode.lookups.saturating_sub(lookups);
        let gone = if inode.lookups == 0 { table.inodes.remove(&ino) } else { None };
        drop(table);
        drop(gone);
    }
}
