//! The host's USB devices.

use super::sysfs::{self, Root};
use super::{PassthroughError, usage};
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

const HUB_CLASS: &str = "09";

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Device {
    /// Such as `1-2.3`.
    pub port: String,
    /// `VENDOR:PRODUCT`.
    pub id: String,
    pub serial: Option<String>,
    /// That of its first interface that has one.
    pub driver: Option<String>,
    pub description: String,
    /// Letters and digits. It changes each time that the device is plugged in.
    pub key: String,
    dir: PathBuf,
}

/// All devices except hubs, sorted by port.
pub fn devices(root: &Root) -> Vec<Device> {
    sysfs::entries(root.join("sys/bus/usb/devices")).iter().filter_map(|dir| read(dir)).collect()
}

/// None for a hub, and for an interface, which is in the same directory.
fn read(dir: &Path) -> Option<Device> {
    let text = |name: &str| sysfs::text(dir.join(name));
    if text("bDeviceClass")? == HUB_CLASS {
        return None;
    }
    Some(Device {
        port: sysfs::name_of(dir),
        id: format!("{}:{}", text("idVendor")?, text("idProduct")?),
        serial: text("serial"),
        driver: interfaces(dir).iter().find_map(|interface| sysfs::link_name(interface.join("driver"))),
        description: text("product").or_else(|| text("manufacturer")).unwrap_or_default(),
        key: format!("{}n{}", text("busnum")?, text("devnum")?),
        dir: dir.to_owned(),
    })
}

fn interfaces(device: &Path) -> Vec<PathBuf> {
    let prefix = format!("{}:", sysfs::name_of(device));
    let mut entries = sysfs::entries(device);
    entries.retain(|entry| sysfs::name_of(entry).starts_with(&prefix));
    entries
}

impl Device {
    /// Fails if the host or another guest uses the device.
    pub fn check_unused(&self, root: &Root) -> Result<(), PassthroughError> {
        usage::check(root, &self.dir, &format!("the USB device at port {}", self.port))
    }

    /// Opens the device for a guest, unless it is in use. Its user then takes it from the host's drivers.
    pub fn open(&self, root: &Root) -> Result<OwnedFd, PassthroughError> {
        self.check_unused(root)?;
        let Some(file) = sysfs::device_file(root, &self.dir) else {
            return Err(PassthroughError::at(&self.dir)(std::io::ErrorKind::NotFound.into()));
        };
        let opened = std::fs::OpenOptions::new().read(true).write(true).open(&file);
        Ok(opened.map_err(PassthroughError::at(file))?.into())
    }

    /// Lets the host's drivers take the device again. A QEMU that was killed leaves it without any.
    pub fn give_back(&self, root: &Root) -> Result<(), PassthroughError> {
        for interface in interfaces(&self.dir) {
            if sysfs::link_name(interface.join("driver")).is_none() {
                sysfs::write(root.join("sys/bus/usb/drivers_probe"), &sysfs::name_of(&interface))?;
            }
        }
        Ok(())
    }
}
