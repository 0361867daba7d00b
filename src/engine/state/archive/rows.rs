//! The contents of the archive's public rows.

use crate::archive::session::Session;
use crate::{Event, Job, Vm};
use blixard_util::clock::HybridTime;
use std::sync::Arc;

/// A job that has reached a final state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JobRow {
    pub job: Arc<Job>,
    /// The name of the node of its last attempt.
    pub node: Option<Arc<str>>,
}

/// An attempt that has ended, with or without a result.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AttemptRow {
    /// The job just after the attempt.
    pub job: Arc<Job>,
    pub node: Option<Arc<str>>,
    /// When the cluster learned of the end.
    pub at: HybridTime,
}

/// The life of one VM process.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VmRunRow {
    /// The VM during the run.
    pub vm: Arc<Vm>,
    pub node: Option<Arc<str>>,
    pub started: HybridTime,
    /// None while it runs.
    pub end: Option<VmRunEnd>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VmRunEnd {
    pub at: HybridTime,
    pub outcome: RunOutcome,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RunOutcome {
    Stopped,
    Failed(Arc<str>),
    /// The VM starts again, on the same node or another.
    Restarted,
    /// Its node was lost or forgotten.
    Lost,
    /// The record stops here: history was turned off, or the cluster was restored from a backup.
    Unknown,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EventRow {
    pub event: Event,
    /// The user who owns the subject.
    pub owner: Option<Arc<str>>,
    /// The subject's name, if its path has only an id.
    pub name: Option<Arc<str>>,
    /// The user whose command caused it.
    pub actor: Option<Arc<str>>,
}

/// A user's entry into a guest.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SessionRow {
    pub seq: u64,
    pub at: HybridTime,
    pub vm: Arc<Vm>,
    pub actor: Arc<str>,
    pub session: Session,
}
