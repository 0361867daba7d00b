//! Watches the images directory with inotify(7).
//!
//! inotify misses changes that another host makes on a shared file system. It also misses a mount over the watched
//! directory, which is detected by polling /proc/self/mountinfo (proc(5)).

use blixard_util::mountinfo;
use futures::StreamExt;
use futures::stream::ReadyChunks;
use inotify::{EventStream, Inotify, WatchMask, Watches};
use parking_lot::Mutex;
use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

/// The most events that count as one change.
const EVENTS_MAX: usize = 4_096;

/// A watch on the images directory and its subdirectories.
#[derive(Debug)]
pub(super) struct ImagesWatch {
    watches: Watches,
    events: tokio::sync::Mutex<ReadyChunks<EventStream<Vec<u8>>>>,
    mounts: AsyncFd<OwnedFd>,
    /// The watched directory, and the ID of the mount that it was on.
    watched: Mutex<(PathBuf, Option<String>)>,
}

/// The ID of the mount that contains `dir`, from the text of /proc/self/mountinfo. A stat of the directory could hang.
fn mount_of(dir: &Path, mounts: &str) -> Option<String> {
    mountinfo::containing(&mountinfo::parse(mounts.as_bytes()), dir).map(|mount| mount.id.to_string())
}

fn mounts() -> io::Result<String> {
    std::fs::read_to_string("/proc/self/mountinfo")
}

impl ImagesWatch {
    pub(super) fn new() -> io::Result<ImagesWatch> {
        let events = Inotify::init()?.into_event_stream(vec![0; 4_096])?;
        let mounts = std::fs::File::open("/proc/self/mountinfo")?.into();
        #[expect(deprecated, reason = "deprecated for types that may not own their descriptor; this one does")]
        let mounts = AsyncFd::with_interest(mounts, Interest::PRIORITY)?;
        let watches = events.watches();
        Ok(ImagesWatch { watches, events: events.ready_chunks(EVENTS_MAX).into(), mounts, watched: Mutex::default() })
    }

    /// Watches the directory and its subdirectories. Existing watches stay in place.
    pub(super) fn add_watches(&self, images: &Path) -> io::Result<()> {
        let changes = WatchMask::CREATE | WatchMask::DELETE | WatchMask::MOVE | WatchMask::MODIFY;
        let self_changes = WatchMask::MOVE_SELF | WatchMask::DELETE_SELF;
        let dir = images.canonicalize()?;
        let mount = mount_of(&dir, &mounts()?);
        *self.watched.lock() = (dir, mount);
        self.watches.clone().add(images, changes | self_changes | WatchMask::ONLYDIR)?;
        // Hidden directories are not images yet.
        let is_image = |entry: &std::fs::DirEntry| !entry.file_name().as_encoded_bytes().starts_with(b".");
        for entry in std::fs::read_dir(images)?.flatten().filter(is_image) {
            match self.watches.clone().add(entry.path(), changes | WatchMask::ONLYDIR) {
                Ok(_) => {}
                Err(error) if matches!(error.kind(), io::ErrorKind::NotADirectory | io::ErrorKind::NotFound) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Waits for a change to the directory or its mount.
    pub(super) async fn next_event(&self) -> io::Result<()> {
        tokio::select! {
            changed = self.changed() => changed,
            mounted = self.remounted() => mounted,
        }
    }

    /// Waits until the directory is on a different mount.
    async fn remounted(&self) -> io::Result<()> {
        loop {
            let (dir, previous) = self.watched.lock().clone();
            if mount_of(&dir, &mounts()?) != previous {
                return Ok(());
            }
            self.mounts.ready(Interest::PRIORITY).await?.clear_ready();
        }
    }

    async fn changed(&self) -> io::Result<()> {
        let events = self.events.lock().await.next().await.ok_or(io::ErrorKind::UnexpectedEof)?;
        events.into_iter().try_for_each(|event| event.map(drop))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_topmost_mount_wins() {
        let line = |number: u32, point: &str| format!("{number} 1 0:1 / {point} rw - tmpfs none rw\n");
        let mountinfo =
            [line(1, "/"), line(2, "/var/lib"), line(3, "/var/lib/my\\040images"), line(4, "/var/library")].concat();
        let mount_id = |dir: &str, mounts: &str| mount_of(Path::new(dir), mounts).unwrap();
        assert_eq!(
            (mount_id("/var/lib/my images", &mountinfo).as_str(), mount_id("/var/lib/x", &mountinfo).as_str()),
            ("3", "2")
        );
        assert_eq!(mount_id("/var/lib/my images", &(mountinfo + &line(9, "/var/lib/my\\040images"))), "9");
    }
}
