//! The guest's side of a share: mounting, its threads, and unmounting. It needs root.

mod files;
mod fuse;
mod link;
mod prefetch;
mod replica;

use std::ffi::CString;
use std::fs::File;
use std::io::{self, BufReader};
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use blixard_util::mountinfo;
use blixard_util::task::TaskKind;
use fuser::{Config, INodeNo, Notifier, Session, SessionACL};
use rustix::io::Errno;
use rustix::mount::{MountFlags, UnmountFlags};

use crate::protocol::{self, DATA_BYTES_MAX, Message, MountSpec, Request};
use files::Files;
use fuse::Frontend;
use link::{Link, Recipient};
use replica::Invalidation;

static THREAD: TaskKind = TaskKind::new("share");

const FS_TYPE: &str = "fuse.blixard-share";
/// The requests that can wait for the server at once.
const FUSE_THREADS: usize = 4;

/// Dropping it unmounts the share, and fails the requests of those who still use it.
pub struct Share {
    pub spec: MountSpec,
    link: Arc<Link>,
    /// None once a thread reads it.
    input: Option<BufReader<File>>,
    mount_point: Option<PathBuf>,
}

impl Share {
    /// Waits for the server's first message. It starts no thread, so the caller can still change namespaces.
    pub fn accept(input: File, output: File) -> io::Result<Share> {
        let mut input = BufReader::with_capacity(DATA_BYTES_MAX as usize, input);
        let Message::Start(spec, root) = protocol::receive(&mut input)? else {
            return Err(io::ErrorKind::InvalidData.into());
        };
        Ok(Share { spec, link: Arc::new(Link::new(output, root)), input: Some(input), mount_point: None })
    }

    /// All files appear to have the uid and gid of `owner`.
    pub fn mount(&mut self, owner: (u32, u32)) -> io::Result<()> {
        let path = self.prepare_mount_point()?;
        let input = self.input.take().ok_or(Errno::BUSY)?;
        self.spawn(move |link| link.receive_all(input))?;

        let device = File::options().read(true).write(true).open("/dev/fuse")?;
        let options = CString::new(format!(
            "fd={},rootmode=40000,user_id=0,group_id=0,allow_other,default_permissions,max_read={DATA_BYTES_MAX}",
            device.as_raw_fd()
        ))?;
        let mut flags = MountFlags::NOSUID | MountFlags::NODEV | MountFlags::NOATIME;
        flags.set(MountFlags::RDONLY, self.spec.is_read_only);
        rustix::mount::mount("blixard", &path, FS_TYPE, flags, options.as_c_str())?;
        self.mount_point = Some(path);

        let mut config = Config::default();
        config.n_threads = Some(FUSE_THREADS);
        let (files, hold_slow_readers) = Files::new(self.link.clone());
        self.end_after(hold_slow_readers)?;
        let frontend = Frontend::new(files, owner);
        let session = Session::from_fd(frontend, device.into(), SessionACL::All, config)?;
        let notifier = session.notifier();
        self.spawn(move |link| invalidate(link, &notifier))?;
        self.end_after(move || drop(session.run()))
    }

    /// Ends the share when `wait` returns, which runs on a thread of its own.
    pub fn end_after(&self, wait: impl FnOnce() + Send + 'static) -> io::Result<()> {
        self.spawn(|_| wait())
    }

    /// Tells the server whether the share is mounted. If so, serves it until its end.
    pub fn serve(self, mounted: Result<(), String>) {
        let is_mounted = mounted.is_ok();
        if self.link.send(&[Request::Mounted(mounted)], Recipient::Nobody).is_ok() && is_mounted {
            self.link.wait_for_end();
        }
    }

    /// The share needs all its threads, so it ends with the first of them.
    fn spawn(&self, work: impl FnOnce(&Link) + Send + 'static) -> io::Result<()> {
        let link = EndOnDrop(self.link.clone());
        THREAD.thread(move || work(&link.0)).map(drop)
    }

    fn prepare_mount_point(&self) -> io::Result<PathBuf> {
        let path = Path::new(&self.spec.path);
        if matches!(rustix::fs::statfs(path), Err(Errno::NOTCONN)) {
            // Its process was killed.
            rustix::mount::unmount(path, UnmountFlags::DETACH)?;
        }
        std::fs::create_dir_all(path)?;
        let path = path.canonicalize()?;
        if path.parent().is_none() {
            return Err(io::Error::other("a share cannot replace the guest's root directory"));
        }
        if !self.spec.is_private && has_share(&path) {
            return Err(io::Error::other("another share is mounted there"));
        }
        Ok(path)
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        self.link.end();
        // If root has unmounted the share, the path may lead to another mount.
        if let Some(path) = &self.mount_point
            && (self.spec.is_private || has_share(path))
        {
            let _gone_already = rustix::mount::unmount(path, UnmountFlags::FORCE | UnmountFlags::DETACH);
        }
    }
}

struct EndOnDrop(Arc<Link>);

impl Drop for EndOnDrop {
    fn drop(&mut self) {
        self.0.end();
    }
}

fn has_share(path: &Path) -> bool {
    let topmost = mountinfo::read().unwrap_or_default().into_iter().rfind(|mount| mount.point == path);
    topmost.is_some_and(|mount| mount.fs_type == FS_TYPE)
}

fn invalidate(link: &Link, kernel: &Notifier) {
    for invalidation in std::iter::from_fn(|| link.next_invalidations()).flatten() {
        let _not_cached = match invalidation {
            Invalidation::Name(place) => kernel.inval_entry(INodeNo(place.dir), &place.name),
            // No file has this name, but the kernel locks the directory to find that out.
            Invalidation::AwaitLookups(dir) => kernel.inval_entry(INodeNo(dir), "/".as_ref()),
            Invalidation::Attributes(id) => kernel.inval_inode(INodeNo(id), -1, 0),
            Invalidation::Data(id) => kernel.inval_inode(INodeNo(id), 0, 0),
        };
    }
}
