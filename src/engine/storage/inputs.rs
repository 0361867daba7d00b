//! The files of large job input: a blob store in `DATA/inputs`.
//!
//! It is separate from the store of images, which every uid may read, because a job's input is private.

use super::blobs::{self, Blobs};
use blixard_engine_state::InputPart;
use blixard_text::hex;
use bytes::Bytes;
use sha2::{Digest, Sha256};
use std::fs::{DirBuilder, File};
use std::io::{self, Read};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

const INPUTS: &str = "inputs";

/// Opens the store of a data directory.
pub fn open(data: &Path) -> io::Result<Blobs> {
    DirBuilder::new().recursive(true).mode(0o700).create(data.join(INPUTS))?;
    Blobs::open(&data.join(INPUTS))
}

/// The file of a part in a data directory.
pub fn path(data: &Path, part: &InputPart) -> PathBuf {
    blobs::path(&data.join(INPUTS), &part.sha256)
}

/// Reads and verifies the file of a part. Blocks.
pub fn read(path: &Path, part: &InputPart) -> io::Result<Bytes> {
    let mut data = Vec::new();
    File::open(path)?.take(part.bytes + 1).read_to_end(&mut data)?;
    verify(data.into(), part)
}

/// Passes the contents of a part through. Fails with [`io::ErrorKind::InvalidData`] if they do not have its hash.
pub fn verify(data: Bytes, part: &InputPart) -> io::Result<Bytes> {
    match hex(Sha256::digest(&data)) == part.sha256 {
        true => Ok(data),
        false => Err(io::Error::new(io::ErrorKind::InvalidData, format!("the copy of {} is damaged", part.sha256))),
    }
}
