//! The FUSE file system that serves the shares of one client machine. See [`super::common`].

use std::collections::BTreeMap;
use std::ffi::CString;
use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use fuser::{Config, INodeNo, Notifier, Session, SessionACL};
use parking_lot::Mutex;

use super::fuse::Router;
use super::move_guard::Examinations;
use super::nodes::{KernelCache, ShareNumber};
use super::origin::ShareMount;
use super::replies::Replies;
use super::shares::Shares;
use super::{FS_TYPE, MOUNT_FLAGS, THREAD};
use crate::protocol::{DATA_BYTES_MAX, Start};

/// The requests that can wait for a server at once. Those to one stopped client must leave some for the other shares.
const THREADS: usize = 16;
const FIRST_SHARE: ShareNumber = 1;

pub(super) struct FileSystem {
    pub(super) shares: Arc<Shares>,
    pub(super) examinations: Arc<Examinations>,
    device: File,
    notifier: Notifier,
    /// The client's file system whose inode numbers the guest sees unchanged.
    client_device: u64,
    next_share: AtomicU64,
    /// The mounts of shares that each share sees in its namespace.
    mounts: Mutex<BTreeMap<ShareNumber, Vec<ShareMount>>>,
    /// None once its threads run.
    session: Mutex<Option<Session<Router>>>,
}

impl FileSystem {
    /// Requests wait until [`FileSystem::start`].
    pub(super) fn mount(source: &str, path: &Path, first: &Start) -> io::Result<FileSystem> {
        let device = File::options().read(true).write(true).open("/dev/fuse")?;
        let options = CString::new(format!(
            "fd={},rootmode=40000,user_id=0,group_id=0,allow_other,default_permissions,max_read={DATA_BYTES_MAX}",
            device.as_raw_fd()
        ))?;
        rustix::mount::mount(source, path, FS_TYPE, MOUNT_FLAGS, options.as_c_str())?;

        let shares = Arc::new(Shares::new());
        let router = Router { shares: shares.clone() };
        let mut config = Config::default();
        config.n_threads = Some(THREADS);
        let session = Session::from_fd(router, device.try_clone()?.into(), SessionACL::All, config)?;
        Ok(FileSystem {
            shares,
            examinations: Arc::default(),
            device,
            notifier: session.notifier(),
            client_device: first.root.device,
            next_share: FIRST_SHARE.into(),
            mounts: Mutex::default(),
            session: Mutex::new(Some(session)),
        })
    }

    /// The replies of a new share, whose files appear to have the uid and gid of `owner`.
    pub(super) fn new_replies(&self, owner: (u32, u32)) -> io::Result<Replies> {
        let share = self.next_share.fetch_add(1, Ordering::Relaxed);
        let cache = KernelCache { nodes: self.shares.nodes.clone(), share, notifier: self.notifier.clone() };
        Ok(Replies { device: self.device.try_clone()?, cache, owner, client_device: self.client_device })
    }

    /// Starts the threads that answer the kernel, unless they run already.
    pub(super) fn start(&self) -> io::Result<()> {
        let Some(session) = self.session.lock().take() else { return Ok(()) };
        let shares = self.shares.clone();
        let serve = move || {
            let _unmounted_or_aborted = session.run();
            for share in shares.all() {
                share.files.link.end();
            }
        };
        THREAD.thread(serve).map(drop)
    }

    /// From now on, the share's requests get ENOTCONN.
    pub(super) fn remove(&self, share: ShareNumber) {
        self.shares.remove(share);
        self.set_mounts(share, Vec::new());
    }

    /// Tells each share where else its files are. A command's mount is not in the namespaces of the other shares.
    pub(super) fn set_mounts(&self, share: ShareNumber, seen: Vec<ShareMount>) {
        let mut mounts = self.mounts.lock();
        mounts.insert(share, seen);
        mounts.retain(|share, _| self.shares.get(*share).is_some());
        let mut all = Vec::new();
        for mount in mounts.values().flatten() {
            if !all.contains(mount) {
                all.push(mount.clone());
            }
        }
        for share in self.shares.all() {
            if share.names.move_guard.update(all.clone()) {
                // The guard must see each stat(2) from now on.
                share.files.link.invalidate_attributes();
            }
        }
    }

    /// Frees the kernel's memory for a share that has ended.
    pub(super) fn invalidate(&self, share: ShareNumber) {
        let _not_cached = self.notifier.inval_entry(INodeNo::ROOT, share.to_string().as_ref());
    }
}
