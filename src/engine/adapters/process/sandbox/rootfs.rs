//! What every job sees of the host: a root put together from what a command needs, and nothing else.
//!
//! It is made once, in a mount namespace that the nursery keeps (`ready.rs`): each job gets a copy of that, with its own folders in it
//! (`sandbox.rs`). A job in a machine has one of its own, since it sees more. There is no mount to remove afterwards: the kernel takes all of
//! it down with the last who can see it.

use crate::engine::adapters::process::limits;
use crate::engine::adapters::process::plan::Machine;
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
const ETC_OWN: &[&str] = &["passwd", "group", "hostname", "hosts", "resolv.conf"];
pub(super) const OWN: &str = "/etc/job";
/// The longest file that is copied from /etc, in bytes.
const ETC_BYTES_MAX: u64 = 64 << 10;
/// The devices of a job: none has anything of the host's behind it.
const DEVICES: &[&str] = &["null", "zero", "full", "random", "urandom"];
/// Where a job finds the socket of the machine that it visits, in its root.
const CHANNEL: &str = "image/channel";
/// Where it is put together. Each host has this folder, and nothing in it is needed for that.
const PLACE: &str = "/sys";

pub(super) const PLAIN: MountFlags = MountFlags::NOSUID.union(MountFlags::NODEV);

/// Makes it in the mount namespace of this process, which is its own, and moves in.
///
/// # Errors
/// The kernel refuses.
pub(crate) fn make(machine: Option<&Machine>) -> io::Result<()> {
    // Nothing that is mounted from here on is seen by others.
    mount_change("/", MountPropagationFlags::PRIVATE | MountPropagationFlags::REC).map_err(named("/"))?;
    let options = format!("mode=0755,size={},nr_inodes={}", limits::ROOT_BYTES, limits::ROOT_FILES);
    tmpfs(PLACE, &options)?;
    rustix::process::chdir(PLACE).map_err(named(PLACE))?;
    programs()?;
    etc()?;
    devices()?;
    if let Some(machine) = machine {
        image(machine)?;
    }
    for folder in ["proc", "run", "var", "tmp", "work"] {
        make_folder(folder)?;
    }
    symlink("/tmp", "var/tmp").map_err(named("var/tmp"))?;
    rustix::process::pivot_root(".", ".").map_err(named("the new root"))?;
    // The old root lies over the new one now (pivot_root(2)).
    unmount(".", UnmountFlags::DETACH).map_err(named("the old root"))?;
    rustix::process::chdir("/").map_err(named("/"))?;
    read_only("/")
}

/// Of each file or folder, where it is and when it was changed last; None: it is not there.
pub(crate) type MadeFrom = Vec<Option<[i64; 4]>>;

/// What of the host it was made from, as far as a change there is not seen in it: two that are equal are of the same. What is mounted or linked is
/// another one only if its folder was changed.
pub(super) fn made_from() -> MadeFrom {
    let folders = ["/", "/etc", "/etc/ssl"].map(PathBuf::from);
    let found = folders.into_iter().chain(ETC_COPIED.iter().map(|name| of_etc(name))).map(std::fs::metadata);
    let version =
        |found: Metadata| [found.dev().cast_signed(), found.ino().cast_signed(), found.ctime(), found.ctime_nsec()];
    found.map(|found| found.ok().map(version)).collect()
}

fn of_etc(name: &str) -> PathBuf {
    Path::new("/etc").join(name)
}

/// The error says what it is about.
pub(crate) fn named<E: Into<io::Error>>(what: impl std::fmt::Display) -> impl FnOnce(E) -> io::Error {
    move |error| {
        let error = error.into();
        io::Error::new(error.kind(), format!("{what}: {error}"))
    }
}

pub(super) fn tmpfs(at: &str, options: &str) -> io::Result<()> {
    let options = CString::new(options)?;
    mount("tmpfs", at, "tmpfs", PLAIN, options.as_c_str()).map_err(named(at))
}

/// What is mounted there can't be written to any more.
pub(super) fn read_only(at: &str) -> io::Result<()> {
    mount_remount(at, MountFlags::BIND | MountFlags::RDONLY | PLAIN, "").map_err(named(at))
}

/// For all to read. The umask is 0 (`nursery.rs`).
pub(crate) fn write(path: &str, text: &[u8]) -> io::Result<()> {
    let file = File::options().write(true).create_new(true).mode(0o644).open(path);
    file.and_then(|mut file| file.write_all(text)).map_err(named(path))
}

