//! The guest's side of a share: mounting, its threads, and unmounting. It needs root.

mod aliases;
mod events;
mod files;
mod fuse;
mod link;
mod local;
mod locks;
mod mount_point;
mod names;
mod own_mount;
mod pins;
mod prefetch;
mod replay;
mod replica;
mod replies;
mod seal;
mod self_copy;
mod staging;
mod stat_log;
mod system_call;

use std::ffi::CString;
use std::fs::File;
use std::io::{self, BufReader};
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use blixard_util::task::TaskKind;
use fuser::{Config, INodeNo, Notifier, Session, SessionACL};
use parking_lot::Mutex;
use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::Errno;
use rustix::mount::MountFlags;

use crate::protocol::{self, DATA_BYTES_MAX, Message, MountSpec, ROOT, Request};
use aliases::Aliases;
use files::Files;
use fuse::Frontend;
use link::{Link, Recipient};
use local::LocalDirectory;
pub use local::LocalFiles;
use locks::Locks;
use mount_point::{FS_TYPE, MountPoint, is_mounted};
use names::Names;
use own_mount::OwnMount;
use pins::Pins;
use replay::Replay;
use replica::Invalidation;
use replies::Replies;
use self_copy::SelfCopyGuard;
use staging::Staging;

static THREAD: TaskKind = TaskKind::new("share");

/// The requests that can wait for the server at once.
const FUSE_THREADS: usize = 4;
const MOUNT_FLAGS: MountFlags = MountFlags::NOSUID.union(MountFlags::NODEV).union(MountFlags::NOATIME);

/// Dropping it unmounts the share, and fails the requests of those who still use it.
pub struct Share {
    pub spec: MountSpec,
    link: Arc<Link>,
    /// None once a thread reads it.
    input: Option<BufReader<File>>,
    own_mount: Arc<OwnMount>,
    mount_point: Option<MountPoint>,
    /// None for a command's share, which covers any second path to its files.
    self_copy: Option<Arc<SelfCopyGuard>>,
    /// The guest's programs expect the share to return.
    is_lost: bool,
}

impl Share {
    /// Waits for the server's first message. It starts no thread, so the caller can still change namespaces.
    pub fn accept(input: File, output: File) -> io::Result<Share> {
        let mut input = BufReader::with_capacity(DATA_BYTES_MAX as usize, input);
        let (Message::Start(spec, root), version) = protocol::receive_message(&mut input)? else {
            return Err(io::ErrorKind::InvalidData.into());
        };
        let link = Arc::new(Link::new(output, root, version));
        let own_mount = Arc::new(OwnMount::new(link.clone()));
        Ok(Share { spec, link, input: Some(input), own_mount, mount_point: None, self_copy: None, is_lost: false })
    }

    /// All files appear to have the uid and gid of `owner`.
    pub fn mount(&mut self, owner: (u32, u32), local: LocalFiles) -> io::Result<()> {
        let device = File::options().read(true).write(true).open("/dev/fuse")?;
        let path = self.mount_point.insert(MountPoint::prepare(&self.spec)?).path.clone();
        let proc = local.proc.clone();
        let local = self.local_directories(&path, local)?;
        let input = self.input.take().ok_or(Errno::BUSY)?;
        self.spawn(move |link| link.receive_all(input))?;
        self.spawn(Link::wait_for_silence)?;

        let options = CString::new(format!(
            "fd={},rootmode=40000,user_id=0,group_id=0,allow_other,default_permissions,max_read={DATA_BYTES_MAX}",
            device.as_raw_fd()
        ))?;
        let source = self.spec.extras.origin.as_deref().unwrap_or("blixard");
        rustix::mount::mount(source, &path, FS_TYPE, MOUNT_FLAGS, options.as_c_str())?;
        if !self.spec.is_private && self.spec.extras.origin.is_some() {
            let guard = self.self_copy.insert(Arc::new(SelfCopyGuard::new(proc.clone(), &path)?)).clone();
            self.end_after(move || guard.stats.serve())?;
        }
        let files = self.start_file_system(device, owner, local.clone())?;
        self.own_mount.attach(&path)?;
        if self.spec.is_read_only {
            rustix::mount::mount_remount(&path, MOUNT_FLAGS | MountFlags::BIND | MountFlags::RDONLY, "")?;
        }
        // No lookup announces a watcher of the root.
        let _reported_at_its_use = files.enter(ROOT);
        for directory in local {
            let failed = |error| io::Error::other(format!("--local {}: {error}", directory.path.display()));
            directory.create(|| ()).map_err(failed)?;
        }
        if !self.spec.is_private {
            self.follow_mount_table(path)?;
        } else if let Some(origin) = &self.spec.extras.origin {
            self.keep_aliases(Aliases::new(&proc, origin, &path)?)?;
        }
        Ok(())
    }

    fn keep_aliases(&self, mut aliases: Aliases) -> io::Result<()> {
        aliases.update();
        let own_mount = self.own_mount.clone();
        self.end_after(move || {
            aliases.wait_for_change();
            while own_mount.while_attached(|| aliases.update()).is_some() {
                aliases.wait_for_change();
            }
        })
    }

