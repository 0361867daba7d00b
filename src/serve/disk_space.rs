//! Free disk space monitoring, and the upkeep of the reserve file.
//!
//! A member must write every replicated entry, and a full disk would make its log fail. So it stops before its reserve
//! is used up and resumes when there is space again. Meanwhile the other members either have a majority or wait for it.

use super::error::NodeExitReason;
use blixard_engine::Engine;
use blixard_engine_log::{DISK_RESUME_BYTES, Log, LogDiskSpace, RaftLog, check_disk_space};
use blixard_util::{blocking, disk_reserve};
use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// The interval for polling free space. File systems send no notification.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The shortest interval between refills. Each wakes a blocking thread, and nearly all find the reserve full.
const REFILL_INTERVAL_MIN: Duration = Duration::from_millis(200);

/// Waits until the data directory has enough free space for the log. Call it before writing anything.
pub(super) async fn wait_for_space(data_dir: &Path) {
    let mut is_logged = false;
    while let Err(why) = check_disk_space(data_dir, DISK_RESUME_BYTES) {
        if !std::mem::replace(&mut is_logged, true) {
            blixard_util::error!(why, "this node is waiting for free disk space before it participates again");
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Refills the reserve and checks the free space as the log grows, until `stop`. Fails when there is so little that the
/// process must exit. A worker has no `store`.
pub(super) async fn watch(
    engine: Engine,
    store: Option<Arc<RaftLog>>,
    exit_reason: Arc<OnceLock<NodeExitReason>>,
    stop: CancellationToken,
) -> Result<(), String> {
    let checked = async {
        match &store {
            Some(store) => check_space(&engine, store, &exit_reason).await,
            None => std::future::pending().await,
        }
    };
    tokio::select! {
        () = stop.cancelled() => Ok(()),
        ended = refill_reserve(&engine) => ended,
        ended = checked => ended,
    }
}

async fn refill_reserve(engine: &Engine) -> Result<(), String> {
    let mut changes = engine.coalesced_changes();
    let mut has_failed = false;
    loop {
        let refilled = blocking::run(disk_reserve::refill).await?;
        if let (Err(error), false) = (&refilled, has_failed) {
            blixard_util::warn!(%error, "cannot allocate the reserve file: a full disk may stop this node");
        }
        has_failed = refilled.is_err();
        tokio::time::sleep(REFILL_INTERVAL_MIN).await;
        changes.changed().await?;
    }
}

async fn check_space(engine: &Engine, store: &RaftLog, exit_reason: &OnceLock<NodeExitReason>) -> Result<(), String> {
    let mut changes = engine.coalesced_changes();
    let mut was_low = false;
    loop {
        let is_low = match store.disk_space() {
            LogDiskSpace::Critical(why) if !store.is_sole_replica() => {
                let _first = exit_reason.set(NodeExitReason::Restart);
                return Err(why);
            }
            LogDiskSpace::Critical(why) | LogDiskSpace::Low(why) => {
                if !was_low {
                    blixard_util::error!(why, "disk space is low: users can only stop and delete through this node");
                }
                true
            }
            LogDiskSpace::Enough => {
                if was_low {
                    blixard_util::info!("there is enough free disk space again");
                }
                false
            }
        };
        was_low = is_low;
        changes.changed().await?;
    }
}
