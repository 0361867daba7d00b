//! Creates persistent tap devices. rtnetlink cannot: the tun driver only takes ioctls.

use rustix::ioctl::{IntegerSetter, Opcode, Updater, ioctl, opcode};
use std::ffi::c_int;
use std::fs::File;
use std::io;

/// The tun driver's device file.
pub(super) const TUN: &str = "/dev/net/tun";
/// IFNAMSIZ, including the terminating NUL.
const NAME_BYTES: usize = 16;

// From linux/if_tun.h.
const TUNSETIFF: Opcode = opcode::write::<c_int>(b'T', 202);
const TUNSETPERSIST: Opcode = opcode::write::<c_int>(b'T', 203);
const TUNSETOWNER: Opcode = opcode::write::<c_int>(b'T', 204);
const IFF_TAP: u16 = 0x0002;
const IFF_MULTI_QUEUE: u16 = 0x0100;
const IFF_NO_PI: u16 = 0x1000;

/// `struct ifreq` with the `ifr_flags` member of its union, padded to the union's 24 bytes.
#[repr(C, align(8))]
struct IfReq {
    name: [u8; NAME_BYTES],
    flags: u16,
    padding: [u8; 22],
}

/// Creates a tap that `owner` may open without privileges. It is down, and stays until it is deleted.
pub(super) fn create(name: &str, owner: u32, is_multiqueue: bool) -> io::Result<()> {
    if name.len() >= NAME_BYTES {
        return Err(io::Error::other(format!("the name exceeds the kernel's limit of {} bytes", NAME_BYTES - 1)));
    }
    let flags = IFF_TAP | IFF_NO_PI | if is_multiqueue { IFF_MULTI_QUEUE } else { 0 };
    let mut request = IfReq { name: [0; NAME_BYTES], flags, padding: [0; 22] };
    request.name.iter_mut().zip(name.bytes()).for_each(|(slot, byte)| *slot = byte);
    let tun = File::options().read(true).write(true).open(TUN)?;
    // SAFETY: the descriptor belongs to the tun driver. TUNSETIFF reads and writes one `struct ifreq`; `IfReq` has
    // that layout and is valid for any bytes. The other two take their argument by value and access no memory.
    #[allow(unsafe_code)]
    unsafe {
        ioctl(&tun, Updater::<TUNSETIFF, IfReq>::new(&mut request))?;
        ioctl(&tun, IntegerSetter::<TUNSETOWNER>::new_usize(owner as usize))?;
        ioctl(&tun, IntegerSetter::<TUNSETPERSIST>::new_usize(1))?;
    }
    Ok(())
}
