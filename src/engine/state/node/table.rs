//! The nodes of the cluster, and the position and timestamp of each one's last entry.

use super::votes::VoterRecord;
use crate::node::LastDrain;
use crate::restore::FirstNode;
use crate::support::index::update_index;
use crate::support::sub_state::stored_as;
use crate::transaction::context::Context;
use crate::{ENTRY_FORMAT, Entry, EventKind, Invite, Node, NodeId, NodeRole, NodeScheduleState, RaftId, Subject, VmId};
use blixard_text::Refusal;
use blixard_util::clock::HybridTime;
use blixard_util::mutants::{Mutant, injected};
use imbl::{OrdMap, OrdSet};

/// The Raft identity of the node that bootstraps a store.
const FIRST_RAFT: RaftId = RaftId(1);

/// All nodes, with the open invitations and the recorded Raft voters.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Nodes {
    pub(super) all: OrdMap<NodeId, Node>,
    pub(super) last_id: u64,
    pub(super) last_raft: u64,
    /// The nodes that are being drained.
    pub(super) draining: OrdSet<NodeId>,
    /// The (boot, n) of each node's last applied entry.
    pub(super) submitters: OrdMap<NodeId, (u64, u64)>,
    /// The newest timestamp of each node's entries. It is kept outside [`Node`], so that applying an entry does not
    /// copy a node.
    pub(super) timestamps: OrdMap<NodeId, HybridTime>,
    pub(super) invites: OrdMap<u64, Invite>,
    pub(super) last_invite: u64,
    pub(super) votes: VoterRecord,
}

stored_as!(Nodes {
    all: nodes,
    last_id: last_node,
    last_raft: last_raft,
    draining: draining,
    submitters: submitters,
    timestamps: stamps,
    invites: invites,
    last_invite: last_invite,
    votes: votes,
});

impl Nodes {
    pub fn get(&self, id: NodeId) -> Option<&Node> {
        self.all.get(&id)
    }

    pub fn contains(&self, id: NodeId) -> bool {
        self.all.contains_key(&id)
    }

    pub fn named(&self, name: &str) -> Option<&Node> {
        self.all.values().find(|n| n.name == name)
    }

    pub fn by_raft_id(&self, raft: RaftId) -> Option<&Node> {
        self.all.values().find(|node| node.raft == raft)
    }

    /// The node that a certificate identifies. Both name and id must match, because a name can be reused.
    pub fn for_certificate(&self, name: &str, number: Option<u64>) -> Option<&Node> {
        self.all.get(&NodeId(number?)).filter(|node| node.name == name && !node.is_dropped())
    }

    /// All nodes, in id order.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = &Node> {
        self.all.values()
    }

    /// The nodes whose desired role is voter.
    pub fn voters(&self) -> impl Iterator<Item = &Node> {
        self.all.values().filter(|node| node.role == NodeRole::Voter)
    }

    /// Whether a node with this id has been removed or dropped. False for an id that this replica has not seen yet,
    /// such as a node that has just joined.
    pub fn is_removed(&self, id: NodeId) -> bool {
        id.0 <= self.last_id && self.all.get(&id).is_none_or(Node::is_dropped)
    }

    /// The ids of all removed nodes.
    pub fn removed_ids(&self) -> impl Iterator<Item = u64> {
        (1..=self.last_id).filter(|number| self.is_removed(NodeId(*number)))
    }

    /// The newest entry format that every node supports. A newer one cannot be used until the last node is upgraded.
    pub fn entry_format(&self) -> u8 {
        self.all.values().map(|node| node.entry_format).min().unwrap_or(ENTRY_FORMAT)
    }

    /// The newest timestamp of this node's entries, or the time it joined if it has submitted none.
    pub fn newest_timestamp(&self, node: NodeId) -> Option<HybridTime> {
        self.timestamps.get(&node).copied()
    }

    /// The (boot, n) of a node's last applied entry.
    pub fn last_entry_of(&self, node: NodeId) -> Option<(u64, u64)> {
        self.submitters.get(&node).copied()
    }

    /// The lower median of the newest timestamps of Raft's current voters, so that a minority of fast clocks cannot
    /// advance it.
    ///
    /// Desired roles are ignored. A future voter may never come up, and leaving out a departing voter could let a
    /// minority decide alone.
    pub(crate) fn median_timestamp(&self) -> HybridTime {
        self.median_of_voters(|voter| self.newest_timestamp(voter))
    }

    /// The highest value that a majority has reached.
    pub(crate) fn median_of_voters<T: Copy + Default + Ord>(&self, value_of: impl Fn(NodeId) -> Option<T>) -> T {
        let voters = self.all.values().filter(|node| self.is_known_voter(node));
        let mut values = Vec::from_iter(voters.filter_map(|node| value_of(node.id)));
        values.sort_unstable();
        values.get(values.len().saturating_sub(1) / 2).copied().unwrap_or_default()
    }

    pub(crate) fn existing(&self, id: NodeId) -> Result<Node, Refusal> {
        let missing_error =
            || Refusal::not_found(format!("node {id} was not found: it has been removed or never existed"));
        self.all.get(&id).cloned().ok_or_else(missing_error)
    }

    /// True if disks are to be copied off this node: it is being emptied, and is live so that it can serve them.
    pub(crate) fn is_evacuating_disks(&self, id: NodeId) -> bool {
        let is_emptying = |node: &Node| {
            matches!(
                node.schedule,
                NodeScheduleState::Draining | NodeScheduleState::Leaving | NodeScheduleState::Drained
            )
        };
        self.all.get(&id).is_some_and(|node| node.is_live() && is_emptying(node))
    }

    /// The nodes that are being drained, in id order.
    pub(crate) fn draining(&self) -> impl Iterator<Item = NodeId> {
        self.draining.iter().copied()
    }

    pub(crate) fn is_draining(&self, id: NodeId) -> bool {
        self.draining.contains(&id)
    }
}

