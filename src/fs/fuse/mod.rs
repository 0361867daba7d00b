//! The FUSE frontend: mounting, the request threads and unmounting.
//!
//! polyfuse decodes requests and leaves the loop to us, because a process blocked in a read must be interruptible
//! (docs/decisions.md). A request that can complete immediately is served on the thread that received it. One that must
//! wait becomes a task and occupies no thread.
//!
//! [`Mountable`] is the interface to the mounted tree, and [`LocalTree`] implements it for the tree of this process.

mod blocked;
mod files;
mod local;
mod mountable;
mod mountpoint;
mod operations;

pub use local::LocalTree;
pub use mountable::{Attributes, LookupEntry, Mountable, ROOT_INODE, ReaddirBuffer, StatFs};

use operations::FuseFrontend;
use polyfuse::{KernelConfig, Session};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tokio::runtime::Handle as Runtime;
use tokio::sync::watch;

/// The largest write that the kernel delivers unsplit: one page more than the tree accepts. Whatever the alignment of
/// the caller's buffer, this many pages hold any acceptable write whole, and hold at least one byte too many of an
/// oversized write, which is then rejected as a whole. It is no larger because polyfuse zeroes a buffer of this size
/// for each request.
pub const WRITE_BYTES_MAX: u32 = 64 * 1024 + PAGE_BYTES;
/// The kernel splits writes at page boundaries.
pub const PAGE_BYTES: u32 = 4096;
/// Request threads. More than the cores, because one may be busy rendering a long list.
const THREADS: usize = 4;
/// How long unmounting waits for the threads. They keep running while any process has an open file or its working
/// directory in the mount, and otherwise end with this process.
const UNMOUNT_TIMEOUT: Duration = Duration::from_secs(1);

/// Why mounting failed.
#[derive(Debug, thiserror::Error)]
pub enum FuseError {
    /// The mount point is unusable, or the host lacks FUSE.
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
    frontend: Arc<FuseFrontend>,
    running: watch::Receiver<usize>,
}

/// Checks that this host supports FUSE mounts. The error names the missing part and how to get it.
pub fn check() -> Result<(), FuseError> {
    mountpoint::check_device()?;
    mountpoint::check_fusermount()
}

impl FuseMount {
    /// Mounts the tree. Requests that must wait run on `runtime`.
    pub fn mount(
        mounted: Arc<dyn Mountable>,
        runtime: Runtime,
        path: &Path,
        options: FuseOptions,
    ) -> Result<FuseMount, FuseError> {
        check()?;
        mountpoint::prepare(path)?;
        let path = path.canonicalize().map_err(|error| FuseError::Mount { path: path.to_owned(), error })?;
        let mut config = KernelConfig::default();
        config.fusermount_path(mountpoint::FUSERMOUNT).auto_unmount(false);
        config.max_write(options.write_bytes_max.max(PAGE_BYTES));
        config
            .mount_option("fsname=blixard")
            .mount_option("subtype=blixard")
            .mount_option("nosuid")
            .mount_option("nodev");
        if options.all_users && rustix::process::geteuid().is_root() {
            config.mount_option("allow_other");
        }
        let session = Session::mount(path.clone(), config);
        let session = Arc::new(session.map_err(|error| FuseError::Mount { path: path.clone(), error })?);
        let frontend = Arc::new(FuseFrontend::new(mounted, runtime));
        let (running, remaining) = (watch::Sender::new(THREADS), Arc::new(AtomicUsize::new(THREADS)));
        let receiver = running.subscribe();
        for n in 0..THREADS {
            let (session, frontend, running, remaining) =
                (session.clone(), frontend.clone(), running.clone(), remaining.clone());
            let body = move || {
                serve(&session, &frontend);
                drop(session);
                running.send_replace(remaining.fetch_sub(1, Ordering::AcqRel).saturating_sub(1));
            };
            std::thread::Builder::new().name(format!("fuse-{n}")).spawn(body).map_err(FuseError::Thread)?;
        }
        Ok(FuseMount { path, frontend, running: receiver })
    }

    /// Resolves when the file system is unmounted, by this process or another.
    pub async fn unmounted(&self) {
        let mut running = self.running.clone();
        // A closed channel means the same: no thread is left.
        let _ = running.wait_for(|n| *n == 0).await;
    }

    /// Unmounts, even if the mount is in use. Processes that still use it get ENOTCONN.
    pub async fn unmount(&self) {
        if let Err(error) = mountpoint::detach(&self.path) {
            tracing::warn!(path = %self.path.display(), %error, "cannot unmount");
        }
        self.frontend.interrupt_all();
        // Threads that outlast the timeout end with the process.
        let _ = tokio::time::timeout(UNMOUNT_TIMEOUT, self.unmounted()).await;
    }
}

/// Serves requests until the file system is unmounted.
fn serve(session: &Session, frontend: &Arc<FuseFrontend>) {
    loop {
        match session.next_request() {
            Ok(Some(request)) => frontend.handle(request),
            Ok(None) => return,
            // A signal arrived, or the kernel cancelled the request while it was being read.
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => {
                tracing::error!(%error, "cannot read FUSE requests from the kernel");
                return;
            }
        }
    }
}
