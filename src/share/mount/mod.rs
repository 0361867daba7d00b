//! The guest's side of a share: mounting, its threads, and unmounting. It needs root.

mod common;
mod events;
mod file_system;
mod files;
mod frontend;
mod fuse;
mod invented;
mod kept;
mod link;
mod local;
mod locks;
mod lost;
mod mount_point;
mod move_guard;
mod names;
mod namespace;
mod nodes;
mod origin;
mod own_mount;
mod pins;
mod prefetch;
mod replay;
mod replica;
mod replies;
mod resume;
mod seal;
mod shares;
mod staging;
mod stream;
mod system_call;
mod uncovered;

use std::fs::File;
use std::io;
use std::path::Path;
use std::sync::Arc;

use blixard_util::task::TaskKind;
use parking_lot::Mutex;
use rustix::mount::MountFlags;

use crate::protocol::{Notice, Place, ROOT, Request, Start};
pub use common::CommonFileSystem;
use file_system::FileSystem;
use files::Files;
use frontend::Frontend;
use invented::InventedUse;
pub use kept::{KeptPoints, file_name};
use link::{Link, Recipient};
use local::LocalDirectory;
pub use local::LocalFiles;
use locks::Locks;
pub use mount_point::has_share;
use mount_point::{MountPoint, is_mounted};
use move_guard::MoveGuard;
use names::Names;
pub use namespace::MountNamespace;
use nodes::{KernelCache, ShareNumber};
use origin::{MountTable, Origin};
use own_mount::OwnMount;
use pins::Pins;
use replay::Replay;
use replica::Invalidation;
use replies::Replies;
use staging::Staging;
use stream::{Connection, EndSignal};

static THREAD: TaskKind = TaskKind::new("share");

const FS_TYPE: &str = "fuse.blixard-share";
const GUARD_SOURCE: &str = "blixard-guard";
const MOUNT_FLAGS: MountFlags = MountFlags::NOSUID.union(MountFlags::NODEV).union(MountFlags::NOATIME);
const HARMED_FILES_REPORTED_MAX: usize = 8;

/// Dropping it unmounts the share, and fails the requests of those who still use it.
pub struct Share {
    pub start: Start,
    link: Arc<Link>,
    /// None once the link has it.
    connection: Option<Connection>,
    /// Cuts that connection.
    cut: EndSignal,
    /// None until it is mounted.
    files: Option<Arc<Files>>,
    own_mount: Arc<OwnMount>,
    mount_point: Option<MountPoint>,
    /// Parents come first.
    invented: Vec<InventedUse>,
    member: Option<Member>,
    /// Set for a share that all processes see.
    kept: Option<Arc<KeptPoints>>,
    /// The guest's programs expect the share to return.
    is_lost: bool,
}

/// A share's place in its file system.
#[derive(Clone)]
struct Member {
    file_system: Arc<FileSystem>,
    number: ShareNumber,
}

impl Share {
    /// It starts no thread, so the caller can still change namespaces.
    pub fn new(start: Start, input: File, output: File) -> io::Result<Share> {
        let connection = Connection::new(input, output)?;
        let link = Arc::new(Link::new(&start)?);
        let own_mount = Arc::new(OwnMount::new(link.clone()));
        Ok(Share {
            start,
            link,
            cut: connection.cut.clone(),
            connection: Some(connection),
            files: None,
            own_mount,
            mount_point: None,
            invented: Vec::new(),
            member: None,
            kept: None,
            is_lost: false,
        })
    }

