//! A line on the terminal that says what is waited for, and for how long by now. Where the standard error is no terminal there is none.

use indicatif::{ProgressBar, ProgressStyle};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// How often the line is drawn anew: what counts seconds needs no more.
const REDRAW_INTERVAL: Duration = Duration::from_millis(250);
/// What is over sooner is not worth a line that comes and goes.
const SPINNER_DELAY: Duration = Duration::from_millis(300);

/// Does what was printed last end within a line? Drawing there would wipe it out.
static IS_MID_LINE: AtomicBool = AtomicBool::new(false);

/// To be told of whatever is printed, on the standard output or error.
pub(super) fn record_output(bytes: &[u8]) {
    if let Some(last) = bytes.last() {
        IS_MID_LINE.store(*last != b'\n', Ordering::Relaxed);
    }
}

/// The line. It goes when it is dropped, or before.
pub(super) struct Spinner(ProgressBar);

impl Spinner {
    /// Draws it.
    pub(super) fn new(label: &str) -> Spinner {
        if IS_MID_LINE.load(Ordering::Relaxed) {
            return Spinner(ProgressBar::hidden());
        }
        let bar = ProgressBar::new_spinner().with_message(label.to_owned());
        if let Ok(style) = ProgressStyle::with_template("{spinner} {msg} ({elapsed})") {
            bar.set_style(style);
        }
        bar.enable_steady_tick(REDRAW_INTERVAL);
        Spinner(bar)
    }

    /// Makes room for something else, for good.
    pub(super) fn clear(&self) {
        if !self.0.is_finished() {
            self.0.finish_and_clear();
        }
    }
}

impl Drop for Spinner {
    fn drop(&mut self) {
        self.clear();
    }
}

/// Waits for something, and shows that it does.
pub(super) async fn with_spinner<T>(label: &str, future: impl Future<Output = T>) -> T {
    tokio::pin!(future);
    if let Ok(done) = tokio::time::timeout(SPINNER_DELAY, &mut future).await {
        return done;
    }
    let _line = Spinner::new(label);
    future.await
}
