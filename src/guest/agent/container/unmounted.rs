//! Finds the directories in which a service has files that are on no volume, and that another image would lack.
//!
//! Those files are in the overlay's `upper`. A scan stops at the first such file of a directory and skips the scratch
//! places, so it reads little. inotify on the directories that it has read triggers the next scan.

use std::collections::VecDeque;
use std::fs::{self, DirEntry};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use blixard_guest::service::{Settings, UNMOUNTED_DIRS_MAX, is_reportable};
use tokio::task::yield_now;
use tokio::time::{sleep, timeout};

use super::watch::DirectoryEvents;
use super::{scratch, systems};

/// Bounds the work and the watches of one scan. An entry point's `chown -R` can copy a whole application to `upper`.
const ENTRIES_MAX: usize = 10_000;
/// The pause between an event and its scan lets a temporary file go away. It doubles while events keep coming.
const PAUSE_MIN: Duration = Duration::from_secs(1);
/// It exceeds the interval at which the host reads the messages of a guest that sends many.
const PAUSE_MAX: Duration = Duration::from_secs(30);
/// A write to a file that exists, such as an empty one, causes no event in `upper`.
const RESCAN_INTERVAL: Duration = Duration::from_secs(600);
/// Their subdirectories belong to different services, so a volume goes on one of those.
const SHARED_DIRS: [&str; 11] =
    ["/var", "/var/lib", "/home", "/root", "/opt", "/srv", "/mnt", "/usr", "/usr/local", "/usr/share", "/usr/src"];

pub(super) struct UnmountedData {
    upper: PathBuf,
    /// Mounts the image, if necessary, and returns its root.
    image: fn() -> io::Result<PathBuf>,
    /// The directories of volumes. Their files in `upper` are stale.
    mounted: Vec<PathBuf>,
    /// None if a scan is due.
    events: Option<DirectoryEvents>,
    pause: Duration,
    /// The result of the last scan. None before the first.
    pub(super) dirs: Option<Vec<String>>,
}

impl UnmountedData {
    pub(super) fn new(settings: &Settings) -> io::Result<UnmountedData> {
        Ok(UnmountedData {
            upper: systems::booted()?.dir.join("upper"),
            image: systems::mount_image,
            mounted: settings.mounts.iter().flat_map(|mount| fs::canonicalize(&mount.path)).collect(),
            events: None,
            pause: PAUSE_MIN,
            dirs: None,
        })
    }

    /// Returns when a scan has had another result. It can be cancelled.
    pub(super) async fn changed(&mut self) {
        let known = self.dirs.clone();
        while self.dirs == known {
            if let Some(mut events) = self.events.take()
                && timeout(PAUSE_MAX, events.next()).await.is_err()
            {
                self.pause = PAUSE_MIN;
                let _is_due_anyway = timeout(RESCAN_INTERVAL, events.next()).await;
            }
            sleep(self.pause).await;
            self.pause = PAUSE_MAX.min(self.pause * 2);
            self.scan().await;
        }
    }

    /// Goes breadth first, so that the limit of entries cuts off only the depths of a large tree.
    pub(super) async fn scan(&mut self) {
        let events = DirectoryEvents::new().ok();
        let mut found: Vec<PathBuf> = Vec::new();
        let mut queue = VecDeque::from([PathBuf::from("/")]);
        let mut entries_left = ENTRIES_MAX;
        while let Some(dir) = queue.pop_front().filter(|_| entries_left > 0 && found.len() < UNMOUNTED_DIRS_MAX) {
            if self.mounted.iter().chain(&found).any(|covered| dir.starts_with(covered)) {
                continue;
            }
            let in_upper = below(&self.upper, &dir);
            if let Some(events) = &events {
                let _awaits_the_rescan = events.add(&in_upper);
            }
            for entry in fs::read_dir(&in_upper).into_iter().flatten().flatten().take(entries_left) {
                entries_left -= 1;
                let path = dir.join(entry.file_name());
                if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
                    if scratch::may_lead_to_data(&path) {
                        queue.push_back(path);
                    }
                } else if scratch::may_be_data(&path) && self.has_own_contents(&entry, &path) {
                    found.push(self.place_for_volume(&dir));
                    break;
                }
            }
            // The same thread passes the service's output on.
            yield_now().await;
        }
        found.sort();
        self.dirs = Some(found.iter().filter_map(|dir| reportable_name(dir)).collect());
        self.events = events;
    }

    /// False for an empty file, such as a marker or the mount point of `file=`. Also for a file of the image that is in
    /// `upper` only because its owner or its mode has changed.
    fn has_own_contents(&self, entry: &DirEntry, path: &Path) -> bool {
        let Ok(own) = entry.metadata() else { return false };
        if !own.is_file() || own.len() == 0 {
            return false;
        }
        let Ok(original) = (self.image)().and_then(|image| fs::symlink_metadata(below(&image, path))) else {
            return true;
        };
        (own.len(), own.mtime()) != (original.len(), original.mtime())
    }

    /// The topmost directory above these files that is the service's own, and in which a volume would hide no files of
    /// the image. Without one, it is their own directory.
    fn place_for_volume(&self, dir: &Path) -> PathBuf {
        let image = (self.image)();
        let mut place = dir;
        for parent in dir.ancestors().skip(1) {
            let has_image_files = image.as_ref().is_ok_and(|image| has_any_file(&below(image, parent)));
            if is_shared(parent) || has_image_files {
                break;
            }
            place = parent;
        }
        place.to_owned()
    }
}

