//! The past, as the thread of a [replay](super::replay) sees it.
//!
//! The replica already shows a change. For its repetition to succeed, that thread's lookups get the state before it.

use std::sync::Arc;

use fuser::Errno;
use parking_lot::Mutex;

use super::files::Files;
use super::own_mount::current_thread;
use super::replies::Entry;
use crate::protocol::{FileId, Place};

/// What a name led to before its change.
#[derive(Clone)]
pub(super) enum Before {
    Nothing,
    File(Entry),
}

pub(super) struct Staging {
    files: Arc<Files>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    thread: u32,
    names: Vec<StagedName>,
    /// The deleted directories that the thread has entered, which the replica no longer has.
    directories: Vec<Entry>,
}

struct StagedName {
    place: Place,
    before: Before,
    was_looked_up: bool,
}

impl Staging {
    pub(super) fn new(files: Arc<Files>) -> Staging {
        Staging { files, state: Mutex::default() }
    }

    pub(super) fn with_names<T>(&self, names: &[(&Place, Before)], call: impl FnOnce() -> T) -> T {
        let mut state = self.state.lock();
        state.thread = current_thread();
        for (place, before) in names {
            state.names.push(StagedName { place: Place::clone(place), before: before.clone(), was_looked_up: false });
        }
        drop(state);
        let outcome = call();
        self.state.lock().names.clear();
        outcome
    }

    pub(super) fn within(&self, directory: &Entry, calls: impl FnOnce()) {
        self.state.lock().directories.push(directory.clone());
        calls();
        self.state.lock().directories.pop();
    }

    /// The answer to a lookup, if that is part of a replay.
    pub(super) fn look_up(&self, thread: u32, place: &Place) -> Option<Before> {
        let mut state = self.state.lock();
        if state.thread != thread {
            return None;
        }
        let name = state.names.iter_mut().find(|name| name.place == *place)?;
        if let Before::File(former) = &name.before
            && self.files.inode(former.attributes.id).is_ok_and(|inode| inode.generation != former.generation)
        {
            // The file has come back. Its old generation would make the kernel fail its new users.
            return Some(Before::Nothing);
        }
        name.was_looked_up = true;
        Some(name.before.clone())
    }

    pub(super) fn former_directory(&self, thread: u32, id: FileId) -> Option<Entry> {
        let state = self.state.lock();
        state.directories.iter().find(|entry| state.thread == thread && entry.attributes.id == id).cloned()
    }

    /// The answer to a removal or a rename. Without the lookups, the kernel would apply it to a name's present file.
    pub(super) fn confirm(&self) -> Result<(), Errno> {
        if self.state.lock().names.iter().all(|name| name.was_looked_up) { Ok(()) } else { Err(Errno::ENOENT) }
    }
}
