//! The secret shared by a cluster's members. It is generated when the cluster is bootstrapped, and its file is readable
//! only by its owner.

use super::disk::DiskPath;
use super::host_disk::host_path;
use super::network::SECRET_BYTES;
use crate::LogError;
use blixard_text::hex;
use std::path::Path;

/// The file name, in the log's directory.
const FILE: &str = "secret";

/// Stores the hex-encoded secret that this node received from the cluster in the log's directory.
pub fn store_secret(dir: &Path, text: &str) -> std::io::Result<()> {
    store(&host_path(dir).create_dir()?, text)
}

fn store(dir: &DiskPath, text: &str) -> std::io::Result<()> {
    dir.join(FILE).replace(format!("{text}\n").as_bytes())
}

/// Reads the hex-encoded secret, generating one if there is none.
pub(super) fn read_hex(dir: &DiskPath) -> Result<String, LogError> {
    let path = dir.join(FILE);
    let failed = |error: std::io::Error| LogError::Failed(format!("{}: {error}", path.display()));
    if !path.exists() {
        store(dir, &random_hex()?).map_err(failed)?;
    }
    path.read().map(|bytes| String::from_utf8_lossy(&bytes).trim().to_owned()).map_err(failed)
}

pub(super) fn read(dir: &DiskPath) -> Result<[u8; SECRET_BYTES], LogError> {
    let secret = hex::decode(read_hex(dir)?).ok().and_then(|bytes| bytes.try_into().ok());
    secret.ok_or_else(|| {
        LogError::Failed(format!(
            "{} is invalid: it must hold {} hexadecimal digits, the same on all nodes: copy it from another node; on \
             a standalone node, remove it to generate a new one",
            dir.join(FILE).display(),
            2 * SECRET_BYTES
        ))
    })
}

fn random_hex() -> Result<String, LogError> {
    let mut bytes = [0_u8; SECRET_BYTES];
    // Requests of up to 256 bytes never return short once the kernel's pool is initialized (getrandom(2)).
    rustix::rand::getrandom(&mut bytes, rustix::rand::GetRandomFlags::empty())
        .map_err(|error| LogError::Failed(format!("cannot get random bytes from the kernel: {error}")))?;
    Ok(hex(bytes))
}
