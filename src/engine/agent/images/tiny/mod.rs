//! The initrd that guests of `tiny` boot: the image's, with this node's guest agent and boot scripts.
//!
//! If the image has others, all guests share one updated copy in the data directory. The copy is replaced only by a
//! rename, because QEMU maps it and reads it again when its guest reboots.

mod cpio;
mod on_demand;
mod repack;

pub(super) use on_demand::ContainerInitrd;

use crate::guest_agent::{Executable, GuestAgent, UnusableAgent};
use blixard_engine_host::files::remove_if_exists;
use blixard_util::blocking;
use parking_lot::Mutex;
use repack::{Customised, repack};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

const COPY_NAME: &str = "tiny-initrd";
/// The image and the agent may be on a network file system that does not respond.
const UPDATE_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Debug, thiserror::Error)]
enum UpdateError {
    #[error("{0}; 'blixard image import tiny' builds the standard image once its directory is moved away")]
    Customised(#[from] Customised),
    #[error("the guest agent {0} {1}; install the blixard-guest of this release there")]
    Agent(PathBuf, UnusableAgent),
    #[error("cannot read {0}: {1}")]
    Read(PathBuf, io::Error),
    #[error("cannot write {0}: {1}")]
    Write(PathBuf, io::Error),
    #[error("the update of its initrd did not finish within {}s", UPDATE_TIMEOUT.as_secs())]
    Unfinished,
}

#[derive(Debug)]
pub(super) struct TinyInitrd {
    /// The thread that updates holds the lock, so a hung file system blocks only one thread.
    cache: Arc<tokio::sync::Mutex<Cache>>,
    warning: Mutex<Option<String>>,
}

impl TinyInitrd {
    pub(super) fn new(data_dir: &Path, agent: Arc<GuestAgent>) -> TinyInitrd {
        let cache = Cache { copy: data_dir.join(COPY_NAME), agent, last: None };
        // An earlier daemon's copy may be needless by now. Later on, a starting guest could be about to open it.
        remove_copy(&cache.copy);
        TinyInitrd { cache: Arc::new(tokio::sync::Mutex::new(cache)), warning: Mutex::default() }
    }

    /// An initrd with the current agent and scripts. None if guests must boot the image's own, whatever it has.
    pub(super) async fn current(&self, image_initrd: &Path) -> Option<PathBuf> {
        let image_initrd = image_initrd.to_owned();
        let updating = async {
            let mut cache = self.cache.clone().lock_owned().await;
            blocking::run(move || cache.get(&image_initrd)).await
        };
        let updated = match tokio::time::timeout(UPDATE_TIMEOUT, updating).await {
            Ok(Ok(updated)) => updated,
            Ok(Err(_)) | Err(_) => Err(UpdateError::Unfinished),
        };
        match updated {
            Ok(initrd) => {
                self.clear_warning();
                initrd
            }
            Err(error) => {
                self.warn(&error);
                None
            }
        }
    }

    /// Why the last update failed.
    pub(super) fn warning(&self) -> Option<String> {
        self.warning.lock().clone()
    }

    pub(super) fn clear_warning(&self) {
        *self.warning.lock() = None;
    }

    fn warn(&self, error: &UpdateError) {
        let warning = format!("'tiny' boots with the guest agent that it was built with, which may be old: {error}");
        let previous = self.warning.lock().replace(warning.clone());
        if previous.as_ref() != Some(&warning) {
            blixard_util::warn!("{warning}");
        }
    }
}

/// Spares most starts the reading of the files, and keeps the copy's mtime, by which jobs find their templates.
#[derive(Debug)]
struct Cache {
    copy: PathBuf,
    agent: Arc<GuestAgent>,
    last: Option<Update>,
}

#[derive(Debug)]
struct Update {
    inputs: Vec<Option<FileVersion>>,
    initrd: Result<PathBuf, Customised>,
}

impl Cache {
    fn get(&mut self, image_initrd: &Path) -> Result<Option<PathBuf>, UpdateError> {
        if !image_initrd.with_file_name("recipe").exists() {
            // make-tiny did not build it: a user's image has the same name.
            return Ok(None);
        }
        let mut inputs = vec![FileVersion::of(image_initrd)];
        inputs.extend(self.agent.candidates().iter().map(|path| FileVersion::of(path)));
        if let Some(last) = &self.last
            && last.inputs == inputs
        {
            let initrd = last.initrd.clone()?;
            if initrd.exists() {
                return Ok(Some(initrd));
            }
        }
        self.last = None;
        let Some(agent) = self.agent.read_blocking() else {
            // The agent's own line in the node's status has the reason.
            return Ok(None);
        };
        let initrd = match self.update(image_initrd, &agent) {
            Ok(initrd) => Ok(initrd),
            Err(UpdateError::Customised(reason)) => Err(reason),
            // These can pass without a change of the inputs, as a full disk does.
            Err(error) => return Err(error),
        };
        self.last = Some(Update { inputs, initrd: initrd.clone() });
        Ok(Some(initrd?))
    }

    fn update(&self, image_initrd: &Path, agent: &Executable) -> Result<PathBuf, UpdateError> {
        let program = agent.static_program().map_err(|error| UpdateError::Agent(agent.path.clone(), error))?;
        let original = fs::read(image_initrd).map_err(|error| UpdateError::Read(image_initrd.to_owned(), error))?;
        let Some(repacked) = repack(&original, &program)? else { return Ok(image_initrd.to_owned()) };
        write_copy(&self.copy, &repacked)?;
        Ok(self.copy.clone())
    }
}

/// Unlike `atomic_file`, this leaves the disk's reserve to the log. No later daemon reads the copy, so it needs no
/// fsync.
fn write_copy(copy: &Path, bytes: &[u8]) -> Result<(), UpdateError> {
    let partial = partial_copy(copy);
    let written = fs::write(&partial, bytes)
        // Each QEMU opens it as another user.
        .and_then(|()| fs::set_permissions(&partial, PermissionsExt::from_mode(0o644)))
        .and_then(|()| fs::rename(&partial, copy));
    if written.is_err() {
        remove(&partial);
    }
    written.map_err(|error| UpdateError::Write(copy.to_owned(), error))
}

fn partial_copy(copy: &Path) -> PathBuf {
    copy.with_extension("new")
}

fn remove_copy(copy: &Path) {
    remove(copy);
    remove(&partial_copy(copy));
}

/// Changes when a file is written or replaced. Packages set the mtime, so the ctime is used.
#[derive(Debug, PartialEq, Eq)]
struct FileVersion {
    inode: u64,
    bytes: u64,
    ctime: (i64, i64),
}

impl FileVersion {
    fn of(path: &Path) -> Option<FileVersion> {
        let file = fs::metadata(path).ok()?;
        Some(FileVersion { inode: file.ino(), bytes: file.len(), ctime: (file.ctime(), file.ctime_nsec()) })
    }
}

fn remove(path: &Path) {
    if let Err(error) = remove_if_exists(path) {
        blixard_util::warn!(path = %path.display(), %error, "cannot remove a copy of tiny's initrd");
    }
}
