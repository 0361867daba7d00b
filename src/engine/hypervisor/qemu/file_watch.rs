//! Watches the VMs' output files for growth. All files share one inotify(7) instance, because instances are limited per
//! user.

use blixard_util::task::{LinkedTask, TaskKind};
use futures::StreamExt;
use inotify::{EventMask, EventOwned, EventStream, Inotify, WatchMask, Watches};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

static FILE_WATCH: TaskKind = TaskKind::new("file-watch");

/// The delay after a batch of events, during which more output accumulates. A serial port writes one byte at a time.
const BATCH_DELAY: Duration = Duration::from_millis(10);
/// The most events read in one batch: the kernel's default queue length.
const EVENTS_MAX: usize = 16_384;

/// Watches the files of all VMs. The inotify instance is created on first use, and again after a failure.
#[derive(Debug, Default)]
pub(super) struct FileWatcher(Mutex<Option<Arc<InotifyTask>>>);

/// One watched file.
#[derive(Debug)]
pub(super) struct WatchedFile {
    grown: watch::Receiver<()>,
    inotify: Arc<InotifyTask>,
}

#[derive(Debug)]
struct InotifyTask {
    files: Arc<InotifyWatches>,
    task: LinkedTask,
}

#[derive(Debug)]
struct InotifyWatches {
    watches: Watches,
    /// Keyed by watch descriptor. An entry is removed when its file is deleted.
    watched: Mutex<BTreeMap<i32, watch::Sender<()>>>,
}

impl FileWatcher {
    /// Starts watching a file.
    pub(super) fn watch_file(&self, path: &Path) -> io::Result<WatchedFile> {
        // The VM's user owns the directory and could replace the file with a symbolic link.
        self.watch(path, WatchMask::MODIFY | WatchMask::DONT_FOLLOW)
    }

    /// Starts watching for entries that are added or get other permissions.
    pub(super) fn watch_directory(&self, path: &Path) -> io::Result<WatchedFile> {
        self.watch(path, WatchMask::CREATE | WatchMask::MOVED_TO | WatchMask::ATTRIB)
    }

    fn watch(&self, path: &Path, flags: WatchMask) -> io::Result<WatchedFile> {
        let inotify_task = match &mut *self.0.lock() {
            Some(inotify_task) if inotify_task.task.failure().is_none() => inotify_task.clone(),
            slot => slot.insert(Arc::new(InotifyTask::new()?)).clone(),
        };
        Ok(WatchedFile { grown: inotify_task.files.add(path, flags)?, inotify: inotify_task })
    }
}

impl WatchedFile {
    /// Waits until the file may have grown since the last call. Returns false if it was deleted. Fails if the
    /// inotify task has failed; the file must then be watched again.
    pub(super) async fn changed(&mut self) -> Result<bool, String> {
        tokio::select! {
            biased;
            changed = self.grown.changed() => Ok(changed.is_ok()),
            failure = self.inotify.task.failed() => Err(failure),
        }
    }
}

impl InotifyTask {
    fn new() -> io::Result<InotifyTask> {
        let events = Inotify::init()?.into_event_stream(vec![0; 4_096])?;
        let files = Arc::new(InotifyWatches { watches: events.watches(), watched: Mutex::default() });
        let task_files = files.clone();
        let task = FILE_WATCH.link(async move {
            let Err(error) = task_files.dispatch_forever(events).await;
            Err(format!("cannot watch the output files of VMs: {error}"))
        });
        Ok(InotifyTask { files, task })
    }
}

impl InotifyWatches {
    fn add(&self, path: &Path, flags: WatchMask) -> io::Result<watch::Receiver<()>> {
        let mut watched = self.watched.lock();
        let descriptor = self.watches.clone().add(path, flags)?;
        Ok(watched.entry(descriptor.get_watch_descriptor_id()).or_default().subscribe())
    }

    async fn dispatch_forever(&self, events: EventStream<Vec<u8>>) -> io::Result<Infallible> {
        let mut batches = events.ready_chunks(EVENTS_MAX);
        loop {
            for event in batches.next().await.ok_or(io::ErrorKind::UnexpectedEof)? {
                self.wake_watchers(&event?);
            }
            tokio::time::sleep(BATCH_DELAY).await;
        }
    }

    fn wake_watchers(&self, event: &EventOwned) {
        let (mut watched, descriptor) = (self.watched.lock(), event.wd.get_watch_descriptor_id());
        if event.mask.contains(EventMask::Q_OVERFLOW) {
            watched.values().for_each(|file| file.send_replace(()));
        } else if event.mask.contains(EventMask::IGNORED) {
            watched.remove(&descriptor);
        } else if let Some(file) = watched.get(&descriptor) {
            file.send_replace(());
        }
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
        assert!(tokio::time::timeout(Duration::from_secs(60), quiet.1.changed()).await.unwrap().unwrap());
    }

    #[tokio::test]
    async fn a_failure_reaches_the_watchers_and_the_next_watch_starts_afresh() {
        let mut file = tempfile::NamedTempFile::new().unwrap();
        let broken =
            InotifyTask { task: FILE_WATCH.link(async { Err("injected".to_owned()) }), ..InotifyTask::new().unwrap() };
        let watcher = FileWatcher(Mutex::new(Some(Arc::new(broken))));
        let mut watched = watcher.watch_file(file.path()).unwrap();
        assert_eq!(watched.changed().await, Err("the task file-watch failed: injected".to_owned()));
        let mut watched = watcher.watch_file(file.path()).unwrap();
        file.write_all(b"x").unwrap();
        assert_eq!(watched.changed().await, Ok(true));
    }
}
