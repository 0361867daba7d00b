//! Mounts a version's file systems where its guest had them. What cannot be mounted becomes a problem of the view.

use super::devices::{self, Contents, Device};
use super::view::{self, ROOT, View};
use super::{container, fstab, preparation};
use blixard_api::dump::Layout;
use rustix::mount::{MountFlags, mount, mount_bind, mount_bind_recursive};
use std::ffi::CString;
use std::fs::{self, File};
use std::io::{self, Read};
use std::path::{Path, PathBuf};

/// The directory of a version for the file systems that its guest did not mount by itself.
const UNMOUNTED: &str = "/.unmounted";
const FSTAB_BYTES_MAX: u64 = 64 << 10;
const ABSENT: &str = "was deleted, has backup=no, or has no file system";
const IN_MEMORY: &str = "it came from file= or from a secret, which no disk holds";

struct FileSystem {
    device: Device,
    /// Where it is mounted outside the view, or why it is not.
    mounted: Result<PathBuf, String>,
    is_in_view: bool,
}

struct Assembly {
    all: Vec<FileSystem>,
    view: View,
}

pub(super) fn mount_all(layout: &Layout) -> io::Result<()> {
    preparation::prepare_disks(layout.disks.len())?;
    fs::create_dir_all(ROOT)?;
    let mut devices = devices::find_all(layout)?;
    devices.retain(|device| device.contents != Contents::NoFiles);
    let mut assembly = Assembly { all: Vec::new(), view: View::default() };
    for device in &devices {
        let mounted = mount_outside(device, &devices);
        assembly.all.push(FileSystem { device: device.clone(), mounted, is_in_view: false });
    }
    if assembly.mount_container(layout)? || assembly.mount_system()? {
        let rest = assembly.add_rest(Path::new(UNMOUNTED));
        if !rest.is_empty() {
            assembly.view.hint = Some(format!("for what the guest mounted by hand, see {}", rest.join(", ")));
        }
    } else {
        assembly.mount_without_system()?;
    }
    for (serial, reason) in &layout.absent {
        assembly.view.add_problem(&Path::new(UNMOUNTED).join(serial), reason);
    }
    assembly.view.save()
}

fn mount_outside(device: &Device, all: &[Device]) -> Result<PathBuf, String> {
    let name = device.name();
    let kind = match device.contents {
        Contents::FileSystem(kind) => kind,
        Contents::Unsupported(what) => return Err(format!("{name} is {what}; restore the VM to read it")),
        Contents::NoFiles => return Err(format!("{name} has no file system")),
    };
    // The kernel would take a copy for a part of its original.
    if kind == "btrfs" && all.iter().filter(|other| other.names.uuid == device.names.uuid).count() > 1 {
        return Err(format!("{name} shares the UUID of its btrfs with another device; restore the VM to read it"));
    }
    let point = Path::new("/dump/devices").join(device.path.file_name().unwrap_or_default());
    let mounted = fs::create_dir_all(&point).and_then(|()| mount_device(device, kind, None, &point));
    let Err(error) = mounted else { return Ok(point) };
    if has_unknown_features() {
        let release = rustix::system::uname().release().to_string_lossy().into_owned();
        return Err(format!(
            "the {kind} on {name} has features that the reader's kernel {release} lacks; import 'tiny' on a node with \
             a newer Debian, or run 'blixard backup restore --trial' or 'blixard clone' and copy from that VM"
        ));
    }
    Err(format!("the {kind} on {name} is damaged or too new to mount: {error}"))
}

/// mount(2) gives the same errno as for damage, so only the kernel's log tells. Reading it here clears it.
fn has_unknown_features() -> bool {
    let log = std::process::Command::new("dmesg").arg("-c").output().map(|output| output.stdout).unwrap_or_default();
    let log = String::from_utf8_lossy(&log);
    ["unknown incompatible features", "unsupported optional features", "unknown incompat features"]
        .iter()
        .any(|phrase| log.contains(phrase))
}

