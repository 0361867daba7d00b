//! The replies of `/dump`, which reads the files in snapshots and backups. Each is a line of JSON.
//!
//! A guest's file names are bytes, so all names, paths and link targets here are [escaped](escape).

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Before the name of a volume, as in backups. No VM has an underscore in its name.
pub const VOLUME_PREFIX: &str = "volume_";
/// Before the key of a backup whose chunks a client supplies.
pub const SUPPLIED_PREFIX: &str = "supplied_";
/// In place of a backup's time.
pub const LATEST: &str = "latest";

/// The longest line of an [`Entry`]: two paths, with every byte escaped.
pub const LINE_BYTES_MAX: usize = 64 << 10;
/// The most entries of one directory. It ends the listing of a damaged directory that has no end.
pub const DIRECTORY_ENTRIES_MAX: usize = 1_000_000;
/// A listing carries the contents of files up to this size, and this many bytes of them in all.
pub const SMALL_FILE_BYTES_MAX: u64 = 128 << 10;
pub const CONTENTS_BYTES_MAX: u64 = 2 << 20;

/// The exit statuses of a reader's commands. Any other but 0 is a fault.
pub mod status {
    pub const NOT_FOUND: u8 = 2;
    pub const UNREADABLE: u8 = 3;
    pub const WRONG_TYPE: u8 = 4;
}

const TYPE_BITS: u32 = 0o170_000;
pub const DIRECTORY: u32 = 0o040_000;
pub const REGULAR: u32 = 0o100_000;
pub const LINK: u32 = 0o120_000;

/// A snapshot, a backup or a detached volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Version {
    /// A snapshot's name, or a backup's time.
    pub name: String,
    /// Names it in requests. Unlike `name`, it never passes to other data.
    pub version: String,
    pub created_ms: u64,
    /// From `resolve`: why this may not be the version that the user means.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

/// A line of `backups` with `partial=yes`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum Listed {
    Version(Version),
    /// A plan has not answered.
    Problem {
        problem: String,
    },
}

/// A file of a version.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    pub name: String,
    /// With the file's type, as in stat(2).
    pub mode: u32,
    pub uid: u32,
    pub gid: u32,
    pub size: u64,
    /// In seconds since 1970.
    pub mtime: i64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub target: Option<String>,
    /// Equal for equal contents of the same size. Only a comparison asks for it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub digest: Option<String>,
    /// Why this directory's contents cannot be read.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
    /// From `stat`: a message for each directory below this one that has a problem.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub problems_below: Vec<String>,
    /// From `stat`: why this may not be the file that the user means.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
    /// With `from=`: the file's `size` bytes follow this line.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_contents: bool,
}

impl Entry {
    /// [`DIRECTORY`], [`REGULAR`], [`LINK`] or the bits of another type.
    pub fn file_type(&self) -> u32 {
        self.mode & TYPE_BITS
    }
}

/// What a reader must know about a version besides the bytes of its disks.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Layout {
    pub disks: Vec<Disk>,
    /// A container's `mount=`: the serial of each disk, with its directory.
    pub mounts: Vec<(String, String)>,
    /// The serial of each volume of the version that cannot be read, with the reason.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub absent: Vec<(String, String)>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Disk {
    /// None for a VM's first disk.
    pub serial: Option<String>,
    /// 0 if only the disk's node knows it.
    pub bytes: u64,
}

/// A backup, with the way to its chunks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Backup {
    pub name: String,
    #[serde(default)]
    pub created_ms: u64,
    /// A newer backup has a higher one.
    pub rank: u64,
    /// It is of a history that a recovery or a restore has abandoned.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_abandoned: bool,
    /// For `latest`: a newer backup that is abandoned.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub passed_over: Option<String>,
    pub layout: Layout,
    /// For each disk, the hash of the index of each segment that is not all zeros, by the segment's offset.
    pub indexes: Vec<BTreeMap<u64, String>>,
}

/// The name of a source's copy within a target directory. For `site/.` it is `.`, which copies the contents.
pub fn copy_name(source: &[u8]) -> &[u8] {
    let last = source.rsplit(|byte| *byte == b'/').find(|name| !name.is_empty());
    last.filter(|name| *name != b"..").unwrap_or(b".")
}

/// Writes `%XX` for each byte of `%`, of a control character and of invalid UTF-8.
pub fn escape(bytes: &[u8]) -> String {
    let mut text = String::new();
    let push_escaped = |text: &mut String, bytes: &[u8]| text.extend(bytes.iter().map(|byte| format!("%{byte:02X}")));
    for chunk in bytes.utf8_chunks() {
        for character in chunk.valid().chars() {
            if character == '%' || character.is_control() {
                push_escaped(&mut text, character.encode_utf8(&mut [0; 4]).as_bytes());
            } else {
                text.push(character);
            }
        }
        push_escaped(&mut text, chunk.invalid());
    }
    text
}

/// A `%` without two hexadecimal digits stands for itself.
pub fn unescape(text: &str) -> Vec<u8> {
    percent_encoding::percent_decode_str(text).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_name_survives_as_printable_text() {
        assert_eq!(escape(b"caf\xc3\xa9 100%\n\xff"), "café 100%25%0A%FF");
        let all_bytes = Vec::from_iter(0..=u8::MAX);
        assert_eq!(unescape(&escape(&all_bytes)), all_bytes);
        assert_eq!(unescape("5% %4"), b"5% %4");
    }
}
