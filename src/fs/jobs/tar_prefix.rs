//! Moves the entries of a streamed tar archive into a directory, so that several archives can be joined.
//!
//! Only the names change, so a sparse file stays sparse. The input is a job's `get`: GNU format, without hard links.

use bytes::BytesMut;
use tar::{EntryType, Header};

const BLOCK_BYTES: usize = 512;
pub(super) const END_OF_ARCHIVE: [u8; 2 * BLOCK_BYTES] = [0; 2 * BLOCK_BYTES];
/// The flag for "another block follows" in a block of a sparse file's map.
const MAP_EXTENDED_AT: usize = 504;
/// More than the deepest path that a job can save.
const NAME_BYTES_MAX: u64 = 1 << 20;

/// The meaning of the next block. A number counts the blocks of the entry's data that are still to come.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Expected {
    FirstHeader,
    Header,
    LongName(u64),
    SparseMap(u64),
    Data(u64),
    /// The end marker has been seen.
    Padding,
    /// A header was invalid.
    Garbage,
}

pub(super) struct TarPrefixer {
    /// With a final slash.
    prefix: String,
    expected: Expected,
    /// Less than a block between calls.
    input: BytesMut,
    /// The name of the next entry, if its header is too short for it.
    long_name: Vec<u8>,
}

impl TarPrefixer {
    /// Writes the entry of the directory itself.
    pub(super) fn start(directory: &str, modified_s: u64, out: &mut BytesMut) -> TarPrefixer {
        let prefix = format!("{directory}/");
        let mut header = new_header(EntryType::Directory, 0);
        header.set_mtime(modified_s);
        write_header(header, prefix.as_bytes(), out);
        TarPrefixer { prefix, expected: Expected::FirstHeader, input: BytesMut::new(), long_name: Vec::new() }
    }

    /// Converts the next bytes. The end marker is left out.
    pub(super) fn convert(&mut self, bytes: &[u8], out: &mut BytesMut) {
        self.input.extend_from_slice(bytes);
        while self.input.len() >= BLOCK_BYTES {
            let block = self.input.split_to(BLOCK_BYTES);
            self.expected = match self.convert_block(&block, out) {
                Expected::LongName(0) | Expected::Data(0) => Expected::Header,
                next => next,
            };
        }
    }

    /// True if the input was a whole archive, or empty as for a job that never ran.
    pub(super) fn is_complete(&self) -> bool {
        self.input.is_empty() && matches!(self.expected, Expected::FirstHeader | Expected::Padding)
    }

    fn convert_block(&mut self, block: &[u8], out: &mut BytesMut) -> Expected {
        match self.expected {
            Expected::FirstHeader | Expected::Header if block.iter().all(|byte| *byte == 0) => Expected::Padding,
            Expected::FirstHeader | Expected::Header => self.convert_header(Header::from_byte_slice(block), out),
            Expected::LongName(blocks) => {
                self.long_name.extend(block.iter().take_while(|byte| **byte != 0));
                Expected::LongName(blocks - 1)
            }
            Expected::SparseMap(blocks) => {
                out.extend_from_slice(block);
                if block.get(MAP_EXTENDED_AT) == Some(&1) { self.expected } else { Expected::Data(blocks) }
            }
            Expected::Data(blocks) => {
                out.extend_from_slice(block);
                Expected::Data(blocks - 1)
            }
            Expected::Padding | Expected::Garbage => self.expected,
        }
    }

    fn convert_header(&mut self, header: &Header, out: &mut BytesMut) -> Expected {
        let (Some(gnu), Ok(bytes)) = (header.as_gnu(), header.entry_size()) else { return Expected::Garbage };
        let blocks = bytes.div_ceil(BLOCK_BYTES as u64);
        match header.entry_type() {
            EntryType::GNULongName if bytes > NAME_BYTES_MAX => return Expected::Garbage,
            EntryType::GNULongName => return Expected::LongName(blocks),
            // The target of a symbolic link stays as it is.
            EntryType::GNULongLink => out.extend_from_slice(header.as_bytes()),
            _ => {
                let long_name = std::mem::take(&mut self.long_name);
                let name = if long_name.is_empty() { header.path_bytes().into_owned() } else { long_name };
                write_header(header.clone(), &[self.prefix.as_bytes(), &name].concat(), out);
            }
        }
        if gnu.is_extended() { Expected::SparseMap(blocks) } else { Expected::Data(blocks) }
    }
}

fn new_header(kind: EntryType, bytes: usize) -> Header {
    let mut header = Header::new_gnu();
    header.set_entry_type(kind);
    header.set_size(bytes as u64);
    header.set_mode(0o755);
    header.set_uid(0);
    header.set_gid(0);
    header
}

/// Writes the header under this name. A name that does not fit precedes it as an entry of its own.
fn write_header(mut header: Header, name: &[u8], out: &mut BytesMut) {
    let field = &mut header.as_old_mut().name;
    if name.len() > field.len() {
        let with_nul = name.len() + 1;
        write_header(new_header(EntryType::GNULongName, with_nul), b"././@LongLink", out);
        let end = out.len() + with_nul.next_multiple_of(BLOCK_BYTES);
        out.extend_from_slice(name);
        out.resize(end, 0);
    }
    *field = std::array::from_fn(|index| name.get(index).copied().unwrap_or(0));
    header.set_cksum();
    out.extend_from_slice(header.as_bytes());
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Read;

    #[test]
    fn names_of_any_length_move_and_truncation_is_noticed() {
        let names = [1, 98, 99, 100, 101, 509, 510, 512, 2_000].map(|length| "n".repeat(length));
        let mut builder = tar::Builder::new(Vec::new());
        for name in &names {
            builder.append_data(&mut new_header(EntryType::Regular, name.len()), name, name.as_bytes()).unwrap();
            builder.append_link(&mut new_header(EntryType::Symlink, 0), name, name).unwrap();
        }
        let (packed, mut out) = (builder.into_inner().unwrap(), BytesMut::new());
        let mut prefixer = TarPrefixer::start("7", 0, &mut out);
        let (entries, end) = packed.split_at(packed.len() - END_OF_ARCHIVE.len());
        for chunk in entries.chunks(384) {
            prefixer.convert(chunk, &mut out);
            assert!(!prefixer.is_complete());
        }
        prefixer.convert(end, &mut out);
        assert!(prefixer.is_complete());
        let mut archive = tar::Archive::new(&*out);
        let mut entries = archive.entries().unwrap().map(Result::unwrap);
        assert_eq!(&*entries.next().unwrap().path_bytes(), b"7/");
        for name in names.iter().flat_map(|name| [name, name]) {
            let mut entry = entries.next().unwrap();
            let mut content = entry.link_name_bytes().unwrap_or_default().into_owned();
            entry.read_to_end(&mut content).unwrap();
            assert_eq!((&*entry.path_bytes(), &*content), (format!("7/{name}").as_bytes(), name.as_bytes()));
        }
        assert!(entries.next().is_none());
    }
}
