//! Holds the listed IOMMU groups again early in a boot, before udev assembles and mounts what is on their disks.

use super::pci::{self, Identity};
use super::sysfs::{self, Root};
use super::vfio::{self, HeldGroups, LISTS};
use super::{PassthroughError, usage};
use crate::command;
use std::path::{Path, PathBuf};

/// A group that fails does not stop the others. Returns the last error.
pub async fn hold_at_boot() -> Result<(), PassthroughError> {
    let root = Root::of_host();
    let mut result = Ok(());
    for list in sysfs::entries(root.join(LISTS)) {
        if list.extension().is_none_or(|extension| extension != "json") {
            continue;
        }
        for group in (HeldGroups { root: root.clone(), list }).read()? {
            result = hold(&root, &group).await.and(result);
        }
    }
    result
}

async fn hold(root: &Root, group: &[Identity]) -> Result<(), PassthroughError> {
    vfio::check_identity(root, group)?;
    vfio::load_driver(root).await?;
    // The initramfs may have assembled a guest's arrays and volume groups. The kernel refuses to stop one that is open.
    for stacked in stacked_devices(root, group) {
        let file = format!("/dev/{}", sysfs::name_of(&stacked));
        if stacked.join("md").exists() {
            command::run("mdadm", &["--stop", &file]).await?;
        } else {
            // udev does not run yet.
            command::run("dmsetup", &["remove", "--noudevsync", &file]).await?;
        }
    }
    vfio::check(root, group)?;
    vfio::bind(root, group)
}

/// The arrays and mapped devices that lie wholly on the group's disks, each before those that it is made of.
pub(super) fn stacked_devices(root: &Root, group: &[Identity]) -> Vec<PathBuf> {
    let functions = group.iter().filter_map(|function| pci::directory(root, &function.address).canonicalize().ok());
    let mut own = Vec::from_iter(functions.flat_map(|function| usage::disks(root, &function)));
    let mut stacked = Vec::new();
    let candidates = resolved(&root.join("sys/block"));
    while let Some(next) = candidates.iter().find(|device| !own.contains(device) && is_made_of(device, &own)) {
        // With its partitions.
        own.extend(usage::disks(root, next));
        own.push(next.clone());
        stacked.insert(0, next.clone());
    }
    stacked
}

fn is_made_of(device: &Path, disks: &[PathBuf]) -> bool {
    let parts = resolved(&device.join("slaves"));
    !parts.is_empty() && parts.iter().all(|part| disks.contains(part))
}

/// The targets of the links in a directory.
fn resolved(dir: &Path) -> Vec<PathBuf> {
    sysfs::entries(dir).into_iter().filter_map(|link| link.canonicalize().ok()).collect()
}
