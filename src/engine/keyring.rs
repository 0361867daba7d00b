//! The cluster's key ring: keys for authenticated encryption (AES-256-GCM), and the file that holds them.
//!
//! The file has one line per key, `blixard-key-1 ID BASE64`, so two files are merged by concatenation. The id is a
//! fingerprint of the key, which also detects damage. An export has the same format.

use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use aws_lc_rs::hmac;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use blixard_text::{Refusal, hex};
use blixard_util::atomic_file;
use sha2::{Digest, Sha256};
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use zeroize::Zeroizing;

const KEY_BYTES: usize = 32;
const ID_BYTES: usize = 8;
/// Starts each line, and names the format.
const LINE_PREFIX: &str = "blixard-key-1";
/// Much more than the most keys that a cluster can have.
const FILE_BYTES_MAX: u64 = 1 << 20;

/// Decrypted data, which is wiped when it is dropped.
pub type Plaintext = Zeroizing<Vec<u8>>;

/// Decryption failed because the key, the context or the data is wrong; or the library failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the cryptographic operation failed")]
pub struct CryptoError;

impl From<aws_lc_rs::error::Unspecified> for CryptoError {
    fn from(_: aws_lc_rs::error::Unspecified) -> CryptoError {
        CryptoError
    }
}

/// A cluster key, or a data key that one wraps.
#[derive(Clone)]
pub struct Key(Zeroizing<[u8; KEY_BYTES]>);

impl Key {
    pub fn generate() -> Result<Key, CryptoError> {
        let mut key = Key(Zeroizing::new([0; KEY_BYTES]));
        aws_lc_rs::rand::fill(key.0.as_mut_slice())?;
        Ok(key)
    }

    fn from_bytes(bytes: &[u8]) -> Option<Key> {
        Some(Key(Zeroizing::new(bytes.try_into().ok()?)))
    }

    /// The key's fingerprint, which is public.
    pub fn id(&self) -> String {
        let hash = Sha256::new().chain_update(LINE_PREFIX).chain_update(self.0.as_slice()).finalize();
        hex(hash).chars().take(2 * ID_BYTES).collect()
    }

    /// Bytes that depend only on this key and the purpose (HMAC-SHA-256).
    pub fn derive(&self, purpose: &str) -> Plaintext {
        Zeroizing::new(
            hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, self.0.as_slice()), purpose.as_bytes()).as_ref().to_vec(),
        )
    }

    fn cipher(&self) -> Result<LessSafeKey, CryptoError> {
        Ok(LessSafeKey::new(UnboundKey::new(&AES_256_GCM, self.0.as_slice())?))
    }

    /// Returns a random nonce, the ciphertext and the tag. The result opens only with the same `context`.
    pub fn seal(&self, context: &str, plaintext: &[u8]) -> Result<Vec<u8>, CryptoError> {
        let mut nonce = [0; NONCE_LEN];
        aws_lc_rs::rand::fill(&mut nonce)?;
        let mut body = plaintext.to_vec();
        let (unique, aad) = (Nonce::assume_unique_for_key(nonce), Aad::from(context));
        let tag = self.cipher()?.seal_in_place_separate_tag(unique, aad, &mut body)?;
        Ok([nonce.as_slice(), body.as_slice(), tag.as_ref()].concat())
    }

    /// The inverse of [`Key::seal`].
    pub fn open(&self, context: &str, sealed: &[u8]) -> Result<Plaintext, CryptoError> {
        let (nonce, body) = sealed.split_first_chunk::<NONCE_LEN>().ok_or(CryptoError)?;
        let mut body = Zeroizing::new(body.to_vec());
        let (nonce, aad) = (Nonce::assume_unique_for_key(*nonce), Aad::from(context));
        let length = self.cipher()?.open_in_place(nonce, aad, body.as_mut_slice())?.len();
        body.truncate(length);
        Ok(body)
    }

    /// Encrypts another key.
    pub fn wrap_key(&self, context: &str, key: &Key) -> Result<Vec<u8>, CryptoError> {
        self.seal(context, key.0.as_slice())
    }

    /// The inverse of [`Key::wrap_key`].
    pub fn unwrap_key(&self, context: &str, sealed: &[u8]) -> Result<Key, CryptoError> {
        Key::from_bytes(&self.open(context, sealed)?).ok_or(CryptoError)
    }
}

/// The failure to read or write a key file.
#[derive(Debug, thiserror::Error)]
pub enum KeyFileError {
    #[error("cannot use the key file {}: {source}", .path.display())]
    Io { path: PathBuf, source: io::Error },
    /// The blocking task that reads the file has panicked or was cancelled.
    #[error("cannot use the key file {}: {reason}", .path.display())]
    Task { path: PathBuf, reason: String },
    #[error(
        "the key file {} is damaged at line {line}: replace it with the output of 'blixard cluster key export', from \
         another node or a saved copy", .path.display()
    )]
    Damaged { path: PathBuf, line: usize },
}

/// A set of cluster keys.
#[derive(Clone, Default)]
pub struct KeyRing(BTreeMap<String, Key>);

impl KeyRing {
    /// A node's key file. It is beside the node's other credentials, so it is set aside with them.
    pub fn path(data_dir: &Path) -> PathBuf {
        data_dir.join("ca/cluster.key")
    }

