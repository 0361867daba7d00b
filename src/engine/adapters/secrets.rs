//! The decrypted secrets of an attempt. They pass between processes in memory only, never through the run directory.

use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::fmt;
use std::io::{self, Read, Write};
use zeroize::Zeroizing;

pub(super) use blixard_guest::container::SECRETS_DIR;

/// In the sandbox of a VM's runner: all the job's secrets, as [`write_secrets`] encodes them.
pub(super) const GUEST_SECRETS_FILE: &str = "/run/guest-secrets";

/// In a sandbox: the authorities of the secrets that have hosts, and a bundle that has the usual ones too.
pub(super) const AUTHORITIES_FILE: &str = "/etc/job/authorities.crt";
pub(super) const BUNDLE_FILE: &str = "/etc/job/ca-bundle.crt";

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AttemptSecret {
    pub variable: String,
    /// The value goes into a file that is named after the variable, and the variable gets the file's path.
    pub as_file: bool,
    /// UTF-8 without NUL, unless `as_file` is set.
    #[serde(serialize_with = "serialize_value", deserialize_with = "deserialize_value")]
    pub value: Zeroizing<Vec<u8>>,
}

impl AttemptSecret {
    /// Its environment variable, if the files are in `dir`.
    pub fn env_entry(&self, dir: &str) -> (String, String) {
        let value = match self.as_file {
            true => format!("{dir}/{}", self.variable),
            false => String::from_utf8_lossy(&self.value).into_owned(),
        };
        (self.variable.clone(), value)
    }
}

impl fmt::Debug for AttemptSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AttemptSecret").field("variable", &self.variable).finish_non_exhaustive()
    }
}

fn serialize_value<S: Serializer>(value: &Zeroizing<Vec<u8>>, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_bytes(value)
}

fn deserialize_value<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Zeroizing<Vec<u8>>, D::Error> {
    serde_bytes::ByteBuf::deserialize(deserializer).map(|bytes| Zeroizing::new(bytes.into_vec()))
}

/// The size of a tmpfs that holds these secrets, with each file rounded up to the largest page size.
pub(super) fn tmpfs_bytes(secrets: &[AttemptSecret]) -> u64 {
    secrets.iter().map(|secret| secret.value.len() as u64 + (64 << 10)).sum()
}

pub(super) fn write_secrets(secrets: &[AttemptSecret], mut to: impl Write) -> io::Result<()> {
    rmp_serde::encode::write_named(&mut to, secrets).map_err(io::Error::other)
}

pub(super) fn read_secrets(from: impl Read) -> io::Result<Vec<AttemptSecret>> {
    rmp_serde::from_read(from).map_err(io::Error::other)
}