impl Nodes {
    /// Records an entry as its node's latest, unless it is a duplicate or its timestamp is older than the previous one.
    pub(crate) fn record_submission(&mut self, entry: &Entry) -> Result<(), Refusal> {
        let position = (entry.id.boot, entry.id.n);
        let before = |last: (u64, u64)| match last {
            (boot, _) if injected(Mutant::OldBoot) && boot != entry.id.boot => false,
            _ => position <= last && !injected(Mutant::Dedupe),
        };
        if self.last_entry_of(entry.id.node).is_some_and(before) {
            return Err(Refusal::exists(format!("the entry {} exists already: it was applied before", entry.id)));
        }
        self.submitters.insert(entry.id.node, position);
        if let Some(newest) = self.timestamps.get_mut(&entry.id.node) {
            if entry.at < *newest {
                return Err(Refusal::invalid(format!(
                    "invalid entry {}: its timestamp is older than that of the node's previous entry",
                    entry.id
                )));
            }
            *newest = entry.at;
        }
        Ok(())
    }

    /// Changes a node, gives it a new version and emits the event.
    pub(super) fn change(
        &mut self,
        cx: &mut Context,
        id: NodeId,
        event: EventKind,
        change: impl FnOnce(&mut Node),
    ) -> Result<(), Refusal> {
        let (now, seq) = (cx.now, cx.seq);
        let Some(node) = self.all.get_mut(&id) else {
            return Err(Refusal::not_found(format!("node {id} was not found")));
        };
        change(node);
        let indexed = self.draining.contains(&id).then_some(id);
        update_index(&mut self.draining, indexed, node.schedule.is_draining().then_some(id));
        node.version += 1;
        (node.changed, node.changed_seq) = (now, seq);
        node.history.push(seq, now, &event);
        let subject = Subject::Node(id, node.name.as_str().into());
        cx.event(subject, event);
        Ok(())
    }

    pub(crate) fn set_last_drain(&mut self, id: NodeId, drain: LastDrain) {
        if let Some(node) = self.all.get_mut(&id) {
            node.last_drain = drain.into();
        }
    }

    pub(crate) fn set_moving_vm(&mut self, id: NodeId, moving: Option<VmId>) {
        if let Some(node) = self.all.get_mut(&id) {
            node.moving = moving;
        }
    }

    /// Adds a new node. Its creation time is its first timestamp.
    pub(crate) fn insert(&mut self, node: Node) {
        (self.last_id, self.last_raft) = (self.last_id.max(node.id.0), self.last_raft.max(node.raft.0));
        self.timestamps.insert(node.id, node.changed);
        self.all.insert(node.id, node);
    }

    pub(crate) fn remove(&mut self, cx: &mut Context, node: &Node) {
        self.all.remove(&node.id);
        self.draining.remove(&node.id);
        self.timestamps.remove(&node.id);
        self.submitters.remove(&node.id);
        cx.event(Subject::Node(node.id, node.name.as_str().into()), EventKind::Removed);
    }

    /// Replaces all nodes with the first one of a restored cluster. IDs continue from their old values.
    pub(crate) fn restore(&mut self, first: &FirstNode<'_>, seq: u64, now: HybridTime) {
        let id = NodeId(self.last_id + 1);
        let mut node = Node {
            raft: FIRST_RAFT,
            address: first.address.to_owned(),
            entry_format: ENTRY_FORMAT,
            release: first.release.to_owned(),
            ..Node::new(id, first.name, now, seq)
        };
        node.history.push(seq, now, &EventKind::Created);
        *self = Nodes { last_raft: self.last_raft, last_invite: self.last_invite, ..Nodes::default() };
        self.insert(node);
        self.submitters.insert(id, (0, 0));
    }
}
