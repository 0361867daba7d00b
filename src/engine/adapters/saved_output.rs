//! The saved output of an earlier attempt: `out` and `err` in `DATA/jobs/JOB-ATTEMPT-output`.
//!
//! The files are hard links, so saving takes no time or space, and the adapter then removes the attempt as usual.

use crate::{Adapter, OutputStream};
use std::io::{self, ErrorKind};
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;

/// Takes the place of the adapter in the directory's name.
pub(super) const SAVED_OUTPUT: &str = "output";
const COPY_BYTES: usize = 1 << 20;

/// Saves the output of the attempt in `run_dir`. It may be repeated after a crash.
pub(super) async fn save(adapter: &dyn Adapter, run_dir: &Path, saved_dir: &Path) -> io::Result<()> {
    std::fs::DirBuilder::new().recursive(true).mode(0o700).create(saved_dir)?;
    for stream in [OutputStream::Out, OutputStream::Err] {
        let saved = saved_dir.join(stream.name());
        if saved.exists() {
            continue;
        }
        match std::fs::hard_link(run_dir.join(stream.name()), &saved) {
            // The stream is empty, or the adapter has it in memory.
            Err(error) if error.kind() == ErrorKind::NotFound => {
                std::fs::write(saved, read_all(adapter, run_dir, stream).await?)?;
            }
            linked => linked?,
        }
    }
    Ok(())
}

async fn read_all(adapter: &dyn Adapter, run_dir: &Path, stream: OutputStream) -> io::Result<Vec<u8>> {
    let mut output = adapter.output(run_dir, stream).await.map_err(io::Error::other)?;
    let mut all = Vec::new();
    loop {
        let part = output.read_now(all.len() as u64, COPY_BYTES).await.map_err(io::Error::other)?;
        if part.is_empty() {
            return Ok(all);
        }
        all.extend(part);
    }
}
