//! The sandbox's root file system: only the parts of the host that a command needs.
//!
//! It is built once, in a mount namespace that the zygote holds. Each job gets a copy, with its private directories
//! mounted on top. A job in a VM needs more files and builds its own. No unmounting is needed: the kernel removes the
//! mounts with the namespace.

use super::host_paths::{self, ReadOnlyPath};
use super::loop_device;
use crate::process::limits;
use crate::process::plan::VmProcessSpec;
use blixard_guest::container::{ROOT_OFFSET, TOOLS_DIR};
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

/// Entries of the host's root that are mounted read-only, or recreated if they are symbolic links.
const PROGRAMS: &[&str] = &["usr", "bin", "sbin", "lib", "lib32", "lib64", "libx32"];
/// Files that are copied from /etc if they exist.
const ETC_COPIED: &[&str] = &["nsswitch.conf", "protocols", "services", "host.conf", "gai.conf", "timezone"];
/// The per-job files of /etc. They are links into the directory below, which is empty in the template.
const ETC_PER_JOB: &[&str] = &["passwd", "group", "hostname", "hosts", "resolv.conf"];
pub(super) const JOB_ETC_DIR: &str = "/etc/job";
/// The size limit of a file copied from /etc.
const ETC_BYTES_MAX: u64 = 64 << 10;
/// The job's devices. None gives access to the host.
const DEVICES: &[&str] = &["null", "zero", "full", "random", "urandom"];
/// The socket of a shared VM, relative to the job's root.
const CHANNEL: &str = "image/channel";
/// From busybox-static, so it needs no library of the image.
const BUSYBOX: &str = "/bin/busybox";
const BUSYBOX_BYTES_MAX: u64 = 8 << 20;
/// The mount point on which the root is built. It exists on every host, and the build needs nothing in it.
const BUILD_DIR: &str = "/sys";

pub(super) const BASE_MOUNT_FLAGS: MountFlags = MountFlags::NOSUID.union(MountFlags::NODEV);

/// Builds the root and pivots into it. This process must already have its own mount namespace.
pub(crate) fn build(machine: Option<&VmProcessSpec>, configured: &[ReadOnlyPath]) -> io::Result<()> {
    begin(limits::ROOT_BYTES)?;
    add_programs()?;
    add_skeleton()?;
    copy_etc_files()?;
    host_paths::add_basic().map_err(io::Error::other)?;
    bind_devices()?;
    match machine {
        Some(machine) => add_image(machine)?,
        None => host_paths::add_for_commands(configured).map_err(io::Error::other)?,
    }
    pivot()
}

/// Like [`build`], with a container image between two layers: mount points above it, and a shell below.
///
/// No path is resolved in the image before the pivot, because its links would lead to the host's files.
pub(super) fn build_container(disk: &Path) -> io::Result<()> {
    let (device, _open) = File::open(disk)
        .and_then(|disk| loop_device::attach(&disk, ROOT_OFFSET))
        .map_err(with_context("a loop device"))?;
    begin(limits::ROOT_BYTES + BUSYBOX_BYTES_MAX)?;
    let tools = format!("above{TOOLS_DIR}");
    ["above", &tools, "image", "below", "below/bin", "below/usr", "below/usr/bin", "root"]
        .into_iter()
        .try_for_each(make_dir)?;
    std::fs::copy(BUSYBOX, format!("{tools}/busybox")).map_err(with_context(BUSYBOX))?;
    for link in ["below/bin/sh", "below/usr/bin/sh", &format!("{tools}/tar")] {
        symlink(format!("{TOOLS_DIR}/busybox"), link)?;
    }
    rustix::process::chdir("above")?;
    add_skeleton()?;
    rustix::process::chdir("..")?;
    let flags = BASE_MOUNT_FLAGS | MountFlags::RDONLY;
    mount(device, "image", "squashfs", flags, None).map_err(with_context("squashfs"))?;
    mount("overlay", "root", "overlay", flags, c"lowerdir=above:image:below").map_err(with_context("overlayfs"))?;
    rustix::process::chdir("root")?;
    bind_devices()?;
    pivot()
}

/// Changes to an empty file system of this size.
fn begin(bytes: u64) -> io::Result<()> {
    // Do not propagate the following mounts.
    mount_change("/", MountPropagationFlags::PRIVATE | MountPropagationFlags::REC).map_err(with_context("/"))?;
    let options = format!("mode=0755,size={bytes},nr_inodes={}", limits::ROOT_FILES);
    mount_tmpfs(BUILD_DIR, &options)?;
    rustix::process::chdir(BUILD_DIR).map_err(with_context(BUILD_DIR))
}

