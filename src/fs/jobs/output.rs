//! What the readers of a job's output share.

use crate::core::handles::OpenContext;
use blixard_engine_state::{JobId, State};
use blixard_fs_tree::StreamRequest;
use blixard_text::Refusal;
use bytes::Bytes;

/// An output stream that only grows.
pub(super) trait Output: Send + Sync + 'static {
    fn context(&self) -> &OpenContext;
    /// Reads at an offset, or without one at the cursor. `count` is not 0.
    fn read(&self, at: Option<u64>, count: usize) -> impl Future<Output = Result<Bytes, Refusal>> + Send;
    /// The length of the output so far.
    fn size(&self, request: StreamRequest) -> impl Future<Output = Result<u64, Refusal>> + Send;
}

/// Waits until `decide` has an answer for the current state.
pub(super) async fn await_state<T>(open: &OpenContext, decide: impl Fn(&State) -> Option<T>) -> Result<T, Refusal> {
    let mut changes = open.server.engine().changes();
    loop {
        changes.borrow_and_update();
        if let Some(answer) = decide(&open.server.state()) {
            return Ok(answer);
        }
        changes.changed().await.map_err(|_closed| shutting_down())?;
    }
}

/// The error for the files of a job that has run but has no node.
pub(super) fn not_restored(job: JobId) -> Refusal {
    Refusal::not_found(format!(
        "the output and files of job {job} were not found: it ran before this cluster was restored, and a backup does \
         not have them"
    ))
}

pub(super) fn shutting_down() -> Refusal {
    Refusal::again("interrupted: the node is shutting down")
}
