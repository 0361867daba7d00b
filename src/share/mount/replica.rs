//! The guest's copy of the directories that it has listed. Only the server's messages change names and attributes.

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::ffi::OsString;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use fuser::Errno;

use super::events::{Events, Removed};
use crate::protocol::{Attributes, Cause, Change, FileId, Handle, LockOwner, Place, ROOT, Request, Target};

/// Directories can form a cycle between two messages.
const DEPTH_MAX: usize = 256;
/// For this long after another user has written or replaced a file, a replacement is likely.
const VOLATILE_DURATION: Duration = Duration::from_secs(2);

pub(super) struct Inode {
    pub(super) attributes: Attributes,
    /// Tells the kernel that an id has passed to another file.
    pub(super) generation: u64,
    pub(super) names: Vec<Place>,
    /// None unless it is a directory whose changes the server reports.
    pub(super) entries: Option<BTreeMap<OsString, FileId>>,
    /// `entries` has all names. Otherwise it has those that were looked up or have changed.
    pub(super) is_listed: bool,
    /// An earlier connection has reported `entries`, and the present one knows nothing of this directory yet.
    pub(super) is_outdated: bool,
    /// The names that were requested one by one.
    pub(super) lookups: u32,
    pub(super) opens: BTreeMap<Handle, Open>,
    pub(super) contents: Contents,
    /// The kernel may have cached it.
    pub(super) is_known: bool,
    /// The pages that the kernel has of it are current.
    pub(super) keeps_pages: bool,
    /// Another user has made it longer since its last open.
    pub(super) has_grown: bool,
    /// It has lost a name, and no event says how many are left.
    pub(super) needs_stat: bool,
    /// The number of the last request that wrote to it.
    pub(super) last_write: u64,
    /// The writes that have no reply yet, if the share outlasts its connection. The buffers of the stream bound them.
    pub(super) unconfirmed: VecDeque<Request>,
    /// The size that it has after the change of its attributes that is under way.
    pub(super) size_being_set: Option<u64>,
    /// A write has failed for lack of a connection, so the server cannot know that the file is incomplete.
    pub(super) has_lost_write: bool,
    /// It has lost a write or an open, and the user has not heard of that yet.
    pub(super) has_unreported_loss: bool,
    /// When another user put it in the place of another file.
    replaced_another: Option<Instant>,
    /// When another user last created it or changed it.
    changed_by_another: Option<Instant>,
}

#[derive(Default)]
pub(super) struct Open {
    /// The server has the file open too. Readers of small files do without that at first.
    pub(super) is_held: bool,
    pub(super) writes: bool,
    pub(super) has_written: bool,
    /// That of a write to the file which had already been acknowledged.
    pub(super) error: Option<Errno>,
    /// Those who have asked for a byte-range lock through it.
    pub(super) lock_owners: BTreeSet<LockOwner>,
    /// Since when it keeps the file of a lookup, if no program has opened it.
    pub(super) pinned: Option<Instant>,
    pub(super) has_locked: bool,
    /// Those who may hold a lock through it now. None stands for flock(2).
    pub(super) lock_holders: BTreeSet<Option<LockOwner>>,
    /// It has ended with an earlier connection, and each use of it fails.
    pub(super) is_lost: bool,
    /// When one of its descriptors was closed. The kernel reports that only for writers.
    pub(super) last_close: Option<Instant>,
}

/// The data of a small file.
pub(super) enum Contents {
    Unfetched,
    /// With the number of the request, once that is sent.
    Requested(u64),
    Here {
        data: Vec<u8>,
        read_bytes: usize,
    },
    /// The kernel has read all of it, and probably still has it.
    Used,
}

/// What the kernel has to forget. Names come first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Invalidation {
    Name(Place),
    /// A lookup in this directory may be about to cache old attributes.
    AwaitLookups(FileId),
    Attributes(FileId),
    Data(FileId),
    /// The kernel must get the new size of this file if it is open. Unlike read(2), splice(2) does not ask for it.
    Size(FileId),
    /// The reply to this open awaits all of the above.
    Open(Handle),
    /// The server awaits this token, after all of the above.
    CatchUp(u8),
}

pub(super) struct Replica {
    inodes: HashMap<FileId, Box<Inode>>,
    pub(super) invalidations: BTreeSet<Invalidation>,
    pub(super) events: Events,
    /// The directory whose listing is arriving, and its names so far.
    listing: (FileId, BTreeMap<OsString, Attributes>),
    /// The files that have lost a name. The same message may give them another.
    unlinked: Vec<FileId>,
    last_generation: u64,
}

