//! The agent's `/usage`: a line with the guest's clock, and one for each file system.

use std::fmt::Write;

use blixard_text::Attr;
use blixard_text::attrs::{parse_document, quote};

pub const FILE_SYSTEMS_MAX: usize = 32;
pub const PATH_BYTES_MAX: usize = 256;
/// It holds the longest text, and takes one read.
pub(crate) const TEXT_BYTES_MAX: u32 = 32 << 10;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct GuestUsage {
    /// Milliseconds since 1970.
    pub clock_ms: u64,
    pub file_systems: Vec<FileSystemUsage>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FileSystemUsage {
    pub path: String,
    pub used_bytes: u64,
    /// Without the blocks that are reserved for root.
    pub available_bytes: u64,
    pub used_inodes: u64,
    pub available_inodes: u64,
}

impl GuestUsage {
    pub fn print(&self) -> String {
        let mut text = format!("clock={}\n", self.clock_ms);
        for FileSystemUsage { path, used_bytes, available_bytes, used_inodes, available_inodes } in &self.file_systems {
            let _cannot_fail = writeln!(
                text,
                "path={} used={used_bytes} available={available_bytes} used-inodes={used_inodes} \
                 available-inodes={available_inodes}",
                quote(path)
            );
        }
        text
    }

    pub(crate) fn parse(text: &[u8]) -> Option<GuestUsage> {
        let lines = parse_document(text).ok()?;
        let (first, others) = lines.split_first()?;
        let file_systems = others.iter().take(FILE_SYSTEMS_MAX).map(|line| FileSystemUsage::parse(&line.attrs));
        Some(GuestUsage {
            clock_ms: number(&first.attrs, "clock")?,
            file_systems: file_systems.collect::<Option<_>>()?,
        })
    }
}

impl FileSystemUsage {
    fn parse(attrs: &[Attr]) -> Option<FileSystemUsage> {
        Some(FileSystemUsage {
            path: plain_path(value(attrs, "path")?),
            used_bytes: number(attrs, "used")?,
            available_bytes: number(attrs, "available")?,
            used_inodes: number(attrs, "used-inodes")?,
            available_inodes: number(attrs, "available-inodes")?,
        })
    }
}

/// Shortens a path, and replaces the characters that would need quotes in a status or a message.
pub fn plain_path(path: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "/._-+@:".contains(c);
    path.chars().take(PATH_BYTES_MAX).map(|c| if is_plain(c) { c } else { '?' }).collect()
}

fn value<'a>(attrs: &'a [Attr], key: &str) -> Option<&'a str> {
    attrs.iter().find(|attr| attr.key == key)?.value.as_deref()
}

fn number(attrs: &[Attr], key: &str) -> Option<u64> {
    value(attrs, key)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_guests_report_is_bounded_and_its_paths_are_plain() {
        let path = format!("/my data\nstate failed{}", "x".repeat(500));
        let one = FileSystemUsage { path, used_bytes: 1, available_bytes: 2, used_inodes: 3, available_inodes: 4 };
        let sent = GuestUsage { clock_ms: 5, file_systems: vec![one.clone(); 40] };
        let path = format!("/my?data?state?failed{}", "x".repeat(235));
        let expected = GuestUsage { clock_ms: 5, file_systems: vec![FileSystemUsage { path, ..one }; 32] };
        assert_eq!(GuestUsage::parse(sent.print().as_bytes()), Some(expected));
        assert_eq!(GuestUsage::parse(b"clock=1\npath=/ used=-1"), None);
    }
}
