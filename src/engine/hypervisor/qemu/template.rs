//! Splits a saved guest into its main memory, which forks map copy-on-write, and a migration stream with the rest.
//!
//! QEMU keeps this part of its stream's format stable, for migration between versions (its migration/ram.c and
//! savevm.c). Letting QEMU make the split would take another process with all of the VM's devices.

use rustix::fs::{FallocateFlags, MemfdFlags, SealFlags, fallocate, fcntl_add_seals, memfd_create};
use std::fs::File;
use std::io::{self, BufReader, BufWriter, Read, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

/// The name that QEMU gives the main memory of a VM without a backend.
pub(super) const MAIN_BLOCK: &str = "pc.ram";
const PAGE_BYTES: u64 = 4096;

const MAGIC_AND_VERSION: &[u8] = b"QEVM\0\0\0\x03";
/// The name, instance and version of the section with all memory.
const RAM_SECTION: &[u8] = b"\x03ram\0\0\0\0\0\0\0\x04";
/// The number and the empty argument of the command that precedes the last RAM section since QEMU 10.0.
const SWITCHOVER_START: &[u8] = &[0, 11, 0, 0];
const SECTION_ID_BYTES: u64 = 4;

// The kinds of section.
const START: u8 = 0x01;
const PART: u8 = 0x02;
const END: u8 = 0x03;
const DEVICE: u8 = 0x04;
const CONFIGURATION: u8 = 0x07;
const COMMAND: u8 = 0x08;
const FOOTER: u8 = 0x7e;

// The flags of a record in a RAM section.
const ZERO: u64 = 0x02;
const BLOCK_LIST: u64 = 0x04;
const PAGE: u64 = 0x08;
const LAST: u64 = 0x10;
const SAME_BLOCK: u64 = 0x20;
const FLUSH: u64 = 0x200;

/// Two sealed files in memory. QEMU opens its memory for writing even if it maps it privately.
#[derive(Debug)]
pub struct Template {
    memory: File,
    rest: File,
}

impl Template {
    /// It blocks. A stream with anything unknown before its devices is refused; QEMU can still load that whole.
    pub fn split(saved: impl Read, memory_bytes: u64) -> io::Result<Template> {
        let create = || memfd_create("template", MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING).map(File::from);
        let template = Template { memory: create()?, rest: create()? };
        // A hole would be charged to the cgroup of the first fork that touches it, on top of that fork's own copy.
        fallocate(&template.memory, FallocateFlags::empty(), 0, memory_bytes)?;
        fcntl_add_seals(&template.memory, SealFlags::GROW)?;
        let input = BufReader::with_capacity(1 << 20, saved);
        Splitter { input, memory: &template.memory, rest: BufWriter::new(&template.rest), block: Vec::new() }.run()?;
        for file in [&template.memory, &template.rest] {
            fcntl_add_seals(file, SealFlags::WRITE | SealFlags::GROW | SealFlags::SHRINK | SealFlags::SEAL)?;
        }
        Ok(template)
    }

    /// For [`LaunchSpec::template`](crate::LaunchSpec::template). It is valid while this template exists.
    pub fn memory_path(&self) -> PathBuf {
        path_of(&self.memory)
    }

    pub fn open_rest(&self) -> io::Result<File> {
        File::open(path_of(&self.rest))
    }
}

fn path_of(file: &File) -> PathBuf {
    format!("/proc/{}/fd/{}", std::process::id(), file.as_raw_fd()).into()
}

struct Splitter<'a, R> {
    input: R,
    memory: &'a File,
    rest: BufWriter<&'a File>,
    /// The name of the block that the last page was in.
    block: Vec<u8>,
}

