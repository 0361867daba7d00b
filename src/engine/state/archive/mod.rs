//! The records that `apply` emits for the archive, which is the history database beside the state.
//!
//! Records are neither stored in the state nor part of the digest, and `apply` never reads the archive. They depend
//! only on the log, so every member builds the same database. They share the state's objects, and the thread that
//! writes the database formats them.

pub(super) mod emit;
mod rows;
pub mod session;

pub use rows::{AttemptRow, EventRow, JobRow, RunOutcome, SessionRow, VmRunEnd, VmRunRow};

use super::{Job, JobId};
use bytes::Bytes;
use std::sync::Arc;

/// One change to the archive.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ArchiveRecord {
    /// Replaces the row of an earlier end of the same job.
    JobEnded(JobRow),
    AttemptEnded(AttemptRow),
    /// A run has started or ended.
    VmRun(VmRunRow),
    Event(EventRow),
    Session(SessionRow),
    /// Deletes the public rows that ended before this time, in milliseconds since the Unix epoch.
    Prune {
        before_ms: u64,
    },
    /// Stores a job that has left the state.
    PutJob(Arc<Job>),
    DropJob(JobId),
    /// Stores an encrypted part of an OpenTofu state.
    PutPart {
        blob: u64,
        index: u32,
        bytes: Bytes,
    },
    /// Deletes all parts of a blob.
    DropBlob(u64),
}