    pub fn get(&self, id: &str) -> Option<&Key> {
        self.0.get(id)
    }

    pub fn ids(&self) -> impl Iterator<Item = &str> {
        self.0.keys().map(String::as_str)
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn insert(&mut self, key: Key) {
        self.0.insert(key.id(), key);
    }

    pub fn merge(&mut self, other: KeyRing) {
        self.0.extend(other.0);
    }

    pub fn remove(&mut self, id: &str) {
        self.0.remove(id);
    }

    /// The text of the key file.
    pub fn print(&self) -> Zeroizing<String> {
        let line = |(id, key): (&String, &Key)| format!("{LINE_PREFIX} {id} {}\n", STANDARD.encode(key.0.as_slice()));
        Zeroizing::new(self.0.iter().map(line).collect())
    }

    /// Parses the text of a key file. The error is the number of the first bad line.
    pub fn parse(text: &str) -> Result<KeyRing, usize> {
        let parse_line = |line: &str| {
            let [LINE_PREFIX, id, encoded] = line.split_whitespace().collect::<Vec<_>>()[..] else { return None };
            Key::from_bytes(&Zeroizing::new(STANDARD.decode(encoded).ok()?)).filter(|key| key.id() == id)
        };
        let mut ring = KeyRing::default();
        for (index, line) in text.lines().enumerate().filter(|(_, line)| !line.trim().is_empty()) {
            ring.insert(parse_line(line).ok_or(index + 1)?);
        }
        // No file is ever written without a key, so this one was truncated.
        if ring.is_empty() { Err(1) } else { Ok(ring) }
    }

    /// Reads a key file that must exist.
    pub fn read(path: &Path) -> Result<KeyRing, KeyFileError> {
        let mut bytes = Zeroizing::new(Vec::new());
        let read = File::open(path).and_then(|file| file.take(FILE_BYTES_MAX).read_to_end(&mut bytes));
        read.map_err(|source| KeyFileError::Io { path: path.to_owned(), source })?;
        KeyRing::parse(&String::from_utf8_lossy(&bytes))
            .map_err(|line| KeyFileError::Damaged { path: path.to_owned(), line })
    }

    /// Reads a node's key file, which does not exist before the first key.
    pub fn read_or_empty(path: &Path) -> Result<KeyRing, KeyFileError> {
        match KeyRing::read(path) {
            Err(KeyFileError::Io { source, .. }) if source.kind() == io::ErrorKind::NotFound => Ok(KeyRing::default()),
            read => read,
        }
    }

    /// Replaces the file atomically and durably, with mode 0600. An empty ring removes it.
    pub fn write(&self, path: &Path) -> Result<(), KeyFileError> {
        let written = match self.is_empty() {
            true => std::fs::remove_file(path),
            false => atomic_file::replace(path, 0o600, self.print().as_bytes()),
        };
        written.map_err(|source| KeyFileError::Io { path: path.to_owned(), source })
    }
}

impl From<CryptoError> for Refusal {
    fn from(error: CryptoError) -> Refusal {
        Refusal::fault(error.to_string())
    }
}

impl From<KeyFileError> for Refusal {
    fn from(error: KeyFileError) -> Refusal {
        Refusal::fault(error.to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use blixard_engine_state::secret::CHUNK_OVERHEAD_BYTES;
    use std::os::unix::fs::PermissionsExt;

    #[test]
    fn ciphertext_opens_only_unaltered_with_its_key_and_context() {
        let key = Key::generate().unwrap();
        let sealed = key.seal("a", b"value").unwrap();
        assert_eq!(sealed.len(), 5 + CHUNK_OVERHEAD_BYTES);
        assert_ne!(sealed, key.seal("a", b"value").unwrap());
        assert_eq!(*key.open("a", &sealed).unwrap(), b"value");
        assert!(key.open("b", &sealed).is_err() && Key::generate().unwrap().open("a", &sealed).is_err());
        for at in 0..sealed.len() {
            let mut altered = sealed.clone();
            altered[at] ^= 1;
            assert!(key.open("a", &altered).is_err() && key.open("a", &sealed[..at]).is_err(), "{at}");
        }
    }

    #[test]
    fn the_file_is_private_and_damage_is_detected() {
        let dir = tempfile::tempdir().unwrap();
        let (path, key, mut ring) = (dir.path().join("key"), Key::generate().unwrap(), KeyRing::default());
        assert!(KeyRing::read_or_empty(&path).unwrap().is_empty() && KeyRing::read(&path).is_err());
        ring.insert(key.clone());
        ring.write(&path).unwrap();
        assert_eq!(std::fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        assert!(KeyRing::read(&path).unwrap().get(&key.id()).is_some());
        let text = String::clone(&ring.print());
        assert_eq!(*KeyRing::parse(&format!("{text}\n{text}")).unwrap().print(), text);
        assert_eq!(KeyRing::parse(&format!("{text}junk\n")).err(), Some(2));
        for damaged in ["", &text[..text.len() - 5], &text.replace(&key.id(), "0123456789abcdef")] {
            assert_eq!(KeyRing::parse(damaged).err(), Some(1), "{damaged}");
        }
    }
}
