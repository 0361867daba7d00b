//! Passes the daemon's cache of image hashes from one node to the next.
//!
//! Each new node would otherwise read the same images in full, which adds up to a tenth of the tests' CPU time. The
//! daemon checks each entry against its file, so a stale or missing cache only costs that time.

use std::fs;
use std::path::{Path, PathBuf};

const CACHE: &str = "image-hashes";

fn shared_cache() -> PathBuf {
    Path::new(env!("CARGO_TARGET_TMPDIR")).join(CACHE)
}

/// Call it before a daemon starts with this data directory.
pub fn reuse(data: &Path) {
    let cache = data.join(CACHE);
    if !cache.exists() {
        let _is_the_first_node = fs::copy(shared_cache(), cache);
    }
}

/// Call it when the daemon is ready, and so has scanned its images.
pub fn keep(data: &Path) {
    let Ok(hashes) = fs::read_to_string(data.join(CACHE)) else { return };
    // The paths of a test's own images are temporary, and would fill the cache.
    let has_own_images = hashes.contains(std::env::temp_dir().join("").to_str().unwrap());
    if has_own_images || !hashes.contains("/tiny/") {
        return;
    }
    let partial = shared_cache().with_extension(std::process::id().to_string());
    let _is_read_only = fs::write(&partial, hashes).and_then(|()| fs::rename(&partial, shared_cache()));
}
