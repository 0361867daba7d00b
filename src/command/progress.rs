//! A progress spinner that shows the current wait and its elapsed time. It is hidden if standard error is not a
//! terminal.

use indicatif::{ProgressBar, ProgressStyle};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// Often enough for a display of seconds.
const REDRAW_INTERVAL: Duration = Duration::from_millis(250);
/// Shorter waits get no spinner, to avoid flicker.
const SPINNER_DELAY: Duration = Duration::from_millis(300);

/// True if the last output did not end with a newline. Drawing the spinner would erase that line.
static IS_MID_LINE: AtomicBool = AtomicBool::new(false);

/// Must be called with everything that is printed to standard output or error.
pub fn record_output(bytes: &[u8]) {
    if let Some(last) = bytes.last() {
        IS_MID_LINE.store(*last != b'\n', Ordering::Relaxed);
    }
}

/// A spinner line. Dropping it clears it.
pub struct Spinner(ProgressBar);

impl Spinner {
    pub fn new(label: &str) -> Spinner {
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

    pub fn is_hidden(&self) -> bool {
        self.0.is_hidden()
    }

    pub fn set_label(&self, label: String) {
        self.0.set_message(label);
    }

    /// Removes the spinner permanently, to make way for other output.
    pub fn clear(&self) {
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

/// Awaits a future, showing a spinner if it takes a while.
pub async fn with_spinner<T>(label: &str, future: impl Future<Output = T>) -> T {
    tokio::pin!(future);
    if let Ok(done) = tokio::time::timeout(SPINNER_DELAY, &mut future).await {
        return done;
    }
    let _line = Spinner::new(label);
    future.await
}
