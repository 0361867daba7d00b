//! The record of the cluster keys: their ids, and the nodes that hold each. The keys themselves never enter the log.

use crate::transaction::Transaction;
use crate::{EventKind, Node, NodeId, Nodes, ObjectKind, Reply, Secrets, State, Subject};
use blixard_text::{Message, Refusal, message};
use blixard_util::added;
use imbl::{OrdMap, OrdSet};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::fmt;

/// The most keys. Old ones are kept, because old backups need them, and all must fit in one message between nodes.
const KEYS_MAX: usize = 1_000;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterKeys {
    /// The nodes that have reported each key. They may include removed nodes.
    holders: OrdMap<String, OrdSet<NodeId>>,
    /// The newest key. None before the first use.
    current: Option<String>,
    /// A rotation was requested, and no node has created the new key yet.
    wants_new: bool,
    /// The keys that an admin has saved outside the cluster.
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    exported: OrdSet<String>,
}

/// A change to the record of the keys. The order of variants is part of the stored format: only append.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum KeyVerb {
    /// An admin requests a new key.
    Rotate,
    /// The submitting node has created a key. It has no effect if there is a usable key already.
    Add { id: String },
    /// The submitting node has exactly these keys.
    Held { ids: Vec<String> },
    /// An admin has saved these keys outside the cluster. A key file may also have keys that the cluster never used.
    Exported { ids: Vec<String> },
}

impl fmt::Display for KeyVerb {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            KeyVerb::Rotate => f.write_str("rotate"),
            KeyVerb::Add { id } => write!(f, "key add id={id}"),
            KeyVerb::Held { ids } => write!(f, "key held count={}", ids.len()),
            KeyVerb::Exported { ids } => write!(f, "exported count={}", ids.len()),
        }
    }
}

impl ClusterKeys {
    pub fn ids(&self) -> impl Iterator<Item = &str> {
        self.holders.keys().map(String::as_str)
    }

    pub fn contains(&self, id: &str) -> bool {
        self.holders.contains_key(id)
    }

    pub fn current(&self) -> Option<&str> {
        self.current.as_deref()
    }

    pub fn wants_new(&self) -> bool {
        self.wants_new
    }

    pub fn is_held_by(&self, id: &str, node: NodeId) -> bool {
        self.holders.get(id).is_some_and(|nodes| nodes.contains(&node))
    }

    pub fn is_exported(&self, id: &str) -> bool {
        self.exported.contains(id)
    }

    /// Records the export of those of the keys that the cluster knows.
    pub fn record_export<'i>(&mut self, ids: impl IntoIterator<Item = &'i str>) {
        for id in ids {
            if self.contains(id) {
                self.exported.insert(id.to_owned());
            }
        }
    }

    pub(super) fn forget_holders(&mut self) {
        self.holders = self.holders.keys().map(|id| (id.clone(), OrdSet::new())).collect();
    }

    fn check_capacity(&self) -> Result<(), Refusal> {
        if self.holders.len() >= KEYS_MAX {
            return Err(Refusal::no_space(format!("no capacity: a cluster can have at most {KEYS_MAX} keys")));
        }
        Ok(())
    }
}

impl Secrets {
    /// The nodes that have this key.
    pub fn key_holders<'n>(&self, nodes: &'n Nodes, id: &str) -> impl Iterator<Item = &'n Node> {
        self.keys.holders.get(id).into_iter().flatten().filter_map(|node| nodes.get(*node))
    }

    /// True if no node has the key, as after a restore without it.
    pub fn is_key_lost(&self, nodes: &Nodes, id: &str) -> bool {
        self.key_holders(nodes, id).next().is_none()
    }

    /// True if the key is on two nodes, or on the only node.
    pub fn is_key_replicated(&self, nodes: &Nodes, id: &str) -> bool {
        self.key_holders(nodes, id).count() >= nodes.iter().len().clamp(1, 2)
    }

    /// The key for new values. None if a key must be created first.
    pub fn usable_key(&self, nodes: &Nodes) -> Option<&str> {
        self.keys.current().filter(|id| !self.keys.wants_new && !self.is_key_lost(nodes, id))
    }

    /// Refuses a key whose loss with a single node would lose the values that it protects.
    pub fn check_key_replicated(&self, nodes: &Nodes, id: &str) -> Result<(), Refusal> {
        if self.is_key_replicated(nodes, id) {
            return Ok(());
        }
        Err(Refusal::again(format!(
            "busy: the cluster key {id} is not on a second node yet, so nothing was saved; start another node, or \
             remove those that are gone, and try again"
        )))
    }
}

