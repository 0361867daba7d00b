//! Progress reports from `blixard run-backup` to its daemon.

use blixard_backup::progress::{Listener, Work};
use blixard_engine::local::backup_job::{Phase, Progress};
use std::cell::Cell;
use std::io::{self, Write};
use std::time::{Duration, Instant};

/// The dashboard reads the progress once a second.
const REPORT_INTERVAL: Duration = Duration::from_millis(500);

pub(super) fn reporter() -> Listener {
    let last = Cell::new(None::<(Work, Instant)>);
    Box::new(move |work, done_bytes, total_bytes| {
        let is_recent = last.get().is_some_and(|(last_work, at)| last_work == work && at.elapsed() < REPORT_INTERVAL);
        if is_recent && done_bytes < total_bytes {
            return;
        }
        last.set(Some((work, Instant::now())));
        let phase = match work {
            Work::Verifying => Phase::Verifying,
            Work::Copying => Phase::Copying,
        };
        // If the daemon is gone, the next request to the tree fails too.
        let _ = writeln!(io::stdout(), "{}", serde_json::json!(Progress { phase, done_bytes, total_bytes }));
    })
}