    /// Mounts it in this thread's namespace. All files appear to have the uid and gid of `owner`. A client that returns
    /// gets the mount that it has lost.
    pub fn mount(&mut self, owner: (u32, u32), local: LocalFiles, common: &CommonFileSystem) -> io::Result<()> {
        let spec = self.start.spec.clone();
        if let Some(lost) = common.take_lost(&self.start)? {
            return self.resume(lost);
        }
        self.connect()?;
        self.spawn(Link::cut_when_silent)?;
        let mounting = if spec.is_private { None } else { Some(common.make_way(spec.path.as_ref())?) };
        let path = self.mount_point.insert(MountPoint::prepare(&spec, &mut self.invented)?).path.clone();
        if !spec.is_private {
            self.record(common.kept.clone(), &path)?;
        }
        let proc = local.proc.clone();
        let local = self.local_directories(&path, local)?;

        let origin = Origin::of_share(&spec)?;
        let file_system = common.file_system(&self.start, &origin)?;
        let replies = file_system.new_replies(owner)?;
        let member = Member { file_system: file_system.clone(), number: replies.cache.share };
        self.member = Some(member.clone());
        let examinations = file_system.examinations.clone();
        let guard = MoveGuard::new(proc.clone(), origin.clone(), path.clone(), examinations);
        let frontend = self.start_frontend(&path, replies, local.clone(), guard)?;
        let files = frontend.files.clone();
        file_system.shares.add(member.number, frontend);
        file_system.start()?;
        self.own_mount.attach(common.bind(member.number, &origin, &path)?);
        if spec.is_read_only {
            rustix::mount::mount_remount(&path, MOUNT_FLAGS | MountFlags::BIND | MountFlags::RDONLY, "")?;
        }
        drop(mounting);
        for notice in self.notices(&path) {
            self.notify(notice);
        }
        let replaces_mount = !spec.is_private && self.mount_point.as_ref().is_some_and(|point| point.had_lost_share);
        if replaces_mount {
            self.notify(Notice::NewMount);
        }

        // No lookup announces a watcher of the root.
        let _reported_at_its_use = files.enter(ROOT);
        for directory in local {
            let failed = |error| io::Error::other(format!("--local {}: {error}", directory.path.display()));
            directory.create(|| ()).map_err(failed)?;
        }
        self.files = Some(files);
        self.follow_mount_table(MountTable::open(&proc)?, &path, member)
    }

    /// Gives the link its connection, unless that is done.
    fn connect(&mut self) -> io::Result<()> {
        let Some(connection) = self.connection.take() else { return Ok(()) };
        let input = self.link.connect(connection);
        let link = self.link.clone();
        let receive = move || {
            let on_panic = EndOnDrop(Some(link.clone()));
            link.receive_all(input);
            on_panic.cancel();
        };
        THREAD.thread(receive).map(drop).inspect_err(|_| self.link.end())
    }

    /// Becomes the lost share, with this one's connection.
    fn resume(&mut self, mut lost: Share) -> io::Result<()> {
        lost.connection = self.connection.take();
        lost.cut = self.cut.clone();
        *self = lost;
        self.connect()?;
        let Some(files) = &self.files else { return Ok(()) };
        // If this connection is lost too, `serve` finds that out.
        let Ok(harmed) = resume::resume(files) else { return Ok(()) };
        self.notify(Notice::Resumed);
        for path in harmed.into_iter().take(HARMED_FILES_REPORTED_MAX) {
            self.notify(Notice::Harmed(path.into()));
        }
        Ok(())
    }

    /// Where all of the guest's processes see it. None for the share of a command.
    pub fn public_path(&self) -> Option<&Path> {
        let mount_point = self.mount_point.as_ref().filter(|_| !self.start.spec.is_private)?;
        Some(&mount_point.path)
    }

    /// Call it before [`Share::serve`].
    pub fn notify(&self, notice: Notice) {
        let _has_ended = self.link.send(&[Request::Notice(notice)], Recipient::Nobody);
    }

    fn record(&mut self, kept: Arc<KeptPoints>, path: &Path) -> io::Result<()> {
        if let Some(mount_point) = &mut self.mount_point {
            mount_point.was_abandoned |= kept.contains(path);
        }
        let kept = self.kept.insert(kept);
        if !self.start.spec.extras.is_kept {
            return Ok(());
        }
        if mount_point::is_inside_share(path) {
            return kept.add(path);
        }
        // Any other share has its seal, and a full or read-only disk must not stop it.
        if let Err(error) = kept.write(path) {
            self.notify(Notice::Unrecorded(error.to_string()));
        }
        Ok(())
    }

    fn notices(&self, path: &Path) -> Vec<Notice> {
        let spec = &self.start.spec;
        let Some(kept) = self.kept.as_ref().filter(|_| !spec.is_read_only) else { return Vec::new() };
        let mut notices = Vec::from_iter(kept.below(path).into_iter().map(|point| Notice::Reserved(point.into())));
        // The guard is in place, so no program can add a file after this.
        if spec.extras.is_kept && mount_point::covers_files(path) {
            let is_nested = mount_point::is_inside_share(path);
            notices.push(if is_nested { Notice::CoversOuterShare } else { Notice::CoversOwnFiles });
        }
        if let Some(error) = self.mount_point.as_ref().and_then(|point| point.seal_error.as_ref()) {
            notices.push(Notice::Unsealed(error.to_string()));
        }
        notices
    }

