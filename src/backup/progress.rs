//! Progress reports from `blixard run-backup` to its daemon.

use blixard_engine::local::backup_job::{Phase, Progress};
use std::cell::Cell;
use std::io::{self, Write};
use std::time::{Duration, Instant};

/// The dashboard reads the progress once a second.
const REPORT_INTERVAL: Duration = Duration::from_millis(500);

/// The default one prints nothing.
#[derive(Default)]
pub(super) struct Reporter {
    is_enabled: bool,
    last: Cell<Option<(Phase, Instant)>>,
}

impl Reporter {
    pub(super) fn enable(&mut self) {
        self.is_enabled = true;
    }

    pub(super) fn verified(&self, done_bytes: u64, total_bytes: u64) {
        self.report(Progress { phase: Phase::Verifying, done_bytes, total_bytes });
    }

    pub(super) fn copied(&self, done_bytes: u64, total_bytes: u64) {
        self.report(Progress { phase: Phase::Copying, done_bytes, total_bytes });
    }

    fn report(&self, progress: Progress) {
        if !self.is_enabled {
            return;
        }
        let is_recent =
            self.last.get().is_some_and(|(phase, at)| phase == progress.phase && at.elapsed() < REPORT_INTERVAL);
        if is_recent && progress.done_bytes < progress.total_bytes {
            return;
        }
        self.last.set(Some((progress.phase, Instant::now())));
        // If the daemon is gone, the next request to the tree fails too.
        let _ = writeln!(io::stdout(), "{}", serde_json::json!(progress));
    }
}
