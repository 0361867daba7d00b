//! Cluster membership: invitations, joins, Raft roles, leases and node removal.
//!
//! The state records the desired Raft membership, and the leader reconciles Raft with it. A Raft identity is never
//! reused: a node that lost its store gets a new one, because the new store does not know how the old identity voted.

use super::{NodeChanges, NodeScheduleState, OvercommitRatios, RATIO_PERCENT};
use crate::engine::state::apply::Transaction;
use crate::engine::state::keyword_enum::words;
use crate::engine::state::vm::constraints::check_labels;
use crate::engine::state::{
    AccessTarget, Conditions, ENTRY_FORMAT, ENTRY_FORMAT_MIN, EventKind, Node, NodeId, ObjectKind, Operation, Reply,
    State, Subject,
};
use crate::text::attrs::shown;
use crate::text::{Refusal, name};
use crate::util::mutants::{Mutant, injected};
use serde::{Deserialize, Serialize};

/// The most invitations open at once; more hosts than an operator starts in an hour.
pub const INVITES_MAX: usize = 64;
/// The longest validity of an invitation: one week.
pub const INVITE_MS_MAX: u64 = 7 * 24 * 3_600_000;
/// Seven voters tolerate three failures, and each additional voter slows every commit.
pub const VOTERS_MAX: usize = 7;
pub const NODES_MAX: usize = 1_024;
/// Fits a DNS name (RFC 1035) and a port.
pub const ADDRESS_BYTES_MAX: usize = 262;
/// The longest release version string.
pub const RELEASE_BYTES_MAX: usize = 64;

words!(
    /// A node's desired role in Raft.
    #[derive(Default)]
    NodeRole: "role" {
        /// Replicates the log and counts towards the quorum.
        #[default]
        Voter = "voter",
        /// Replicates the log but does not vote.
        Learner = "learner",
        /// Is not a Raft member; follows the log of one.
        Worker = "worker",
    }
);

/// A Raft identity. The cluster allocates them from 1 and never reuses them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct RaftId(pub u64);

/// A node's liveness lease.
///
/// A lease has a length and a counter, and does not depend on wall-clock time. The holder measures the length from
/// before it submitted the renewal. Another node may expire the lease after waiting longer than that since it applied
/// the renewal, provided that the counter has not changed.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lease {
    /// The number of renewals; 0 if the node has never had a lease.
    pub counter: u64,
    pub length_ms: u64,
    /// Another node has waited out the lease and expired it.
    pub expired: bool,
}

/// A consistency checksum: how far a node has applied the log, and the result. Two nodes that report different digests
/// for the same entry have diverged.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConsistencyChecksum {
    /// The last applied entry.
    pub seq: u64,
    /// The first 8 bytes of the digest over all records up to `seq` and their outcomes.
    pub digest: u64,
}

/// A single-use invitation to join the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Invite {
    /// SHA-256 of the secret in its token.
    pub secret_sha256: [u8; 32],
    /// The role of the joining node.
    pub role: NodeRole,
    /// The expiry, in cluster time.
    pub expires_ms: u64,
    /// The user who issued it. The invitation is valid only while that user is an admin.
    #[serde(rename = "by")]
    pub issuer: String,
}

/// The ctl verbs of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum NodeVerb {
    /// Makes a learner a voter.
    Promote,
    /// Makes a voter a learner.
    Demote,
    /// Removes the node once Raft no longer counts its vote; rejected while it has VMs.
    Remove,
    /// Stops new VMs from being placed on the node.
    Cordon,
    /// Cordons the node and moves its VMs away, one at a time.
    Drain,
    /// Allows new VMs again and cancels any drain.
    Undrain,
    /// Drains the node, then removes it.
    Leave,
    /// Removes a permanently failed node: its VMs start elsewhere and its disks are lost. Rejected while the node is
    /// live.
    Forget,
}

