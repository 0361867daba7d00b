//! Parses the mount table, /proc/self/mountinfo (proc_pid_mountinfo(5)).

use std::ffi::OsString;
use std::io;
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};

/// One line of the table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Mount {
    pub id: u64,
    /// The major and minor device number, which identify the superblock.
    pub device: (u32, u32),
    /// The directory of the file system that is mounted; `/`, except for a bind mount.
    pub root: PathBuf,
    pub point: PathBuf,
    pub fs_type: String,
    pub source: String,
    /// Whether the superblock is writable. This mount of it may still be read-only.
    pub is_writable: bool,
}

/// The mounts of this process's namespace, oldest first.
pub fn read() -> io::Result<Vec<Mount>> {
    std::fs::read("/proc/self/mountinfo").map(|table| parse(&table))
}

/// Skips malformed lines.
pub fn parse(table: &[u8]) -> Vec<Mount> {
    table.split(|byte| *byte == b'\n').filter_map(parse_line).collect()
}

/// The mount that holds a canonical path. Among those on one mount point, the last is on top.
pub fn containing<'a>(mounts: &'a [Mount], path: &Path) -> Option<&'a Mount> {
    mounts.iter().filter(|mount| path.starts_with(&mount.point)).max_by_key(|mount| mount.point.as_os_str().len())
}

/// The mount points in the text of fstab(5).
pub fn fstab_points(table: &str) -> impl Iterator<Item = PathBuf> {
    let entries = table.lines().filter(|line| !line.trim_start().starts_with('#'));
    entries.filter_map(|line| Some(OsString::from_vec(unescape(line.split_whitespace().nth(1)?.as_bytes())).into()))
}

fn parse_line(line: &[u8]) -> Option<Mount> {
    let mut fields = line.split(|byte| *byte == b' ');
    let id = std::str::from_utf8(fields.next()?).ok()?.parse().ok()?;
    let (major, minor) = std::str::from_utf8(fields.nth(1)?).ok()?.split_once(':')?;
    let root = OsString::from_vec(unescape(fields.next()?)).into();
    let point = OsString::from_vec(unescape(fields.next()?)).into();
    // The number of optional fields before the separator varies.
    let mut fields = fields.skip_while(|field| *field != b"-").skip(1);
    let fs_type = String::from_utf8_lossy(fields.next()?).into_owned();
    let source = String::from_utf8_lossy(&unescape(fields.next()?)).into_owned();
    let is_writable = fields.next()?.starts_with(b"rw");
    Some(Mount { id, device: (major.parse().ok()?, minor.parse().ok()?), root, point, fs_type, source, is_writable })
}

/// Decodes octal escapes, such as `\040` for a space.
fn unescape(field: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(field.len());
    let mut rest = field;
    while let Some((first, after)) = rest.split_first() {
        let octal =
            after.get(..3).and_then(|d| std::str::from_utf8(d).ok()).and_then(|d| u8::from_str_radix(d, 8).ok());
        match (first, octal) {
            (b'\\', Some(byte)) => {
                bytes.push(byte);
                rest = after.get(3..).unwrap_or_default();
            }
            _ => {
                bytes.push(*first);
                rest = after;
            }
        }
    }
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fields_are_decoded_and_malformed_lines_are_skipped() {
        let table = b"31 1 254:2 /sub /with\\040space\\134\xff ro shared:1 master:2 - ext4 /a\\040b rw,discard\n\
            32 1 254:3 / /cut rw - ext4\n\
            nonsense\n";
        let expected = Mount {
            id: 31,
            device: (254, 2),
            root: "/sub".into(),
            point: OsString::from_vec(b"/with space\\\xff".to_vec()).into(),
            fs_type: "ext4".to_owned(),
            source: "/a b".to_owned(),
            is_writable: true,
        };
        assert_eq!(parse(table), [expected]);
    }
}
