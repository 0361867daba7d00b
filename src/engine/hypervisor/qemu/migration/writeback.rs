//! Continuous writeback of the disk during a migration.
//!
//! QEMU flushes both copies while the guest is stopped, so dirty pages on either host add to the downtime.

use crate::HypervisorError;
use blixard_util::blocking;
use rustix::fs::{Mode, OFlags};
use std::convert::Infallible;
use std::fs::File;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// How long a slow flush may hold up a migration.
pub(crate) const FLUSH_TIMEOUT: Duration = Duration::from_secs(120);
const FLUSH_INTERVAL: Duration = Duration::from_millis(250);
const SLOW_FLUSH: Duration = Duration::from_secs(1);

/// Flushes the files repeatedly. Calls `on_slow` every second during a slow flush: QEMU's own flush waits for the same
/// pages, so an idle link is no stall then.
pub(super) async fn run(disks: &[&Path], on_slow: impl Fn()) -> Result<Infallible, HypervisorError> {
    // The files stay open, so that they also report the errors of writeback between two flushes.
    let files = open(disks).await?;
    loop {
        sleep(FLUSH_INTERVAL).await;
        flush(files.clone(), &on_slow).await?;
    }
}

/// Writes back the pages that the guest dirtied before the migration.
pub(crate) async fn flush_once(disks: &[&Path], on_slow: impl Fn()) -> Result<(), HypervisorError> {
    flush(open(disks).await?, on_slow).await
}

async fn open(disks: &[&Path]) -> Result<Arc<[File]>, HypervisorError> {
    let paths = Vec::from_iter(disks.iter().map(|disk| disk.to_path_buf()));
    let open = |path| rustix::fs::open(path, OFlags::RDONLY | OFlags::NONBLOCK | OFlags::CLOEXEC, Mode::empty());
    let open_all = move || paths.into_iter().map(|path| open(path).map(File::from).map_err(failure)).collect();
    blocking::run(open_all).await.map_err(failure)?
}

async fn flush(files: Arc<[File]>, on_slow: impl Fn()) -> Result<(), HypervisorError> {
    let started = Instant::now();
    let mut flushing = std::pin::pin!(blocking::run(move || files.iter().try_for_each(File::sync_data)));
    loop {
        match timeout(SLOW_FLUSH, &mut flushing).await {
            Ok(flushed) => return flushed.map_err(failure)?.map_err(failure),
            Err(_elapsed) if started.elapsed() < FLUSH_TIMEOUT => on_slow(),
            Err(_elapsed) => {}
        }
    }
}

fn failure(error: impl std::fmt::Display) -> HypervisorError {
    HypervisorError::Transient(format!("cannot flush the VM's disk: {error}"))
}