/// The fields of [`super::Command::NodeJoin`].
pub(crate) struct NodeJoinArgs<'c> {
    pub(crate) secret_sha256: &'c [u8; 32],
    pub(crate) name: &'c str,
    pub(crate) address: &'c str,
    pub(crate) entry_format: u8,
    pub(crate) release: &'c str,
}

impl State {
    /// The newest entry format that every node supports. A newer one cannot be used until the last node is upgraded.
    pub fn entry_format(&self) -> u8 {
        self.nodes.values().map(|node| node.entry_format).min().unwrap_or(ENTRY_FORMAT)
    }

    /// The nodes whose desired role is voter.
    pub fn voters(&self) -> impl Iterator<Item = &Node> {
        self.nodes.values().filter(|node| node.role == NodeRole::Voter)
    }

    /// True if this hash matches an invitation, or the token of a node that has joined but has not yet been up.
    pub fn knows_token(&self, secret_sha256: &[u8; 32]) -> bool {
        self.invites.values().any(|invite| invite.secret_sha256 == *secret_sha256)
            || self.nodes.values().any(|node| node.joined_with == Some(*secret_sha256))
    }

    pub fn node_by_raft_id(&self, raft: RaftId) -> Option<&Node> {
        self.nodes.values().find(|node| node.raft == raft)
    }
}

