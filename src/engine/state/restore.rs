//! Restore: turns the state from a backup into the initial state of a new cluster. Everything tied to the old nodes is
//! dropped; the rest is kept.
//!
//! IDs continue from their old values, and the restore takes a sequence number of its own, so that versions, cursors
//! and generations seen in the old cluster never mean something else in the new one.

use super::{DirectoryTimes, ENTRY_FORMAT, LastChange, ObjectKind, Scheduler, State};
use crate::rules::Rules;
use crate::transaction::Moment;
use blixard_text::{Refusal, name};
use blixard_util::clock::HybridTime;

/// The only node of the new cluster.
#[derive(Debug, Clone, Copy)]
pub struct FirstNode<'a> {
    pub name: &'a str,
    /// Where other nodes will reach it; empty if they cannot.
    pub address: &'a str,
    /// Its blixard version.
    pub release: &'a str,
    /// Its clock, in milliseconds since the Unix epoch. Retention periods of the objects that the restore changes start
    /// then.
    pub now_ms: u64,
}

impl State {
    /// Returns the initial state of a new single-node cluster, at the next sequence number.
    ///
    /// A VM that had a node may still be running there, and a waiting VM may have been placed after the backup. So no
    /// VM is started automatically, and each one's `error` explains why. Invitations are dropped, because they belong
    /// to the old certificate authority.
    ///
    /// # Errors
    /// EINVAL if the node's name is invalid.
    pub fn restored(&self, first: &FirstNode<'_>) -> Result<State, Refusal> {
        name::check(first.name)?;
        let (seq, now) = (self.seq + 1, self.now.max(HybridTime::from_millis(first.now_ms)));
        let mut new = State { seq, now, rules: Some(ENTRY_FORMAT), scheduler: Scheduler::default(), ..self.clone() };
        new.nodes.restore(first, seq, now);
        new.images.restore(seq, now);
        new.vms.restore(
            &self.nodes,
            &mut new.ipam,
            &mut new.operations,
            Moment { seq, now, rules: Rules::new(ENTRY_FORMAT) },
        );
        new.volumes.restore(&mut new.operations, Moment { seq, now, rules: Rules::new(ENTRY_FORMAT) });
        let underlay = new.nodes.underlay();
        new.ipam.follow(&underlay, now, seq)?;
        new.jobs.restore(&mut new.queues, seq, now, self.rules());
        let nodes: Vec<_> = new.nodes.iter().map(|node| node.id).collect();
        new.jobs.restore_stored_inputs(&self.jobs, &nodes);
        new.queues.cancel_bulk_ops();
        new.secrets.restore();
        new.hooks.restore(seq, now);
        new.plans.restore(seq, now);
        new.hostdevs.restore(seq, now);
        new.workspaces.restore(seq, now);
        new.users.restore();
        new.calls.restore();
        new.restore_accepted_risks();
        new.clocks = crate::clocks::Clocks::default();
        let last_change = LastChange { seq, at: now };
        for kind in [
            ObjectKind::Node,
            ObjectKind::Vm,
            ObjectKind::Image,
            ObjectKind::Pool,
            ObjectKind::Job,
            ObjectKind::Queue,
            ObjectKind::Adapter,
            ObjectKind::Secret,
            ObjectKind::Hook,
            ObjectKind::Workspace,
            ObjectKind::Operation,
            ObjectKind::Volume,
            ObjectKind::Storage,
            ObjectKind::Plan,
            ObjectKind::Hostdev,
        ] {
            new.directories.insert(kind, DirectoryTimes { members: last_change, objects: last_change });
        }
        Ok(new)
    }
}
