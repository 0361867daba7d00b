//! What QEMU complains of on its standard error: kept for whoever asks why a machine has ended, and bounded. A guest can have it complain as
//! often as it likes, and has no right to the host's disk.
//!
//! As with the console's log, nobody looks while we are away.

use super::file_watch::FileWatcher;
use super::files;
use std::path::Path;
use std::time::Duration;
use tokio_util::task::AbortOnDropHandle;

/// So much of each file stays on the disk, in bytes.
const KEPT_BYTES: u64 = 256 * 1024;
/// The pause between two looks at files that grow without end.
const TRIM_INTERVAL: Duration = Duration::from_secs(1);

/// Bounds the file of the machine in this run folder, until it is deleted or what is returned is dropped.
pub(super) fn spawn_trimmer(watcher: &FileWatcher, run_dir: &Path) -> AbortOnDropHandle<()> {
    let path = run_dir.join(files::STDERR);
    let file = watcher.watch_file(&path);
    AbortOnDropHandle::new(tokio::spawn(async move {
        // It may have grown while nobody looked.
        files::trim(&path, KEPT_BYTES);
        let mut file = match file {
            Ok(file) => file,
            Err(error) => return tracing::warn!(file = %path.display(), %error, "can't be watched, and may grow"),
        };
        let mut trimmed_at = None;
        while file.changed().await {
            // To trim it is a change, too, of which the kernel tells.
            let length = std::fs::symlink_metadata(&path).map(|file| file.len()).ok();
            if std::mem::replace(&mut trimmed_at, length) != length {
                files::trim(&path, KEPT_BYTES);
            }
            tokio::time::sleep(TRIM_INTERVAL).await;
        }
    }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write;
    use std::os::unix::fs::MetadataExt;
    use tokio::time::{sleep, timeout};

    #[tokio::test]
    async fn stderr_is_bounded_on_disk() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(files::STDERR);
        let mut file = std::fs::File::create(&path).unwrap();
        let mut write_errors = || file.write_all(&[b'x'; 4 * KEPT_BYTES as usize]).unwrap();
        let wait_until_small = async || {
            let is_small = || std::fs::metadata(&path).unwrap().blocks() * 512 <= 2 * KEPT_BYTES;
            while !is_small() {
                sleep(Duration::from_millis(20)).await;
            }
        };
        write_errors();
        let trimmer = spawn_trimmer(&FileWatcher::default(), dir.path());
        timeout(Duration::from_secs(60), wait_until_small()).await.expect("what was there before");
        for _ in 0..2 {
            write_errors();
            timeout(Duration::from_secs(60), wait_until_small()).await.expect("what came later");
        }
        drop(file);
        std::fs::remove_file(&path).unwrap();
        timeout(Duration::from_secs(60), trimmer).await.expect("a machine that is gone").unwrap();
    }
}