impl Replica {
    pub(super) fn new(root: Attributes) -> Replica {
        let root = Inode { is_known: true, ..Inode::new(root, 0) };
        Replica {
            inodes: HashMap::from([(ROOT, Box::new(root))]),
            invalidations: BTreeSet::new(),
            events: Events::default(),
            listing: (ROOT, BTreeMap::new()),
            unlinked: Vec::new(),
            last_generation: 0,
        }
    }

    pub(super) fn get(&self, id: FileId) -> Result<&Inode, Errno> {
        self.inodes.get(&id).map(Box::as_ref).ok_or(Errno::ESTALE)
    }

    pub(super) fn get_mut(&mut self, id: FileId) -> Result<&mut Inode, Errno> {
        self.inodes.get_mut(&id).map(Box::as_mut).ok_or(Errno::ESTALE)
    }

    pub(super) fn find(&self, place: &Place) -> Option<FileId> {
        self.inodes.get(&place.dir)?.entries.as_ref()?.get(&place.name).copied()
    }

    /// The path from the root.
    pub(super) fn path(&self, place: &Place) -> Option<PathBuf> {
        let mut names = vec![&place.name];
        let mut dir = place.dir;
        while dir != ROOT {
            if names.len() > DEPTH_MAX {
                return None;
            }
            let parent = self.inodes.get(&dir)?.names.last()?;
            names.push(&parent.name);
            dir = parent.dir;
        }
        Some(names.into_iter().rev().collect())
    }

    pub(super) fn open_for_writing(&self) -> Vec<FileId> {
        self.inodes.iter().filter(|(_, inode)| inode.has_writers()).map(|(id, _)| *id).collect()
    }

    pub(super) fn has_open_files(&self) -> bool {
        self.inodes.values().flat_map(|inode| inode.opens.values()).any(|open| open.pinned.is_none())
    }

    pub(super) fn invalidate_attributes(&mut self) {
        let cached = self.inodes.iter().filter(|(_, inode)| inode.is_known);
        self.invalidations.extend(cached.map(|(id, _)| Invalidation::Attributes(*id)));
    }

    pub(super) fn inodes_mut(&mut self) -> impl Iterator<Item = &mut Inode> {
        self.inodes.values_mut().map(Box::as_mut)
    }

    /// Programs were told that these writes have succeeded, and the kernel has cached their data.
    pub(super) fn lose_unconfirmed_writes(&mut self, id: FileId) {
        let Ok(inode) = self.get_mut(id) else { return };
        inode.unconfirmed.clear();
        inode.lose_write();
        inode.fail_opens(Errno::EIO);
        self.invalidations.insert(Invalidation::Data(id));
    }

    pub(super) fn drop_unfinished_listing(&mut self) {
        self.listing.1.clear();
    }

    pub(super) fn new_generation(&mut self) -> u64 {
        self.last_generation += 1;
        self.last_generation
    }

    pub(super) fn apply(&mut self, changes: Vec<(Change, Cause)>) {
        for (change, cause) in changes {
            match change {
                Change::Entry(place, attributes) => {
                    if cause != Cause::Guest {
                        self.record_event(&place, attributes.as_ref());
                    }
                    self.set_entry(place, attributes, cause);
                }
                Change::File(attributes) => self.set_attributes(attributes, cause),
            }
        }
        self.remove_unlinked();
    }

    pub(super) fn add_listing(&mut self, dir: FileId, entries: Vec<(OsString, Attributes)>, is_last: bool) {
        if self.listing.0 != dir {
            self.listing = (dir, BTreeMap::new());
        }
        self.listing.1.extend(entries);
        if !is_last {
            return;
        }
        let listed = std::mem::take(&mut self.listing.1);
        let Some(inode) = self.inodes.get_mut(&dir) else { return };
        inode.is_outdated = false;
        let was_listed = std::mem::replace(&mut inode.is_listed, true);
        let old = inode.entries.get_or_insert_default();
        let gone = Vec::from_iter(old.keys().filter(|name| !listed.contains_key(*name)).cloned());
        for name in gone {
            let place = Place { dir, name };
            self.record_event(&place, None);
            self.set_entry(place, None, Cause::Host);
        }
        for (name, attributes) in listed {
            let place = Place { dir, name };
            if was_listed {
                self.record_event(&place, Some(&attributes));
                self.set_entry(place, Some(attributes), Cause::Host);
            } else {
                self.discover(place, attributes);
            }
        }
        self.remove_unlinked();
    }

