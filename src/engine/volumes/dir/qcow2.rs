//! The header of a qcow2 file (QEMU's docs/interop/qcow2).

use blixard_text::{Refusal, size};
use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::FileExt;
use std::path::Path;

/// The bytes at the start of a file that [`Header::parse`] needs.
pub const HEADER_BYTES: usize = 80;

pub(super) const MAGIC: &[u8] = b"QFI\xfb";
const BACKING_NAME_BYTES_MAX: u32 = 1_023;

// Incompatible features.
const CORRUPT: u64 = 1 << 1;
const EXTERNAL_DATA_FILE: u64 = 1 << 2;
const EXTENDED_L2: u64 = 1 << 4;

/// The fields of a header. They are not validated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Header {
    /// The size of the disk as a guest sees it.
    pub virtual_bytes: u64,
    /// True if it names a backing file. That name is never opened.
    pub has_backing_file: bool,
    /// True if it keeps its data in another file.
    pub has_data_file: bool,
    pub(super) version: u32,
    pub(super) is_encrypted: bool,
    pub(super) is_corrupt: bool,
    pub(super) has_extended_l2: bool,
    pub(super) cluster_bits: u32,
    pub(super) l1_offset: u64,
    pub(super) l1_entries: u32,
    pub(super) refcount_offset: u64,
    pub(super) refcount_clusters: u32,
}

impl Header {
    /// None if the bytes do not start a qcow2 file.
    pub fn parse(bytes: &[u8]) -> Option<Header> {
        let bytes = bytes.get(..HEADER_BYTES).filter(|bytes| bytes.starts_with(MAGIC))?;
        let u32_at = |at: usize| bytes.get(at..)?.first_chunk().copied().map(u32::from_be_bytes);
        let u64_at = |at: usize| bytes.get(at..)?.first_chunk().copied().map(u64::from_be_bytes);
        let version = u32_at(4)?;
        // Version 2 has no feature bits.
        let features = if version == 2 { 0 } else { u64_at(72)? };
        Some(Header {
            virtual_bytes: u64_at(24)?,
            has_backing_file: u64_at(8)? != 0,
            has_data_file: features & EXTERNAL_DATA_FILE != 0,
            version,
            is_encrypted: u32_at(32)? != 0,
            is_corrupt: features & CORRUPT != 0,
            has_extended_l2: features & EXTENDED_L2 != 0,
            cluster_bits: u32_at(20)?,
            l1_offset: u64_at(40)?,
            l1_entries: u32_at(36)?,
            refcount_offset: u64_at(48)?,
            refcount_clusters: u32_at(56)?,
        })
    }

    /// The header of a file; None if it is not qcow2.
    ///
    /// # Errors
    /// The file cannot be read.
    pub fn read(path: &Path) -> io::Result<Option<Header>> {
        let mut bytes = Vec::new();
        File::open(path)?.take(HEADER_BYTES as u64).read_to_end(&mut bytes)?;
        Ok(Header::parse(&bytes))
    }
}

/// The name of the backing file in a qcow2 file's header. None if there is none, or the file cannot be read.
pub fn backing_name(path: &Path) -> Option<String> {
    let file = File::open(path).ok()?;
    let (mut offset, mut length) = ([0; 8], [0; 4]);
    file.read_exact_at(&mut offset, 8).and_then(|()| file.read_exact_at(&mut length, 16)).ok()?;
    let length = Some(u32::from_be_bytes(length)).filter(|length| (1..=BACKING_NAME_BYTES_MAX).contains(length))?;
    let mut name = vec![0; usize::try_from(length).ok()?];
    file.read_exact_at(&mut name, u64::from_be_bytes(offset)).ok()?;
    String::from_utf8(name).ok()
}

/// Checks the header of an upload that will replace a disk of this size. `None` stands for a file that is not qcow2.
///
/// # Errors
/// EINVAL: it is not qcow2, needs other files, or is empty or too large.
pub fn check_upload_header(header: Option<Header>, disk_bytes: u64) -> Result<(), Refusal> {
    let problem = match header {
        None => "it is not a qcow2 file".to_owned(),
        Some(header) if header.has_backing_file => "it names a backing file".to_owned(),
        Some(header) if header.has_data_file => "it names an external data file".to_owned(),
        // qemu-img writes such a header and closes the file, before it opens it again for the data.
        Some(header) if header.virtual_bytes == 0 => "its virtual size is 0, as when qemu-img writes here".to_owned(),
        Some(header) if header.virtual_bytes > disk_bytes => {
            let (has, allowed) = (size::print(header.virtual_bytes), size::print(disk_bytes));
            return Err(Refusal::invalid(format!(
                "invalid disk: its virtual size is {has} and its destination has {allowed}; set disk= or size= first"
            )));
        }
        Some(_) => return Ok(()),
    };
    Err(Refusal::invalid(format!(
        "invalid disk: {problem}; convert it with qemu-img convert -O qcow2 to a file of your own, and copy that here"
    )))
}