    fn local_directories(&mut self, base: &Path, files: LocalFiles) -> io::Result<Vec<Arc<LocalDirectory>>> {
        let mut all = Vec::new();
        for (mut path, source) in self.start.spec.local.iter().cloned().zip(files.directories) {
            if path.is_absolute() {
                mount_point::create(&path, self.start.spec.is_private, &mut self.invented)?;
                path = path.canonicalize()?;
            }
            all.push(LocalDirectory::new(base, &path, source, files.proc.clone())?);
        }
        Ok(all)
    }

    fn start_frontend(
        &self,
        path: &Path,
        replies: Replies,
        local: Vec<Arc<LocalDirectory>>,
        move_guard: MoveGuard,
    ) -> io::Result<Frontend> {
        let own_mount = self.own_mount.clone();
        let nesting = self.kept.clone().map(|kept| (path.to_owned(), kept));
        let (files, hold_slow_readers) = Files::new(self.link.clone(), nesting);
        self.end_after(hold_slow_readers)?;
        let (locks, serve_locks) = Locks::new(files.clone(), own_mount.clone());
        self.end_after(serve_locks)?;
        let (pins, expire_pins) = Pins::new(files.clone());
        self.end_after(expire_pins)?;
        let staging = Arc::new(Staging::new(files.clone()));
        let cache = replies.cache.clone();
        let replay =
            Replay { files: files.clone(), mount: own_mount.clone(), staging: staging.clone(), cache: cache.clone() };
        self.end_after(move || replay.run())?;
        let mount = own_mount.clone();
        self.spawn(move |link| invalidate(link, &cache, &mount))?;

        let replies = Arc::new(replies);
        let names = Names {
            files: files.clone(),
            replies: replies.clone(),
            own_mount: own_mount.clone(),
            staging,
            pins,
            local,
            move_guard,
            listings: Mutex::default(),
        };
        let origin_depth = Origin::of_share(&self.start.spec)?.names().count();
        let kept_at = self.start.spec.extras.is_kept.then(|| path.to_owned());
        Ok(Frontend { files, names, locks, replies, own_mount, origin_depth, kept_at, start: self.start.clone() })
    }

    /// Reports the other mounts to the file system, and ends the share at its unmount. This process's own mount keeps
    /// the file system alive, so the kernel does not report that.
    fn follow_mount_table(&self, mut table: MountTable, path: &Path, member: Member) -> io::Result<()> {
        member.file_system.set_mounts(member.number, table.shares()?);
        let is_private = self.start.spec.is_private;
        // Another share may take the path at once.
        let own = mount_point::share_at(path);
        self.spawn(move |link| {
            let is_in_use = || is_private || own.as_ref().is_some_and(is_mounted);
            while is_in_use() && table.wait_for_change(&link.end_signal).is_ok() {
                member.file_system.set_mounts(member.number, table.shares().unwrap_or_default());
            }
            link.begin_end();
            link.wait_for_end();
        })
    }

    /// Ends the share when `wait` returns, which runs on a thread of its own.
    fn end_after(&self, wait: impl FnOnce() + Send + 'static) -> io::Result<()> {
        self.spawn(|_| wait())
    }

    /// Cuts the connection when `wait` returns, which runs on a thread of its own.
    pub fn cut_after(&self, wait: impl FnOnce() + Send + 'static) -> io::Result<()> {
        let cut = self.cut.clone();
        let wait_and_cut = move || {
            wait();
            cut.raise();
        };
        THREAD.thread(wait_and_cut).map(drop)
    }

