//! Reseeds the kernel's random generator. Copies of one guest would produce the same numbers for up to a minute.

use rustix::ioctl::{NoArg, Opcode, ioctl, opcode};
use std::fs::File;
use std::io::{self, Write};

// From linux/random.h.
const RNDRESEEDCRNG: Opcode = opcode::none(b'R', 7);

pub(super) fn reseed(seed: &str) -> io::Result<()> {
    let mut device = File::options().write(true).open("/dev/urandom")?;
    // A write reaches only the input pool.
    device.write_all(seed.as_bytes())?;
    // SAFETY: this request has no argument.
    #[allow(unsafe_code)]
    Ok(unsafe { ioctl(&device, NoArg::<RNDRESEEDCRNG>::new()) }?)
}
