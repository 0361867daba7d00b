//! What every job sees of the host: a root put together from what a command needs, and nothing else.
//!
//! It is made once, in a mount namespace that the nursery keeps (`ready.rs`): each job gets a copy of that, with its own folders in it
//! (`sandbox.rs`). A job in a machine has one of its own, since it sees more. There is no mount to remove afterwards: the kernel takes all of
//! it down with the last who can see it.

use crate::engine::adapters::process::limits;
use crate::engine::adapters::process::plan::VmProcessSpec;
use rustix::fs::{FileType, Mode, OFlags};
use rustix::mount::{
    MountFlags, MountPropagationFlags, UnmountFlags, mount, mount_bind, mount_change, mount_remount, unmount,
};
use std::ffi::CString;
use std::fs::{DirBuilder, File, Metadata, Permissions};
use std::io::{self, Read, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};

/// What is linked or mounted from the host's root as it is there, for reading.
const PROGRAMS: &[&str] = &["usr", "bin", "sbin", "lib", "lib32", "lib64", "libx32"];
/// What is mounted from /etc, for reading, if it is there: nothing in it is a secret.
const ETC_MOUNTED: &[&str] = &["ld.so.cache", "alternatives", "ssl/certs", "ca-certificates"];
/// What is copied from /etc, if it is there.
const ETC_COPIED: &[&str] = &["nsswitch.conf", "protocols", "services", "host.conf", "gai.conf", "timezone"];
/// Which time zone it is, if that is said by a link.
const LOCALTIME: &str = "/etc/localtime";
/// What each job has in /etc of its own, and where that is: the folder there is empty until there is a job.
const ETC_PER_JOB: &[&str] = &["passwd", "group", "hostname", "hosts", "resolv.conf"];
pub(super) const JOB_ETC_DIR: &str = "/etc/job";
/// The longest file that is copied from /etc, in bytes.
const ETC_BYTES_MAX: u64 = 64 << 10;
/// The devices of a job: none has anything of the host's behind it.
const DEVICES: &[&str] = &["null", "zero", "full", "random", "urandom"];
/// Where a job finds the socket of the machine that it visits, in its root.
const CHANNEL: &str = "image/channel";
/// Where it is put together. Each host has this folder, and nothing in it is needed for that.
const BUILD_DIR: &str = "/sys";

pub(super) const BASE_MOUNT_FLAGS: MountFlags = MountFlags::NOSUID.union(MountFlags::NODEV);

/// Makes it in the mount namespace of this process, which is its own, and moves in.
///
/// # Errors
/// The kernel refuses.
pub(crate) fn build(machine: Option<&VmProcessSpec>) -> io::Result<()> {
    // Nothing that is mounted from here on is seen by others.
    mount_change("/", MountPropagationFlags::PRIVATE | MountPropagationFlags::REC).map_err(with_context("/"))?;
    let options = format!("mode=0755,size={},nr_inodes={}", limits::ROOT_BYTES, limits::ROOT_FILES);
    mount_tmpfs(BUILD_DIR, &options)?;
    rustix::process::chdir(BUILD_DIR).map_err(with_context(BUILD_DIR))?;
    add_programs()?;
    add_etc()?;
    add_devices()?;
    if let Some(machine) = machine {
        add_image(machine)?;
    }
    for dir in ["proc", "run", "var", "tmp", "work"] {
        make_dir(dir)?;
    }
    symlink("/tmp", "var/tmp").map_err(with_context("var/tmp"))?;
    rustix::process::pivot_root(".", ".").map_err(with_context("the new root"))?;
    // The old root lies over the new one now (pivot_root(2)).
    unmount(".", UnmountFlags::DETACH).map_err(with_context("the old root"))?;
    rustix::process::chdir("/").map_err(with_context("/"))?;
    remount_read_only("/")
}

/// Of each file or folder, where it is and when it was changed last; None: it is not there.
pub(crate) type RootVersion = Vec<Option<[i64; 4]>>;

/// What of the host it was made from, as far as a change there is not seen in it: two that are equal are of the same. What is mounted or linked is
/// another one only if its folder was changed.
pub(super) fn current_version() -> RootVersion {
    let dirs = ["/", "/etc", "/etc/ssl"].map(PathBuf::from);
    let found = dirs.into_iter().chain(ETC_COPIED.iter().map(|name| etc_path(name))).map(std::fs::metadata);
    let version =
        |found: Metadata| [found.dev().cast_signed(), found.ino().cast_signed(), found.ctime(), found.ctime_nsec()];
    found.map(|found| found.ok().map(version)).collect()
}

fn etc_path(name: &str) -> PathBuf {
    Path::new("/etc").join(name)
}

/// The error says what it is about.
pub(crate) fn with_context<E: Into<io::Error>>(context: impl std::fmt::Display) -> impl FnOnce(E) -> io::Error {
    move |error| {
        let error = error.into();
        io::Error::new(error.kind(), format!("{context}: {error}"))
    }
}

pub(super) fn mount_tmpfs(at: &str, options: &str) -> io::Result<()> {
    let options = CString::new(options)?;
    mount("tmpfs", at, "tmpfs", BASE_MOUNT_FLAGS, options.as_c_str()).map_err(with_context(at))
}

