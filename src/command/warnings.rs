//! Prints the warnings that a node gives about a command's writes, each text once.

use crate::output::warn;
use blixard_client::{Call, Error};
use std::collections::BTreeSet;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::time::timeout;

/// The time for one request.
const AVAILABLE_TIMEOUT: Duration = Duration::from_millis(500);

/// The texts that this command has shown, as a warning or in a question.
static SHOWN: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());

fn shown() -> MutexGuard<'static, BTreeSet<String>> {
    SHOWN.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Returns false if the text has been shown already.
pub(crate) fn mark_as_shown(text: &str) -> bool {
    shown().insert(text.to_owned())
}

pub fn warn_once(text: impl AsRef<str>) {
    if mark_as_shown(text.as_ref()) {
        warn(text);
    }
}

/// For a warning from an object's status. A reply may have had it already, with the object's name before it.
pub fn warn_of_status(text: impl AsRef<str>) {
    let is_shown = shown().iter().any(|earlier| earlier.contains(text.as_ref()));
    if !is_shown {
        warn_once(text);
    }
}

/// Prints those that the call has received so far.
pub fn print(call: &Call) {
    call.warnings().iter().for_each(warn_once);
}

/// For a command that gives up on a call before it has read the reply.
pub async fn print_available(call: &mut Call) {
    let _abandoned = timeout(AVAILABLE_TIMEOUT, wait(call)).await;
}

/// Like [`Call::wait`], but prints each warning when it arrives, because the work may take hours.
pub async fn wait(call: &mut Call) -> Result<(), Error> {
    print(call);
    while call.advance().await? {
        print(call);
    }
    call.wait().await
}
