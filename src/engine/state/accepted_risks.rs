//! The risks that owners and admins have accepted, for one object or for the whole cluster.
//!
//! The serving node has the table of risks. The state only stores names, so that a new risk needs no rules number.

use crate::transaction::Transaction;
use crate::{AccessTarget, EventKind, Permission, Reply, State, Subject};
use blixard_text::attrs::shown;
use blixard_text::{Refusal, name};
use imbl::{OrdMap, OrdSet};
use serde::{Deserialize, Serialize};

/// The most names per object. It leaves room for every risk of one kind, and bounds what an operator can store.
const OBJECT_NAMES_MAX: usize = 32;
/// The same for the cluster, which can accept the risks of every kind.
const CLUSTER_NAMES_MAX: usize = 256;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct AcceptedRisks {
    /// No set is empty. The names of [`Subject::Cluster`] hold for every object.
    names: OrdMap<Subject, OrdSet<String>>,
    changed_seq: u64,
}

impl AcceptedRisks {
    fn contains(&self, subject: &Subject, name: &str) -> bool {
        self.names.get(subject).is_some_and(|names| names.contains(name))
    }

    fn forget(&mut self, subject: &Subject, seq: u64) {
        if self.names.remove(subject).is_some() {
            self.changed_seq = seq;
        }
    }
}

impl State {
    /// True if the risk is accepted for this object, or for the whole cluster.
    pub fn is_risk_accepted(&self, name: &str, subject: Option<&Subject>) -> bool {
        let accepted = &self.accepted_risks;
        accepted.contains(&Subject::Cluster, name) || subject.is_some_and(|subject| accepted.contains(subject, name))
    }

    /// The last entry that changed an acceptance; 0 if none has.
    pub fn accepted_risks_seq(&self) -> u64 {
        self.accepted_risks.changed_seq
    }

    /// What decides the rights to the object; None if it does not exist.
    fn access_target_of(&self, subject: &Subject) -> Option<AccessTarget> {
        let unowned = AccessTarget::Cluster;
        match subject {
            Subject::Cluster | Subject::Routes => Some(unowned),
            Subject::Vm(id) => self.vms.contains(*id).then_some(AccessTarget::Vm(*id)),
            Subject::Job(id) => self.jobs.summary(*id).map(|_| AccessTarget::Job(*id)),
            Subject::Hook(id) => self.hooks.get(*id).map(|_| AccessTarget::Hook(*id)),
            Subject::Volume(name) => self.volumes.named(name).map(|volume| AccessTarget::Volume(volume.id)),
            Subject::Image(name) => self.images.named(name).map(|image| AccessTarget::Image(image.id)),
            Subject::Secret(name) => self.secrets.named(name).map(|secret| AccessTarget::Secret(secret.id)),
            Subject::Workspace(name) => self.workspaces.named(name).map(|found| AccessTarget::Workspace(found.id)),
            Subject::Node(id, name) => self.nodes.get(*id).filter(|node| *node.name == **name).map(|_| unowned),
            Subject::User(name)
            | Subject::Pool(name)
            | Subject::Queue(name)
            | Subject::Storage(name)
            | Subject::Plan(name)
            | Subject::Hostdev(name) => self.subject_named(subject.kind()?, name).map(|_| unowned),
            // An adapter is never deleted, and any node can announce another.
            Subject::Adapter(_) => None,
        }
    }

    /// Drops the acceptances of the objects that the restore of a cluster has dropped, such as its nodes.
    pub(crate) fn restore_accepted_risks(&mut self) {
        for subject in self.accepted_risks.names.clone().keys() {
            if self.access_target_of(subject).is_none() {
                self.accepted_risks.forget(subject, self.seq);
            }
        }
    }
}

pub(crate) fn set_accepted(
    tx: &mut Transaction<'_>,
    name: &str,
    subject: Option<&Subject>,
    is_accepted: bool,
) -> Result<Reply, Refusal> {
    let subject = subject.unwrap_or(&Subject::Cluster);
    check_right(tx, subject)?;
    name::check(name)?;
    let accepted = &mut tx.state.accepted_risks;
    if accepted.contains(subject, name) == is_accepted {
        return Ok(Reply::Unchanged);
    }
    let mut names = accepted.names.remove(subject).unwrap_or_default();
    if is_accepted {
        let limit = if *subject == Subject::Cluster { CLUSTER_NAMES_MAX } else { OBJECT_NAMES_MAX };
        if names.len() >= limit {
            return Err(Refusal::no_space(format!(
                "no capacity: {subject} has the limit of {limit} accepted risks; unaccept one first"
            )));
        }
        names.insert(name.to_owned());
    } else {
        names.remove(name);
    }
    if !names.is_empty() {
        accepted.names.insert(subject.clone(), names);
    }
    accepted.changed_seq = tx.cx.seq;
    Ok(Reply::Done)
}

fn check_right(tx: &Transaction<'_>, subject: &Subject) -> Result<(), Refusal> {
    if *subject == Subject::Cluster {
        return tx.check_permission(AccessTarget::Cluster, Permission::Administer, "the risks of the whole cluster");
    }
    match tx.state.access_target_of(subject) {
        Some(target) if tx.state.is_visible_to(tx.user(), target) => {
            tx.check_permission(target, Permission::Control, subject)
        }
        // A confined user must not learn which objects exist.
        _ => Err(Refusal::not_found(format!("'{}' was not found", shown(&subject.to_string())))),
    }
}

/// Drops the acceptances of the objects that the entry has removed. A later object with the same name must not inherit
/// them.
pub(crate) fn forget_risks_of_removed(tx: &mut Transaction<'_>) {
    if tx.state.accepted_risks.names.is_empty() {
        return;
    }
    for event in tx.cx.events().iter().filter(|event| event.kind == EventKind::Removed) {
        tx.state.accepted_risks.forget(&event.subject, tx.cx.seq);
    }
}
