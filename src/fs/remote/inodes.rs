//! The inode table of a remote mount: each inode's parent and name, and a cached fid for some. The kernel bounds its
//! size, as an entry is removed when the kernel forgets it.

use super::link::FileHints;
use blixard_fs_fuse::ROOT_INODE;
use blixard_fs_tree::{Behaviour, Sizing};
use blixard_ninep::client::Fid;
use parking_lot::{Mutex, MutexGuard};
use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

/// Maximum number of cached fids, not counting open files. The kernel may hold more inodes than the server allows fids
/// per connection, so an inode without one is reached by walking its path.
const FIDS_MAX: usize = 4096;
/// Maximum path depth, which guards against a server with a directory cycle.
const PATH_DEPTH_MAX: usize = 1024;

struct Inode {
    parent: u64,
    name: Box<str>,
    /// The kernel's lookup count.
    lookups: u64,
    hints: FileHints,
    fid: Option<CachedFid>,
}

struct CachedFid {
    session: u64,
    fid: Arc<Fid>,
    /// Distinguishes this fid from the inode's earlier ones.
    generation: u64,
}

#[derive(Default)]
struct InodeTable {
    inodes: HashMap<u64, Inode>,
    /// The eviction queue of (inode, generation), oldest first. An entry with an outdated generation has a newer one
    /// further back.
    eviction_queue: VecDeque<(u64, u64)>,
    last_generation: u64,
}

#[derive(Default)]
pub(super) struct Inodes(Mutex<InodeTable>);

impl InodeTable {
    /// Caches a fid. Returns the replaced and the evicted fid, so that they are dropped outside the lock.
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
        self.0.lock()
    }

    /// Records a lookup that is about to be returned to the kernel.
    pub(super) fn record_lookup(
        &self,
        ino: u64,
        entry: (u64, &str),
        (session, fid): (u64, Arc<Fid>),
        hints: FileHints,
    ) {
        let (parent, name) = entry;
        let mut table = self.table();
        let inode = table.inodes.entry(ino).or_insert_with(|| Inode {
            parent,
            name: name.into(),
            lookups: 0,
            hints,
            fid: None,
        });
        inode.lookups += 1;
        inode.hints = hints;
        if inode.parent != parent || *inode.name != *name {
            (inode.parent, inode.name) = (parent, name.into());
        }
        let dropped = table.cache_fid(ino, session, fid);
        drop(table);
        drop(dropped);
    }

    /// Caches a fid obtained by walking the inode's path.
    pub(super) fn cache_fid(&self, ino: u64, session: u64, fid: Arc<Fid>) {
        let dropped = self.table().cache_fid(ino, session, fid);
        drop(dropped);
    }

    /// The inode's cached fid on this connection.
    pub(super) fn fid(&self, ino: u64, session: u64) -> Option<Arc<Fid>> {
        let table = self.table();
        let cached = table.inodes.get(&ino)?.fid.as_ref()?;
        (cached.session == session).then(|| cached.fid.clone())
    }

    /// Whether the file ignores offsets.
    pub(super) fn is_stream(&self, ino: u64) -> bool {
        self.table().inodes.get(&ino).is_some_and(|inode| inode.hints.stream)
    }

    pub(super) fn sizing(&self, ino: u64) -> Option<Sizing> {
        Behaviour::of_name(&self.table().inodes.get(&ino).filter(|inode| inode.hints.measurable)?.name).sizing
    }

    /// 9P does not carry a file's behaviour, so the name decides.
    pub(super) fn behaviour(&self, ino: u64) -> Behaviour {
        self.table().inodes.get(&ino).map_or(Behaviour::PLAIN, |inode| Behaviour::of_name(&inode.name))
    }

    pub(super) fn name(&self, ino: u64) -> Option<String> {
        self.table().inodes.get(&ino).map(|inode| inode.name.to_string())
    }

    /// The path components from the root.
    pub(super) fn path(&self, ino: u64) -> Option<Vec<Box<str>>> {
        let table = self.table();
        let (mut names, mut at) = (Vec::new(), ino);
        while at != ROOT_INODE {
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

    /// Decrements the lookup count, and removes the inode at zero.
    pub(super) fn forget(&self, ino: u64, lookups: u64) {
        let mut table = self.table();
        let Some(inode) = table.inodes.get_mut(&ino) else { return };
        inode.lookups = inode.lookups.saturating_sub(lookups);
        let gone = if inode.lookups == 0 { table.inodes.remove(&ino) } else { None };
        drop(table);
        drop(gone);
    }
}