impl State {
    /// The keys that protect a secret or an OpenTofu state, and that nobody has exported. Omits a key that no node has,
    /// because it can no longer be exported.
    pub fn unexported_keys(&self) -> BTreeSet<&str> {
        let keys = &self.secrets.keys;
        let mut candidates: BTreeSet<&str> = keys.ids().collect();
        candidates.retain(|id| !keys.is_exported(id) && !self.secrets.is_key_lost(&self.nodes, id));
        if candidates.is_empty() {
            return candidates;
        }
        self.used_key_ids().filter(|id| candidates.contains(id)).collect()
    }

    /// The key of each secret's value and of each OpenTofu state.
    fn used_key_ids(&self) -> impl Iterator<Item = &str> {
        let values = self.secrets.iter().flat_map(|secret| secret.value.iter().chain(&secret.staged));
        let data_keys = self.workspaces.versions().map(|(_, version)| &version.data_key);
        values.map(|value| &value.data_key).chain(data_keys).map(|data_key| data_key.key_id.as_str())
    }

    /// Refuses to remove the only node that has the key of some secret or OpenTofu state.
    pub(crate) fn check_no_last_key(&self, node: &Node) -> Result<(), Refusal> {
        let is_only_holder = |id: &str| self.secrets.key_holders(&self.nodes, id).map(|holder| holder.id).eq([node.id]);
        let Some(id) = self.used_key_ids().find(|id| is_only_holder(id)) else { return Ok(()) };
        Err(Refusal::busy(message!(
            format!(
                "node '{}' is busy: it has the only copy of the cluster key {id}, which secrets or OpenTofu states \
                 need; wait until another node has fetched it (see ",
                node.name
            ),
            Message::read("secrets/status"),
            " there), or use 'forget' if this node is permanently gone"
        )))
    }
}

/// Records that a node is permanently gone, together with its keys.
pub(crate) fn lose_keys_on(tx: &mut Transaction<'_>, node: NodeId) {
    let keys = &mut tx.state.secrets.keys;
    if keys.holders.values().any(|nodes| nodes.contains(&node)) {
        keys.holders = keys.holders.iter().map(|(id, nodes)| (id.clone(), nodes.without(&node))).collect();
        tx.cx.touch(ObjectKind::Secret);
    }
}

pub(crate) fn key_verb(tx: &mut Transaction<'_>, verb: &KeyVerb) -> Result<Reply, Refusal> {
    let (node, mut keys) = (tx.cx.node, tx.state.secrets.keys.clone());
    match verb {
        KeyVerb::Rotate => {
            keys.check_capacity()?;
            keys.wants_new = true;
        }
        KeyVerb::Add { id } if tx.state.secrets.usable_key(&tx.state.nodes).is_some() || keys.contains(id) => {}
        KeyVerb::Add { id } => {
            keys.check_capacity()?;
            keys.holders.insert(id.clone(), OrdSet::unit(node));
            (keys.current, keys.wants_new) = (Some(id.clone()), false);
        }
        KeyVerb::Exported { ids } if !ids.iter().any(|id| keys.contains(id)) => {
            return Err(Refusal::not_found(message!(
                "the exported key was not found in this cluster: see ",
                Message::read("secrets/status")
            )));
        }
        KeyVerb::Exported { ids } => keys.record_export(ids.iter().map(String::as_str)),
        KeyVerb::Held { ids } => {
            for id in tx.state.secrets.keys.ids() {
                let others = tx
                    .state
                    .secrets
                    .key_holders(&tx.state.nodes, id)
                    .map(|holder| holder.id)
                    .filter(|holder| *holder != node);
                let own = ids.iter().any(|held| held == id).then_some(node);
                keys.holders.insert(id.to_owned(), others.chain(own).collect());
            }
        }
    }
    if keys == tx.state.secrets.keys {
        return Ok(Reply::Unchanged);
    }
    tx.state.secrets.keys = keys;
    tx.cx.touch(ObjectKind::Secret);
    // The receiver of this event may well export the key, which must not cause another one.
    if !matches!(verb, KeyVerb::Exported { .. }) {
        tx.cx.event(Subject::Cluster, EventKind::KeyChanged);
    }
    Ok(Reply::Done)
}
