//! The secret of a cluster's members, the same on all of them: made at the first start of a cluster, readable by nobody else.

use super::network::SECRET_BYTES;
use crate::engine::log::LogError;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;

/// Its file, in the folder of the log.
const FILE: &str = "secret";

/// Keeps the one that a cluster has given to this node, in hexadecimal, in the folder of the log.
///
/// # Errors
/// The system's.
pub fn store(dir: &Path, text: &str) -> std::io::Result<()> {
    std::fs::DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
    crate::util::atomic_file::replace(&dir.join(FILE), 0o600, format!("{text}\n").as_bytes())
}

/// In hexadecimal.
pub(super) fn read_hex(dir: &Path) -> Result<String, LogError> {
    let path = dir.join(FILE);
    let failed = |error: std::io::Error| LogError::Failed(format!("{}: {error}", path.display()));
    if !path.exists() {
        store(dir, &random_hex()?).map_err(failed)?;
    }
    std::fs::read_to_string(&path).map(|text| text.trim().to_owned()).map_err(failed)
}

pub(super) fn read(dir: &Path) -> Result<[u8; SECRET_BYTES], LogError> {
    let text = read_hex(dir)?;
    let digits =
        |index: usize| text.get(2 * index..2 * index + 2).and_then(|digits| u8::from_str_radix(digits, 16).ok());
    let bytes: Option<Vec<u8>> = (0..SECRET_BYTES).map(digits).collect();
    let secret = bytes.and_then(|bytes| bytes.try_into().ok()).filter(|_| text.len() == 2 * SECRET_BYTES);
    secret.ok_or_else(|| {
        LogError::Failed(format!(
            "{} is invalid: it should be {} hexadecimal digits, the same on all nodes: copy it from another one; of a node alone \
             remove it, and a new one is made",
            dir.join(FILE).display(),
            2 * SECRET_BYTES
        ))
    })
}

fn random_hex() -> Result<String, LogError> {
    let mut bytes = [0_u8; SECRET_BYTES];
    // Requests of up to 256 bytes are never cut short once the kernel's pool is ready (getrandom(2)).
    rustix::rand::getrandom(&mut bytes, rustix::rand::GetRandomFlags::empty())
        .map_err(|error| LogError::Failed(format!("no random bytes from the kernel: {error}")))?;
    Ok(bytes.iter().map(|byte| format!("{byte:02x}")).collect())
}
