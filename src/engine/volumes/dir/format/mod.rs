//! Detects the format of a disk image by its content, and finds truncated files and references to other files.
//!
//! The files are untrusted. These checks only read, in bounded memory and in time proportional to the file's size.
//! The errors are messages for the user.

pub mod qcow2_check;
mod signatures;

use super::qcow2;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;

const SECTOR_BYTES: u64 = 512;
/// Where an ISO 9660 image has its primary volume descriptor.
const ISO_DESCRIPTOR: usize = 32_768;
/// How much of a file is needed to detect its format.
const HEAD_BYTES: u64 = 36_864;
const VHD_MAGIC: &[u8] = b"conectix";

/// A format that can be imported.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DetectedFormat {
    /// qcow2, self-contained.
    Qcow2,
    /// A raw disk.
    Raw,
    /// ISO 9660.
    Iso,
    /// A format that qemu-img converts, by its name.
    Foreign(&'static str),
    /// A compressed file, by the name of the program that reads it.
    Compressed(&'static str),
    /// An archive that libarchive reads.
    Archive,
}

/// Detects the format of a file and checks that the file is complete and self-contained, as far as its headers show.
pub fn inspect(path: &Path) -> Result<DetectedFormat, String> {
    let file = File::open(path).map_err(unreadable)?;
    let len = file.metadata().map_err(unreadable)?.len();
    let head = read_at(&file, 0, len.min(HEAD_BYTES))?;
    let has = |offset: usize, magic: &[u8]| head.get(offset..).is_some_and(|rest| rest.starts_with(magic));
    let tail = read_at(&file, len.saturating_sub(SECTOR_BYTES), len.min(SECTOR_BYTES))?;
    if let Some((.., format)) = signatures::PACKED.iter().find(|(offset, magic, _)| has(*offset, magic)) {
        Ok(*format)
    } else if has(0, qcow2::MAGIC) {
        qcow2_check::check(&file).map(|_| DetectedFormat::Qcow2)
    } else if has(0, b"KDMV") {
        check_vmdk(&head).map(|()| DetectedFormat::Foreign("vmdk"))
    } else if has(64, b"\x7f\x10\xda\xbe") {
        check_length(vdi_bytes(&head), len, "vdi").map(|()| DetectedFormat::Foreign("vdi"))
    } else if has(0, VHD_MAGIC) || tail.starts_with(VHD_MAGIC) {
        check_vhd(&tail).map(|()| DetectedFormat::Foreign("vhd"))
    } else if has(ISO_DESCRIPTOR, b"\x01CD001") {
        check_length(iso_bytes(&head), len, "ISO").map(|()| DetectedFormat::Iso)
    } else if tail.starts_with(b"koly") {
        Err("the file is an Apple disk image; convert it with qemu-img first".to_owned())
    } else if let Some((.., description)) = signatures::REFUSED.iter().find(|(offset, magic, _)| has(*offset, magic)) {
        Err(format!("the file is {description}"))
    } else {
        check_raw(&head, len).map(|()| DetectedFormat::Raw)
    }
}

fn unreadable(error: std::io::Error) -> String {
    format!("cannot read the file: {error}")
}

fn read_at(file: &File, offset: u64, count: u64) -> Result<Vec<u8>, String> {
    let mut bytes = vec![0; usize::try_from(count).map_err(|error| error.to_string())?];
    file.read_exact_at(&mut bytes, offset).map_err(unreadable)?;
    Ok(bytes)
}

/// A little-endian number; 0 beyond the end of the bytes.
fn little_endian(bytes: &[u8], offset: usize, width: usize) -> u64 {
    let field = bytes.get(offset..offset + width).unwrap_or_default();
    field.iter().rev().fold(0, |number, byte| number << 8 | u64::from(*byte))
}

/// Refuses an image of `len` bytes that refers to data beyond its end.
pub fn check_length(needed: u64, len: u64, format: &str) -> Result<(), String> {
    if needed <= len {
        return Ok(());
    }
    Err(format!("the {format} image is truncated: it needs at least {needed} bytes and has {len}"))
}

/// QEMU reads a sparse vmdk without a capacity as a descriptor of extents in other files.
fn check_vmdk(head: &[u8]) -> Result<(), String> {
    let descriptor = usize::try_from(little_endian(head, 28, 8).saturating_mul(SECTOR_BYTES)).unwrap_or(usize::MAX);
    match little_endian(head, 12, 8) {
        1.. if descriptor == 0 || head.get(descriptor) == Some(&0) => {
            Err("the vmdk image is one part of a split disk; join the parts with qemu-img convert first".to_owned())
        }
        0 => Err("the vmdk image names other files as its extents; convert it to a single file first".to_owned()),
        _ => Ok(()),
    }
}

/// QEMU needs no footer, and reads a differencing disk as if its parent were empty.
fn check_vhd(footer: &[u8]) -> Result<(), String> {
    const DIFFERENCING: u8 = 4;
    match footer.get(63).filter(|_| footer.starts_with(VHD_MAGIC)) {
        None => Err("the vhd image is truncated: it has no footer".to_owned()),
        Some(&DIFFERENCING) => Err("the vhd image has a parent; merge them first".to_owned()),
        Some(_) => Ok(()),
    }
}

/// The offset of the data, plus the allocated blocks.
fn vdi_bytes(head: &[u8]) -> u64 {
    (little_endian(head, 376, 4) * little_endian(head, 388, 4)).saturating_add(little_endian(head, 344, 4))
}

/// The number of blocks times their size.
fn iso_bytes(head: &[u8]) -> u64 {
    little_endian(head, ISO_DESCRIPTOR + 80, 4) * little_endian(head, ISO_DESCRIPTOR + 128, 2)
}

/// A raw disk has no signature, so this only rejects files that cannot be one.
fn check_raw(head: &[u8], len: u64) -> Result<(), String> {
    const FORMATS: &str = "expected qcow2, raw, ISO, vmdk, vhd, vhdx or vdi, plain, compressed or in an archive";
    if len == 0 {
        return Err("the file is empty".to_owned());
    }
    let is_text = |text: &str| text.chars().all(|c| !c.is_control() || c.is_ascii_whitespace());
    let text = String::from_utf8_lossy(head);
    if is_text(&text) {
        let is_markup = text.trim_start_matches(|c: char| c.is_whitespace() || c == '\u{feff}').starts_with('<');
        let description = if is_markup { "an HTML or XML page" } else { "text" };
        return Err(format!("the file is {description}, not a disk image; {FORMATS}"));
    }
    let needed = Some(partitioned_bytes(head)).filter(|bytes| *bytes > 0).unwrap_or_else(|| ext4_bytes(head));
    check_length(needed, len, "raw")?;
    if !len.is_multiple_of(SECTOR_BYTES) {
        return Err(format!("the file is truncated or not a disk image: {len} bytes are not whole sectors; {FORMATS}"));
    }
    Ok(())
}

/// The size of an ext2, ext3 or ext4 file system on the whole disk; 0 without one.
fn ext4_bytes(head: &[u8]) -> u64 {
    let block_bits = 10 + little_endian(head, 1048, 4);
    if little_endian(head, 1080, 2) == 0xef53 && block_bits <= 16 {
        little_endian(head, 1028, 4) << block_bits
    } else {
        0
    }
}

/// The size that the partition table needs; 0 without one.
fn partitioned_bytes(head: &[u8]) -> u64 {
    const PROTECTIVE: u64 = 0xee;
    if head.get(512..520) == Some(b"EFI PART") {
        // The backup header is in the last sector.
        return little_endian(head, 544, 8).saturating_add(1).saturating_mul(SECTOR_BYTES);
    }
    let entries = || head.get(446..510).unwrap_or_default().chunks(16);
    // A boot sector without a table has code here.
    if little_endian(head, 510, 2) != 0xaa55 || entries().any(|entry| little_endian(entry, 0, 1) & 0x7f != 0) {
        return 0;
    }
    let used = entries().filter(|entry| !matches!(little_endian(entry, 4, 1), 0 | PROTECTIVE));
    used.map(|entry| (little_endian(entry, 8, 4) + little_endian(entry, 12, 4)) * SECTOR_BYTES).max().unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn inspected(bytes: &[u8]) -> Result<DetectedFormat, String> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), bytes).unwrap();
        inspect(file.path())
    }

    #[test]
    fn a_raw_disk_must_hold_its_partitions() {
        let mut disk = vec![0; 8 * 512];
        (disk[450], disk[454], disk[458], disk[510], disk[511]) = (0x83, 1, 7, 0x55, 0xaa);
        assert_eq!(inspected(&disk), Ok(DetectedFormat::Raw));
        assert!(inspected(&disk[..7 * 512]).unwrap_err().contains("truncated"));
        disk[512..520].copy_from_slice(b"EFI PART");
        disk[544] = 8;
        assert!(inspected(&disk).unwrap_err().contains("needs at least 4608 bytes"));
    }

    #[test]
    fn a_page_of_whole_sectors_is_not_a_raw_disk() {
        let page = format!("{:512}", "\n<!DOCTYPE html><title>404</title>");
        assert!(inspected(page.as_bytes()).unwrap_err().contains("HTML"));
    }

    proptest! {
        #[test]
        fn any_qcow2_header_is_accepted_or_refused(
            cluster_bits in 0_u8..24,
            bytes in proptest::collection::vec(prop_oneof![6 => Just(0_u8), 1 => any::<u8>()], 104..2_048),
        ) {
            let mut bytes = bytes;
            bytes[..24].copy_from_slice(&[b"QFI\xfb\0\0\0\x03", &[0; 15][..], &[cluster_bits]].concat());
            prop_assert!(matches!(inspected(&bytes), Ok(DetectedFormat::Qcow2) | Err(_)));
        }
    }
}
