//! Uncompressed cpio archives in the format "newc" (Linux's driver-api/early-userspace/buffer-format.rst).

const MAGIC: &str = "070701";
/// The magic number and 13 fields.
const HEADER_BYTES: usize = 110;
const FIELD_DIGITS: usize = 8;
pub(super) const ALIGNMENT: usize = 4;
const REGULAR_FILE: usize = 0o100_000;
/// The name of an archive's last entry.
const TRAILER: &str = "TRAILER!!!";

pub(super) struct Entry<'a> {
    /// Relative to the root.
    pub(super) path: &'a [u8],
    pub(super) contents: &'a [u8],
    /// The whole entry, with its header and padding.
    pub(super) encoded: &'a [u8],
}

/// A regular file that belongs to root.
pub(super) struct File<'a> {
    pub(super) path: &'a str,
    pub(super) permissions: usize,
    pub(super) contents: &'a [u8],
}

/// The entries of concatenated archives, with their trailers. None if any part has another format or is cut short.
pub(super) fn entries(mut rest: &[u8]) -> Option<Vec<Entry<'_>>> {
    let mut entries = Vec::new();
    // Zeros may follow each archive.
    while let Some(start) = rest.iter().position(|byte| *byte != 0) {
        let entry = first_entry(rest.get(start..)?)?;
        rest = rest.get(start + entry.encoded.len()..)?;
        entries.push(entry);
    }
    Some(entries)
}

fn first_entry(bytes: &[u8]) -> Option<Entry<'_>> {
    const FILE_SIZE: usize = 6;
    const NAME_SIZE: usize = 11;
    let fields = bytes.strip_prefix(MAGIC.as_bytes())?;
    let name_end = HEADER_BYTES + field(fields, NAME_SIZE)?;
    let start = name_end.next_multiple_of(ALIGNMENT);
    let end = start + field(fields, FILE_SIZE)?;
    let name = bytes.get(HEADER_BYTES..name_end)?.split(|byte| *byte == 0).next()?;
    Some(Entry {
        path: name.strip_prefix(b"./").or(name.strip_prefix(b"/")).unwrap_or(name),
        contents: bytes.get(start..end)?,
        encoded: bytes.get(..end.next_multiple_of(ALIGNMENT))?,
    })
}

fn field(fields: &[u8], index: usize) -> Option<usize> {
    let digits = fields.chunks_exact(FIELD_DIGITS).nth(index)?;
    usize::from_str_radix(str::from_utf8(digits).ok()?, 16).ok()
}

/// Appends an archive of these files.
pub(super) fn append(output: &mut Vec<u8>, files: &[File<'_>]) {
    for file in files {
        append_entry(output, file.path, REGULAR_FILE | file.permissions, file.contents);
    }
    append_entry(output, TRAILER, 0, &[]);
}

fn append_entry(output: &mut Vec<u8>, name: &str, mode: usize, contents: &[u8]) {
    // The inode, mode, uid, gid, links, mtime, size, four device numbers, the size of the name, and a checksum.
    let fields = [0, mode, 0, 0, 1, 0, contents.len(), 0, 0, 0, 0, name.len() + 1, 0];
    let fields = fields.map(|field| format!("{field:08X}")).concat();
    let header = format!("{MAGIC}{fields}{name}\0");
    for part in [header.as_bytes(), contents] {
        output.extend_from_slice(part);
        output.resize(output.len().next_multiple_of(ALIGNMENT), 0);
    }
}
