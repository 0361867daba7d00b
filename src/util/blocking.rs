//! Runs blocking work off the async runtime's threads.
//!
//! On a single-threaded runtime the work runs inline, so that a simulation never depends on the timing of a pool
//! thread.

use tokio::runtime::{Handle, RuntimeFlavor};

/// Runs `work` on the blocking pool, if there is one. Fails if it panics or the runtime is shutting down.
pub async fn run<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Result<T, String> {
    if Handle::current().runtime_flavor() == RuntimeFlavor::CurrentThread {
        return Ok(work());
    }
    // Boxed, so that tokio's task code is not generated for each closure.
    let work: Box<dyn FnOnce() -> T + Send> = Box::new(work);
    tokio::task::spawn_blocking(work).await.map_err(|error| error.to_string())
}