impl<R: Read> Splitter<'_, R> {
    fn run(mut self) -> io::Result<()> {
        self.pass_exactly(MAGIC_AND_VERSION, "format")?;
        let mut has_all_memory = false;
        loop {
            match self.pass()? {
                [CONFIGURATION] => {
                    let length = u32::from_be_bytes(self.pass()?);
                    self.pass_bytes(length.into())?;
                }
                [START] => {
                    self.pass_bytes(SECTION_ID_BYTES)?;
                    self.pass_exactly(RAM_SECTION, "iterative section")?;
                    self.records()?;
                }
                [kind @ (PART | END)] => {
                    self.pass_bytes(SECTION_ID_BYTES)?;
                    self.records()?;
                    has_all_memory = kind == END;
                }
                [FOOTER] => self.pass_bytes(SECTION_ID_BYTES)?,
                [COMMAND] => self.pass_exactly(SWITCHOVER_START, "command")?,
                // A device's section has no length, so no memory could be found after it.
                [DEVICE] if has_all_memory => {
                    io::copy(&mut self.input, &mut self.rest)?;
                    return self.rest.flush();
                }
                [kind] => return Err(unexpected(&format!("section of type {kind}"))),
            }
        }
    }

    fn records(&mut self) -> io::Result<()> {
        loop {
            let header = u64::from_be_bytes(self.read()?);
            match (header % PAGE_BYTES) & !SAME_BLOCK {
                ZERO | PAGE => self.page(header)?,
                BLOCK_LIST => self.block_list(header)?,
                FLUSH => self.rest.write_all(&header.to_be_bytes())?,
                LAST => return self.rest.write_all(&header.to_be_bytes()),
                flags => return Err(unexpected(&format!("RAM record with the flags {flags:#x}"))),
            }
        }
    }

    fn block_list(&mut self, header: u64) -> io::Result<()> {
        self.rest.write_all(&header.to_be_bytes())?;
        let mut remaining = header - header % PAGE_BYTES;
        while remaining > 0 {
            let [name_bytes] = self.pass()?;
            self.pass_bytes(name_bytes.into())?;
            remaining = remaining.saturating_sub(u64::from_be_bytes(self.pass()?));
        }
        Ok(())
    }

    /// A paused guest's pages do not change, so a zero page never follows data.
    fn page(&mut self, header: u64) -> io::Result<()> {
        if header & SAME_BLOCK == 0 {
            let [name_bytes] = self.read()?;
            self.block.resize(name_bytes.into(), 0);
            self.input.read_exact(&mut self.block)?;
        }
        let is_zero = header & ZERO != 0;
        if self.block != MAIN_BLOCK.as_bytes() {
            self.rest.write_all(&(header & !SAME_BLOCK).to_be_bytes())?;
            self.rest.write_all(&[self.block.len() as u8])?;
            self.rest.write_all(&self.block)?;
            self.pass_bytes(if is_zero { 1 } else { PAGE_BYTES })
        } else if is_zero {
            self.read::<1>().map(drop)
        } else {
            self.memory.write_all_at(&self.read::<{ PAGE_BYTES as usize }>()?, header - header % PAGE_BYTES)
        }
    }

    fn read<const N: usize>(&mut self) -> io::Result<[u8; N]> {
        let mut bytes = [0; N];
        self.input.read_exact(&mut bytes).map(|()| bytes)
    }

    /// Reads bytes that stay in the stream.
    fn pass<const N: usize>(&mut self) -> io::Result<[u8; N]> {
        let bytes = self.read()?;
        self.rest.write_all(&bytes).map(|()| bytes)
    }

    fn pass_bytes(&mut self, count: u64) -> io::Result<()> {
        let mut buffer = [0; PAGE_BYTES as usize];
        let bytes = buffer.get_mut(..count as usize).ok_or_else(|| unexpected("length"))?;
        self.input.read_exact(bytes)?;
        self.rest.write_all(bytes)
    }

    fn pass_exactly(&mut self, expected: &[u8], what: &str) -> io::Result<()> {
        for byte in expected {
            if self.pass()? != [*byte] {
                return Err(unexpected(what));
            }
        }
        Ok(())
    }
}

fn unexpected(what: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("QEMU's stream has an unexpected {what}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A stream with two RAM sections that have these records, and `between` between them.
    fn stream(first: &[u8], between: &[u8], second: &[u8]) -> Vec<u8> {
        let end = [&LAST.to_be_bytes()[..], &[FOOTER, 0, 0, 0, 1]].concat();
        let start = [MAGIC_AND_VERSION, &[START, 0, 0, 0, 1], RAM_SECTION, first, &end].concat();
        [&start, between, &[END, 0, 0, 0, 1], second, &end, &[DEVICE], b"devices"].concat()
    }

    fn split_with(between: &[u8]) -> io::Result<Template> {
        let first = [&PAGE.to_be_bytes()[..], b"\x06pc.ram", &[1; 4096]].concat();
        let second = [&(PAGE_BYTES | PAGE | SAME_BLOCK).to_be_bytes()[..], &[2; 4096]].concat();
        Template::split(&stream(&first, between, &second)[..], 2 * PAGE_BYTES)
    }

    #[test]
    fn pages_on_both_sides_of_the_switchover_leave_the_stream() {
        for between in [&[][..], &[COMMAND, 0, 11, 0, 0]] {
            let template = split_with(between).unwrap();
            assert_eq!(std::fs::read(template.memory_path()).unwrap(), [[1; 4096], [2; 4096]].concat());
            assert_eq!(std::fs::read(path_of(&template.rest)).unwrap(), stream(&[], between, &[]));
        }
    }

    #[test]
    fn a_stream_with_anything_unknown_before_the_end_of_memory_is_refused() {
        for between in [&[0x09][..], &[DEVICE], &[COMMAND, 0, 12, 0, 0], b"\x01\0\0\0\x02\x05block"] {
            assert_eq!(split_with(between).unwrap_err().kind(), io::ErrorKind::InvalidData, "{between:?}");
        }
    }
}
