//! Mounts a user's directory for as long as the session lasts.

use super::leftovers;
use crate::account::Account;
use crate::container::pid1;
use crate::fuse_driver;
use blixard_share::mount::{LocalFiles, Share};
use nix::sched::{CloneFlags, setns, unshare};
use nix::sys::signal::{SigSet, Signal};
use rustix::mount::{MountPropagationFlags, mount_change};
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// It has the directories of `--local` under their whole paths, so they outlast a command.
const LOCAL_DIR: &str = "/var/cache/blixard";

/// `namespace` is that of another share, which this one joins.
pub(super) fn run(input: File, output: File, namespace: Option<&str>) -> io::Result<()> {
    let mut share = Share::accept(input, output)?;
    // If this process were killed during a call on its own mount, the share's users would hang.
    let _only_a_preference = fs::write("/proc/self/oom_score_adj", "-1000");
    // A container's namespace has another /proc.
    let proc = Arc::new(File::open("/proc")?);
    let mounted = mount(&mut share, namespace, proc.clone()).map_err(|error| error.to_string());
    let has_own_namespace = share.spec.is_private && namespace.is_none();
    share.serve(mounted, || {
        if has_own_namespace {
            leftovers::terminate(&proc);
        }
    });
    Ok(())
}

fn mount(share: &mut Share, namespace: Option<&str>, proc: Arc<File>) -> io::Result<()> {
    let owner = Account::of(&share.spec.user)?;
    fuse_driver::load()?;
    if let Some(path) = namespace {
        setns(File::open(path)?, CloneFlags::CLONE_NEWNS)?;
    } else if share.spec.is_private {
        if let Some(container) = pid1::namespace("mnt") {
            setns(container, CloneFlags::CLONE_NEWNS)?;
        }
        unshare(CloneFlags::CLONE_NEWNS)?;
        mount_change("/", MountPropagationFlags::DOWNSTREAM | MountPropagationFlags::REC)?;
    }
    std::env::set_current_dir("/")?;
    let mut directories = Vec::new();
    for dir in &share.spec.local {
        let path = Path::new(&share.spec.path).join(dir);
        let source = PathBuf::from_iter(Path::new(LOCAL_DIR).iter().chain(path.iter().skip(1)));
        fs::create_dir_all(&source)?;
        std::os::unix::fs::chown(&source, Some(owner.uid), Some(owner.gid))?;
        directories.push(File::open(source)?);
    }
    // A signal must not end this process before it has unmounted the share.
    let signals = SigSet::from_iter([Signal::SIGHUP, Signal::SIGINT, Signal::SIGTERM]);
    signals.thread_block()?;
    share.end_after(move || {
        let _any = signals.wait();
    })?;
    share.mount((owner.uid, owner.gid), LocalFiles { proc, directories })
}
