//! The file system that all shares of one client machine have in common.
//!
//! Programs take two paths for one file only if both have the same device and inode. With a FUSE mount for each share,
//! `cp /app/site/index /www` would empty the file. So each share is a bind mount of a directory in one FUSE mount,
//! and keeps its own connection, user, options and mount namespace.
//!
//! That directory is `/NUMBER/PATH`, with the share's path on the client, so the mount table shows each share's origin.

use std::fs::{self, File};
use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use rustix::fs::CWD;
use rustix::mount::{MountPropagationFlags, MoveMountFlags, OpenTreeFlags, UnmountFlags};
use rustix::mount::{mount_bind, mount_change, move_mount, open_tree, unmount};

use super::file_system::FileSystem;
use super::kept::KeptPoints;
use super::link::Recipient;
use super::lost::LostShares;
use super::namespace::MountNamespace;
use super::nodes::ShareNumber;
use super::origin::Origin;
use super::{Share, mount_point, own_mount};
use crate::protocol::{Request, Start, hashed_id};

pub struct CommonFileSystem {
    /// Where its root is mounted while a share is added, and the namespace of that path. On an old kernel it stays.
    point: PathBuf,
    home: MountNamespace,
    proc: File,
    pub(super) kept: Arc<KeptPoints>,
    lost: LostShares,
    state: Mutex<State>,
    /// Held while a share is mounted for all processes, so that it sees which others it will cover.
    mounting: Mutex<()>,
}

#[derive(Default)]
struct State {
    /// None before the first share.
    file_system: Option<Arc<FileSystem>>,
    /// A mount of the root that is attached nowhere.
    detached_root: Option<OwnedFd>,
}

impl CommonFileSystem {
    /// The shares that have the same key belong in one file system.
    pub fn key(start: &Start) -> io::Result<u64> {
        Ok(hashed_id(Origin::of_share(&start.spec)?.machine))
    }

    /// Only root may be able to reach `point`, which this creates and removes. `records` should outlast a reboot.
    pub fn new(point: PathBuf, records: PathBuf) -> io::Result<CommonFileSystem> {
        let proc = File::open("/proc")?;
        let home = MountNamespace::of_this_thread(&proc)?;
        let kept = Arc::new(KeptPoints::open(records));
        Ok(CommonFileSystem {
            point,
            home,
            proc,
            kept,
            lost: LostShares::default(),
            state: Mutex::default(),
            mounting: Mutex::default(),
        })
    }

    /// Call this before a share gets a namespace of its own. An old kernel cannot add the root to that later.
    pub fn prepare(&self, start: &Start) -> io::Result<()> {
        if is_kernel_old() {
            self.file_system(start, &Origin::of_share(&start.spec)?)?;
        }
        Ok(())
    }

    /// Keeps a share mounted that [`Share::serve`] has returned. Returns when its client is back, or at its end.
    pub fn hold(&self, share: Share) {
        self.lost.hold(share);
    }

    /// Ends the shares that wait for their clients, and lets no other wait.
    pub fn stop_holding(&self) {
        self.lost.close();
    }

    /// The share that this client has lost. Fails if that still has its old connection, so that the client tries again.
    pub(super) fn take_lost(&self, start: &Start) -> io::Result<Option<Share>> {
        if let Some(share) = self.lost.take(start) {
            return Ok(Some(share));
        }
        let Some(file_system) = self.state.lock().file_system.clone() else { return Ok(None) };
        for share in file_system.shares.all() {
            if let Some(path) = &share.kept_at
                && share.start.is_same_share(start)
            {
                // Only a pending request reveals that a connection has gone silent.
                let _lost_already = share.files.link.send(&[Request::Space], Recipient::Nobody);
                mount_point::check_is_free(path, false)?;
            }
        }
        Ok(None)
    }