fn mount_device(device: &Device, kind: &str, subvolume: Option<&str>, point: &Path) -> io::Result<()> {
    let options = match kind {
        // Otherwise a listing would silently leave out the damaged blocks of a directory.
        "ext4" => "errors=panic,noinit_itable,no_prefetch_block_bitmaps",
        // Names are UTF-8 with any character set, and Ubuntu's kernel has only this one without extra modules.
        "vfat" => "errors=panic,utf8,iocharset=cp437",
        "xfs" => "nouuid",
        "btrfs" => "skip_balance",
        _ => "",
    };
    let options = CString::new(subvolume.map_or_else(|| options.to_owned(), |option| format!("{options},{option}")))?;
    let attempt = |flags| mount(&device.path, point, kind, flags, options.as_c_str());
    // A newer feature may forbid only writes.
    Ok(attempt(MountFlags::NOATIME).or_else(|_| attempt(MountFlags::RDONLY))?)
}

impl Assembly {
    /// False if the first disk is not a container's.
    fn mount_container(&mut self, layout: &Layout) -> io::Result<bool> {
        let [image, changes, ..] = self.all.as_mut_slice() else { return Ok(false) };
        let has_image = image.device.contents == Contents::FileSystem("squashfs") && image.device.partition == Some(1);
        if !has_image || changes.device.contents != Contents::FileSystem("ext4") || changes.device.partition != Some(2)
        {
            return Ok(false);
        }
        let mount_point = |part: &FileSystem| part.mounted.clone().map_err(io::Error::other);
        let mut sources = container::mount_root(&mount_point(image)?, &mount_point(changes)?, layout)?;
        (image.is_in_view, changes.is_in_view) = (true, true);
        sources.volumes.sort_by(|(_, first), (_, second)| first.cmp(second));
        for (serial, point) in sources.volumes {
            match self.all.iter().position(|found| found.device.serial.as_ref() == Some(&serial)) {
                Some(index) => self.add(index, None, point.as_ref()),
                None if serial.is_empty() => self.view.add_problem(point.as_ref(), format!("its volume {ABSENT}")),
                None => self.view.add_problem(point.as_ref(), format!("the volume '{serial}' {ABSENT}")),
            }
        }
        for path in sources.files {
            // What the disk has there is only a mount point, which must not pass for the file.
            if let Ok(real) = view::resolve(path.as_ref())
                && fs::remove_file(&real).is_ok()
            {
                self.view.add_problem(&view::inside(&real), IN_MEMORY);
            }
        }
        Ok(true)
    }

    /// False if no file system has an operating system.
    fn mount_system(&mut self) -> io::Result<bool> {
        let mut systems = Vec::new();
        for (index, found) in self.all.iter().enumerate() {
            systems.extend(find_systems(found).into_iter().map(|(directory, name)| (index, directory, name)));
        }
        let Some(((index, directory, name), others)) = systems.split_first() else { return Ok(false) };
        mount_bind(directory, ROOT)?;
        if let Some(root) = self.all.get_mut(*index) {
            root.is_in_view = true;
        }
        if let Some((_, _, other)) = others.first() {
            // Only the boot loader knows.
            self.view.warning =
                Some(format!("this shows the system on {name}, but the guest may have booted the one on {other}"));
        }
        let mut text = Vec::new();
        if let Some(path) = view::resolve(Path::new("/etc/fstab")).ok().filter(|path| path.is_file()) {
            File::open(path)?.take(FSTAB_BYTES_MAX).read_to_end(&mut text)?;
        }
        for line in fstab::parse(&String::from_utf8_lossy(&text)) {
            if line.point != Path::new("/") {
                self.add_line(&line);
            }
        }
        Ok(true)
    }

    fn add_line(&mut self, line: &fstab::Line) {
        if line.is_bind() {
            if let Err(error) = self.bind(line) {
                self.view.add_problem(&line.point, format!("it is a bind mount: {error}"));
            }
            return;
        }
        let mut named = self.all.iter().enumerate().filter(|(_, found)| line.names(&found.device));
        match (named.next().map(|(index, _)| index), named.next().is_some()) {
            (Some(index), false) => self.add(index, line.subvolume(), &line.point),
            (Some(_), true) => {
                self.view.add_problem(&line.point, format!("several disks are {}; see {UNMOUNTED}", line.source));
            }
            (None, _) => {
                let (kind, source) = (&line.kind, &line.source);
                let reason = format!("its {kind} file system {source} was not found on this version's disks");
                let has_candidates = self.all.iter().any(|found| !found.is_in_view);
                let advice = if has_candidates { format!("; see {UNMOUNTED}") } else { String::new() };
                self.view.add_problem(&line.point, reason + &advice);
            }
        }
    }