    fn local_directories(&self, base: &Path, files: LocalFiles) -> io::Result<Vec<Arc<LocalDirectory>>> {
        let mut all = Vec::new();
        for (mut path, source) in self.spec.local.iter().cloned().zip(files.directories) {
            if path.is_absolute() {
                mount_point::create(&path, self.spec.is_private)?;
                path = path.canonicalize()?;
            }
            all.push(LocalDirectory::new(base, &path, source, files.proc.clone()));
        }
        Ok(all)
    }

    fn start_file_system(
        &self,
        device: File,
        owner: (u32, u32),
        local: Vec<Arc<LocalDirectory>>,
    ) -> io::Result<Arc<Files>> {
        let own_mount = self.own_mount.clone();
        let (files, hold_slow_readers) = Files::new(self.link.clone());
        self.end_after(hold_slow_readers)?;
        let (locks, serve_locks) = Locks::new(files.clone(), own_mount.clone());
        self.end_after(serve_locks)?;
        let (pins, expire_pins) = Pins::new(files.clone());
        self.end_after(expire_pins)?;
        let staging = Arc::new(Staging::new(files.clone()));
        let replies = Arc::new(Replies { device: device.try_clone()?, owner });
        let names = Names {
            files: files.clone(),
            replies: replies.clone(),
            own_mount: own_mount.clone(),
            staging: staging.clone(),
            pins,
            local,
            self_copy: self.self_copy.clone(),
            listings: Mutex::default(),
        };
        let kernel = Arc::new(OnceLock::new());
        let frontend = Frontend { files: files.clone(), names, locks, replies, own_mount, kernel: kernel.clone() };

        let mut config = Config::default();
        config.n_threads = Some(FUSE_THREADS);
        let session = Session::from_fd(frontend, device.into(), SessionACL::All, config)?;
        kernel.get_or_init(|| session.notifier());
        let notifier = session.notifier();
        self.spawn(move |link| invalidate(link, &notifier))?;
        let replay =
            Replay { files: files.clone(), mount: self.own_mount.clone(), staging, kernel: session.notifier() };
        self.end_after(move || replay.run())?;
        self.end_after(move || drop(session.run()))?;
        Ok(files)
    }

    /// Ends the share at its unmount. This process's own mount keeps the file system alive, so the kernel does not.
    fn follow_mount_table(&self, path: PathBuf) -> io::Result<()> {
        let table = File::open("/proc/self/mountinfo")?;
        let self_copy = self.self_copy.clone();
        self.spawn(move |link| {
            while is_mounted(&path) {
                if self_copy.as_ref().is_some_and(|guard| guard.find_overlaps()) {
                    // The guard must see each stat(2) from now on.
                    link.state().replica.invalidate_attributes();
                    let _ended = link.wait_for_invalidations();
                }
                let _interrupted = poll(&mut [PollFd::new(&table, PollFlags::PRI)], None);
            }
            link.begin_end();
            link.wait_for_silence();
        })
    }

    /// Ends the share when `wait` returns, which runs on a thread of its own.
    pub fn end_after(&self, wait: impl FnOnce() + Send + 'static) -> io::Result<()> {
        self.spawn(|_| wait())
    }

    /// Tells the server whether the share is mounted. If so, serves it until its end. The files still work during
    /// `before_end`, unless the connection has failed.
    pub fn serve(mut self, mounted: Result<(), String>, before_end: impl FnOnce()) {
        let is_mounted = mounted.is_ok();
        if self.link.send(&[Request::Mounted(mounted)], Recipient::Nobody).is_err() || !is_mounted {
            self.is_lost = self.mount_point.as_ref().is_some_and(|point| point.was_abandoned);
            return;
        }
        self.link.wait_while_serving();
        before_end();
        let unfinished = self.link.state().replica.open_for_writing();
        for id in unfinished {
            self.own_mount.write_back(id);
        }
        // A guest that shuts down unmounts the share too, but its client will mount it again.
        let will_return = self.spec.extras.is_kept && !self.link.state().is_dismissed;
        self.is_lost = !self.link.drain() || will_return;
    }

    /// The share needs all its threads, so it ends with the first of them.
    fn spawn(&self, work: impl FnOnce(&Link) + Send + 'static) -> io::Result<()> {
        let link = EndOnDrop(self.link.clone());
        THREAD.thread(move || work(&link.0)).map(drop)
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        self.link.end();
        if let Some(guard) = &self.self_copy {
            guard.stats.close();
        }
        if let Some(mount_point) = &self.mount_point {
            mount_point.unmount(!self.is_lost);
        }
        self.own_mount.detach();
    }
}

struct EndOnDrop(Arc<Link>);

impl Drop for EndOnDrop {
    fn drop(&mut self) {
        self.0.end();
    }
}

fn invalidate(link: &Link, kernel: &Notifier) {
    for invalidation in std::iter::from_fn(|| link.next_invalidations()).flatten() {
        let _not_cached = match invalidation {
            Invalidation::Name(place) => kernel.inval_entry(INodeNo(place.dir), &place.name),
            // No file has this name, but the kernel locks the directory to find that out.
            Invalidation::AwaitLookups(dir) => kernel.inval_entry(INodeNo(dir), "/".as_ref()),
            Invalidation::Attributes(id) => kernel.inval_inode(INodeNo(id), -1, 0),
            Invalidation::Data(id) => kernel.inval_inode(INodeNo(id), 0, 0),
            Invalidation::CatchUp(token) => {
                let _ended = link.send(&[Request::CaughtUp(token)], Recipient::Nobody);
                continue;
            }
        };
    }
}
