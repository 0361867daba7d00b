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

// The kinds of section.
const START: u8 = 0x01;
const PART: u8 = 0x02;
const END: u8 = 0x03;
const CONFIGURATION: u8 = 0x07;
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
    /// It blocks.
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
        let _magic_and_version: [u8; 8] = self.pass()?;
        loop {
            match self.pass()? {
                [CONFIGURATION] => {
                    let length = u32::from_be_bytes(self.pass()?);
                    self.pass_bytes(length.into())?;
                }
                [START] => {
                    let [_, _, _, _, 3, b'r', b'a', b'm', ..] = self.pass::<16>()? else { return Err(unknown()) };
                    self.records()?;
                }
                [PART | END] => self.pass_bytes(4).and_then(|()| self.records())?,
                [FOOTER] => self.pass_bytes(4)?,
                // The devices follow all memory.
                _ => return io::copy(&mut self.input, &mut self.rest).and_then(|_| self.rest.flush()),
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
                _ => return Err(unknown()),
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
        let mut bytes = Vec::new();
        self.input.by_ref().take(count.min(PAGE_BYTES)).read_to_end(&mut bytes)?;
        self.rest.write_all(&bytes)
    }
}

fn unknown() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "QEMU's stream has an unknown kind of record")
}
