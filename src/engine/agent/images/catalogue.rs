//! The catalogue of vendors' cloud images.

use super::checksum::Checksum;
use super::download;
use super::source::Source;
use blixard_text::Refusal;
use blixard_text::attrs::shown;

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

/// The names of all entries, for messages.
fn names() -> String {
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