fn pivot() -> io::Result<()> {
    rustix::process::pivot_root(".", ".").map_err(with_context("the new root"))?;
    // The old root is now stacked on top of the new one (pivot_root(2)).
    unmount(".", UnmountFlags::DETACH).map_err(with_context("the old root"))?;
    rustix::process::chdir("/").map_err(with_context("/"))?;
    remount_read_only("/")
}

/// The device, inode and ctime of each source path; `None` if it is missing.
pub(crate) type RootVersion = Vec<Option<[i64; 4]>>;

/// A fingerprint of the host files whose changes would not show through in a built root. A mounted or linked entry can
/// be replaced only by changing its parent directory.
pub(super) fn current_version(configured: &[ReadOnlyPath]) -> RootVersion {
    let dirs = std::iter::once(Path::new("/")).chain(host_paths::parents(configured)).map(Path::to_owned);
    let found = dirs.chain(ETC_COPIED.iter().map(|name| etc_path(name))).map(std::fs::metadata);
    let version =
        |found: Metadata| [found.dev().cast_signed(), found.ino().cast_signed(), found.ctime(), found.ctime_nsec()];
    found.map(|found| found.ok().map(version)).collect()
}

fn etc_path(name: &str) -> PathBuf {
    Path::new("/etc").join(name)
}

/// Adds context to an error.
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

/// Remounts a mount read-only.
pub(super) fn remount_read_only(at: &str) -> io::Result<()> {
    mount_remount(at, MountFlags::BIND | MountFlags::RDONLY | BASE_MOUNT_FLAGS, "").map_err(with_context(at))
}

/// Creates a world-readable file. The zygote has set the umask to 0.
pub(crate) fn write(path: &str, text: &[u8]) -> io::Result<()> {
    let file = File::options().write(true).create_new(true).mode(0o644).open(path);
    file.and_then(|mut file| file.write_all(text)).map_err(with_context(path))
}

/// Reads up to [`ETC_BYTES_MAX`] of a file; `None` on any error.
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

fn copy_etc_files() -> io::Result<()> {
    for name in ETC_COPIED {
        if let Some(text) = read_small_file(&etc_path(name)) {
            write(&format!("etc/{name}"), &text)?;
        }
    }
    Ok(())
}

/// The mount points and links of every root.
fn add_skeleton() -> io::Result<()> {
    for dir in ["dev", "etc", "proc", "run", "var", "tmp", "work"] {
        make_dir(dir)?;
    }
    symlink("/tmp", "var/tmp").map_err(with_context("var/tmp"))?;
    make_dir(JOB_ETC_DIR.trim_start_matches('/'))?;
    for name in ETC_PER_JOB {
        symlink(format!("{JOB_ETC_DIR}/{name}"), format!("etc/{name}")).map_err(with_context(name))?;
    }
    DEVICES.iter().try_for_each(|name| write(&format!("dev/{name}"), b""))?;
    let links = [("/proc/self/fd", "fd"), ("fd/0", "stdin"), ("fd/1", "stdout"), ("fd/2", "stderr"), ("/tmp", "shm")];
    for (target, name) in links {
        symlink(target, format!("dev/{name}")).map_err(with_context(name))?;
    }
    Ok(())
}

fn bind_devices() -> io::Result<()> {
    DEVICES
        .iter()
        .try_for_each(|name| mount_bind(format!("/dev/{name}"), format!("dev/{name}")).map_err(with_context(name)))
}

fn bind_device(host: &Path, name: &str) -> io::Result<()> {
    let at = format!("dev/{name}");
    write(&at, b"")?;
    mount_bind(host, at.as_str()).map_err(with_context(host.display()))
}

/// Mounts the boot files, socket and device of the job's VM.
fn add_image(machine: &VmProcessSpec) -> io::Result<()> {
    make_dir("image")?;
    for (host, name) in &machine.files {
        let at = format!("image/{name}");
        if host.is_dir() {
            make_dir(&at)?
        } else {
            write(&at, b"")?
        }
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

/// Mounts another user's socket so that the job can connect to it. On the host it is still protected by its directory's
/// mode.
fn bind_socket(host: &Path) -> io::Result<()> {
    let found = rustix::fs::open(host, OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty())?;
    if !FileType::from_raw_mode(rustix::fs::fstat(&found)?.st_mode).is_socket() {
        return Err(io::Error::other("not a socket"));
    }
    // Use the open descriptor, since the path may have been replaced.
    let fd_path = format!("/proc/self/fd/{}", found.as_raw_fd());
    std::fs::set_permissions(&fd_path, Permissions::from_mode(0o666))?;
    write(CHANNEL, b"")?;
    mount_bind(fd_path.as_str(), CHANNEL)?;
    Ok(())
}
