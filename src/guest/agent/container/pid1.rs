//! `pid1=yes`: a PID namespace for the entry point, which exec sessions join.

use std::ffi::OsString;
use std::fs::{self, File};
use std::io;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, ExitCode};

use nix::sched::{CloneFlags, setns, unshare};
use rustix::mount::{MountFlags, MountPropagationFlags, mount, mount_change};

use crate::subprocess::exec_failed;

/// The first argument of the namespace's first process. The command follows.
pub(super) const FLAG: &str = "--pid1";
/// It has the number of that process outside the namespace.
const PID_FILE: &str = "/.blixard/private/pid1";

/// s6-overlay refuses to run as any other process.
pub(super) fn is_needed() -> bool {
    ["/package/admin/s6-overlay", "/etc/s6-overlay", "/etc/s6/init"].iter().any(|path| Path::new(path).exists())
}

pub(super) fn spawn(command: &mut Command) -> io::Result<Child> {
    // The agent must see the container's mounts to freeze them, but needs its own /proc.
    mount_change("/", MountPropagationFlags::SHARED | MountPropagationFlags::REC)?;
    mount_change("/proc", MountPropagationFlags::PRIVATE)?;
    let own = File::open("/proc/self/ns/pid")?;
    unshare(CloneFlags::CLONE_NEWPID)?;
    let child = command.spawn();
    setns(own, CloneFlags::CLONE_NEWPID)?;
    child
}

pub(super) fn exec(program: &OsString, arguments: &[OsString]) -> io::Result<ExitCode> {
    let outer_pid = fs::read_link("/proc/self")?;
    unshare(CloneFlags::CLONE_NEWNS)?;
    mount("proc", "/proc", "proc", MountFlags::NOSUID | MountFlags::NODEV, None)?;
    fs::write(PID_FILE, outer_pid.as_os_str().as_encoded_bytes())?;
    rustix::process::setsid()?;
    Ok(exec_failed(program, &Command::new(program).args(arguments).exec()))
}

/// None if the entry point has no namespaces of its own, or has ended.
pub(crate) fn namespace(kind: &str) -> Option<File> {
    File::open(format!("/proc/{}/ns/{kind}", fs::read_to_string(PID_FILE).ok()?)).ok()
}

/// Makes this process's children see the entry point's processes. False if those have no namespace.
pub(crate) fn join() -> io::Result<bool> {
    let [Some(pids), Some(mounts)] = ["pid", "mnt"].map(namespace) else { return Ok(false) };
    let dir = std::env::current_dir()?;
    setns(pids, CloneFlags::CLONE_NEWPID)?;
    setns(mounts, CloneFlags::CLONE_NEWNS)?;
    std::env::set_current_dir(dir).map(|()| true)
}
