//! A forced quorum: the state with which one node goes on after the other voters are gone for good.
//!
//! The other voters may have committed entries that this node lacks. Numbers therefore skip ahead, so that none of
//! theirs comes to mean something else.

use super::Exclusion;
use super::apply::change_node;
use super::upgrade::{force_rules, raise_rules};
use super::votes::VoterRecord;
use crate::rules::RULES_SERVED_MIN;
use crate::transaction::Transaction;
use crate::transaction::context::Context;
use crate::{ArchiveRecord, ENTRY_FORMAT, EntryId, EventKind, Node, NodeId, NodeRole, Principal, RaftId, State};
use blixard_text::Refusal;

/// A month of lease renewals by ten nodes.
const SKIPPED_ENTRIES: u64 = 10_000_000;
/// For objects that programs create: jobs, operations and the messages of hooks.
const SKIPPED_TASKS: u64 = 1_000_000;
/// For objects that people create.
const SKIPPED_OBJECTS: u64 = 1_000;
/// Few, because every node keeps a list of the ids that are not in use.
const SKIPPED_NODES: u64 = 16;
/// Replaces an unbounded lease, which would never expire.
const LAST_LEASE_MS: u64 = 10_000;

impl State {
    /// The nodes that a forced quorum on this one would drop.
    pub fn other_voters(&self, survivor: NodeId) -> Vec<&Node> {
        let may_vote = |node: &&Node| node.role == NodeRole::Voter || self.nodes.may_vote(node);
        self.nodes.iter().filter(|node| node.id != survivor).filter(may_vote).collect()
    }

    /// True if these nodes are more than half of Raft's voters.
    pub fn is_majority(&self, nodes: &[NodeId]) -> bool {
        let voters = Vec::from_iter(self.nodes.iter().filter(|node| self.nodes.is_known_voter(node)));
        2 * voters.iter().filter(|voter| nodes.contains(&voter.id)).count() > voters.len()
    }

    /// The first state of a new log in which `survivor` is the only voter, and the history's records of that change.
    /// The leases of the dropped voters expire as usual once that node runs.
    pub fn with_only_voter(&self, survivor: NodeId) -> Result<(State, Vec<ArchiveRecord>), Refusal> {
        let name = self.nodes.existing(survivor)?.name;
        let dropped = Vec::from_iter(self.other_voters(survivor).iter().map(|node| node.id));
        let mut state = self.clone();
        state.skip_numbers();

        let mut cx = Context::new(state.seq, state.now, EntryId { node: survivor, boot: 0, n: 0 });
        cx.keeps_history = state.keeps_history();
        cx.rules = state.rules();
        let tx = &mut Transaction { state: &mut state, cx: &mut cx, by: &Principal::Agent, jobs_changed: 0 };
        for node in self.nodes.iter() {
            if node.id == survivor {
                make_only_voter(tx, survivor)?;
            } else if dropped.contains(&node.id) {
                drop_voter(tx, node.id, &name)?;
            } else if node.role == NodeRole::Learner && !node.is_dropped() {
                change_node(tx, node.id, EventKind::Set, |node| node.exclusion = Some(Exclusion::MustRejoin))?;
            }
        }
        // One of them may have been used.
        tx.state.nodes.invites.clear();
        raise_rules(tx);
        // Older rules cannot store that a voter is dropped, and the other nodes had no quorum to announce a release.
        if tx.rules().number() < RULES_SERVED_MIN {
            force_rules(tx, ENTRY_FORMAT)?;
        }
        let (_events, records) = cx.finish(&mut state.directories);
        Ok((state, records))
    }

    fn skip_numbers(&mut self) {
        self.seq += SKIPPED_ENTRIES;
        self.nodes.last_id += SKIPPED_NODES;
        self.nodes.last_raft += SKIPPED_OBJECTS;
        self.vms.skip_ids(SKIPPED_OBJECTS);
        self.volumes.skip_ids(SKIPPED_OBJECTS);
        self.images.skip_ids(SKIPPED_OBJECTS);
        self.users.skip_ids(SKIPPED_OBJECTS);
        self.jobs.skip_ids(SKIPPED_TASKS);
        self.operations.skip_ids(SKIPPED_TASKS);
        self.hooks.skip_messages(SKIPPED_TASKS);
    }
}

fn make_only_voter(tx: &mut Transaction<'_>, id: NodeId) -> Result<(), Refusal> {
    tx.state.nodes.last_raft += 1;
    let raft = RaftId(tx.state.nodes.last_raft);
    tx.state.nodes.votes = VoterRecord::of_only_voter(raft, tx.cx.seq);
    change_node(tx, id, EventKind::NewStore, |node| {
        node.raft = raft;
        node.role = NodeRole::Voter;
        node.exclusion = None;
        node.entry_format = ENTRY_FORMAT;
    })?;
    Ok(())
}

fn drop_voter(tx: &mut Transaction<'_>, id: NodeId, survivor: &str) -> Result<(), Refusal> {
    let event = EventKind::trouble(&format!("it was dropped when node '{survivor}' made itself the only voter"));
    change_node(tx, id, event, |node| {
        node.exclusion = Some(Exclusion::Dropped);
        node.role = NodeRole::Learner;
        node.up = false;
        node.joined_with = None;
        // It reads no further entry, so it must not hold back the rules.
        node.entry_format = ENTRY_FORMAT;
        if node.lease.is_unbounded() {
            node.lease.length_ms = LAST_LEASE_MS;
        }
    })?;
    Ok(())
}
