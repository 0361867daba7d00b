//! Tells when images have come, changed or gone. By inotify(7), which does not hear of what another machine does on a disk that both have, nor of a
//! file system that is mounted over what it looks at; that the kernel tells by /proc/self/mountinfo (proc(5)).

use rustix::fs::inotify::{self, CreateFlags, WatchFlags};
use rustix::io::Errno;
use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

/// The folder of the images, and those in it.
#[derive(Debug)]
pub(in crate::engine::agent) struct ImagesWatch {
    events: AsyncFd<OwnedFd>,
    mounts: AsyncFd<OwnedFd>,
    /// The folder that was looked at last, and the mount that it was on.
    watched: Mutex<(PathBuf, Option<String>)>,
}

/// The number of the mount that a folder is on, by the text of /proc/self/mountinfo: to ask the folder itself may take for ever.
fn mount_of(dir: &Path, mounts: &str) -> Option<String> {
    let depth = |line: &&str| {
        // Of the last ones that are as deep, the last is on top.
        let escaped = line.split(' ').nth(4).unwrap_or_default();
        let point = ["040", "011", "012", "134"].iter().zip([" ", "\t", "\n", "\\"]);
        let point = point.fold(escaped.to_owned(), |point, (code, plain)| point.replace(&format!("\\{code}"), plain));
        dir.starts_with(&point).then(|| Path::new(&point).components().count())
    };
    let deepest = mounts.lines().filter(|line| depth(line).is_some()).max_by_key(depth)?;
    deepest.split(' ').next().map(str::to_owned)
}

fn mounts() -> io::Result<String> {
    std::fs::read_to_string("/proc/self/mountinfo")
}

impl ImagesWatch {
    pub(in crate::engine::agent) fn new() -> io::Result<ImagesWatch> {
        let events = inotify::init(CreateFlags::NONBLOCK | CreateFlags::CLOEXEC)?;
        let mounts = std::fs::File::open("/proc/self/mountinfo")?.into();
        #[expect(deprecated, reason = "deprecated for types whose descriptor may be another's; these own theirs")]
        let (events, mounts) = (AsyncFd::new(events)?, AsyncFd::with_interest(mounts, Interest::PRIORITY)?);
        Ok(ImagesWatch { events, mounts, watched: Mutex::default() })
    }

    /// Hears of this folder and of those in it from now on. Those that it heard of already it goes on with.
    pub(super) fn add_watches(&self, images: &Path) -> io::Result<()> {
        let changes = WatchFlags::CREATE | WatchFlags::DELETE | WatchFlags::MOVE | WatchFlags::MODIFY;
        let self_changes = WatchFlags::MOVE_SELF | WatchFlags::DELETE_SELF;
        let dir = images.canonicalize()?;
        let mount = mount_of(&dir, &mounts()?);
        *self.watched.lock().unwrap_or_else(PoisonError::into_inner) = (dir, mount);
        inotify::add_watch(self.events.get_ref(), images, changes | self_changes | WatchFlags::ONLYDIR)?;
        // Those with a dot are none yet.
        let is_image = |entry: &std::fs::DirEntry| !entry.file_name().as_encoded_bytes().starts_with(b".");
        for entry in std::fs::read_dir(images)?.flatten().filter(is_image) {
            match inotify::add_watch(self.events.get_ref(), entry.path(), changes | WatchFlags::ONLYDIR) {
                // No folder, or none any more.
                Ok(_) | Err(Errno::NOTDIR | Errno::NOENT) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }

    /// Returns when something has changed.
    pub(in crate::engine::agent) async fn next_event(&self) -> io::Result<()> {
        tokio::select! {
            changed = self.changed() => changed,
            mounted = self.remounted() => mounted,
        }
    }

    /// Returns when the folder is on another mount than it was.
    async fn remounted(&self) -> io::Result<()> {
        loop {
            let (dir, previous) = self.watched.lock().unwrap_or_else(PoisonError::into_inner).clone();
            if mount_of(&dir, &mounts()?) != previous {
                return Ok(());
            }
            self.mounts.ready(Interest::PRIORITY).await?.clear_ready();
        }
    }

    async fn changed(&self) -> io::Result<()> {
        let mut buffer = vec![0; 1 << 16];
        loop {
            let mut ready = self.events.readable().await?;
            match rustix::io::read(self.events.get_ref(), &mut buffer) {
                Ok(_) => return Ok(()),
                Err(Errno::WOULDBLOCK) => ready.clear_ready(),
                Err(Errno::INTR) => {}
                Err(error) => return Err(error.into()),
            }
        }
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
