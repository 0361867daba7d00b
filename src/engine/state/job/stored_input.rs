//! The part of a job's input that is in the content store. The state has only hashes, and the nodes that hold each.
//!
//! ```text
//!   input = part, part, ..., tail          the tail is the `JobInput` in the state
//!
//!   Stage    a node has stored the tail and a new write as one blob, and names the node that must copy it
//!   Copies   that node has the blob too
//!   Commit   the part replaces the tail, and the write is acknowledged
//! ```
//!
//! The input does not change before the commit, so a write takes effect whole or not at all.

use super::quota::{allowance, exceeds_quota};
use crate::{InputPart, Job, JobId, JobState, Jobs, Node, NodeId, NodeScheduleState, Nodes};
use blixard_text::{Refusal, size};
use imbl::Vector;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// The input limit of one job.
pub const INPUT_BYTES_MAX: u64 = 1 << 30;
/// The largest part: a full tail and the largest write. A part is read into memory as a whole.
pub const PART_BYTES_MAX: u64 = 2 << 20;
/// The most parts of one input. It bounds the state if a full quota for tails turns small writes into parts.
const PARTS_MAX: usize = 16_384;
/// The limit on the stored input of all jobs, which users share like the other quotas.
const STORED_BYTES_MAX: u64 = 64 << 30;
/// The number of nodes that should hold each part.
pub const COPIES: usize = 2;

/// The stored prefix of one job's input.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredInput {
    parts: Vector<HeldPart>,
    staged: Option<StagedPart>,
}

/// A part, and the nodes that have its blob.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeldPart {
    pub part: InputPart,
    pub nodes: Vec<NodeId>,
}

/// The next part, before it counts as input.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StagedPart {
    pub held: HeldPart,
    /// The length of the tail that the part begins with.
    pub tail_bytes: u64,
    /// The node that must copy it.
    pub target: Option<NodeId>,
    /// The entry that staged it.
    pub seq: u64,
}

impl StoredInput {
    /// The total size of the committed parts.
    pub fn bytes(&self) -> u64 {
        self.parts.back().map_or(0, |last| last.part.end())
    }

    /// The committed parts, in order.
    pub fn parts(&self) -> impl DoubleEndedIterator<Item = &HeldPart> {
        self.parts.iter()
    }

    pub fn staged(&self) -> Option<&StagedPart> {
        self.staged.as_ref()
    }

    /// The committed parts and the staged one.
    pub fn blobs(&self) -> impl Iterator<Item = &HeldPart> {
        self.parts.iter().chain(self.staged.iter().map(|staged| &staged.held))
    }

    /// The committed part that contains `offset`.
    pub fn part_at(&self, offset: u64) -> Option<&HeldPart> {
        let after = self.parts.binary_search_by(|held| held.part.end().cmp(&offset));
        self.parts.get(after.map_or_else(|index| index, |index| index + 1))
    }

    pub(super) fn stage(&mut self, staged: StagedPart) {
        self.staged = Some(staged);
    }

    pub(super) fn commit(&mut self) {
        self.parts.extend(self.staged.take().map(|staged| staged.held));
    }

    /// Records that a node has gained or lost the blobs for which `is_meant` holds.
    pub(super) fn set_copies(&mut self, node: NodeId, present: bool, is_meant: impl Fn(&InputPart) -> bool) {
        let must_change = |held: &HeldPart| held.nodes.contains(&node) != present && is_meant(&held.part);
        let change = |held: &mut HeldPart| match present {
            true => held.nodes.push(node),
            false => held.nodes.retain(|holder| *holder != node),
        };
        // Unchanged parts stay shared with older versions of the state.
        let indexes: Vec<usize> =
            self.parts.iter().enumerate().filter(|(_, h)| must_change(h)).map(|(i, _)| i).collect();
        for index in indexes {
            self.parts.get_mut(index).into_iter().for_each(change);
        }
        self.staged.iter_mut().map(|staged| &mut staged.held).filter(|held| must_change(held)).for_each(change);
    }

    /// True if the parts have no gaps, starting at 0.
    pub(super) fn is_contiguous(&self) -> bool {
        self.blobs().try_fold(0, |end, held| (held.part.start == end).then(|| held.part.end())).is_some()
    }
}

impl Jobs {
    /// None if all of the job's input is in the state.
    pub fn stored_input(&self, id: JobId) -> Option<&StoredInput> {
        self.stored_inputs.get(&id)
    }

    pub fn stored_inputs(&self) -> impl Iterator<Item = (JobId, &StoredInput)> {
        self.stored_inputs.iter().map(|(id, stored)| (*id, stored))
    }

    pub fn stored_input_count(&self) -> usize {
        self.stored_inputs.len()
    }

    /// A cheap test that is false after any change to a stored input.
    pub fn has_same_stored_inputs(&self, older: &Jobs) -> bool {
        self.stored_inputs.ptr_eq(&older.stored_inputs)
            || (self.stored_inputs.is_empty() && older.stored_inputs.is_empty())
    }

    /// The size of the input that precedes the job's tail.
    pub fn stored_input_bytes(&self, id: JobId) -> u64 {
        self.stored_input(id).map_or(0, StoredInput::bytes)
    }

    /// The length of the job's whole input.
    pub fn input_bytes(&self, id: JobId) -> u64 {
        self.stored_input_bytes(id) + self.input(id).map_or(0, |tail| tail.len())
    }

    /// The hashes of all blobs that jobs refer to.
    pub fn input_hashes(&self) -> BTreeSet<String> {
        self.stored_inputs.values().flat_map(StoredInput::blobs).map(|held| held.part.sha256.clone()).collect()
    }

