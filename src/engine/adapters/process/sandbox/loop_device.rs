//! Read-only loop devices (loop(4)). A shim cannot run losetup(8), because its children get no capabilities.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;

use nix::errno::Errno;
use nix::libc;

const LOOP_CTL_GET_FREE: libc::Ioctl = 0x4c82;
const LOOP_CONFIGURE: libc::Ioctl = 0x4c0a;
const READ_ONLY_AND_AUTOCLEAR: u32 = 1 | 4;
/// Another process may take a free device first.
const ATTEMPTS_MAX: usize = 1000;

/// `struct loop_config` of linux/loop.h.
#[repr(C)]
#[derive(Default)]
struct LoopConfig {
    fd: i32,
    block_size: u32,
    file_identity: [u64; 3],
    offset: u64,
    size_limit: u64,
    number_and_encryption: [u32; 3],
    flags: u32,
    names_and_reserved: [u64; 30],
}

const _: () = assert!(size_of::<LoopConfig>() == 304);

/// Returns the device's path, and a descriptor. The kernel frees the device once it is neither open nor mounted.
#[allow(unsafe_code)]
pub(super) fn attach(file: &File, offset: u64) -> io::Result<(String, File)> {
    let control = File::open("/dev/loop-control")?;
    let config = LoopConfig { fd: file.as_raw_fd(), offset, flags: READ_ONLY_AND_AUTOCLEAR, ..LoopConfig::default() };
    for _ in 0..ATTEMPTS_MAX {
        // SAFETY: this request takes no argument.
        let number = Errno::result(unsafe { libc::ioctl(control.as_raw_fd(), LOOP_CTL_GET_FREE) })?;
        let path = format!("/dev/loop{number}");
        let device = File::open(&path)?;
        // SAFETY: the kernel only reads the structure, which has its size and layout.
        match Errno::result(unsafe { libc::ioctl(device.as_raw_fd(), LOOP_CONFIGURE, &raw const config) }) {
            Err(Errno::EBUSY) => {}
            configured => return Ok(configured.map(|_| (path, device))?),
        }
    }
    Err(io::ErrorKind::ResourceBusy.into())
}
