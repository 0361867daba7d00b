//! The path of a log entry: admission, dispatch to its handlers, and the checks afterwards.

mod apply;
mod bootstrap;
pub(crate) mod context;
mod dispatch;
pub mod entry;
pub(crate) mod idempotency;
mod invariants;
pub(crate) mod transaction;
pub mod uncommitted;
pub(crate) mod upgrade;
