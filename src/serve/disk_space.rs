//! Room on the disk of a member: what comes from the others is written whether this node wants it or not, and a disk that is full is the end of its
//! log. It ends before, and begins again when there is room; the others have a majority meanwhile, or wait for it.

use super::membership_sync::NodeExitReason;
use crate::engine::Engine;
use crate::engine::log::{DISK_RESERVE_BYTES, Log, LogDiskSpace, RaftLog, check_disk_space};
use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// How often a node that waits for room looks for it: a file system tells nobody.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Before anything is written: returns when there is room for the log in this data folder.
pub(super) async fn wait_for_space(data_dir: &Path) {
    let mut is_logged = false;
    while let Err(why) = check_disk_space(data_dir, DISK_RESERVE_BYTES) {
        if !std::mem::replace(&mut is_logged, true) {
            tracing::error!(why, "this node waits for room on its disk before it takes part again");
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Looks as the log grows how much room is left, until `stop`.
///
/// # Errors
/// So little that the process has to end: a sentence.
pub(super) async fn watch(
    engine: Engine,
    store: Arc<RaftLog>,
    exit_reason: Arc<OnceLock<NodeExitReason>>,
    stop: CancellationToken,
) -> Result<(), String> {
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
                    tracing::error!(why, "users can write nothing through this node");
                }
                true
            }
            LogDiskSpace::Enough => {
                if was_low {
                    tracing::info!("there is room on the disk again");
                }
                false
            }
        };
        was_low = is_low;
        tokio::select! {
            () = stop.cancelled() => return Ok(()),
            changed = changes.changed() => changed?,
        }
    }
}
