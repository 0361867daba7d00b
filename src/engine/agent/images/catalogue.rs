//! The catalogue of vendors' cloud images, and their checksum files.

use super::download;
use super::import::{Source, storage_error};
use crate::engine::storage::blobs::{StagedBlob, hex};
use crate::text::Refusal;
use crate::text::attrs::shown;
use crate::util::blocking;
use sha2::{Digest, Sha512};
use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

/// A vendor's image for x86-64.
#[derive(Debug)]
pub struct CatalogueEntry {
    /// Its name in `catalogue=`.
    pub name: &'static str,
    /// The URL that `mirror=` replaces.
    base: &'static str,
    directory: &'static str,
    file: &'static str,
    /// The checksum file in the same directory.
    checksums: &'static str,
}

pub const CATALOGUE: &[CatalogueEntry] = &[
    CatalogueEntry {
        name: "debian-12",
        base: "https://cloud.debian.org/images/cloud",
        directory: "bookworm/latest",
        file: "debian-12-genericcloud-amd64.qcow2",
        checksums: "SHA512SUMS",
    },
    CatalogueEntry {
        name: "debian-13",
        base: "https://cloud.debian.org/images/cloud",
        directory: "trixie/latest",
        file: "debian-13-genericcloud-amd64.qcow2",
        checksums: "SHA512SUMS",
    },
    CatalogueEntry {
        name: "ubuntu-24.04",
        base: "https://cloud-images.ubuntu.com",
        directory: "releases/noble/release",
        file: "ubuntu-24.04-server-cloudimg-amd64.img",
        checksums: "SHA256SUMS",
    },
    CatalogueEntry {
        name: "fedora-43",
        base: "https://dl.fedoraproject.org/pub/fedora/linux",
        directory: "releases/43/Cloud/x86_64/images",
        file: "Fedora-Cloud-Base-Generic-43-1.6.x86_64.qcow2",
        checksums: "Fedora-Cloud-43-1.6-x86_64-CHECKSUM",
    },
    CatalogueEntry {
        name: "alpine-3.22",
        base: "https://dl-cdn.alpinelinux.org/alpine",
        directory: "v3.22/releases/cloud",
        file: "generic_alpine-3.22.0-x86_64-bios-cloudinit-r0.qcow2",
        checksums: "generic_alpine-3.22.0-x86_64-bios-cloudinit-r0.qcow2.sha512",
    },
];

/// A hash in lower-case hexadecimal.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Checksum {
    Sha256(String),
    Sha512(String),
}

/// The names of all entries, for messages.
pub fn names() -> String {
    CATALOGUE.iter().map(|entry| entry.name).collect::<Vec<_>>().join(", ")
}

/// Looks an entry up.
///
/// # Errors
/// ENOENT with the names that exist.
pub fn find(name: &str) -> Result<&'static CatalogueEntry, Refusal> {
    CATALOGUE.iter().find(|entry| entry.name == name).ok_or_else(|| {
        let (name, names) = (shown(name), names());
        Refusal::not_found(format!("'{name}' was not found in the catalogue; give a file or a URL, or one of {names}"))
    })
}

impl CatalogueEntry {
    /// Downloads the checksum file and starts the download of the image.
    pub(super) async fn open(&self, mirror: Option<&str>) -> Result<Source, Refusal> {
        let base = mirror.unwrap_or(self.base).trim_end_matches('/');
        let url = |file: &str| format!("{base}/{}/{file}", self.directory);
        let checksum = Checksum::find(&download::text(&url(self.checksums)).await?, self.file).ok_or_else(|| {
            Refusal::invalid(format!("invalid checksum file {}: it does not list {}", url(self.checksums), self.file))
        })?;
        Ok(Source { checksum: Some(checksum), ..download::open(&url(self.file)).await? })
    }
}

impl Checksum {
    /// Reads lines of the forms `HASH  FILE`, `HASH *FILE` and `SHA256 (FILE) = HASH`, or a file with only a hash.
    fn find(text: &str, file: &str) -> Option<Checksum> {
        let of_line = |line: &str| match line.split_whitespace().collect::<Vec<_>>().as_slice() {
            [hash, name] if name.trim_start_matches('*') == file => Checksum::parse(hash),
            [_, name, "=", hash] if name.trim_matches(['(', ')']) == file => Checksum::parse(hash),
            _ => None,
        };
        text.lines().find_map(of_line).or_else(|| Checksum::parse(text.trim()))
    }

    fn parse(hash: &str) -> Option<Checksum> {
        match hash.len() {
            _ if !hash.bytes().all(|digit| digit.is_ascii_hexdigit()) => None,
            64 => Some(Checksum::Sha256(hash.to_ascii_lowercase())),
            128 => Some(Checksum::Sha512(hash.to_ascii_lowercase())),
            _ => None,
        }
    }

    pub(super) async fn verify(&self, blob: &StagedBlob) -> Result<(), Refusal> {
        let (expected, actual) = match self {
            Checksum::Sha256(expected) => (expected, blob.sha256.clone()),
            Checksum::Sha512(expected) => {
                let path = blob.path().to_owned();
                let hash = blocking::run(move || sha512(&path)).await.map_err(Refusal::fault)?;
                (expected, hash.map_err(storage_error)?)
            }
        };
        if *expected == actual {
            return Ok(());
        }
        Err(Refusal::invalid(format!("invalid image: its hash is {actual}, but the checksum file has {expected}")))
    }
}

fn sha512(path: &Path) -> io::Result<String> {
    let (mut file, mut hasher, mut buffer) = (File::open(path)?, Sha512::new(), vec![0; 1 << 20]);
    loop {
        let count = file.read(&mut buffer)?;
        match buffer.get(..count) {
            None | Some([]) => return Ok(hex(&hasher.finalize())),
            Some(part) => hasher.update(part),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checksum_files_of_each_style_are_read() {
        let (short, long, other) = ("a".repeat(64), "B".repeat(128), "c".repeat(64));
        let find = |text: String| Checksum::find(&text, "x.img");
        let (sha256, sha512) = (Some(Checksum::Sha256(short.clone())), Some(Checksum::Sha512("b".repeat(128))));
        assert_eq!(find(format!("{other}  x.img.json\n{long}  x.img\n")), sha512);
        assert_eq!(find(format!("{short} *x.img\r\n")), sha256);
        assert_eq!(find(format!("Hash: SHA256\n\n# x.img: 5 bytes\nSHA256 (x.img) = {short}\n")), sha256);
        assert_eq!(find(format!("{long}\n")), sha512);
        assert_eq!(find(format!("{other}  y.img\n")), None);
        assert_eq!(find("<html>x.img</html>".to_owned()), None);
    }
}
