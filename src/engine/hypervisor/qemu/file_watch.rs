//! Which of the files that machines write have grown, by one inotify(7) for all: a user has few. Knows nothing of what is in them.

use rustix::fs::inotify::{self, CreateFlags, ReadFlags, Reader, WatchFlags};
use rustix::io::Errno;
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::io;
use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::io::unix::AsyncFd;
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;

/// The pause after something has grown, in which more gathers: a serial port writes byte by byte.
const BATCH_DELAY: Duration = Duration::from_millis(10);
/// Events that are read at a time: as many as the kernel keeps, unless it is told otherwise.
const EVENTS_MAX: usize = 16_384;

/// The files of all machines. Nothing is asked of the kernel before the first.
#[derive(Debug, Default)]
pub(super) struct FileWatcher(Mutex<Option<Arc<InotifyTask>>>);

/// One of them.
#[derive(Debug)]
pub(super) struct WatchedFile {
    grown: watch::Receiver<()>,
    _task: Arc<InotifyTask>,
}

#[derive(Debug)]
struct InotifyTask {
    files: Arc<InotifyWatches>,
    _task: AbortOnDropHandle<()>,
}

#[derive(Debug)]
struct InotifyWatches {
    events: AsyncFd<OwnedFd>,
    /// By the number of their watch, until they are deleted.
    watched: Mutex<BTreeMap<i32, watch::Sender<()>>>,
}

impl FileWatcher {
    /// Watches this file from now on.
    pub(super) fn watch_file(&self, path: &Path) -> io::Result<WatchedFile> {
        let inotify_task = match &mut *self.0.lock().unwrap_or_else(PoisonError::into_inner) {
            Some(inotify_task) => inotify_task.clone(),
            none => none.insert(Arc::new(InotifyTask::new()?)).clone(),
        };
        Ok(WatchedFile { grown: inotify_task.files.add(path)?, _task: inotify_task })
    }
}

impl WatchedFile {
    /// Waits until it may have grown since this returned last. False: it is deleted.
    pub(super) async fn changed(&mut self) -> bool {
        self.grown.changed().await.is_ok()
    }
}

impl InotifyTask {
    fn new() -> io::Result<InotifyTask> {
        let events = inotify::init(CreateFlags::NONBLOCK | CreateFlags::CLOEXEC)?;
        #[expect(deprecated, reason = "deprecated for types whose descriptor may be another's; this one owns its own")]
        let files = Arc::new(InotifyWatches { events: AsyncFd::new(events)?, watched: Mutex::default() });
        let task_files = files.clone();
        let task = tokio::spawn(async move {
            let Err(error) = task_files.dispatch_forever().await;
            tracing::error!(%error, "nobody sees any more what machines write");
            task_files.watched().clear();
        });
        Ok(InotifyTask { files, _task: AbortOnDropHandle::new(task) })
    }
}

impl InotifyWatches {
    fn watched(&self) -> MutexGuard<'_, BTreeMap<i32, watch::Sender<()>>> {
        self.watched.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn add(&self, path: &Path) -> io::Result<watch::Receiver<()>> {
        let mut watched = self.watched();
        // The folder is its machine's own user's, who may put a link in its place.
        let descriptor = inotify::add_watch(&self.events, path, WatchFlags::MODIFY | WatchFlags::DONT_FOLLOW)?;
        Ok(watched.entry(descriptor).or_default().subscribe())
    }

    async fn dispatch_forever(&self) -> io::Result<Infallible> {
        loop {
            let mut ready = self.events.readable().await?;
            match self.dispatch() {
                Ok(()) | Err(Errno::INTR) => {}
                Err(Errno::WOULDBLOCK) => ready.clear_ready(),
                Err(error) => return Err(error.into()),
            }
            tokio::time::sleep(BATCH_DELAY).await;
        }
    }

    /// Passes on what the kernel has to say.
    fn dispatch(&self) -> Result<(), Errno> {
        let mut buffer = [MaybeUninit::uninit(); 4_096];
        let (mut reader, mut watched) = (Reader::new(&self.events, &mut buffer), self.watched());
        for _ in 0..EVENTS_MAX {
            let event = reader.next()?;
            if event.events().contains(ReadFlags::QUEUE_OVERFLOW) {
                watched.values().for_each(|file| file.send_replace(()));
            } else if event.events().contains(ReadFlags::IGNORED) {
                watched.remove(&event.wd());
            } else if let Some(file) = watched.get(&event.wd()) {
                file.send_replace(());
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write;

    #[tokio::test]
    async fn a_quiet_file_is_reported_after_a_queue_overflow() {
        let (dir, watcher) = (tempfile::tempdir().unwrap(), FileWatcher::default());
        let [mut loud, mut louder, mut quiet] = ["a", "b", "c"].map(|name| {
            let path = dir.path().join(name);
            (std::fs::File::create(&path).unwrap(), watcher.watch_file(&path).unwrap())
        });
        for _ in 0..EVENTS_MAX {
            loud.0.write_all(b"x").and_then(|()| louder.0.write_all(b"x")).unwrap();
        }
        quiet.0.write_all(b"x").unwrap();
        assert!(tokio::time::timeout(Duration::from_secs(60), quiet.1.changed()).await.unwrap());
    }
}
