//! After a boot, services wait for the shares with `--keep`. One that started without its files could later save its
//! empty state over them.

use crate::container::watch::DirectoryEvents;
use crate::container::{self, CHANGES_DIR};
use blixard_share::mount::{KeptPoints, file_name, has_share};
use blixard_share::protocol::SHUTTING_DOWN;
use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Unlike a container's /run, /dev is in memory, so this works on a full disk.
pub(super) const DIRECTORY: &str = "/dev/.blixard-shares";
/// boothook.sh has this path too.
const RECORDS: &str = "/var/lib/blixard-shares";
/// It exists once a container's entry point has started, and lists the shares that were mounted then.
const AT_START_FILE: &str = "/.blixard/private/shares-at-start";
const MARKER_EXTENSION: &str = "mounted";
const SHUTDOWN_FILE: &str = "shutting-down";
/// A client that has lost its node needs a few seconds to return. This leaves most of the default `grace=`.
const WAIT_BEFORE_STOP: Duration = Duration::from_secs(8);

/// The directory of [`KeptPoints`].
pub(super) fn records() -> PathBuf {
    if container::image().is_none() {
        return RECORDS.into();
    }
    // A container gets another root with each image.
    let lasting = Path::new(CHANGES_DIR).join("shares");
    if Path::new(RECORDS).exists() {
        let _tried_again_later = move_files(RECORDS.as_ref(), &lasting);
    }
    lasting
}

fn move_files(from: &Path, to: &Path) -> io::Result<()> {
    fs::create_dir_all(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        fs::copy(entry.path(), to.join(entry.file_name()))?;
    }
    fs::remove_dir_all(from)
}

/// The mount points of the shares that have neither returned nor been given up.
pub(crate) fn missing() -> Vec<PathBuf> {
    let records = records();
    if !records.exists() {
        return Vec::new();
    }
    let awaited = KeptPoints::open(records).awaited();
    let mut missing = Vec::new();
    for point in &awaited {
        // The mount of an outer share removes those inside it, a moment before their markers go.
        let is_nested = awaited.iter().any(|outer| outer != point && point.starts_with(outer));
        if !marker(point).exists() || is_nested && !has_share(point) {
            missing.push(point.clone());
        }
    }
    missing
}

/// Records a share that the host announces, and returns its mount point.
pub(crate) fn expect(path: &Path) -> io::Result<PathBuf> {
    let point = resolve(path);
    match KeptPoints::open(records()).write(&point) {
        Ok(()) => Ok(point),
        Err(error) => Err(io::Error::other(format!("cannot record the share at {}: {error}", path.display()))),
    }
}

/// The path without symbolic links, as its mount will have it. Its last directories need not exist yet.
fn resolve(path: &Path) -> PathBuf {
    for existing in path.ancestors() {
        if let (Ok(real), Ok(rest)) = (existing.canonicalize(), path.strip_prefix(existing)) {
            return real.join(rest).components().collect();
        }
    }
    path.to_owned()
}

pub(crate) fn is_recorded(point: &Path) -> bool {
    KeptPoints::open(records()).awaited().iter().any(|recorded| recorded == point)
}

pub(crate) async fn wait_for(point: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(DIRECTORY)?;
    let mut events = DirectoryEvents::watch(&[records(), DIRECTORY.into()])?;
    while missing().iter().any(|missing| missing == point) {
        events.next().await;
    }
    Ok(())
}

/// From now on, the guest takes only the shares that it is waiting for.
pub(crate) fn record_shutdown() -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(DIRECTORY)?;
    fs::write(Path::new(DIRECTORY).join(SHUTDOWN_FILE), "")
}

/// A service that is stopping has not read a new share's files, and could save over them.
pub(super) fn check_may_mount(point: &Path) -> io::Result<()> {
    let is_awaited = || point.canonicalize().is_ok_and(|point| missing().contains(&point));
    if Path::new(DIRECTORY).join(SHUTDOWN_FILE).exists() && !is_awaited() {
        return Err(io::Error::other(SHUTTING_DOWN));
    }
    Ok(())
}

/// Services save their state as they stop, so a share that has just been lost gets time to return first.
pub(crate) async fn wait_before_stop() {
    let all_returned = async {
        for point in missing() {
            let _stops_anyway = wait_for(&point).await;
        }
    };
    let _stops_anyway = tokio::time::timeout(WAIT_BEFORE_STOP, all_returned).await;
}

/// Lets the services start without a share.
pub(super) fn forget(point: &Path) -> io::Result<()> {
    if !rustix::process::geteuid().is_root() {
        return Err(io::Error::other("only root can give up a share; use 'blixard exec -u root'\n"));
    }
    let point = resolve(point);
    if marker(&point).exists() {
        return Err(io::Error::other("that share is mounted; interrupt its 'blixard share' to end it\n"));
    }
    if !KeptPoints::open(records()).forget(&point) {
        return Err(io::Error::other(format!("no share with --keep was mounted at {}\n", point.display())));
    }
    Ok(())
}

/// Says that a share is ready for use, until it is dropped. The mount table shows a share before that.
pub(super) struct MountedMarker(PathBuf);

impl MountedMarker {
    pub(super) fn create(point: &Path) -> io::Result<MountedMarker> {
        DirBuilder::new().recursive(true).mode(0o700).create(DIRECTORY)?;
        fs::write(marker(point), "")?;
        Ok(MountedMarker(marker(point)))
    }
}

impl Drop for MountedMarker {
    fn drop(&mut self) {
        let _gone_already = fs::remove_file(&self.0);
    }
}

fn marker(point: &Path) -> PathBuf {
    Path::new(DIRECTORY).join(file_name(point)).with_extension(MARKER_EXTENSION)
}

/// Call it just before a container's entry point starts.
pub(crate) fn record_service_start() -> io::Result<()> {
    let mut paths = String::new();
    for entry in fs::read_dir(DIRECTORY).into_iter().flatten().flatten() {
        paths += &format!("{}\n", entry.path().display());
    }
    fs::write(AT_START_FILE, paths)
}

/// True if a container's entry point has started while no share was mounted here.
pub(super) fn has_service_missed(point: &Path) -> bool {
    let Ok(paths) = fs::read_to_string(AT_START_FILE) else { return false };
    !paths.lines().any(|path| marker(point) == Path::new(path))
}
