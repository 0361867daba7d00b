//! A disk image that boots in a fraction of a second and counts its boots on its disk. See `counter.s`.

use std::path::{Path, PathBuf};
use std::process::Command;

/// Assembles the raw 1 MiB image in this directory.
pub fn build(directory: &Path) -> PathBuf {
    std::fs::write(directory.join("counter.s"), include_str!("counter.s")).unwrap();
    let script = "as --32 -o counter.o counter.s \
        && ld -m elf_i386 -Ttext 0x7c00 -e 0x7c00 --oformat binary -o counter.raw counter.o \
        && truncate -s 1M counter.raw";
    assert!(Command::new("sh").args(["-c", script]).current_dir(directory).status().unwrap().success());
    directory.join("counter.raw")
}

/// The line that the guest prints at this boot, on a disk of this size.
pub fn line(boot: u16, disk_mib: u16) -> String {
    format!("boot {boot:04x} disk {disk_mib:04x}.")
}