    /// Checks the limits for one more part. The input of arrays that have succeeded gives way, oldest first.
    pub(super) fn make_room_for_part(&mut self, job: &Job, part: &InputPart) -> Result<(), Refusal> {
        check_input_limit(part.end())?;
        if self.stored_input(job.id).is_some_and(|stored| stored.parts.len() >= PARTS_MAX) {
            let message = format!("no capacity: the input has {PARTS_MAX} stored parts; send it in larger writes");
            return Err(Refusal::no_space(message));
        }
        let (mut own, mut all) = (part.bytes, part.bytes);
        for (id, stored) in self.stored_inputs() {
            all += stored.bytes();
            own += if self.owner_of(id) == Some(&*job.owner) { stored.bytes() } else { 0 };
        }
        while exceeds_quota(own, all, STORED_BYTES_MAX)
            && let Some(spare) = self.stored_inputs.keys().copied().find(|id| self.has_succeeded(*id))
        {
            let bytes = self.stored_input_bytes(spare);
            all -= bytes;
            own -= if self.owner_of(spare) == Some(&*job.owner) { bytes } else { 0 };
            self.remove_input(spare);
        }
        if exceeds_quota(own, all, STORED_BYTES_MAX) {
            return Err(Refusal::no_space(format!(
                "no capacity: the jobs of user '{}' may have {} MiB of large input; wait, or delete failed ones",
                job.owner,
                allowance(own, all, STORED_BYTES_MAX) >> 20
            )));
        }
        Ok(())
    }

    /// The input of such a job is kept only in case its results are lost.
    fn has_succeeded(&self, id: JobId) -> bool {
        self.state_of(id) == Some(JobState::Succeeded)
    }

    /// Refuses to remove a node that has the only copy of a part.
    pub(crate) fn check_no_last_input_copy(&self, node: &Node) -> Result<(), Refusal> {
        let mut needed = self.stored_inputs().filter(|(id, _)| !self.has_succeeded(*id));
        match needed.find(|(_, stored)| stored.parts().any(|held| held.nodes == [node.id])) {
            None => Ok(()),
            Some((job, _)) => Err(Refusal::busy(format!(
                "node '{}' is busy: it has the only copy of the input of job {job}; drain it or delete the job, or use \
                 'forget' if the node is gone for good",
                node.name
            ))),
        }
    }

    /// Gives up the copies of a node that leaves the cluster.
    pub(crate) fn lose_input_copies_on(&mut self, node: NodeId) {
        let ids: Vec<JobId> = self.stored_inputs.keys().copied().collect();
        for id in ids {
            let Some(stored) = self.stored_inputs.get_mut(&id) else { continue };
            stored.set_copies(node, false, |_| true);
            if stored.parts().any(|held| held.nodes.is_empty()) && self.has_succeeded(id) {
                self.remove_input(id);
            }
        }
    }

    /// Takes over the stored inputs of a backup, whose blobs are restored to the new cluster's only node.
    pub(crate) fn restore_stored_inputs(&mut self, backup: &Jobs, nodes: &[NodeId]) {
        let restored = |stored: &StoredInput| StoredInput {
            parts: stored.parts().map(|held| HeldPart { part: held.part.clone(), nodes: nodes.to_vec() }).collect(),
            staged: None,
        };
        self.stored_inputs = backup.stored_inputs().map(|(id, stored)| (id, restored(stored))).collect();
    }
}

pub(super) fn check_input_limit(bytes: u64) -> Result<(), Refusal> {
    if bytes <= INPUT_BYTES_MAX {
        return Ok(());
    }
    Err(Refusal::no_space(format!(
        "no capacity: input exceeds the limit of {}; compress it, or let the job fetch it (network=yes)",
        size::print(INPUT_BYTES_MAX)
    )))
}

/// True if the node is up, can serve other nodes and is not being emptied.
fn can_hold(node: &Node) -> bool {
    let is_staying = matches!(node.schedule, NodeScheduleState::Open | NodeScheduleState::Cordoned);
    is_staying && node.is_live() && !node.address.is_empty()
}

impl Nodes {
    /// The nodes that can take a copy of a job's input. The order differs between jobs, which spreads the copies.
    pub fn input_holder_candidates(&self, job: JobId) -> Vec<NodeId> {
        let mut nodes: Vec<NodeId> = self.iter().filter(|node| can_hold(node)).map(|node| node.id).collect();
        let first = job.0.checked_rem(nodes.len() as u64).unwrap_or(0);
        nodes.rotate_left(usize::try_from(first).unwrap_or(0));
        nodes
    }

    /// The `candidates` that must fetch a part because too few of them have it.
    pub fn input_copy_targets(&self, held: &HeldPart, candidates: &[NodeId]) -> Vec<NodeId> {
        let has_source = held.nodes.iter().filter_map(|id| self.get(*id)).any(Node::is_live);
        let copies = held.nodes.iter().filter(|id| candidates.contains(id)).count();
        let missing = if has_source { COPIES.saturating_sub(copies) } else { 0 };
        candidates.iter().copied().filter(|id| !held.nodes.contains(id)).take(missing).collect()
    }
}

impl Jobs {
    /// A job whose input another node must fetch from this one before its drain can finish.
    pub fn input_to_hand_over(&self, nodes: &Nodes, node: NodeId) -> Option<JobId> {
        let must_wait = |(job, stored): &(JobId, &StoredInput)| {
            let candidates = nodes.input_holder_candidates(*job);
            let is_last = |held: &&HeldPart| {
                held.nodes.contains(&node) && !held.nodes.iter().any(|holder| candidates.contains(holder))
            };
            stored.parts().filter(is_last).any(|held| !nodes.input_copy_targets(held, &candidates).is_empty())
        };
        self.stored_inputs().find(must_wait).map(|(job, _)| job)
    }
}
