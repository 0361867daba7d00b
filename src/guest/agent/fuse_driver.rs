//! Loads the kernel's FUSE module.

use std::fs::File;
use std::io;
use std::process::Command;

const DEVICE: &str = "/dev/fuse";
/// That of the image `tiny`, and then that of a distribution.
const MODPROBES: [&str; 2] = ["/lib/modprobe", "/sbin/modprobe"];

/// In most guests the device exists, and opening it loads the module.
pub(super) fn load() -> io::Result<()> {
    for modprobe in MODPROBES {
        if File::open(DEVICE).is_ok() {
            return Ok(());
        }
        let _absent = Command::new(modprobe).args(["-q", "--", "fs-fuse"]).output();
    }
    File::open(DEVICE)
        .map(drop)
        .map_err(|error| io::Error::other(format!("its kernel has no FUSE ({DEVICE}: {error})")))
}