/// What is mounted there can't be written to any more.
pub(super) fn remount_read_only(at: &str) -> io::Result<()> {
    mount_remount(at, MountFlags::BIND | MountFlags::RDONLY | BASE_MOUNT_FLAGS, "").map_err(with_context(at))
}

/// For all to read. The umask is 0 (`nursery.rs`).
pub(crate) fn write(path: &str, text: &[u8]) -> io::Result<()> {
    let file = File::options().write(true).create_new(true).mode(0o644).open(path);
    file.and_then(|mut file| file.write_all(text)).map_err(with_context(path))
}

/// None: it is not there, or not what is meant.
pub(super) fn read_small_file(path: &Path) -> Option<Vec<u8>> {
    let mut text = Vec::new();
    let read = File::open(path).and_then(|file| file.take(ETC_BYTES_MAX).read_to_end(&mut text));
    read.is_ok().then_some(text)
}

fn make_dir(path: &str) -> io::Result<()> {
    DirBuilder::new().mode(0o755).create(path).map_err(with_context(path))
}

fn bind_read_only(host: &Path, at: &str) -> io::Result<()> {
    mount_bind(host, at).map_err(with_context(host.display()))?;
    remount_read_only(at)
}

fn add_programs() -> io::Result<()> {
    for name in PROGRAMS {
        let host = Path::new("/").join(name);
        match std::fs::symlink_metadata(&host) {
            Ok(found) if found.is_symlink() => {
                let target = std::fs::read_link(&host).map_err(with_context(host.display()))?;
                symlink(target, name).map_err(with_context(name))?;
            }
            Ok(found) if found.is_dir() => {
                make_dir(name)?;
                bind_read_only(&host, name)?;
            }
            Ok(_) => {}
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(with_context(host.display())(error)),
        }
    }
    Ok(())
}

fn add_etc() -> io::Result<()> {
    make_dir("etc")?;
    make_dir("etc/ssl")?;
    for name in ETC_MOUNTED {
        let host = etc_path(name);
        let Ok(found) = std::fs::symlink_metadata(&host) else { continue };
        let at = format!("etc/{name}");
        if found.is_dir() {
            make_dir(&at)?;
        } else if found.is_file() {
            write(&at, b"")?;
        } else {
            continue;
        }
        bind_read_only(&host, &at)?;
    }
    for name in ETC_COPIED {
        if let Some(text) = read_small_file(&etc_path(name)) {
            write(&format!("etc/{name}"), &text)?;
        }
    }
    if let Ok(target) = std::fs::read_link(LOCALTIME) {
        symlink(target, "etc/localtime").map_err(with_context("etc/localtime"))?;
    }
    make_dir(JOB_ETC_DIR.trim_start_matches('/'))?;
    for name in ETC_PER_JOB {
        symlink(format!("{JOB_ETC_DIR}/{name}"), format!("etc/{name}")).map_err(with_context(name))?;
    }
    Ok(())
}

fn add_devices() -> io::Result<()> {
    make_dir("dev")?;
    for name in DEVICES {
        bind_device(&Path::new("/dev").join(name), name)?;
    }
    let links = [("/proc/self/fd", "fd"), ("fd/0", "stdin"), ("fd/1", "stdout"), ("fd/2", "stderr"), ("/tmp", "shm")];
    for (target, name) in links {
        symlink(target, format!("dev/{name}")).map_err(with_context(name))?;
    }
    Ok(())
}

fn bind_device(host: &Path, name: &str) -> io::Result<()> {
    let at = format!("dev/{name}");
    write(&at, b"")?;
    mount_bind(host, at.as_str()).map_err(with_context(host.display()))
}

/// What the job's machine boots from, and its device.
fn add_image(machine: &VmProcessSpec) -> io::Result<()> {
    make_dir("image")?;
    for (host, name) in &machine.files {
        let at = format!("image/{name}");
        write(&at, b"")?;
        bind_read_only(host, &at)?;
    }
    if let Some(host) = &machine.socket {
        bind_socket(host).map_err(with_context(host.display()))?;
    }
    match machine.device.as_ref().and_then(|(host, _)| Some((host, host.file_name()?.to_str()?))) {
        Some((host, name)) => bind_device(host, name),
        None => Ok(()),
    }
}

/// A socket of another user's, for the job's to connect to. On the host nobody gets to it but through its folder.
fn bind_socket(host: &Path) -> io::Result<()> {
    let found = rustix::fs::open(host, OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty())?;
    if !FileType::from_raw_mode(rustix::fs::fstat(&found)?.st_mode).is_socket() {
        return Err(io::Error::other("this is no socket"));
    }
    // By what is held, not by its name, which may mean something else by now.
    let fd_path = format!("/proc/self/fd/{}", found.as_raw_fd());
    std::fs::set_permissions(&fd_path, Permissions::from_mode(0o666))?;
    write(CHANNEL, b"")?;
    mount_bind(fd_path.as_str(), CHANNEL)?;
    Ok(())
}