    /// Tells the server whether the share is mounted. If so, serves it for as long as the connection lasts. The files
    /// still work during `before_end`, unless the connection has failed.
    ///
    /// Returns the share, still mounted, if its client will return. Pass it to [`CommonFileSystem::hold`].
    #[must_use]
    pub fn serve(mut self, mounted: Result<(), String>, before_end: impl FnOnce()) -> Option<Share> {
        let is_mounted = mounted.is_ok();
        let is_kept = self.start.spec.extras.is_kept;
        // Only a share that all processes see can be found again.
        let awaits_return = is_mounted && is_kept && self.kept.is_some();
        self.link.state().awaits_return = awaits_return;
        let _fails_the_send = self.connect();
        let is_reported = self.link.send(&[Request::Mounted(mounted)], Recipient::Nobody).is_ok();
        if !awaits_return && (!is_mounted || !is_reported) {
            self.is_lost |= self.mount_point.as_ref().is_some_and(|point| point.was_abandoned);
            return None;
        }
        self.link.wait_while_serving();
        if self.link.is_lost() && self.is_nested() {
            self.link.end();
        }
        before_end();
        if self.link.is_lost() {
            self.is_lost = true;
            return Some(self);
        }
        if is_kept && self.is_in_use() {
            self.notify(Notice::StillInUse);
        }
        let unfinished = self.link.state().replica.open_for_writing();
        for id in unfinished {
            self.own_mount.write_back(id);
        }
        // A guest that shuts down unmounts the share too, but its client will mount it again.
        let will_return = is_kept && !self.link.state().is_dismissed;
        self.is_lost = !self.link.drain() || will_return;
        None
    }

    fn is_in_use(&self) -> bool {
        // The mounts of `--local` make it busy too.
        let has_working_directory =
            self.start.spec.local.is_empty() && self.public_path().is_some_and(mount_point::is_busy);
        has_working_directory || self.link.state().replica.has_open_files()
    }

    /// Such shares get new mounts, because the order of their return decides which covers which.
    fn is_nested(&self) -> bool {
        let (Some(kept), Some(path)) = (&self.kept, self.public_path()) else { return false };
        mount_point::is_inside_share(path) || !kept.below(path).is_empty()
    }

    /// Ends a lost share without a change to its mount point, which may have passed to another share.
    fn abandon(mut self) {
        self.mount_point = None;
    }

    /// The share needs all its threads, so it ends with the first of them.
    fn spawn(&self, work: impl FnOnce(&Link) + Send + 'static) -> io::Result<()> {
        let link = self.link.clone();
        let end = EndOnDrop(Some(link.clone()));
        let work_and_end = move || {
            work(&link);
            drop(end);
        };
        THREAD.thread(work_and_end).map(drop)
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        self.link.end();
        if let Some(member) = &self.member {
            member.file_system.remove(member.number);
        }
        if let Some(mount_point) = &self.mount_point {
            mount_point.unmount(!self.is_lost);
            if let Some(kept) = &self.kept {
                if !self.is_lost {
                    kept.remove(&mount_point.path);
                }
                // The shares inside this one have gone with it.
                kept.below(&mount_point.path).iter().for_each(|point| mount_point::guard_until_return(point));
            }
        }
        self.own_mount.detach();
        // Any other share leaves a guard, so that a late write fails.
        if self.start.spec.is_private {
            self.invented.drain(..).rev().for_each(InventedUse::end);
        }
        if let Some(member) = &self.member {
            member.file_system.invalidate(member.number);
        }
    }
}

struct EndOnDrop(Option<Arc<Link>>);

impl EndOnDrop {
    fn cancel(mut self) {
        self.0 = None;
    }
}

impl Drop for EndOnDrop {
    fn drop(&mut self) {
        if let Some(link) = &self.0 {
            link.end();
        }
    }
}

fn invalidate(link: &Link, cache: &KernelCache, mount: &OwnMount) {
    for invalidation in std::iter::from_fn(|| link.next_invalidations()).flatten() {
        match invalidation {
            Invalidation::Name(place) => cache.invalidate_name(&place),
            // No file has this name, but the kernel locks the directory to find that out.
            Invalidation::AwaitLookups(dir) => cache.invalidate_name(&Place { dir, name: "/".into() }),
            Invalidation::Attributes(id) => cache.invalidate_attributes(id),
            Invalidation::Data(id) => cache.invalidate_data(id),
            Invalidation::Size(id) => mount.refresh_attributes(id),
            Invalidation::Open(handle) => link.finish_open(handle),
            Invalidation::CatchUp(token) => drop(link.send(&[Request::CaughtUp(token)], Recipient::Nobody)),
        }
    }
}