/// None: it is not there, or not what is meant.
pub(super) fn text_of(path: &Path) -> Option<Vec<u8>> {
    let mut text = Vec::new();
    let read = File::open(path).and_then(|file| file.take(ETC_BYTES_MAX).read_to_end(&mut text));
    read.is_ok().then_some(text)
}

fn make_folder(path: &str) -> io::Result<()> {
    DirBuilder::new().mode(0o755).create(path).map_err(named(path))
}

fn bind_to_read(host: &Path, at: &str) -> io::Result<()> {
    mount_bind(host, at).map_err(named(host.display()))?;
    read_only(at)
}

fn programs() -> io::Result<()> {
    for name in PROGRAMS {
        let host = Path::new("/").join(name);
        match std::fs::symlink_metadata(&host) {
            Ok(found) if found.is_symlink() => {
                let target = std::fs::read_link(&host).map_err(named(host.display()))?;
                symlink(target, name).map_err(named(name))?;
            }
            Ok(found) if found.is_dir() => {
                make_folder(name)?;
                bind_to_read(&host, name)?;
            }
            Ok(_) => {}
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(named(host.display())(error)),
        }
    }
    Ok(())
}

fn etc() -> io::Result<()> {
    make_folder("etc")?;
    make_folder("etc/ssl")?;
    for name in ETC_MOUNTED {
        let host = of_etc(name);
        let Ok(found) = std::fs::symlink_metadata(&host) else { continue };
        let at = format!("etc/{name}");
        if found.is_dir() {
            make_folder(&at)?;
        } else if found.is_file() {
            write(&at, b"")?;
        } else {
            continue;
        }
        bind_to_read(&host, &at)?;
    }
    for name in ETC_COPIED {
        if let Some(text) = text_of(&of_etc(name)) {
            write(&format!("etc/{name}"), &text)?;
        }
    }
    if let Ok(target) = std::fs::read_link(LOCALTIME) {
        symlink(target, "etc/localtime").map_err(named("etc/localtime"))?;
    }
    make_folder(OWN.trim_start_matches('/'))?;
    for name in ETC_OWN {
        symlink(format!("{OWN}/{name}"), format!("etc/{name}")).map_err(named(name))?;
    }
    Ok(())
}

fn devices() -> io::Result<()> {
    make_folder("dev")?;
    for name in DEVICES {
        device(&Path::new("/dev").join(name), name)?;
    }
    let links = [("/proc/self/fd", "fd"), ("fd/0", "stdin"), ("fd/1", "stdout"), ("fd/2", "stderr"), ("/tmp", "shm")];
    for (target, name) in links {
        symlink(target, format!("dev/{name}")).map_err(named(name))?;
    }
    Ok(())
}

fn device(host: &Path, name: &str) -> io::Result<()> {
    let at = format!("dev/{name}");
    write(&at, b"")?;
    mount_bind(host, at.as_str()).map_err(named(host.display()))
}

/// What the job's machine boots from, and its device.
fn image(machine: &Machine) -> io::Result<()> {
    make_folder("image")?;
    for (host, name) in &machine.files {
        let at = format!("image/{name}");
        write(&at, b"")?;
        bind_to_read(host, &at)?;
    }
    if let Some(host) = &machine.socket {
        socket(host).map_err(named(host.display()))?;
    }
    match machine.device.as_ref().and_then(|(host, _)| Some((host, host.file_name()?.to_str()?))) {
        Some((host, name)) => device(host, name),
        None => Ok(()),
    }
}

/// A socket of another user's, for the job's to connect to. On the host nobody gets to it but through its folder.
fn socket(host: &Path) -> io::Result<()> {
    let found = rustix::fs::open(host, OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty())?;
    if !FileType::from_raw_mode(rustix::fs::fstat(&found)?.st_mode).is_socket() {
        return Err(io::Error::other("this is no socket"));
    }
    // By what is held, not by its name, which may mean something else by now.
    let held = format!("/proc/self/fd/{}", found.as_raw_fd());
    std::fs::set_permissions(&held, Permissions::from_mode(0o666))?;
    write(CHANNEL, b"")?;
    mount_bind(held.as_str(), CHANNEL)?;
    Ok(())
}