    fn bind(&self, line: &fstab::Line) -> io::Result<()> {
        let source = self.view.find(line.source.as_ref()).map_err(io::Error::other)?;
        let target = view::create_directory(&line.point)?;
        if !line.has_option("rbind") {
            return Ok(mount_bind(source, target)?);
        }
        if let Some(problem) = self.view.problems_below(&source).pop() {
            return Err(io::Error::other(problem));
        }
        Ok(mount_bind_recursive(source, target)?)
    }

    /// A lone file system is the root. Otherwise each gets a directory.
    fn mount_without_system(&mut self) -> io::Result<()> {
        mount("root", ROOT, "tmpfs", MountFlags::empty(), c"mode=755")?;
        match self.all.as_slice() {
            [] => self.view.add_problem(Path::new("/"), "its disks have no file system"),
            [_] => self.add(0, None, Path::new("/")),
            _ => {
                let directories = self.add_rest(Path::new("/"));
                self.view.hint = Some(format!("no root file system was found, so see {}", directories.join(", ")));
                self.view.may_lack_root = self.all.iter().any(|found| found.mounted.is_err());
            }
        }
        Ok(())
    }

    /// Returns their directories.
    fn add_rest(&mut self, directory: &Path) -> Vec<String> {
        let rest = self.all.iter().enumerate().filter(|(_, found)| !found.is_in_view);
        let rest = Vec::from_iter(rest.map(|(index, found)| (index, directory.join(found.device.name()))));
        for (index, point) in &rest {
            self.add(*index, None, point);
        }
        rest.iter().map(|(_, point)| point.display().to_string()).collect()
    }

    fn add(&mut self, index: usize, subvolume: Option<&str>, point: &Path) {
        let Some(found) = self.all.get_mut(index) else { return };
        let real = match view::create_directory(point) {
            // It would be out of reach there, so it stays among the rest.
            Ok(real) if self.view.problem_at(&real).is_some() => return,
            Ok(real) => real,
            Err(error) => return self.view.add_problem(point, format!("its mount point is unusable: {error}")),
        };
        found.is_in_view = true;
        let added = match (&found.mounted, subvolume) {
            (Err(reason), _) => Err(io::Error::other(reason.clone())),
            (Ok(_), Some(_)) => mount_device(&found.device, "btrfs", subvolume, &real),
            (Ok(outside), None) => mount_bind(outside, &real).map_err(io::Error::from),
        };
        if let Err(reason) = added {
            self.view.add_problem(point, reason);
        }
    }
}

/// The directories of a first disk that have an operating system, each with a name for messages. On btrfs they are
/// usually subvolumes.
fn find_systems(file_system: &FileSystem) -> Vec<(PathBuf, String)> {
    let (Ok(top), None) = (&file_system.mounted, &file_system.device.serial) else { return Vec::new() };
    let mut candidates = Vec::new();
    if file_system.device.contents == Contents::FileSystem("btrfs") {
        let entries = fs::read_dir(top).into_iter().flatten().flatten();
        let directories = entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()));
        candidates.extend(directories.map(|entry| entry.path()));
        // Snapshots of the root may lie beside it.
        candidates
            .sort_by_key(|path| (!["@", "@rootfs", "root"].iter().any(|name| path.ends_with(name)), path.clone()));
    }
    candidates.insert(0, top.clone());
    candidates.retain(|directory| {
        let has = |name: &&str| directory.join(name).symlink_metadata().is_ok();
        directory.join("etc").symlink_metadata().is_ok_and(|etc| etc.is_dir())
            && ["etc/fstab", "etc/os-release"].iter().any(has)
    });
    let with_name = |directory: PathBuf| {
        let name = Path::new(&file_system.device.name()).join(directory.strip_prefix(top).unwrap_or(&directory));
        (directory, name.display().to_string().trim_end_matches('/').to_owned())
    };
    candidates.into_iter().map(with_name).collect()
}
