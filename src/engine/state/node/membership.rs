//! Cluster membership: invitations, joins, Raft identities and the releases of nodes.
//!
//! The state records the desired Raft membership, and the leader reconciles Raft with it. A Raft identity is never
//! reused: a node that lost its store gets a new one, because the new store does not know how the old identity voted.

use super::apply::change_node;
use super::upgrade::raise_rules;
use crate::support::keyword_enum::words;
use crate::transaction::Transaction;
use crate::transaction::context::Context;
use crate::{AccessTarget, ENTRY_FORMAT_MIN, EventKind, Node, NodeId, Nodes, Permission, Reply, Subject, Users};
use blixard_text::attrs::shown;
use blixard_text::{Refusal, name};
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
    /// Like `Undrain`, and then migrates the VMs of the last drain back.
    UndrainAndReturn,
}

/// The fields of [`crate::Command::NodeJoin`].
pub(crate) struct NodeJoinArgs<'c> {
    pub(crate) secret_sha256: &'c [u8; 32],
    pub(crate) name: &'c str,
    pub(crate) address: &'c str,
    pub(crate) entry_format: u8,
    pub(crate) release: &'c str,
}

impl Nodes {
    /// True if this hash matches an invitation, or the token of a node that has joined but has not yet been up.
    pub fn knows_token(&self, secret_sha256: &[u8; 32]) -> bool {
        self.invites.values().any(|invite| invite.secret_sha256 == *secret_sha256)
            || self.all.values().any(|node| node.joined_with == Some(*secret_sha256))
    }

    pub(crate) fn invite(
        &mut self,
        cx: &mut Context,
        issuer: &str,
        secret_sha256: [u8; 32],
        role: NodeRole,
        expires_ms: u64,
    ) -> Result<Reply, Refusal> {
        let now_ms = cx.now.millis();
        if expires_ms <= now_ms || expires_ms > now_ms.saturating_add(INVITE_MS_MAX) {
            return Err(Refusal::invalid("invalid expires=: it must be in the future and at most a week from now"));
        }
        let open = |invite: &Invite| invite.expires_ms > now_ms;
        self.invites = self.invites.iter().filter(|(_, i)| open(i)).map(|(id, i)| (*id, i.clone())).collect();
        if self.invites.len() >= INVITES_MAX {
            return Err(Refusal::no_space(format!(
                "no capacity: the limit is {INVITES_MAX} open invitations; wait until some are used or expire"
            )));
        }
        let (id, issuer) = (self.last_invite + 1, issuer.to_owned());
        self.last_invite = id;
        self.invites.insert(id, Invite { secret_sha256, role, expires_ms, issuer });
        Ok(Reply::Created(id))
    }

    pub(crate) fn join(&mut self, cx: &mut Context, users: &Users, join: &NodeJoinArgs<'_>) -> Result<Reply, Refusal> {
        name::check(join.name)?;
        check_address(join.address)?;
        check_format(join.name, join.entry_format, self.entry_format())?;
        check_release(join.release)?;
        // A retry of a join whose reply was lost.
        let before = self.all.values().find(|node| node.joined_with == Some(*join.secret_sha256));
        if let Some(node) =
            before.filter(|node| (node.name.as_str(), node.address.as_str()) == (join.name, join.address))
        {
            return Ok(Reply::Created(node.id.0));
        }
        let now_ms = cx.now.millis();
        let found = self.invites.iter().find(|(_, invite)| invite.secret_sha256 == *join.secret_sha256);
        let Some((id, invite)) = found.map(|(id, invite)| (*id, invite.clone())) else {
            return Err(unknown_token());
        };
        if invite.expires_ms <= now_ms {
            return Err(Refusal::denied(
                "no permission: this token has expired; create a new one with 'blixard cluster invite'",
            ));
        }
        if !users.allows(&invite.issuer, AccessTarget::Cluster, None, Permission::Administer) {
            return Err(Refusal::denied(format!(
                "no permission: user '{}', who issued this token, is no longer an admin; create a new one with \
                 'blixard cluster invite'",
                invite.issuer
            )));
        }
        if let Some(node) = self.named(join.name) {
            return Err(Refusal::exists(format!(
                "node '{}' exists already with ID {}: if this host was reinstalled, first recover its VMs and run \
                 'blixard node forget {}'; otherwise join with another --name; the token is still valid",
                node.name, node.id, node.name
            )));
        }
        if self.all.len() >= NODES_MAX {
            return Err(Refusal::no_space(format!("no capacity: the limit is {NODES_MAX} nodes")));
        }
        if invite.role == NodeRole::Voter {
            self.check_voter_limit()?;
        }
        self.invites.remove(&id);
        let (now, seq) = (cx.now, cx.seq);
        let (node_id, raft) = (NodeId(self.last_id + 1), RaftId(self.last_raft + 1));
        let node = Node {
            role: invite.role,
            raft,
            joined_with: Some(*join.secret_sha256),
            address: join.address.to_owned(),
            entry_format: join.entry_format,
            release: join.release.to_owned(),
            ..Node::new(node_id, join.name, now, seq)
        };
        self.insert(node);
        // The node has submitted nothing yet; its first entry will come from its first run.
        self.submitters.insert(node_id, (0, 0));
        cx.event(Subject::Node(node_id, join.name.into()), EventKind::Created);
        Ok(Reply::Created(node_id.0))
    }

    /// Fails with ENOSPC if there can be no further voter.
    pub(super) fn check_voter_limit(&self) -> Result<(), Refusal> {
        if self.voters().count() < VOTERS_MAX {
            return Ok(());
        }
        Err(Refusal::no_space(format!(
            "no capacity: the limit is {VOTERS_MAX} voters; demote one first, or add this node as a learner"
        )))
    }
}

pub(crate) fn replace_raft_id(tx: &mut Transaction<'_>, id: NodeId, previous: RaftId) -> Result<Reply, Refusal> {
    let raft = RaftId(tx.state.nodes.last_raft + 1);
    let node = tx.state.nodes.existing(id)?;
    if node.raft != previous {
        return Ok(Reply::Created(node.raft.0));
    }
    tx.state.nodes.last_raft = raft.0;
    change_node(tx, id, EventKind::NewStore, |node| {
        node.raft = raft;
        node.exclusion.take_if(|exclusion| *exclusion == super::Exclusion::MustRejoin);
    })?;
    Ok(Reply::Created(raft.0))
}

pub(crate) fn announce_node(
    tx: &mut Transaction<'_>,
    address: &str,
    entry_format: u8,
    release: &str,
) -> Result<Reply, Refusal> {
    if !address.is_empty() {
        check_address(address)?;
    }
    check_release(release)?;
    let node = tx.state.nodes.existing(tx.cx.node)?;
    if (node.address.as_str(), node.entry_format, node.release.as_str()) == (address, entry_format, release) {
        return Ok(Reply::Unchanged);
    }
    let others = tx.state.nodes.iter().filter(|node| node.id != tx.cx.node).map(|node| node.entry_format).min();
    check_format(&node.name, entry_format, others.max(tx.state.rules).unwrap_or(entry_format))?;
    let reply = change_node(tx, tx.cx.node, EventKind::Set, |node| {
        address.clone_into(&mut node.address);
        node.entry_format = entry_format;
        release.clone_into(&mut node.release);
    })?;
    raise_rules(tx);
    Ok(reply)
}

/// The error for a token that matches no invitation.
pub fn unknown_token() -> Refusal {
    Refusal::denied(
        "no permission: unknown token: it has been used, has expired, or belongs to another cluster; create a new \
         one with 'blixard cluster invite'",
    )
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
