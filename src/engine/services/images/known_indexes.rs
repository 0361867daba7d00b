//! Remembers which manifest this platform has in the image indexes that were last downloaded.
//!
//! A HEAD request gives the digest of a tag's index, while an image records that of its manifest. An index never
//! changes under its digest, so nothing here goes stale.

use blixard_util::{atomic_file, blocking};
use std::path::{Path, PathBuf};

const INDEXES_MAX: usize = 1_000;

/// A file with a line `INDEX MANIFEST` for each, newest first. Its loss costs one download per image.
pub(super) struct KnownIndexes(PathBuf);

impl KnownIndexes {
    pub(super) fn new(data_dir: &Path) -> KnownIndexes {
        KnownIndexes(data_dir.join("registry-indexes"))
    }

    pub(super) async fn has(&self, index: &str, manifest: &str) -> bool {
        let line = format!("{index} {manifest}");
        tokio::fs::read_to_string(&self.0).await.is_ok_and(|text| text.lines().any(|known| known == line))
    }

    pub(super) async fn add(&self, index: &str, manifest: &str) {
        let (path, line) = (self.0.clone(), format!("{index} {manifest}"));
        let written = blocking::run(move || {
            let old = std::fs::read_to_string(&path).unwrap_or_default();
            let others = old.lines().filter(|known| *known != line).take(INDEXES_MAX - 1);
            let text = [line.as_str()].into_iter().chain(others).collect::<Vec<_>>().join("\n");
            atomic_file::replace(&path, 0o600, text.as_bytes()).map_err(|error| error.to_string())
        });
        if let Err(error) = written.await.flatten() {
            blixard_util::info!(%error, "cannot remember an image index");
        }
    }
}
