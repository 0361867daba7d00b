//! Mounts a user's directory for as long as the session lasts.

use crate::account::Account;
use crate::container::pid1;
use crate::fuse_driver;
use blixard_share::mount::Share;
use nix::sched::{CloneFlags, setns, unshare};
use nix::sys::signal::{SigSet, Signal};
use rustix::mount::{MountPropagationFlags, mount_bind, mount_change};
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

/// It has the directories of `--local` under their whole paths, so they outlast a command.
const LOCAL_DIR: &str = "/var/cache/blixard";

pub(super) fn run(input: File, output: File) -> io::Result<()> {
    let mut share = Share::accept(input, output)?;
    let mounted = mount(&mut share).map_err(|error| error.to_string());
    share.serve(mounted);
    Ok(())
}

fn mount(share: &mut Share) -> io::Result<()> {
    let owner = Account::of(&share.spec.user)?;
    fuse_driver::load()?;
    if share.spec.is_private {
        if let Some(container) = pid1::namespace("mnt") {
            setns(container, CloneFlags::CLONE_NEWNS)?;
        }
        unshare(CloneFlags::CLONE_NEWNS)?;
        mount_change("/", MountPropagationFlags::DOWNSTREAM | MountPropagationFlags::REC)?;
    }
    // They are opened first, because the share may cover them.
    let mut local = Vec::new();
    for dir in &share.spec.local {
        let path = Path::new(&share.spec.path).join(dir);
        let source = PathBuf::from_iter(Path::new(LOCAL_DIR).iter().chain(path.iter().skip(1)));
        fs::create_dir_all(&source)?;
        std::os::unix::fs::chown(&source, Some(owner.uid), Some(owner.gid))?;
        local.push((File::open(source)?, path));
    }
    // A signal must not end this process before it has unmounted the share.
    let signals = SigSet::from_iter([Signal::SIGHUP, Signal::SIGINT, Signal::SIGTERM]);
    signals.thread_block()?;
    share.end_after(move || {
        let _any = signals.wait();
    })?;
    share.mount((owner.uid, owner.gid))?;
    for (source, path) in local {
        rustix::process::fchdir(source)?;
        mount_bind(".", &path).map_err(|errno| io::Error::other(format!("--local {}: {errno}", path.display())))?;
    }
    std::env::set_current_dir("/")
}
