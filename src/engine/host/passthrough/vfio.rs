//! Binds IOMMU groups to vfio-pci, and gives them back to the host's drivers.
//!
//! A group that a node holds is listed in a file. The node releases only those, and `boot` holds them again.

use super::pci::{self, Identity};
use super::sysfs::{self, Root};
use super::{PassthroughError, off_thread, usage};
use crate::command;
use blixard_util::atomic_file;
use parking_lot::Mutex;
use std::io;
use std::path::{Path, PathBuf};

const DRIVER: &str = "vfio-pci";
/// It has one list for each data directory, which itself may not be mounted early in a boot.
pub(super) const LISTS: &str = "etc/blixard-hostdevs";

/// The drivers belong to the whole host.
static CHANGING: Mutex<()> = Mutex::new(());

/// The functions of an IOMMU group, sorted by address.
pub type Group = Vec<Identity>;

/// The groups that one node holds.
#[derive(Debug, Clone)]
pub struct HeldGroups {
    pub(super) root: Root,
    pub(super) list: PathBuf,
}

impl HeldGroups {
    pub fn new(root: Root, tag: &str) -> HeldGroups {
        HeldGroups { list: root.join(LISTS).join(format!("{tag}.json")), root }
    }

    /// Takes a group from the host, unless the host uses any of it or it has changed. Returns its file in /dev/vfio.
    pub async fn hold(&self, group: Group) -> Result<PathBuf, PassthroughError> {
        load_driver(&self.root).await?;
        let held = self.clone();
        off_thread(move || {
            let _changing = CHANGING.lock();
            let number = check(&held.root, &group)?;
            // The list comes first, so that a release can undo a bind that fails halfway.
            let mut groups = held.read()?;
            if !groups.contains(&group) {
                groups.push(group.clone());
                held.write(&groups)?;
            }
            bind(&held.root, &group)?;
            Ok(group_file(&held.root, number))
        })
        .await
    }

    /// Gives all other groups back to the host. A group that a process still has open stays in the list.
    /// No group is taken between the call of `wanted` and the release.
    pub fn release_except(&self, wanted: impl FnOnce() -> Vec<Group>) -> Result<(), PassthroughError> {
        let _changing = CHANGING.lock();
        let wanted = wanted();
        let mut groups = self.read()?;
        while let Some(position) = groups.iter().position(|group| !wanted.contains(group)) {
            for function in groups.remove(position) {
                // A group that was named again keeps its functions.
                if !wanted.iter().flatten().any(|kept| kept.address == function.address) {
                    unbind(&self.root, &function.address)?;
                }
            }
            self.write(&groups)?;
        }
        Ok(())
    }

    pub(super) fn read(&self) -> Result<Vec<Group>, PassthroughError> {
        let read = match std::fs::read(&self.list) {
            Ok(bytes) => serde_json::from_slice(&bytes).map_err(io::Error::other),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
            Err(error) => Err(error),
        };
        read.map_err(PassthroughError::at(&self.list))
    }

    pub(super) fn write(&self, groups: &[Group]) -> Result<(), PassthroughError> {
        let write = || {
            std::fs::create_dir_all(self.root.join(LISTS))?;
            atomic_file::replace(&self.list, 0o600, &serde_json::to_vec(groups)?)
        };
        write().map_err(PassthroughError::at(&self.list))
    }
}

pub(super) async fn load_driver(root: &Root) -> Result<(), PassthroughError> {
    if !root.join("sys/bus/pci/drivers").join(DRIVER).exists() {
        command::run("modprobe", &[DRIVER]).await?;
    }
    Ok(())
}

/// Returns the group's number.
pub(super) fn check(root: &Root, group: &[Identity]) -> Result<u32, PassthroughError> {
    let number = check_identity(root, group)?;
    for function in group {
        let dir = pci::directory(root, &function.address);
        if !is_bound(&dir) {
            usage::check(root, &dir, &format!("the PCI device at {}", function.address))?;
        }
    }
    Ok(number)
}

/// Returns the group's number, which may differ after each boot.
pub(super) fn check_identity(root: &Root, group: &[Identity]) -> Result<u32, PassthroughError> {
    let present = pci::functions(root);
    let mut number = None;
    for expected in group {
        let address = expected.address.clone();
        let Some(found) = present.iter().find(|found| found.identity.address == address) else {
            return Err(PassthroughError::Missing(address));
        };
        if found.identity.contradicts(expected) {
            let (expected, found) = (expected.describe(), found.identity.describe());
            return Err(PassthroughError::Changed { address, expected, found });
        }
        if found.iommu_group.is_none() {
            return Err(PassthroughError::NoIommu(address));
        }
        let members = present.iter().filter(|other| other.iommu_group == found.iommu_group);
        let members = Vec::from_iter(members.map(|member| member.identity.address.as_str()));
        if !members.iter().copied().eq(group.iter().map(|function| function.address.as_str())) {
            return Err(PassthroughError::GroupChanged { address, members: members.join(", ") });
        }
        number = found.iommu_group;
    }
    number.ok_or_else(|| PassthroughError::Missing("an empty address".to_owned()))
}

pub(super) fn bind(root: &Root, group: &[Identity]) -> Result<(), PassthroughError> {
    for function in group {
        let dir = pci::directory(root, &function.address);
        if is_bound(&dir) {
            continue;
        }
        sysfs::write(dir.join("driver_override"), DRIVER)?;
        change_driver(root, &function.address)?;
        if !is_bound(&dir) {
            return Err(PassthroughError::NotBound(function.address.clone()));
        }
    }
    Ok(())
}

fn unbind(root: &Root, address: &str) -> Result<(), PassthroughError> {
    let dir = pci::directory(root, address);
    if sysfs::text(dir.join("driver_override")).as_deref() != Some(DRIVER) {
        // The function is gone, or another one has its address, or somebody else has bound it.
        return Ok(());
    }
    // The kernel would make the unbind wait until the process ends.
    let files = Vec::from_iter(pci::read(&dir).and_then(|found| found.iommu_group).map(|n| group_file(root, n)));
    if let Some(usage) = usage::opener(root, &files) {
        return Err(PassthroughError::InUse { device: format!("the PCI device at {address}"), usage });
    }
    sysfs::write(dir.join("driver_override"), "\n")?;
    let is_with_host = sysfs::link_name(dir.join("driver")).is_some_and(|driver| driver != DRIVER);
    if is_with_host { Ok(()) } else { change_driver(root, address) }
}

/// Unbinds any driver, and lets the kernel choose one.
fn change_driver(root: &Root, address: &str) -> Result<(), PassthroughError> {
    let driver = pci::directory(root, address).join("driver");
    if driver.exists() {
        sysfs::write(driver.join("unbind"), address)?;
    }
    sysfs::write(root.join("sys/bus/pci/drivers_probe"), address)
}

fn is_bound(function: &Path) -> bool {
    sysfs::link_name(function.join("driver")).as_deref() == Some(DRIVER)
}

fn group_file(root: &Root, number: u32) -> PathBuf {
    root.join(format!("dev/vfio/{number}"))
}