    /// Adds an entry that was there before the guest asked for it.
    pub(super) fn discover(&mut self, place: Place, attributes: Attributes) {
        let is_new_to_kernel = self.find(&place).is_none() && !self.inodes.contains_key(&attributes.id);
        self.set_entry(place, Some(attributes), if is_new_to_kernel { Cause::Guest } else { Cause::Host });
    }

    /// The file may have lost its name already.
    pub(super) fn add_pin(&mut self, attributes: Attributes, handle: Handle) {
        let generation = self.new_generation();
        let inode = self.inodes.entry(attributes.id).or_insert_with(|| Box::new(Inode::new(attributes, generation)));
        inode.opens.insert(handle, Open { is_held: true, pinned: Some(Instant::now()), ..Open::default() });
    }

    pub(super) fn close(&mut self, id: FileId, handle: Handle) -> Option<Open> {
        let inode = self.inodes.get_mut(&id)?;
        let open = inode.opens.remove(&handle);
        if inode.opens.is_empty() {
            // An emptied map keeps its memory.
            inode.opens = BTreeMap::new();
            if matches!(&inode.contents, Contents::Here { data, read_bytes } if *read_bytes == data.len()) {
                inode.contents = Contents::Used;
            }
        }
        self.unlinked.push(id);
        self.remove_unlinked();
        open
    }

    /// Records that another user is about to give this name to another file, or to none.
    fn record_event(&mut self, place: &Place, new: Option<&Attributes>) {
        let Some(dir) = self.inodes.get(&place.dir) else { return };
        if !dir.is_known || place.name.is_empty() {
            // No program can be watching it, or the change is one of the directory itself.
            return;
        }
        let old = self.find(place).and_then(|id| self.inodes.get(&id));
        match (old, new) {
            (Some(old), Some(new)) if old.attributes.id == new.id => return,
            (Some(old), _) => self.events.removed(place, Removed::Known(old.attributes.clone(), old.generation)),
            (None, None) if !dir.is_listed => self.events.removed(place, Removed::Unknown),
            (None, _) => {}
        }
        if new.is_some() {
            self.events.created(place);
        }
    }

    fn set_entry(&mut self, place: Place, attributes: Option<Attributes>, cause: Cause) {
        let Ok(Inode { entries: Some(entries), is_known, .. }) = self.get_mut(place.dir) else { return };
        let new = attributes.as_ref().map(|attributes| attributes.id);
        let old = match new {
            Some(id) => entries.insert(place.name.clone(), id),
            None => entries.remove(&place.name),
        };
        if old.is_some() && old != new && *is_known && cause != Cause::Guest {
            self.invalidations.insert(Invalidation::Name(place.clone()));
        }
        if old != new
            && let Some(id) = old
        {
            self.unlink(id, &place, cause);
        }
        let Some(attributes) = attributes else { return };
        if old != new {
            let generation = self.new_generation();
            let entry = self.inodes.entry(attributes.id);
            let inode = entry.or_insert_with(|| Box::new(Inode::new(attributes.clone(), generation)));
            inode.names.reserve_exact(1);
            inode.names.push(place);
            if cause != Cause::Guest {
                inode.changed_by_another = Some(Instant::now());
                if old.is_some() {
                    inode.replaced_another = inode.changed_by_another;
                }
            }
            // An editor renames a file before it deletes it. Its readers could then not fetch it again.
            let has_same_data =
                (inode.attributes.size, inode.attributes.modified) == (attributes.size, attributes.modified);
            if has_same_data && inode.opens.values().any(|open| !open.is_held) {
                self.invalidations.insert(Invalidation::Attributes(attributes.id));
                inode.attributes = attributes;
                inode.needs_stat = false;
                return;
            }
        }
        self.set_attributes(attributes, cause);
    }

    fn unlink(&mut self, id: FileId, place: &Place, cause: Cause) {
        let Some(inode) = self.inodes.get_mut(&id) else { return };
        inode.names.retain(|name| name != place);
        inode.needs_stat = true;
        if inode.is_known && cause != Cause::Guest {
            self.invalidations.insert(Invalidation::Attributes(id));
        }
        self.unlinked.push(id);
    }