impl Transaction<'_> {
    pub(crate) fn invite_new(
        &mut self,
        secret_sha256: [u8; 32],
        role: NodeRole,
        expires_ms: u64,
    ) -> Result<Reply, Refusal> {
        self.check_permission(AccessTarget::Cluster, Operation::Administer, "nodes/new")?;
        let now_ms = self.state.now.millis();
        if expires_ms <= now_ms || expires_ms > now_ms.saturating_add(INVITE_MS_MAX) {
            return Err(Refusal::invalid("invalid expires=: it must be in the future and at most a week from now"));
        }
        let open = |invite: &Invite| invite.expires_ms > now_ms;
        self.state.invites =
            self.state.invites.iter().filter(|(_, i)| open(i)).map(|(id, i)| (*id, i.clone())).collect();
        if self.state.invites.len() >= INVITES_MAX {
            return Err(Refusal::no_space(format!(
                "no capacity: the limit is {INVITES_MAX} open invitations; wait until some are used or expire"
            )));
        }
        let (id, issuer) = (self.state.last_invite + 1, self.user().to_owned());
        self.state.last_invite = id;
        self.state.invites.insert(id, Invite { secret_sha256, role, expires_ms, issuer });
        Ok(Reply::Created(id))
    }

    pub(crate) fn node_join(&mut self, join: &NodeJoinArgs<'_>) -> Result<Reply, Refusal> {
        name::check(join.name)?;
        check_address(join.address)?;
        check_format(join.name, join.entry_format, self.state.entry_format())?;
        check_release(join.release)?;
        // A retry of a join whose reply was lost.
        let before = self.state.nodes.values().find(|node| node.joined_with == Some(*join.secret_sha256));
        if let Some(node) =
            before.filter(|node| (node.name.as_str(), node.address.as_str()) == (join.name, join.address))
        {
            return Ok(Reply::Created(node.id.0));
        }
        let now_ms = self.state.now.millis();
        let found = self.state.invites.iter().find(|(_, invite)| invite.secret_sha256 == *join.secret_sha256);
        let Some((id, invite)) = found.map(|(id, invite)| (*id, invite.clone())) else {
            return Err(unknown_token());
        };
        if invite.expires_ms <= now_ms {
            return Err(Refusal::denied(
                "no permission: this token has expired; create a new one with 'blixard cluster invite'",
            ));
        }
        if !self.state.may(&invite.issuer, AccessTarget::Cluster, Operation::Administer) {
            return Err(Refusal::denied(format!(
                "no permission: user '{}', who issued this token, is no longer an admin; create a new one with \
                 'blixard cluster invite'",
                invite.issuer
            )));
        }
        if let Some(node) = self.state.node_named(join.name) {
            return Err(Refusal::exists(format!(
                "node '{}' exists already with ID {}: join with another --name, or first remove that node if it is \
                 permanently gone; the token is still valid",
                node.name, node.id
            )));
        }
        if self.state.nodes.len() >= NODES_MAX {
            return Err(Refusal::no_space(format!("no capacity: the limit is {NODES_MAX} nodes")));
        }
        if invite.role == NodeRole::Voter && self.state.voters().count() >= VOTERS_MAX {
            return Err(too_many_voters());
        }
        self.state.invites.remove(&id);
        let (now, seq) = (self.state.now, self.seq);
        let (node_id, raft) = (NodeId(self.state.last_node + 1), RaftId(self.state.last_raft + 1));
        (self.state.last_node, self.state.last_raft) = (node_id.0, raft.0);
        let node = Node {
            role: invite.role,
            raft,
            joined_with: Some(*join.secret_sha256),
            address: join.address.to_owned(),
            entry_format: join.entry_format,
            release: join.release.to_owned(),
            ..Node::new(node_id, join.name, now, seq)
        };
        self.state.nodes.insert(node_id, node);
        self.state.timestamps.insert(node_id, now);
        // The node has submitted nothing yet; its first entry will come from its first run.
        self.state.submitters.insert(node_id, (0, 0));
        self.event(Subject::Node(node_id, join.name.into()), EventKind::Created);
        Ok(Reply::Created(node_id.0))
    }

    pub(crate) fn node_raft_new(&mut self, id: NodeId, previous: RaftId) -> Result<Reply, Refusal> {
        let raft = RaftId(self.state.last_raft + 1);
        let node = self.existing_node(id)?;
        if node.raft != previous {
            return Ok(Reply::Created(node.raft.0));
        }
        self.state.last_raft = raft.0;
        self.change_node_by_id(id, EventKind::NewStore, |node| node.raft = raft)?;
        Ok(Reply::Created(raft.0))
    }

    pub(crate) fn node_reach(&mut self, address: &str, entry_format: u8, release: &str) -> Result<Reply, Refusal> {
        if !address.is_empty() {
            check_address(address)?;
        }
        check_release(release)?;
        let node = self.existing_node(self.node)?;
        if (node.address.as_str(), node.entry_format, node.release.as_str()) == (address, entry_format, release) {
            return Ok(Reply::Unchanged);
        }
        let others = self.state.nodes.values().filter(|node| node.id != self.node).map(|node| node.entry_format).min();
        check_format(&node.name, entry_format, others.max(self.state.rules).unwrap_or(entry_format))?;
        let reply = self.change_node(EventKind::Set, |node| {
            address.clone_into(&mut node.address);
            node.entry_format = entry_format;
            release.clone_into(&mut node.release);
        })?;
        self.raise_rules();
        Ok(reply)
    }

    pub(crate) fn node_verb(&mut self, id: NodeId, verb: NodeVerb, conditions: &Conditions) -> Result<Reply, Refusal> {
        let node = self.node_to_change(id, conditions)?;
        match verb {
            NodeVerb::Promote | NodeVerb::Demote if node.role == NodeRole::Worker => Err(Refusal::busy(format!(
                "node '{}' cannot change its role (busy): a worker has no Raft log; remove it and invite it as a \
                 learner",
                node.name
            ))),
            NodeVerb::Promote if node.role == NodeRole::Voter => Ok(Reply::Unchanged),
            NodeVerb::Promote if self.state.voters().count() >= VOTERS_MAX => Err(too_many_voters()),
            NodeVerb::Promote => self.change_node_by_id(id, EventKind::Set, |node| node.role = NodeRole::Voter),
            NodeVerb::Demote if node.role == NodeRole::Learner => Ok(Reply::Unchanged),
            NodeVerb::Demote => {
                self.check_majority_without(&node)?;
                self.change_node_by_id(id, EventKind::Set, |node| node.role = NodeRole::Learner)
            }
            NodeVerb::Remove => self.node_remove(&node),
            NodeVerb::Forget if node.is_live() => Err(Refusal::busy(format!(
                "node '{}' is busy: it is still up; drain and remove it, or power it off first",
                node.name
            ))),
            // If only the daemon has stopped, its VMs keep running until their fences kill them at the end of the
            // lease.
            NodeVerb::Forget if node.lease.counter != 0 && !node.lease.expired => Err(Refusal::busy(format!(
                "node '{}' is busy: its lease has not expired, so its guests may still be running; try again in {} s",
                node.name,
                node.lease.length_ms.div_ceil(1_000)
            ))),
            NodeVerb::Forget => {
                self.check_majority_without(&node)?;
                let seq = self.seq;
                self.change_vms_on(id, |vm| vm.node_forgotten(&node.name, seq))?;
                self.lose_disks_of(&node)?;
                self.lose_image_copies(id);
                self.mark_jobs_lost(id, &format!("its node '{}' was permanently removed", node.name));
                self.node_remove(&node)
            }
            NodeVerb::Cordon | NodeVerb::Drain | NodeVerb::Undrain | NodeVerb::Leave => {
                self.set_node_schedule_state(&node, verb)
            }
        }
    }

    /// Returns the node after checking the user's permission and the `version=` precondition.
    fn node_to_change(&self, id: NodeId, conditions: &Conditions) -> Result<Node, Refusal> {
        let node = self.existing_node(id)?;
        self.check_permission(AccessTarget::Cluster, Operation::Administer, format_args!("nodes/{}", node.name))?;
        conditions.check_version(format_args!("node '{}'", node.name), node.version).map(|()| node)
    }

    fn set_node_schedule_state(&mut self, node: &Node, verb: NodeVerb) -> Result<Reply, Refusal> {
        let (schedule, event) = match (verb, node.schedule) {
            (NodeVerb::Cordon, _) => (NodeScheduleState::Cordoned, EventKind::Cordoned),
            (NodeVerb::Drain, NodeScheduleState::Drained) => return Ok(Reply::Unchanged),
            (NodeVerb::Drain, _) => (NodeScheduleState::Draining, EventKind::Draining),
            (NodeVerb::Leave, _) => {
                self.check_majority_without(node)?;
                (NodeScheduleState::Leaving, EventKind::Leaving)
            }
            _ => (NodeScheduleState::Open, EventKind::Undrained),
        };
        if schedule == node.schedule {
            return Ok(Reply::Unchanged);
        }
        if matches!(schedule, NodeScheduleState::Draining | NodeScheduleState::Leaving) {
            self.state.draining.insert(node.id);
        } else {
            self.state.draining.remove(&node.id);
        }
        // A move that is in progress completes without being tracked.
        let moving = node.moving.filter(|_| self.state.draining.contains(&node.id) || injected(Mutant::DrainGoesOn));
        self.change_node_by_id(node.id, event, |node| (node.schedule, node.moving) = (schedule, moving))
    }

    pub(crate) fn node_set(
        &mut self,
        id: NodeId,
        changes: &NodeChanges,
        conditions: &Conditions,
    ) -> Result<Reply, Refusal> {
        let node = self.node_to_change(id, conditions)?;
        let labels = changes.labels.clone().unwrap_or_else(|| node.labels.clone());
        check_labels(&labels)?;
        let ratios = OvercommitRatios {
            memory_percent: changes.memory_percent.unwrap_or(node.ratios.memory_percent),
            cpus_percent: changes.cpus_percent.or(node.ratios.cpus_percent),
            disk_percent: changes.disk_percent.unwrap_or(node.ratios.disk_percent),
        };
        let given = [Some(ratios.memory_percent), ratios.cpus_percent, Some(ratios.disk_percent)];
        if given.into_iter().flatten().any(|ratio| !RATIO_PERCENT.contains(&ratio)) {
            let (min, max) = (RATIO_PERCENT.start(), RATIO_PERCENT.end());
            return Err(Refusal::invalid(format!("invalid ratio: it must be between {min}% and {max}%")));
        }
        if (&labels, ratios) == (&node.labels, node.ratios) {
            return Ok(Reply::Unchanged);
        }
        self.change_node_by_id(id, EventKind::Set, |node| (node.labels, node.ratios) = (labels, ratios))
    }

    pub(crate) fn node_remove(&mut self, node: &Node) -> Result<Reply, Refusal> {
        self.check_majority_without(node)?;
        let placed: Vec<String> = self.state.vms_on(node.id).map(|vm| vm.id.to_string()).take(9).collect();
        if !placed.is_empty() {
            let advice = match node.is_live() {
                true => "drain it first",
                false => "use 'forget' if it is permanently gone; otherwise bring it back and drain it",
            };
            return Err(Refusal::busy(format!(
                "node '{}' is busy: it has vms {}; {advice}",
                node.name,
                placed.join(" ")
            )));
        }
        if self.state.jobs_on(node.id).next().is_some() {
            return Err(Refusal::busy(format!("node '{}' is busy: it is running jobs; drain it first", node.name)));
        }
        if !self.state.is_node_empty(node.id) {
            return Err(Refusal::busy(format!(
                "node '{}' is busy: disks are still being copied from it; wait until they have reached their new nodes",
                node.name
            )));
        }
        self.state.check_no_last_copy(node)?;
        if self.state.votes(node) {
            self.state.draining.insert(node.id);
            return match node.schedule {
                NodeScheduleState::Leaving => Ok(Reply::Done),
                _ => self
                    .change_node_by_id(node.id, EventKind::Leaving, |node| node.schedule = NodeScheduleState::Leaving),
            };
        }
        self.cancel_moves_to(node.id);
        self.remove_node_from_images(node.id);
        self.state.draining.remove(&node.id);
        self.state.nodes.remove(&node.id);
        self.state.timestamps.remove(&node.id);
        self.state.submitters.remove(&node.id);
        self.state.allocated.remove(&node.id);
        self.event(Subject::Node(node.id, node.name.as_str().into()), EventKind::Removed);
        self.raise_rules();
        Ok(Reply::Done)
    }

    /// Checks that a majority of the remaining voters is live, so that the cluster keeps its quorum.
    fn check_majority_without(&self, node: &Node) -> Result<(), Refusal> {
        if node.role != NodeRole::Voter {
            return Ok(());
        }
        let is_other = |other: &&Node| other.id != node.id && self.state.should_vote(other);
        let others: Vec<&Node> = self.state.voters().filter(is_other).collect();
        let live = others.iter().filter(|other| other.is_live()).count();
        if others.is_empty() {
            return Err(Refusal::busy(format!(
                "node '{}' is busy: it is the last voter; add another voter first",
                node.name
            )));
        }
        if 2 * live <= others.len() {
            let missing: Vec<&str> = others.iter().filter(|o| !o.is_live()).map(|o| o.name.as_str()).collect();
            return Err(Refusal::busy(format!(
                "node '{}' is busy: without it only {live} of {} voters would be up, which is not a majority; bring \
                 back or remove {}",
                node.name,
                others.len(),
                missing.join(", ")
            )));
        }
        Ok(())
    }

    pub(crate) fn lease_renew(&mut self, counter: u64, length_ms: u64) -> Result<Reply, Refusal> {
        let node = self.existing_node(self.node)?;
        if counter != node.lease.counter + 1 {
            return Err(Refusal::stale(format!(
                "the lease of node '{}' is at renewal {}, so renewal {counter} is out of sequence",
                node.name, node.lease.counter
            )));
        }
        let lease = Lease { counter, length_ms, expired: false };
        // A daemon renews its lease even before its agent is up, and the agent may never come up. Such a node must not
        // be given VMs.
        let has_agent = node.up_run == self.boot;
        if node.lease.expired {
            let back = self.change_node(EventKind::Back, |node| (node.lease, node.up) = (lease, has_agent));
            self.change_vms_on(self.node, |vm| vm.node_back(&node.name))?;
            return back;
        }
        if node.up && !has_agent {
            return self.change_node(EventKind::Down, |node| (node.lease, node.up) = (lease, false));
        }
        // A plain renewal emits no event and leaves the version alone, because there are many per second.
        if let Some(node) = self.state.nodes.get_mut(&self.node) {
            node.lease = lease;
        }
        Ok(Reply::Done)
    }

    pub(crate) fn lease_expire(&mut self, id: NodeId, counter: u64) -> Result<Reply, Refusal> {
        let node = self.existing_node(id)?;
        let renewed = node.lease.counter != counter && !injected(Mutant::LeaseCounter);
        if renewed || node.lease.expired || counter == 0 {
            return Ok(Reply::Unchanged);
        }
        self.change_node_by_id(id, EventKind::Lost, |node| (node.lease.expired, node.up) = (true, false))?;
        // VMs that its fence is guaranteed to have killed start elsewhere, or wait for capacity.
        self.change_vms_on(id, |vm| vm.node_lost(&node.name))?;
        self.mark_jobs_lost(id, "its node was lost: the node's lease expired");
        Ok(Reply::Done)
    }

    fn existing_node(&self, id: NodeId) -> Result<Node, Refusal> {
        let missing_error =
            || Refusal::not_found(format!("node {id} was not found: it has been removed or never existed"));
        self.state.nodes.get(&id).cloned().ok_or_else(missing_error)
    }

    pub(crate) fn change_node_by_id(
        &mut self,
        id: NodeId,
        event: EventKind,
        change: impl FnOnce(&mut Node),
    ) -> Result<Reply, Refusal> {
        let (now, seq) = (self.state.now, self.seq);
        let Some(node) = self.state.nodes.get_mut(&id) else {
            return Err(Refusal::not_found(format!("node {id} was not found")));
        };
        change(node);
        node.version += 1;
        (node.changed, node.changed_seq) = (now, seq);
        node.history.push(seq, now, &event);
        let subject = Subject::Node(id, node.name.as_str().into());
        self.event(subject, event);
        self.touch(ObjectKind::Node);
        self.capacity_freed();
        Ok(Reply::Done)
    }
}

