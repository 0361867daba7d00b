//! Makes `id=` cover a job's input. The node compares the input's checksum, since a job drops its input as it succeeds.

use super::input::{INPUT_BYTES_MAX, InputSource};
use blixard_client::{Cluster, view};
use blixard_command::failure::Failure;
use futures::FutureExt;
use sha2::{Digest, Sha256};
use std::io;
use tokio::io::{AsyncReadExt, AsyncSeekExt, AsyncWriteExt};

/// The first rules that have `input-id=`.
const RULES_MIN: u8 = 29;
const CHUNK_BYTES: usize = 256 << 10;

/// Adds `input-id=` to the job's line. The checksum is needed before the upload, so the job gets a temporary copy.
pub(super) async fn identify(client: &Cluster, line: &mut String, source: InputSource) -> Result<InputSource, Failure> {
    let version: view::Version = client.read_fields("version").await?;
    if version.rules < RULES_MIN {
        return Ok(source);
    }
    let (copy, checksum) = spool(source).await.map_err(Failure::Input)?;
    line.insert_str(0, &format!("input-id={checksum} "));
    Ok((Box::new(copy), async { Ok(()) }.boxed()))
}

async fn spool((mut input, whole): InputSource) -> io::Result<(tokio::fs::File, String)> {
    let unsaved = |error: io::Error| io::Error::new(error.kind(), format!("id= needs a copy of it in TMPDIR: {error}"));
    let mut copy = tokio::fs::File::from_std(tempfile::tempfile().map_err(unsaved)?);
    let (mut hash, mut chunk, mut bytes) = (Sha256::new(), Vec::with_capacity(CHUNK_BYTES), 0);
    while input.read_buf(&mut chunk).await? > 0 {
        bytes += chunk.len() as u64;
        if bytes > INPUT_BYTES_MAX {
            return Err(io::Error::other("it exceeds the limit of 1G, so no job was created"));
        }
        hash.update(&chunk);
        copy.write_all(&chunk).await.map_err(unsaved)?;
        chunk.clear();
    }
    whole.await?;
    copy.flush().await.map_err(unsaved)?;
    copy.rewind().await?;
    Ok((copy, blixard_text::hex(hash.finalize())))
}
