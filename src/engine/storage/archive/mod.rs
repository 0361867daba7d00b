//! The archive, which users know as the history database: what grows without bound and so is kept out of the state.
//!
//! ```text
//! applier ──records──► feed ──batches──► writer ──► store ◄── readers
//!                                          └──────◄── a peer's copy
//! ```
//!
//! `apply` emits the records, so every member builds the same archive. A store's [`Position`] is written with each
//! batch, and a replay skips the records up to it. A snapshot is saved only once the store has reached it, so the log
//! always has the records that a store lacks. If it does not, because the store is damaged or missing or the snapshot
//! came from the leader, the writer fetches a copy from a peer.

mod feed;
mod file;
mod handle;
mod memory;
mod query;
mod sqlite;
mod status;
mod store;
mod writer;

pub(crate) use feed::Step;
pub use file::{ArchiveFile, ArchiveSource};
pub use handle::{Archive, ArchiveOptions};
pub use memory::MemoryStore;
pub use query::{Query, Rows, Value};
pub use sqlite::{SCHEMA, SqliteStore, query_main};
pub use status::{ArchiveCondition, ArchiveStatus};
pub use store::{ArchiveStore, OldestRows, PendingCopy, Position, Records, StoreError};
pub use writer::OnLoss;