/// The error for a token that matches no invitation.
pub fn unknown_token() -> Refusal {
    Refusal::denied(
        "no permission: unknown token: it has been used, has expired, or belongs to another cluster; create a new \
         one with 'blixard cluster invite'",
    )
}

fn too_many_voters() -> Refusal {
    Refusal::no_space(format!(
        "no capacity: the limit is {VOTERS_MAX} voters; demote one first, or add this node as a learner"
    ))
}

fn check_address(address: &str) -> Result<(), Refusal> {
    let legal = address.len() <= ADDRESS_BYTES_MAX
        && address.split_once('!').is_some_and(|(host, port)| {
            !host.is_empty() && !host.contains([' ', '*', '!']) && port.parse::<u16>().is_ok_and(|port| port != 0)
        });
    if legal {
        return Ok(());
    }
    Err(Refusal::invalid(format!("invalid address '{}': expected HOST!PORT, as in alpha!5640", shown(address))))
}

fn check_release(release: &str) -> Result<(), Refusal> {
    if release.len() <= RELEASE_BYTES_MAX {
        return Ok(());
    }
    Err(Refusal::invalid(format!("invalid release: it exceeds the limit of {RELEASE_BYTES_MAX} bytes")))
}

/// Checks that a node supporting entry formats up to `supported` can be in a cluster that writes `in_use`.
fn check_format(node_name: &str, supported: u8, in_use: u8) -> Result<(), Refusal> {
    if supported < in_use {
        return Err(Refusal::invalid(format!(
            "invalid version: node '{node_name}' supports entries up to format {supported}, but this cluster writes \
             format {in_use}: upgrade its blixard first"
        )));
    }
    if supported < ENTRY_FORMAT_MIN {
        return Err(Refusal::invalid(format!(
            "invalid version: the oldest supported entry format is {ENTRY_FORMAT_MIN}"
        )));
    }
    Ok(())
}
