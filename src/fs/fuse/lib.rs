//! The FUSE frontend: mounting, the request threads and unmounting.
//!
//! A request that can complete immediately is served on the thread that received it. One that must wait becomes a task
//! and occupies no thread, and a signal interrupts it if it is a read.
//!
//! [`Mountable`] is the interface to the mounted tree, and [`LocalTree`] implements it for the tree of this process.

#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

mod blocked;
mod document;
mod files;
mod lazy_zeros;
mod local;
mod mountable;
mod mountpoint;
mod open;
mod operations;
mod page_cache;
mod poll;
mod program;
mod read_only;
mod reply;
mod seekable;
mod short_stream;
mod signals;
mod sizes;
mod spawn;
mod tar_times;
mod truncation;
mod writers;

pub use lazy_zeros::LazyZeros;
pub use local::LocalTree;
pub use mountable::{Attributes, LookupEntry, Mountable, PAGE_BYTES, ROOT_INODE, ReaddirBuffer, StatFs};
pub use read_only::ReadOnlyTree;

use blixard_util::task::TaskKind;
use blocked::BlockedRequests;
use fuser::{Config, Filesystem, MountOption, Session, SessionACL};
use operations::FuseFrontend;
use page_cache::PageCache;
use read_only::ReadOnlyFrontend;
use reply::Responder;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::runtime::Handle as Runtime;
use tokio_util::sync::CancellationToken;

static SESSION: TaskKind = TaskKind::new("fuse");

/// The largest write that the kernel delivers unsplit: one page more than a transaction. Whatever the alignment of the
/// caller's buffer, this many pages hold such a write whole.
pub const WRITE_BYTES_MAX: u32 = 64 * 1024 + PAGE_BYTES;
/// Request threads. More than the cores, because one may be busy rendering a long list.
const THREADS: usize = 4;
/// How long unmounting waits for the threads. They keep running while any process has an open file or its working
/// directory in the mount, and otherwise end with this process.
const UNMOUNT_TIMEOUT: Duration = Duration::from_secs(1);

/// A part of FUSE that this host lacks.
#[derive(Debug, thiserror::Error)]
#[error("{cause}; {remedy}")]
pub struct FuseUnavailable {
    pub cause: String,
    pub remedy: String,
}

/// Why mounting failed.
#[derive(Debug, thiserror::Error)]
pub enum FuseError {
    #[error(transparent)]
    Unavailable(#[from] FuseUnavailable),
    /// The mount point is unusable.
    #[error("{0}")]
    Setup(String),
    /// The kernel or fusermount3 refused.
    #[error("cannot mount {path}: {error}; is the Debian package fuse3 installed?")]
    Mount { path: PathBuf, error: io::Error },
    /// A request thread could not be started.
    #[error("cannot start a FUSE thread: {0}")]
    Thread(io::Error),
}

/// Mount options.
#[derive(Debug, Clone, Copy)]
pub struct FuseOptions {
    /// Allow access by all users of the host. Takes effect only when root mounts.
    pub all_users: bool,
    /// The largest write that the kernel delivers unsplit; at least 4096.
    pub write_bytes_max: u32,
}

/// An active FUSE mount.
pub struct FuseMount {
    path: PathBuf,
    blocked: Arc<BlockedRequests>,
    session_ended: CancellationToken,
}

/// Checks that this host supports FUSE mounts.
pub fn check() -> Result<(), FuseUnavailable> {
    mountpoint::check_device()?;
    mountpoint::check_fusermount()
}

/// Checks that the tree can be mounted here, and creates the directory.
pub fn prepare(path: &Path) -> Result<(), FuseError> {
    check()?;
    mountpoint::prepare(path)
}

impl FuseMount {
    /// Mounts the tree. Requests that must wait run on `runtime`.
    pub fn mount(
        mounted: Arc<dyn Mountable>,
        runtime: Runtime,
        path: &Path,
        options: FuseOptions,
    ) -> Result<FuseMount, FuseError> {
        let blocked = Arc::new(BlockedRequests::default());
        let cache = Arc::new(PageCache::new(runtime.clone()));
        let write_bytes_max = options.write_bytes_max.max(PAGE_BYTES);
        let frontend = FuseFrontend::new(mounted, runtime, blocked.clone(), cache.clone(), write_bytes_max);
        FuseMount::start(frontend, path, &session_config(options.all_users), blocked, |kernel| cache.connect(kernel))
    }

    /// Mounts a file system for this user alone.
    pub fn mount_read_only(tree: Arc<dyn ReadOnlyTree>, runtime: Runtime, path: &Path) -> Result<FuseMount, FuseError> {
        let blocked = Arc::new(BlockedRequests::default());
        let responder = Responder { mounted: None, runtime, blocked: blocked.clone() };
        let mut config = session_config(false);
        config.mount_options.push(MountOption::RO);
        FuseMount::start(ReadOnlyFrontend { tree, responder }, path, &config, blocked, drop)
    }

    fn start(
        frontend: impl Filesystem,
        path: &Path,
        config: &Config,
        blocked: Arc<BlockedRequests>,
        on_connection: impl FnOnce(fuser::Notifier),
    ) -> Result<FuseMount, FuseError> {
        // Root mounts without fusermount3, which most guests lack.
        if rustix::process::geteuid().is_root() {
            mountpoint::check_device()?
        } else {
            check()?
        }
        mountpoint::prepare(path)?;
        let path = path.canonicalize().map_err(|error| FuseError::Mount { path: path.to_owned(), error })?;
        let session = Session::new(frontend, &path, config);
        let session = session.map_err(|error| FuseError::Mount { path: path.clone(), error })?;
        on_connection(session.notifier());
        let session_ended = CancellationToken::new();
        let on_exit = session_ended.clone().drop_guard();
        let serve = move || {
            if let Err(error) = session.run() {
                SESSION.record_failure(&format!("cannot read FUSE requests from the kernel: {error}"));
            }
            drop(on_exit);
        };
        SESSION.thread(serve).map_err(FuseError::Thread)?;
        Ok(FuseMount { path, blocked, session_ended })
    }

    /// Resolves when the file system is unmounted, by this process or another.
    pub async fn unmounted(&self) {
        self.session_ended.cancelled().await;
    }

    /// Unmounts, even if the mount is in use. Processes that still use it get ENOTCONN.
    pub async fn unmount(&self) {
        if let Err(error) = mountpoint::detach(&self.path) {
            blixard_util::warn!(path = %self.path.display(), %error, "cannot unmount");
        }
        self.blocked.cancel_all();
        // Threads that outlast the timeout end with the process.
        let _ = tokio::time::timeout(UNMOUNT_TIMEOUT, self.unmounted()).await;
    }
}

fn session_config(all_users: bool) -> Config {
    let mut config = Config::default();
    config.n_threads = Some(THREADS);
    config.mount_options = vec![
        MountOption::FSName("blixard".to_owned()),
        // fuser drops `MountOption::Subtype` when root mounts.
        MountOption::CUSTOM("subtype=blixard".to_owned()),
        MountOption::NoSuid,
        MountOption::NoDev,
    ];
    if all_users && rustix::process::geteuid().is_root() {
        config.acl = SessionACL::All;
    }
    config
}
