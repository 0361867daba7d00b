//! The host's files that a sandbox sees besides its programs: the programs' configuration, and the paths that the
//! node's configuration adds.
//!
//! /etc is passed on by an allowlist, because world-readable files there hold credentials too: those of apt, pip, npm,
//! Git and Maven, for example. Every file is mounted, not copied, so its mode still applies.

use rustix::fs::{FileType, Mode, OFlags, StatVfsMountFlags, fstat, fstatvfs};
use rustix::io::Errno;
use rustix::mount::{MountFlags, mount_bind, mount_remount};
use std::fs::{DirBuilder, File};
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, symlink};
use std::path::{Path, PathBuf};

/// What every sandbox gets, also the one around a VM's process.
const BASIC: &[&str] =
    &["/etc/ld.so.cache", "/etc/alternatives", "/etc/ssl/certs", "/etc/ca-certificates", "/etc/localtime"];

/// What Debian's interpreters and libraries keep outside /usr. Each one that exists is a mount, which every job's start
/// has to copy.
const FOR_COMMANDS: &[&str] = &[
    // The system.
    "/etc/os-release",
    "/etc/debian_version",
    "/etc/locale.alias",
    "/etc/mime.types",
    "/etc/ssl/openssl.cnf",
    // Fonts and printing. Without its cache, fontconfig would scan all fonts in every job.
    "/etc/fonts",
    "/var/cache/fontconfig",
    "/etc/papersize",
    "/etc/ghostscript",
    "/var/lib/ghostscript",
    "/etc/groff",
    "/etc/texmf",
    "/var/lib/texmf",
    // Languages. CPAN's Config.pm and Maven's settings.xml may have passwords.
    "/etc/R",
    "/etc/matplotlibrc",
    "/etc/octaverc",
    "/etc/perl/XML",
    "/etc/maven/m2.conf",
    "/etc/maven/logging",
    "/var/lib/ghc",
];

/// Like [`FOR_COMMANDS`], for entries of /etc whose names go on with a version.
const VERSIONED_IN_ETC: &[&str] = &["java-", "python3.", "ImageMagick-"];

/// A path that the node's configuration adds to the sandboxes of commands.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReadOnlyPath {
    /// As it was configured, absolute.
    pub path: PathBuf,
    /// The same without symbolic links. Only this was checked, so no link is followed later.
    pub resolved: PathBuf,
}

#[derive(Debug, thiserror::Error)]
#[error("cannot add {} to the sandbox: {error}", .path.display())]
pub(super) struct HostPathError {
    path: PathBuf,
    error: io::Error,
}

fn at(path: &Path) -> impl Fn(io::Error) -> HostPathError {
    move |error| HostPathError { path: path.to_owned(), error }
}

/// The directories that change when one of these paths is created, removed or replaced.
pub(super) fn parents(configured: &[ReadOnlyPath]) -> Vec<&Path> {
    let built_in = BASIC.iter().chain(FOR_COMMANDS).map(Path::new);
    let paths = built_in.chain(configured.iter().map(|configured| configured.resolved.as_path()));
    let mut parents: Vec<&Path> = paths.filter_map(Path::parent).collect();
    parents.sort_unstable();
    parents.dedup();
    parents
}

/// Adds the basic files to the root that is being built in the working directory.
pub(super) fn add_basic() -> Result<(), HostPathError> {
    BASIC.iter().map(Path::new).try_for_each(|path| add_built_in(path).map_err(at(path)))
}

/// Adds what only a user's command needs.
pub(super) fn add_for_commands(configured: &[ReadOnlyPath]) -> Result<(), HostPathError> {
    let etc = Path::new("/etc");
    let mut paths: Vec<PathBuf> = FOR_COMMANDS.iter().map(PathBuf::from).collect();
    for entry in std::fs::read_dir(etc).map_err(at(etc))? {
        let name = entry.map_err(at(etc))?.file_name();
        if VERSIONED_IN_ETC.iter().any(|start| name.as_encoded_bytes().starts_with(start.as_bytes())) {
            paths.push(etc.join(name));
        }
    }
    for path in &paths {
        add_built_in(path).map_err(at(path))?;
    }
    add_configured(configured)
}