    /// Unmounts the shares with `--keep` that a new one at this path would cover. Their clients then mount them on top
    /// of it, so nested shares return in the right order after a restart.
    /// The caller keeps the lock until the new share is mounted.
    pub(super) fn make_way(&self, path: &Path) -> io::Result<MutexGuard<'_, ()>> {
        let mounting = self.mounting.lock();
        let file_system = self.state.lock().file_system.clone();
        let (Some(file_system), Ok(path)) = (file_system, path.canonicalize()) else { return Ok(mounting) };
        if mount_point::check_is_free(&path, false).is_err() {
            // The new share will be refused.
            return Ok(mounting);
        }
        for share in file_system.shares.all() {
            let Some(inner) = &share.kept_at else { continue };
            if *inner != path && inner.starts_with(&path) {
                // It was mounted without a record if the disk was full then.
                self.kept.add(inner)?;
                mount_point::clear(inner);
            }
        }
        Ok(mounting)
    }

    pub(super) fn file_system(&self, start: &Start, origin: &Origin) -> io::Result<Arc<FileSystem>> {
        let mut state = self.state.lock();
        if let Some(file_system) = &state.file_system {
            return Ok(file_system.clone());
        }
        let file_system = self.home.visit(&self.proc, || {
            let _left_by_a_killed_process = unmount(&self.point, UnmountFlags::DETACH);
            fs::create_dir_all(&self.point)?;
            let file_system = FileSystem::mount(&origin.common_source(), &self.point, start)?;
            file_system.start()?;
            // Otherwise its unmount would propagate to the mounts inside the shares.
            mount_change(&self.point, MountPropagationFlags::PRIVATE)?;
            Ok(file_system)
        })?;
        Ok(state.file_system.insert(Arc::new(file_system)).clone())
    }

    /// `target` is in the namespace of this thread. Returns a second mount of the share, which is attached nowhere.
    pub(super) fn bind(&self, share: ShareNumber, origin: &Origin, target: &Path) -> io::Result<OwnedFd> {
        let mut source = self.point.join(share.to_string());
        source.extend(origin.names());
        if is_kernel_old() {
            // This namespace has the root too.
            mount_bind(source, target)?;
            return own_mount::copy_mount(target);
        }
        let (public, own) = self.home.visit(&self.proc, || {
            let mut state = self.state.lock();
            self.attach_root(&mut state)?;
            let public = clone_mount(&source);
            let own = clone_mount(&source);
            let root = clone_mount(&self.point)?;
            unmount(&self.point, UnmountFlags::DETACH)?;
            state.detached_root = Some(root);
            Ok((public?, own?))
        })?;
        attach(&public, target)?;
        Ok(own)
    }

    fn attach_root(&self, state: &mut State) -> io::Result<()> {
        if let Some(root) = &state.detached_root {
            attach(root, &self.point)?;
            state.detached_root = None;
        }
        // A mount that is attached below a shared one becomes shared again.
        Ok(mount_change(&self.point, MountPropagationFlags::PRIVATE)?)
    }
}

impl Drop for CommonFileSystem {
    fn drop(&mut self) {
        // The abort frees any thread of this process that waits for an answer, and would keep it from exiting.
        if self.attach_root(&mut self.state.lock()).is_ok() {
            let _gone_already = unmount(&self.point, UnmountFlags::FORCE | UnmountFlags::DETACH);
        }
        let _never_created = fs::remove_dir(&self.point);
    }
}

/// Linux before 5.2 cannot move a mount between namespaces.
fn is_kernel_old() -> bool {
    open_tree(CWD, "/", OpenTreeFlags::OPEN_TREE_CLOEXEC).is_err()
}

/// A bind mount that is attached nowhere yet.
fn clone_mount(path: &Path) -> io::Result<OwnedFd> {
    Ok(open_tree(CWD, path, OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC)?)
}

fn attach(mount: &OwnedFd, path: &Path) -> io::Result<()> {
    Ok(move_mount(mount, "", CWD, path, MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH)?)
}