fn is_shared(dir: &Path) -> bool {
    let is_home = dir.parent() == Some(Path::new("/home"));
    dir.parent().is_none() || is_home || SHARED_DIRS.iter().any(|shared| dir == Path::new(shared))
}

fn has_any_file(dir: &Path) -> bool {
    let mut entries = fs::read_dir(dir).into_iter().flatten().flatten();
    entries.any(|entry| !entry.file_type().is_ok_and(|kind| kind.is_dir()) || has_any_file(&entry.path()))
}

/// Cuts a path that is too long, or is no text, back to a directory above it.
fn reportable_name(dir: &Path) -> Option<String> {
    dir.ancestors().filter_map(Path::to_str).find(|name| is_reportable(name)).map(str::to_owned)
}

fn below(root: &Path, path: &Path) -> PathBuf {
    root.join(path.strip_prefix("/").unwrap_or(path))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::RefCell;
    use tempfile::TempDir;

    thread_local! {
        static IMAGE: RefCell<PathBuf> = RefCell::default();
    }

    fn write(root: &Path, paths: &str, contents: &str) {
        for path in paths.split_whitespace() {
            let file = below(root, Path::new(path));
            fs::create_dir_all(file.parent().unwrap()).unwrap();
            fs::write(file, contents).unwrap();
        }
    }

    /// The image has a program in /app, and /vol has a volume.
    fn system() -> (TempDir, UnmountedData) {
        let dir = tempfile::tempdir().unwrap();
        let (image, upper) = (dir.path().join("image"), dir.path().join("upper"));
        write(&image, "/app/main.py /app/lib/util.py /usr/share/search/bin/run /usr/src/app/index.js", "image");
        fs::create_dir_all(image.join("var/lib/postgresql/data")).unwrap();
        fs::create_dir(&upper).unwrap();
        IMAGE.set(image);
        let image = || Ok(IMAGE.with_borrow(Clone::clone));
        (dir, UnmountedData { upper, image, mounted: vec!["/vol".into()], events: None, pause: PAUSE_MIN, dirs: None })
    }

    async fn found(data: &mut UnmountedData) -> String {
        data.scan().await;
        data.dirs.clone().unwrap().join(" ")
    }

    #[tokio::test]
    async fn the_directory_for_a_volume_is_named() {
        for (written, expected) in [
            ("/data/appendonlydir/1.aof", "/data"),
            ("/var/lib/postgresql/18/docker/base/1/112 /var/lib/postgresql/18/docker/global/1", "/var/lib/postgresql"),
            ("/home/node/.n8n/database.sqlite /home/node/.n8n/nodes/package.json", "/home/node/.n8n"),
            ("/app/uploads/2027/a.png /app/uploads/2028/b.png /srv/git/a/HEAD", "/app/uploads /srv/git"),
            ("/app/db.sqlite3 /app/uploads/a.png", "/app"),
            ("/app/lib/util.py", "/app/lib"),
            ("/usr/share/search/data/nodes/0/state /usr/src/app/db/rows", "/usr/share/search/data /usr/src/app/db"),
            ("/app/line\u{1}end/x", "/app"),
        ] {
            let (_dir, mut data) = system();
            write(&data.upper, written, "written");
            assert_eq!(found(&mut data).await, expected);
        }
    }

    #[tokio::test]
    async fn a_stateless_service_has_no_data() {
        let (dir, mut data) = system();
        let written = "/etc/nginx/conf.d/default.conf /etc/hosts /run/nginx.pid /var/cache/nginx/proxy_temp/1 /tmp/a \
            /var/log/nginx/error.log /usr/share/nginx/html/env.js /app/__pycache__/main.cpython-313.pyc /app/app.pid \
            /app/debug.log.1 /app/logs/today /root/.bash_history /root/.cache/pip/a /usr/bin/vim /var/lib/dpkg/status \
            /var/lib/blixard-shares/a /usr/local/share/ca-certificates/blixard.crt /vol/stale /nohup.out";
        write(&data.upper, written, "written");
        write(&data.upper, "/app/.ready", "");
        // As `chown` copies it.
        write(&data.upper, "/app/main.py", "image");
        let modified = fs::metadata(dir.path().join("image/app/main.py")).unwrap().modified().unwrap();
        fs::File::open(data.upper.join("app/main.py")).unwrap().set_modified(modified).unwrap();
        assert_eq!(found(&mut data).await, "");
    }

    #[tokio::test]
    async fn the_number_of_directories_is_limited() {
        let (_dir, mut data) = system();
        (0..20).for_each(|number| write(&data.upper, &format!("/srv/{number}/file"), "written"));
        assert_eq!(found(&mut data).await.split(' ').count(), UNMOUNTED_DIRS_MAX);
    }

    #[tokio::test]
    async fn files_that_come_and_go_later_are_noticed() {
        let (_dir, mut data) = system();
        write(&data.upper, "/app/data/a.pid", "1");
        assert_eq!(found(&mut data).await, "");
        write(&data.upper, "/app/data/dump.rdb", "written");
        timeout(RESCAN_INTERVAL / 10, data.changed()).await.unwrap();
        assert_eq!(data.dirs, Some(vec!["/app/data".to_owned()]));
        fs::remove_file(data.upper.join("app/data/dump.rdb")).unwrap();
        timeout(RESCAN_INTERVAL / 10, data.changed()).await.unwrap();
        assert_eq!(data.dirs, Some(Vec::new()));
    }
}
