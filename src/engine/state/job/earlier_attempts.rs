//! A job's earlier attempts: which of them keep their output, and on which nodes they ran.

use crate::{Job, JobSummary, NodeId};
use serde::{Deserialize, Serialize};
use std::ops::Range;

/// The number of attempts before the latest whose output is kept. With `output=`, it bounds a job's disk space.
const EARLIER_ATTEMPTS_MAX: u64 = 10;

/// A node that the job has left for another.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct FormerNode {
    node: NodeId,
    last_attempt: u64,
}

impl JobSummary {
    /// The attempts before the latest whose output is kept.
    pub fn earlier_attempts(self) -> Range<u64> {
        self.attempt.saturating_sub(EARLIER_ATTEMPTS_MAX).max(1)..self.attempt
    }
}

impl Job {
    /// The node of the latest attempt, or of one of [`JobSummary::earlier_attempts`].
    pub fn node_of_attempt(&self, attempt: u64) -> Option<NodeId> {
        match self.former_nodes.iter().find(|former| attempt <= former.last_attempt) {
            Some(former) => Some(former.node),
            None => self.node,
        }
    }

    /// Remembers the node of the latest attempt, if the next attempt goes to another.
    pub(crate) fn record_move(&mut self, next: NodeId) {
        let Some(node) = self.node.filter(|node| *node != next) else { return };
        let oldest = self.summary().earlier_attempts().start;
        self.former_nodes.retain(|former| former.last_attempt >= oldest);
        self.former_nodes.push(FormerNode { node, last_attempt: self.attempt });
    }
}
