//! Finds out whether the host uses a device, or anything behind it: a disk, a network card or a character device.

use super::PassthroughError;
use super::sysfs::{self, Root};
use crate::net::links;
use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

/// udev opens each new device for a moment.
const UDEV_NAMES: [&str; 2] = ["systemd-udevd", "(udev-worker)"];

/// `name` is the device's name in the error.
pub(super) fn check(root: &Root, device: &Path, name: &str) -> Result<(), PassthroughError> {
    let device = device.canonicalize().map_err(PassthroughError::at(device))?;
    match find(root, &device)? {
        Some(usage) => Err(PassthroughError::InUse { device: name.to_owned(), usage }),
        None => Ok(()),
    }
}

fn find(root: &Root, device: &Path) -> Result<Option<String>, PassthroughError> {
    if sysfs::text(device.join("sriov_numvfs")).is_some_and(|count| count != "0") {
        return Ok(Some("it has virtual functions".to_owned()));
    }
    let disks = disks(root, device);
    if let Some(usage) = disks.iter().find_map(|disk| of_disk(root, disk)) {
        return Ok(Some(usage));
    }
    if let Some(usage) = of_cards(root, device)? {
        return Ok(Some(usage));
    }
    let mut characters = behind(device, &root.join("sys/dev/char"));
    // logind keeps every keyboard open, and loses nothing when one goes.
    characters.retain(|character| sysfs::link_name(character.join("subsystem")).as_deref() != Some("input"));
    let files = Vec::from_iter(disks.iter().chain(&characters).filter_map(|dir| sysfs::device_file(root, dir)));
    Ok(opener(root, &files))
}

/// The members of a class of devices that are this device or behind it.
fn behind(device: &Path, class: &Path) -> Vec<PathBuf> {
    let members = sysfs::entries(class).into_iter().filter_map(|link| link.canonicalize().ok());
    members.filter(|member| member.starts_with(device)).collect()
}

/// The directories of the disks behind a device, each after its partitions. `device` must be a canonical path.
pub(super) fn disks(root: &Root, device: &Path) -> Vec<PathBuf> {
    let class = root.join("sys/class/block");
    let mut disks = behind(device, &class);
    // With native multipath, an NVMe controller has only a hidden path, and the disk is a virtual device.
    let heads = Vec::from_iter(disks.iter().filter_map(|path| multipath_head(&sysfs::name_of(path))));
    for head in heads.iter().filter_map(|name| class.join(name).canonicalize().ok()) {
        disks.extend(behind(&head, &class));
    }
    disks.reverse();
    disks
}

/// `nvme0n1` for `nvme0c2n1`.
fn multipath_head(path: &str) -> Option<String> {
    let (subsystem, rest) = path.strip_prefix("nvme")?.split_once('c')?;
    let (_controller, namespace) = rest.split_once('n')?;
    Some(format!("nvme{subsystem}n{namespace}"))
}

fn of_disk(root: &Root, disk: &Path) -> Option<String> {
    let file = sysfs::device_file(root, disk)?;
    let name = file.display();
    if let Some(holder) = sysfs::entries(disk.join("holders")).first() {
        let holder = sysfs::text(holder.join("dm/name")).unwrap_or_else(|| sysfs::name_of(holder));
        return Some(format!("{name} is part of {holder}"));
    }
    if let Some(directory) = second_word(&root.join("proc/self/mounts"), &file) {
        return Some(format!("{name} is mounted at {directory}"));
    }
    if second_word(&root.join("proc/swaps"), &file).is_some() {
        return Some(format!("{name} is swap space"));
    }
    for other in sysfs::entries(root.join("sys/block")) {
        if sysfs::text(other.join("loop/backing_file")).is_some_and(|backing| Path::new(&backing) == file) {
            return Some(format!("{name} is behind {}", sysfs::name_of(&other)));
        }
    }
    // Every user in the kernel claims its disk, and so does Ceph. This also finds mounts in other namespaces.
    match rustix::fs::open(&file, OFlags::RDONLY | OFlags::EXCL | OFlags::NONBLOCK | OFlags::CLOEXEC, Mode::empty()) {
        Ok(_) | Err(Errno::NOMEDIUM | Errno::NXIO) => None,
        Err(Errno::BUSY) => Some(format!("{name} is claimed by a mount, a ZFS pool, an OSD or the like")),
        Err(errno) => Some(format!("{name} cannot be checked ({errno})")),
    }
}

/// From the line of a table whose first word is the file.
fn second_word(table: &Path, file: &Path) -> Option<String> {
    let table = std::fs::read(table).ok()?;
    for line in String::from_utf8_lossy(&table).lines() {
        let mut words = line.split_whitespace();
        if words.next().map(Path::new) == Some(file) {
            return words.next().map(str::to_owned);
        }
    }
    None
}

fn of_cards(root: &Root, device: &Path) -> Result<Option<String>, PassthroughError> {
    // The card of a USB or virtio device is one level down.
    let mut owners = sysfs::entries(device);
    owners.retain(|entry| !entry.is_symlink());
    owners.push(device.to_owned());
    if owners.iter().map(|owner| owner.join("net")).any(|net| net.is_dir() && sysfs::entries(&net).is_empty()) {
        return Ok(Some("its network card is in another network namespace".to_owned()));
    }
    for card in behind(device, &root.join("sys/class/net")) {
        let name = sysfs::name_of(&card);
        for entry in sysfs::entries(&card) {
            // A bridge, a bond or a VLAN.
            if let Some(upper) = sysfs::name_of(&entry).strip_prefix("upper_") {
                return Ok(Some(format!("{name} is part of {upper}")));
            }
        }
        let index = sysfs::text(card.join("ifindex")).and_then(|index| index.parse::<u32>().ok());
        for (owner, address) in links::addresses()? {
            // Every card that is up has a link-local address.
            let is_automatic = matches!(address.ip(), IpAddr::V6(ip) if ip.is_unicast_link_local());
            if Some(owner) == index && !is_automatic {
                return Ok(Some(format!("{name} has the address {address}")));
            }
        }
    }
    Ok(None)
}

/// Describes a process that has one of these files open.
pub(super) fn opener(root: &Root, files: &[PathBuf]) -> Option<String> {
    if files.is_empty() {
        return None;
    }
    for process in sysfs::entries(root.join("proc")) {
        let Ok(pid) = sysfs::name_of(&process).parse::<u32>() else { continue };
        // Only the links are read: stat(2) would hang on the file of a dead server.
        let mut open = sysfs::entries(process.join("fd")).into_iter().filter_map(|fd| std::fs::read_link(fd).ok());
        let Some(file) = open.find(|file| files.contains(file)) else { continue };
        let program = sysfs::text(process.join("comm")).unwrap_or_default();
        if !UDEV_NAMES.contains(&program.as_str()) {
            return Some(format!("{program} (pid {pid}) has {} open", file.display()));
        }
    }
    None
}
