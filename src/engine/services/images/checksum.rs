//! Vendors' checksum files.

use super::error::storage_error;
use blixard_engine::storage::blobs::StagedBlob;
use blixard_text::{Refusal, hex};
use blixard_util::blocking;
use sha2::{Digest, Sha512};
use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

/// A hash in lower-case hexadecimal.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Checksum {
    Sha256(String),
    Sha512(String),
}

impl Checksum {
    /// Reads the lines of coreutils, BSD and OpenSSL, or a file with only a hash. A name may include a directory.
    pub(super) fn find(text: &str, file: &str) -> Option<Checksum> {
        let text = text.trim();
        let entries = || text.lines().filter_map(Checksum::parse_line);
        let exact = entries().find(|(name, _)| name.trim_start_matches("./") == file);
        let found = exact.or_else(|| entries().find(|(name, _)| name.rsplit('/').next() == Some(file)));
        found.map(|(_, checksum)| checksum).or_else(|| Checksum::parse(text.trim_end_matches([' ', '*', '-'])))
    }

    /// `HASH  FILE`, `HASH *FILE`, `SHA256 (FILE) = HASH` or `SHA2-256(FILE)= HASH`.
    fn parse_line(line: &str) -> Option<(&str, Checksum)> {
        let tagged = || {
            let (algorithm, rest) = line.split_once('(')?;
            let (name, hash) = rest.rsplit_once(')')?;
            let is_sha2 = ["SHA256", "SHA512", "SHA2-256", "SHA2-512"].contains(&algorithm.trim());
            Some((name, Checksum::parse(hash.trim_matches([' ', '='])).filter(|_| is_sha2)?))
        };
        tagged().or_else(|| {
            let (hash, name) = line.trim().split_once([' ', '\t'])?;
            Some((name.trim_start_matches([' ', '*']), Checksum::parse(hash)?))
        })
    }

    fn parse(hash: &str) -> Option<Checksum> {
        match hash.len() {
            _ if !hash.bytes().all(|digit| digit.is_ascii_hexdigit()) => None,
            64 => Some(Checksum::Sha256(hash.to_ascii_lowercase())),
            128 => Some(Checksum::Sha512(hash.to_ascii_lowercase())),
            _ => None,
        }
    }

    /// `origin` names where the checksum came from.
    pub(super) async fn verify(&self, blob: &StagedBlob, origin: &str) -> Result<(), Refusal> {
        let (expected, actual) = match self {
            Checksum::Sha256(expected) => (expected, blob.sha256.clone()),
            Checksum::Sha512(expected) => {
                let path = blob.path().to_owned();
                let hash = blocking::run(move || hash_file::<Sha512>(&path)).await.map_err(Refusal::fault)?;
                (expected, hash.map_err(storage_error)?)
            }
        };
        if *expected == actual {
            return Ok(());
        }
        Err(Refusal::invalid(format!("invalid image: its hash is {actual}, but {origin} has {expected}")))
    }
}

pub(super) fn hash_file<D: Digest>(path: &Path) -> io::Result<String> {
    let (mut file, mut hasher, mut buffer) = (File::open(path)?, D::new(), vec![0; 1 << 20]);
    loop {
        let count = file.read(&mut buffer)?;
        match buffer.get(..count) {
            None | Some([]) => return Ok(hex(hasher.finalize())),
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
        assert_eq!(find(format!("{other}  old/x.img\n{short}  ./x.img")), sha256);
        assert_eq!(find(format!("SHA3-256(x.img)= {other}\nSHA2-256(/build/x.img)= {short}")), sha256);
        assert_eq!(find(format!("{short}  -\n")), sha256);
        assert_eq!(find(format!("{long}\n")), sha512);
        assert_eq!(find(format!("{other}  y.img\n")), None);
        assert_eq!(find("<html>x.img</html>".to_owned()), None);
    }
}
