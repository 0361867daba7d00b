//! Waiting for a condition on the replicated state.

use crate::handle::Engine;

/// Returns once `holds` is true. If the engine stops, the caller's task is stopped too.
pub async fn until(engine: &Engine, holds: impl Fn() -> bool) {
    let mut changes = engine.coalesced_changes();
    while !holds() {
        if changes.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
    }
}
