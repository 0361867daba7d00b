//! The path of a log entry: admission, dispatch to its handlers, and the checks afterwards.

mod apply;
mod bootstrap;
mod dispatch;
pub mod entry;
pub(crate) mod idempotency;
mod invariants;
pub mod uncommitted;
