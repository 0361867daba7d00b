//! The exits of this host's VMs and jobs whose reports have not committed, and the preview of the state that has them.

use blixard_engine_state::uncommitted::ExitSubject;
use blixard_engine_state::{Command, State};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

#[derive(Debug, Default)]
pub(crate) struct UncommittedExits {
    /// Lets readers skip the lock in the usual case.
    has_exits: AtomicBool,
    inner: Mutex<Inner>,
}

#[derive(Debug, Default)]
struct Inner {
    /// At most one for each VM and job of this host. An exit is dropped once the state no longer lacks it.
    exits: BTreeMap<ExitSubject, Command>,
    /// The last preview. It has the sequence number of the state that it is based on.
    preview: Option<Arc<State>>,
}

impl UncommittedExits {
    pub(crate) fn insert(&self, exit: Command) {
        let Some(subject) = exit.exit_subject() else { return };
        let mut inner = self.inner.lock();
        inner.exits.insert(subject, exit);
        inner.preview = None;
        self.has_exits.store(true, Ordering::SeqCst);
    }

    /// The latest state with the exits that it lacks.
    pub(crate) fn preview(&self, latest: impl FnOnce() -> Arc<State>) -> Arc<State> {
        if !self.has_exits.load(Ordering::SeqCst) {
            return latest();
        }
        let mut inner = self.inner.lock();
        // Read under the lock: a state older than an exit's generation would drop that exit.
        let state = latest();
        if let Some(preview) = inner.preview.as_ref().filter(|preview| preview.seq() == state.seq()) {
            return preview.clone();
        }
        inner.exits.retain(|_, exit| state.lacks_exit(exit));
        inner.preview = (!inner.exits.is_empty()).then(|| Arc::new(state.with_exits(inner.exits.values())));
        self.has_exits.store(inner.preview.is_some(), Ordering::SeqCst);
        inner.preview.clone().unwrap_or(state)
    }
}
