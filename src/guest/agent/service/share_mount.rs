//! Mounts a share and serves it, in the daemon.

use super::kept_shares::{self, MountedMarker};
use super::{leftovers, systemd_order};
use crate::account::Account;
use crate::{container, fuse_driver};
use blixard_guest::service::SERVICE_USER;
use blixard_share::mount::{CommonFileSystem, LocalFiles, Share};
use blixard_share::protocol::Notice;
use nix::sys::signal::{SigSet, Signal};
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// It has the directories of `--local` under their whole paths, so they outlast a command.
const LOCAL_DIR: &str = "/var/cache/blixard";

/// Returns as [`Share::serve`] does. `prepare` gets /proc, and must move this thread into the share's mount namespace.
pub(super) fn serve(
    mut share: Share,
    common: &CommonFileSystem,
    has_own_namespace: bool,
    prepare: impl FnOnce(&Share, &File) -> io::Result<()>,
) -> io::Result<Option<Share>> {
    // A container's namespace has another /proc.
    let proc = Arc::new(File::open("/proc")?);
    // The mount adds the record which says that a share has been there.
    let spec = &share.start.spec;
    let has_unit_missed = spec.extras.is_kept
        && fs::canonicalize(&spec.path).is_ok_and(|point| systemd_order::has_service_missed(&point));
    let mounted = mount(&mut share, common, proc.clone(), prepare).map_err(|error| error.to_string());
    let marker = if mounted.is_ok() { announce(&share, has_unit_missed) } else { None };
    let lost = share.serve(mounted, || {
        drop(marker);
        if has_own_namespace {
            leftovers::terminate(&proc);
        }
    });
    Ok(lost)
}

/// Releases the services that wait for the share, and reports one that has started without it.
fn announce(share: &Share, has_unit_missed: bool) -> Option<MountedMarker> {
    let point = share.public_path()?;
    // The marker starts a service that waits, so this check comes first.
    if has_unit_missed || kept_shares::has_service_missed(point) {
        share.notify(Notice::ServiceStartedBefore);
    }
    MountedMarker::create(point).ok()
}

fn mount(
    share: &mut Share,
    common: &CommonFileSystem,
    proc: Arc<File>,
    prepare: impl FnOnce(&Share, &File) -> io::Result<()>,
) -> io::Result<()> {
    let spec = &share.start.spec;
    let owner = match spec.user.as_str() {
        SERVICE_USER => Account::of(&container::config().unwrap_or_default().user)?,
        user => Account::of(user)?,
    };
    kept_shares::check_may_mount(spec.path.as_ref())?;
    fuse_driver::load()?;
    prepare(share, &proc)?;
    let mut directories = Vec::new();
    for dir in &spec.local {
        let path = Path::new(&spec.path).join(dir);
        let source = PathBuf::from_iter(Path::new(LOCAL_DIR).iter().chain(path.iter().skip(1)));
        fs::create_dir_all(&source)?;
        std::os::unix::fs::chown(&source, Some(owner.uid), Some(owner.gid))?;
        directories.push(File::open(source)?);
    }
    share.mount((owner.uid, owner.gid), LocalFiles { proc, directories }, common)
}

/// These are blocked, because they must not end a process before it has unmounted its share.
pub(super) fn end_signals() -> SigSet {
    SigSet::from_iter([Signal::SIGHUP, Signal::SIGINT, Signal::SIGTERM])
}

pub(super) fn wait_for_end_signal() {
    let _any = end_signals().wait();
}