    fn set_attributes(&mut self, new: Attributes, cause: Cause) {
        let id = new.id;
        if cause != Cause::Guest
            && let Some(old) = self.inodes.get(&id)
        {
            for place in &old.names {
                if self.inodes.get(&place.dir).is_some_and(|dir| dir.is_known) {
                    self.events.compare(place, &old.attributes, &new);
                }
            }
        }
        let Some(inode) = self.inodes.get_mut(&id) else { return };
        // A read changes only the time of access.
        inode.attributes.accessed = new.accessed;
        let is_changed = inode.attributes != new || cause == Cause::HostWrite;
        let has_grown = new.size > inode.attributes.size;
        inode.attributes = new;
        inode.needs_stat = false;
        if cause == Cause::Guest {
            inode.contents = Contents::Unfetched;
        } else if is_changed {
            inode.contents = Contents::Unfetched;
            inode.keeps_pages = false;
            inode.changed_by_another = Some(Instant::now());
            if inode.is_known {
                self.invalidations.extend(inode.names.iter().map(|name| Invalidation::AwaitLookups(name.dir)));
                self.invalidations.insert(Invalidation::Data(id));
                if has_grown {
                    inode.has_grown = true;
                    self.invalidations.insert(Invalidation::Size(id));
                }
            }
        }
    }

    fn remove_unlinked(&mut self) {
        while let Some(id) = self.unlinked.pop() {
            let is_unused = self.get(id).is_ok_and(|inode| inode.names.is_empty() && inode.opens.is_empty());
            if is_unused
                && id != ROOT
                && let Some(inode) = self.inodes.remove(&id)
            {
                for (name, child) in inode.entries.into_iter().flatten() {
                    let place = Place { dir: id, name };
                    if inode.is_known
                        && let Some(file) = self.inodes.get(&child)
                    {
                        self.events.removed(&place, Removed::Known(file.attributes.clone(), file.generation));
                    }
                    self.unlink(child, &place, Cause::Host);
                }
            }
        }
    }
}

impl Inode {
    fn new(attributes: Attributes, generation: u64) -> Inode {
        Inode {
            attributes,
            generation,
            names: Vec::new(),
            entries: None,
            is_listed: false,
            is_outdated: false,
            lookups: 0,
            opens: BTreeMap::new(),
            contents: Contents::Unfetched,
            is_known: false,
            keeps_pages: false,
            has_grown: false,
            needs_stat: false,
            last_write: 0,
            unconfirmed: VecDeque::new(),
            size_being_set: None,
            has_lost_write: false,
            has_unreported_loss: false,
            replaced_another: None,
            changed_by_another: None,
        }
    }

    /// Reports the error of an acknowledged write to all who have the file open.
    pub(super) fn fail_opens(&mut self, errno: Errno) {
        for open in self.opens.values_mut() {
            open.error = Some(errno);
        }
    }

    pub(super) fn lose_write(&mut self) {
        self.has_lost_write = true;
        self.has_unreported_loss = true;
        self.contents = Contents::Unfetched;
        self.keeps_pages = false;
    }

    pub(super) fn lose_open(&mut self, handle: Handle) {
        let Some(open) = self.opens.get_mut(&handle) else { return };
        open.is_held = false;
        open.is_lost = true;
        self.has_unreported_loss = true;
    }

    pub(super) fn pin(&self) -> Option<Handle> {
        self.opens.iter().rfind(|(_, open)| open.pinned.is_some()).map(|(handle, _)| *handle)
    }

    /// True if its name may pass to another file at any moment.
    pub(super) fn is_volatile(&self) -> bool {
        self.replaced_another.is_some_and(|time| time.elapsed() < VOLATILE_DURATION)
    }

    /// True if another user may still be writing it, and then rename it into the place of another file.
    pub(super) fn may_be_unfinished(&self) -> bool {
        let is_recent = self.changed_by_another.is_some_and(|time| time.elapsed() < VOLATILE_DURATION);
        is_recent && self.attributes.kind().is_file()
    }

    pub(super) fn has_writers(&self) -> bool {
        self.opens.values().any(|open| open.writes)
    }

    /// How a request refers to it, if possible through this open file.
    pub(super) fn target(&self, handle: Option<Handle>) -> Result<Target, Errno> {
        if let Some(handle) = handle
            && let Some(open) = self.opens.get(&handle)
        {
            if open.is_lost {
                return Err(Errno::ENOTCONN);
            }
            if open.is_held {
                return Ok(Target::Open(handle));
            }
        }
        if self.attributes.id == ROOT {
            return Ok(Target::Root);
        }
        if let Some(name) = self.names.last() {
            return Ok(Target::Named(name.clone(), self.attributes.id));
        }
        let held = self.opens.iter().filter(|(_, open)| open.is_held).max_by_key(|(_, open)| open.writes);
        held.map(|(handle, _)| Target::Open(*handle)).ok_or(Errno::ESTALE)
    }
}
