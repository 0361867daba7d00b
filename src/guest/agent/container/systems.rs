//! `set image=`: the systems on a container's disk, each an image with its changes. [`blixard_guest::container`] has
//! their layout. They are inside the disk, so its snapshots, backups and migrations carry them.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use blixard_guest::service::{Message, RESTORED_SYSTEM, Settings};
use rustix::mount::{MountFlags, mount};
use rustix::system::{RebootCommand, reboot};

use super::CHANGES_DIR;
use super::host::Host;
use crate::subprocess::say;

const STEADY: &str = "steady";
/// Like `current`, for the system that init has mounted.
const BOOTED_FILE: &str = "/.blixard/private/system";
const IMAGE_DIR: &str = "/.blixard/private/image";

pub(super) struct System {
    /// The parent of its `upper`.
    pub(super) dir: PathBuf,
    image_device: &'static str,
}

/// The system that guest-image/container has mounted.
pub(super) fn booted() -> io::Result<System> {
    let name = read_name(Path::new(BOOTED_FILE))?;
    if name.is_empty() {
        return Ok(System { dir: CHANGES_DIR.into(), image_device: "/dev/vda1" });
    }
    Ok(System { dir: Path::new(CHANGES_DIR).join("systems").join(name), image_device: "/dev/loop0" })
}

/// Returns a directory with the booted image, without the VM's changes.
pub(super) fn mount_image() -> io::Result<PathBuf> {
    let device = booted()?.image_device;
    if fs::create_dir(IMAGE_DIR).is_ok()
        && let Err(error) = mount(device, IMAGE_DIR, "squashfs", MountFlags::RDONLY, None)
    {
        // The next call must not take the empty directory for the image.
        fs::remove_dir(IMAGE_DIR)?;
        return Err(error.into());
    }
    Ok(IMAGE_DIR.into())
}

/// Reboots into the wanted system, unless it runs.
pub(super) fn select(host: &mut Host, settings: &Settings) -> io::Result<()> {
    let changes = Path::new(CHANGES_DIR);
    let mut first = read_name(&changes.join("first"))?;
    // A full disk must not keep the VM from booting.
    let mut recorded = Ok(());
    if first.is_empty() {
        first.clone_from(&settings.first_system);
        recorded = replace(&changes.join("first"), |file| writeln!(file, "{first}"));
    }
    let current = read_name(&changes.join("current"))?;
    let wanted = match &settings.system {
        Some(system) if system == RESTORED_SYSTEM => &read_name(&changes.join(RESTORED_SYSTEM))?,
        Some(system) if *system == first => "",
        Some(system) => system,
        None => {
            record_booted(RESTORED_SYSTEM);
            &current
        }
    };
    if wanted == current {
        if current == read_name(Path::new(BOOTED_FILE))? {
            return Ok(());
        }
        return Err(io::Error::other("its copy on the disk is damaged; restore a backup, or set another image"));
    }
    recorded?;
    say("switching to another image");
    if !wanted.is_empty() {
        install(host, changes, wanted).map_err(|error| match error.kind() {
            io::ErrorKind::StorageFull => io::Error::other("the disk is full; raise disk="),
            _ => error,
        })?;
    }
    replace(&changes.join("current"), |file| writeln!(file, "{wanted}"))?;
    rustix::fs::sync();
    Ok(reboot(RebootCommand::Restart)?)
}

/// Keeps the running system from being removed, however many of its successors fail.
pub(super) fn mark_steady() {
    record_booted(STEADY);
}

fn record_booted(name: &str) {
    let path = Path::new(CHANGES_DIR).join(name);
    let booted = read_name(Path::new(BOOTED_FILE)).unwrap_or_default();
    if read_name(&path).is_ok_and(|recorded| recorded != booted)
        && let Err(error) = replace(&path, |file| writeln!(file, "{booted}"))
    {
        say(&format!("cannot write {}: {error}", path.display()));
    }
}

/// A new system takes the place of those that no file names.
fn install(host: &mut Host, changes: &Path, wanted: &str) -> io::Result<()> {
    let systems = changes.join("systems");
    let dir = systems.join(wanted);
    if dir.join("disk").exists() {
        return Ok(());
    }
    let mut kept = Vec::new();
    for name in ["current", STEADY, RESTORED_SYSTEM] {
        kept.push(systems.join(read_name(&changes.join(name))?));
    }
    fs::create_dir_all(&systems)?;
    for entry in fs::read_dir(&systems)? {
        let path = entry?.path();
        if !kept.contains(&path) {
            remove(&path)?;
        }
    }
    fs::create_dir_all(&dir)?;
    replace(&dir.join("disk"), |file| {
        file.set_len(host.fetch(&Message::Image, |offset, data| file.write_all_at(data, offset))?)?;
        // init fails if it has no space for these.
        let needed = ["work/work", "upper/.blixard", "upper/dev", "upper/proc", "upper/sys", "upper/etc"];
        needed.iter().try_for_each(|name| fs::create_dir_all(dir.join(name)))
    })
}

/// `disk` goes first, because it marks a system as complete.
fn remove(system: &Path) -> io::Result<()> {
    default_if_missing(fs::remove_file(system.join("disk")))?;
    default_if_missing(fs::remove_dir_all(system))
}

fn read_name(path: &Path) -> io::Result<String> {
    Ok(default_if_missing(fs::read_to_string(path))?.trim().to_owned())
}

fn default_if_missing<T: Default>(result: io::Result<T>) -> io::Result<T> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(T::default()),
        other => other,
    }
}

/// Writes a file atomically.
pub(super) fn replace(path: &Path, write: impl FnOnce(&mut File) -> io::Result<()>) -> io::Result<()> {
    let partial = path.with_extension("new");
    let mut file = File::create(&partial)?;
    if let Err(error) = write(&mut file).and_then(|()| file.sync_all()) {
        fs::remove_file(partial)?;
        return Err(error);
    }
    fs::rename(partial, path)
}
