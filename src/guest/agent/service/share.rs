//! The process of a share's session. The user's directory is mounted for as long as it runs.

use super::share_daemon;
use super::share_mount::end_signals;
use crate::container::pid1;
use blixard_share::mount::{CommonFileSystem, Share};
use blixard_share::protocol::{MountSpec, Start};
use nix::sched::{CloneFlags, setns, unshare};
use rustix::mount::{MountPropagationFlags, mount_change};
use std::fs::{self, File};
use std::io;

/// `namespace` is that of another share, which this one joins.
pub(super) fn run(mut input: File, output: File, namespace: Option<&str>) -> io::Result<()> {
    let start = Start::receive(&mut input)?;
    // If this process were killed during a call on its own mount, the share's users would hang.
    let _only_a_preference = fs::write("/proc/self/oom_score_adj", "-1000");
    end_signals().thread_block()?;
    let has_own_namespace = start.spec.is_private && namespace.is_none();
    match share_daemon::offer(CommonFileSystem::key(&start)?, &start, [&input, &output], has_own_namespace) {
        Ok(daemon) => daemon.continue_after(enter_namespace(&start.spec, namespace)),
        Err(error) => {
            let _never_mounted = Share::new(start, input, output)?.serve(Err(error.to_string()), || ());
            Ok(())
        }
    }
}

/// Commands join their share's mount namespace through the process of its session, which is this one.
fn enter_namespace(spec: &MountSpec, namespace: Option<&str>) -> io::Result<()> {
    if let Some(path) = namespace {
        setns(File::open(path)?, CloneFlags::CLONE_NEWNS)?;
    } else if spec.is_private {
        if let Some(container) = pid1::namespace("mnt") {
            setns(container, CloneFlags::CLONE_NEWNS)?;
        }
        unshare(CloneFlags::CLONE_NEWNS)?;
        mount_change("/", MountPropagationFlags::DOWNSTREAM | MountPropagationFlags::REC)?;
    }
    std::env::set_current_dir("/")
}