/// Mounts a path if it exists, or recreates it if it is a symbolic link.
fn add_built_in(path: &Path) -> io::Result<()> {
    if let Ok(target) = std::fs::read_link(path) {
        return add_link(path, &target);
    }
    open_if_exists(path)?.map_or(Ok(()), |source| bind(&source, path))
}

fn add_configured(configured: &[ReadOnlyPath]) -> Result<(), HostPathError> {
    // A parent comes first, since it would hide the mounts below it.
    let mut resolved: Vec<&Path> = configured.iter().map(|configured| configured.resolved.as_path()).collect();
    resolved.sort_unstable();
    resolved.dedup();
    for path in resolved {
        add_resolved(path).map_err(at(path))?;
    }
    for ReadOnlyPath { path, resolved } in configured {
        if path != resolved {
            add_link(path, resolved).map_err(at(path))?;
        }
    }
    Ok(())
}

fn add_resolved(path: &Path) -> io::Result<()> {
    let Some(source) = open_if_exists(path)? else { return Ok(()) };
    // A link that has appeared since the check could lead into the data directory.
    if std::fs::read_link(descriptor_path(&source))? != path {
        return Ok(());
    }
    match bind(&source, path) {
        // Its parent is mounted without the file system that the path is on.
        Err(error) if error.kind() == io::ErrorKind::ReadOnlyFilesystem => {
            Err(io::Error::other("its file system is not in the sandbox; list that file system's mount point instead"))
        }
        bound => bound,
    }
}

fn open_if_exists(path: &Path) -> io::Result<Option<OwnedFd>> {
    match rustix::fs::open(path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty()) {
        Ok(source) => Ok(Some(source)),
        Err(Errno::NOENT | Errno::NOTDIR) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

fn descriptor_path(descriptor: &OwnedFd) -> String {
    format!("/proc/self/fd/{}", descriptor.as_raw_fd())
}

/// The place of a host's path in the root that is being built.
fn in_root(path: &Path) -> &Path {
    path.strip_prefix("/").unwrap_or(path)
}

fn make_dirs(path: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o755).create(path)
}

/// Does nothing below a mount or another link. There the host's own files show, and must not be changed.
fn add_link(path: &Path, target: &Path) -> io::Result<()> {
    let (link, root_device) = (in_root(path), std::fs::metadata(".")?.dev());
    for ancestor in link.ancestors() {
        let Ok(found) = ancestor.symlink_metadata() else { continue };
        if ancestor == link || !found.is_dir() || found.dev() != root_device {
            return Ok(());
        }
    }
    link.parent().map_or(Ok(()), make_dirs)?;
    symlink(target, link)
}

/// Mounts a file or a directory read-only, without the mounts below it. Skips a socket or a device.
fn bind(source: &OwnedFd, path: &Path) -> io::Result<()> {
    let mount_point = in_root(path);
    match FileType::from_raw_mode(fstat(source)?.st_mode) {
        FileType::Directory => make_dirs(mount_point)?,
        // It is below another mount, such as /usr.
        FileType::RegularFile if mount_point.exists() => {}
        FileType::RegularFile => {
            mount_point.parent().map_or(Ok(()), make_dirs)?;
            File::options().write(true).create_new(true).mode(0o644).open(mount_point)?;
        }
        _ => return Ok(()),
    }
    mount_bind(descriptor_path(source), mount_point)?;
    let mut flags = MountFlags::BIND | MountFlags::RDONLY | MountFlags::NOSUID | MountFlags::NODEV;
    // A remount would lift the host's noexec, or in a container be refused for that.
    flags.set(MountFlags::NOEXEC, fstatvfs(source)?.f_flag.contains(StatVfsMountFlags::NOEXEC));
    Ok(mount_remount(mount_point, flags, "")?)
}
