//! What a reader does before it looks at its disks. A template has done the slow part already.

use crate::disks;
use blixard_guest::session::reader_serial;
use std::fs;
use std::io;
use std::path::Path;
use std::process::Command;

/// The first disk is an archive of the modules for further file systems, which the kernel then loads on demand.
const LOAD_MODULES: &str = r#"cd / && cpio -id < /dev/vda && echo /lib/modprobe > /proc/sys/kernel/modprobe &&
    for module in $(cat /lib/modules/container /lib/modules/loop); do insmod "/lib/modules/$module.ko" || exit; done"#;
const DRIVER: &str = "/sys/bus/virtio/drivers/virtio_blk";
/// In a template: the virtio device of each disk, one on each line.
const UNBOUND_FILE: &str = "/run/unbound-disks";

/// The template's disks are empty stand-ins. Their driver lets go of them, so that it learns the real ones anew.
pub(super) fn prepare_template() -> io::Result<()> {
    load_modules()?;
    let mut devices = Vec::new();
    while let Some(disk) = disks::find(&reader_serial(devices.len()))? {
        let device = Path::new("/sys/block").join(disk.file_name().unwrap_or_default()).join("device").read_link()?;
        let device = device.file_name().unwrap_or_default().to_string_lossy().into_owned();
        fs::write(Path::new(DRIVER).join("unbind"), &device)?;
        devices.push(device);
    }
    fs::write(UNBOUND_FILE, devices.join("\n"))
}

/// Makes this many disks and the usual file systems available.
pub(super) fn prepare_disks(count: usize) -> io::Result<()> {
    let Ok(devices) = fs::read_to_string(UNBOUND_FILE) else { return load_modules() };
    devices.lines().take(count).try_for_each(|device| fs::write(Path::new(DRIVER).join("bind"), device))
}

fn load_modules() -> io::Result<()> {
    let loaded = Command::new("sh").args(["-c", LOAD_MODULES]).output()?;
    if !loaded.status.success() {
        return Err(io::Error::other(format!("cannot load modules: {}", String::from_utf8_lossy(&loaded.stderr))));
    }
    Ok(())
}
