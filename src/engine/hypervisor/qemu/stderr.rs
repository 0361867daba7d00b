//! The stderr file of QEMU and swtpm, which explains why a VM exited. Its size is limited: a guest can make QEMU print
//! errors at will, and must not be able to fill the host's disk.
//!
//! Like the console log, the file is not trimmed while the daemon is down.

use super::file_watch::FileWatcher;
use super::files;
use blixard_util::task::{LinkedTask, TaskKind};
use std::io::{Read, Seek, SeekFrom};
use std::path::Path;
use std::time::Duration;

static TRIMMER: TaskKind = TaskKind::new("stderr-trimmer");

/// Enough for a line that quotes the longest option.
const TAIL_BYTES_MAX: u64 = 32 * 1024;
/// How much of QEMU's stderr goes into an error message.
const MESSAGE_BYTES_MAX: usize = 400;
/// How much of each file stays on disk.
const KEPT_BYTES: u64 = 256 * 1024;
/// The minimum interval between two trims of a growing file.
const TRIM_INTERVAL: Duration = Duration::from_secs(1);

/// Keeps trimming the stderr file in this run directory, until the file is deleted or the handle is dropped.
pub(super) fn spawn_trimmer(watcher: &FileWatcher, run_dir: &Path) -> LinkedTask {
    let path = run_dir.join(files::STDERR);
    let file = watcher.watch_file(&path);
    TRIMMER.link(async move {
        // The file may have grown while the daemon was down.
        files::trim(&path, KEPT_BYTES);
        let mut file = match file {
            Ok(file) => file,
            Err(error) => {
                // Usually the host's limit on watches, which adopting the VM again would not lift.
                blixard_util::warn!(file = %path.display(), %error, "cannot watch the file; it may keep growing");
                return Ok(());
            }
        };
        let mut trimmed_at = None;
        while file.changed().await? {
            // Trimming causes an inotify event too, so trim only if the length has changed.
            let length = std::fs::symlink_metadata(&path).map(|file| file.len()).ok();
            if std::mem::replace(&mut trimmed_at, length) != length {
                files::trim(&path, KEPT_BYTES);
            }
            tokio::time::sleep(TRIM_INTERVAL).await;
        }
        Ok(())
    })
}

/// The end of QEMU's stderr, on one line. None if it is empty or unreadable.
pub(super) fn tail(run_dir: &Path) -> Option<String> {
    let mut text = Vec::new();
    let opened = files::open(&run_dir.join(files::STDERR), std::fs::File::options().read(true));
    let read = opened.and_then(|mut file| {
        let skip = file.metadata()?.len().saturating_sub(TAIL_BYTES_MAX);
        file.seek(SeekFrom::Start(skip))?;
        file.take(TAIL_BYTES_MAX).read_to_end(&mut text)
    });
    let stderr = summarize(&String::from_utf8_lossy(&text));
    read.ok().map(|_| stderr).filter(|stderr| !stderr.is_empty())
}

/// The last lines that fit into a message, with the warnings after the errors.
fn summarize(stderr: &str) -> String {
    let mut length = 0;
    let has_room = |line: &String| {
        let is_last = length == 0;
        length += line.len() + "; ".len();
        is_last || length <= MESSAGE_BYTES_MAX
    };
    let mut lines: Vec<String> = stderr.trim().lines().rev().map(cause_first).take_while(has_room).collect();
    lines.reverse();
    lines.sort_by_key(|line| line.contains("warning: "));
    let mut message = lines.join("; ");
    message.truncate(message.floor_char_boundary(MESSAGE_BYTES_MAX));
    message
}

/// Turns `qemu: -OPTION VALUE: CAUSE` into `CAUSE (-OPTION)`. The value can be a page of JSON, which has no spaces.
fn cause_first(line: &str) -> String {
    match *line.splitn(3, ": ").collect::<Vec<_>>() {
        [_program, argument, cause] if argument.starts_with('-') => {
            format!("{cause} ({})", argument.split(' ').next().unwrap_or(argument))
        }
        _ => line.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write;
    use std::os::unix::fs::MetadataExt;
    use tokio::time::{sleep, timeout};

    #[test]
    fn the_cause_comes_first() {
        let option = r#"{"driver":"qcow2"}"#.repeat(99);
        let stderr = format!("qemu: warning: old\nqemu: -blockdev {option}: no lock: busy\nIs it in use?\n");
        assert_eq!(summarize(&stderr), "no lock: busy (-blockdev); Is it in use?; qemu: warning: old");
    }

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
        timeout(Duration::from_secs(60), wait_until_small()).await.expect("existing output is trimmed");
        for _ in 0..2 {
            write_errors();
            timeout(Duration::from_secs(60), wait_until_small()).await.expect("later output is trimmed");
        }
        drop(file);
        std::fs::remove_file(&path).unwrap();
        timeout(Duration::from_secs(60), trimmer.ended())
            .await
            .expect("the task ends when the file is deleted")
            .unwrap();
    }
}
