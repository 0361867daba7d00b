//! Keeps the agent's thread from waiting for a share or the tree, whose data only that thread can pass.
//!
//! Starting a command may look up a path there. And sendfile(2), which busybox's cat uses, keeps a pipe locked while it
//! waits for the file; even a non-blocking read or a close of that pipe then waits too.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// Until the first mount, all work stays on one thread: a guest at its process limit can create no other.
static IS_ENABLED: AtomicBool = AtomicBool::new(false);

pub(super) fn enable() {
    IS_ENABLED.store(true, Ordering::Relaxed);
}

pub(super) async fn run<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> io::Result<T> {
    if IS_ENABLED.load(Ordering::Relaxed) { Ok(tokio::task::spawn_blocking(work).await?) } else { Ok(work()) }
}

/// The agent's end of a command's pipe.
#[derive(Debug)]
pub(super) struct PipeEnd<E: Send + Sync + 'static> {
    /// None only during the drop.
    end: Option<Arc<E>>,
    may_block: bool,
}

impl<E: Send + Sync + 'static> PipeEnd<E> {
    /// A socket, a terminal and the pipe of one of the agent's services never block.
    pub(super) fn new(end: E, may_block: bool) -> PipeEnd<E> {
        PipeEnd { end: Some(Arc::new(end)), may_block }
    }

    /// For waiting until it is ready, which takes no lock.
    pub(super) fn get(&self) -> io::Result<&Arc<E>> {
        self.end.as_ref().ok_or_else(|| io::ErrorKind::BrokenPipe.into())
    }

    pub(super) async fn call<T: Send + 'static>(&self, work: impl FnOnce(&E) -> T + Send + 'static) -> io::Result<T> {
        let end = self.get()?.clone();
        if self.may_block { run(move || work(&end)).await } else { Ok(work(&end)) }
    }
}

impl<E: Send + Sync + 'static> Drop for PipeEnd<E> {
    fn drop(&mut self) {
        if self.may_block && IS_ENABLED.load(Ordering::Relaxed) {
            let end = self.end.take();
            tokio::task::spawn_blocking(move || drop(end));
        }
    }
}
