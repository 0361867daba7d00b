//! What jobs can be run with: which adapter serves which isolation, which ones each node offers, and which somebody has switched off.
//!
//! An adapter is there from the first time that a node names it. What a node's breaker has opened, and what is switched off, gets no new
//! attempt; those that run go on.

use crate::engine::state::apply::Transaction;
use crate::engine::state::event::{EVENT_MESSAGE_BYTES_MAX, truncate_message};
use crate::engine::state::{
    AccessTarget, EventKind, Isolation, JobSpec, Node, NodeId, Operation, Reply, State, Subject,
};
use crate::text::attrs::shown;
use crate::text::{Refusal, name};
use crate::util::clock::HybridTime;
use serde::{Deserialize, Serialize};
use std::ops::Bound;
use std::sync::Arc;

/// The most adapters of one node.
pub const ADAPTERS_MAX: usize = 32;

/// The adapters that can run jobs of an isolation: the one that is made for it, and those that can stand in for it, in this order.
fn adapters_for(isolation: Isolation) -> &'static [&'static str] {
    match isolation {
        Isolation::Vm => &["vm"],
        Isolation::Pool => &["pool", "vm"],
        Isolation::Shared => &["shared"],
        // The second one is that of nodes whose machines are simulated.
        Isolation::Process => &["process", "simulated"],
    }
}

/// The isolations that an adapter can serve.
pub fn isolations_of(adapter: &str) -> impl Iterator<Item = Isolation> {
    Isolation::ALL.iter().copied().filter(move |isolation| adapters_for(*isolation).contains(&adapter))
}

impl JobSpec {
    /// The adapters that may run it, the best one first.
    pub fn adapters(&self) -> impl Iterator<Item = &'static str> {
        let wanted = |name: &&str| self.adapter.as_ref().is_none_or(|wanted| wanted == *name);
        adapters_for(self.isolation).iter().copied().filter(wanted)
    }
}

/// An adapter that its node leaves alone for a while.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BrokenAdapter {
    /// Its name.
    pub adapter: String,
    /// What went wrong, a sentence.
    #[serde(rename = "why")]
    pub reason: Arc<str>,
    /// Since when.
    pub since: HybridTime,
}

/// What a node offers to run jobs with.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AdapterOffers {
    /// The names of those that can be used.
    pub adapters: Vec<String>,
    /// Those that have failed too often.
    pub broken: Vec<BrokenAdapter>,
    /// Those that are switched off on this node, sorted.
    #[serde(rename = "off")]
    pub disabled: Vec<String>,
}

impl AdapterOffers {
    /// Does it have one of this name, whether it can be used now or not?
    fn has(&self, adapter: &str) -> bool {
        self.adapters.iter().chain(self.broken.iter().map(|broken| &broken.adapter)).any(|name| name == adapter)
    }
}

/// An adapter that was named.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AdapterRecord {
    /// Its name.
    pub name: Arc<str>,
    /// Is it switched off on all nodes?
    #[serde(rename = "off")]
    pub disabled: bool,
    /// When it last changed.
    pub changed: HybridTime,
    /// The entry that last changed it.
    pub changed_seq: u64,
}

/// What can be done to an adapter.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum AdapterVerb {
    /// No new attempt with it.
    Disable {
        /// On this node; None: on all, and on those that come.
        node: Option<String>,
    },
    /// Attempts with it again.
    Enable {
        /// On this node; None: on all.
        node: Option<String>,
    },
}

impl State {
    /// An adapter by number.
    pub fn adapter(&self, number: u64) -> Option<&AdapterRecord> {
        self.jobs.adapters.get(&number)
    }

    /// The number of an adapter.
    pub fn adapter_named(&self, name: &str) -> Option<u64> {
        self.jobs.adapters.iter().find(|(_, record)| &*record.name == name).map(|(number, _)| *number)
    }

    /// The adapters with a number greater than `after`, by number.
    pub fn adapters_after(&self, after: u64) -> impl Iterator<Item = (u64, &AdapterRecord)> {
        self.jobs.adapters.range((Bound::Excluded(after), Bound::Unbounded)).map(|(number, record)| (*number, record))
    }

    /// How many attempts run with an adapter.
    pub fn attempts_running_with(&self, adapter: &str) -> usize {
        let placed = self.jobs.placed.iter().filter_map(|(_, id)| self.job(*id));
        placed.filter(|job| job.adapter.as_deref() == Some(adapter)).count()
    }

    /// Is it switched off there?
    fn is_adapter_disabled(&self, node: &Node, adapter: &str) -> bool {
        let everywhere = self.jobs.adapters.values().any(|record| record.disabled && &*record.name == adapter);
        everywhere || node.offers.disabled.iter().any(|disabled| disabled == adapter)
    }

    /// The adapters with which a node may begin such a job, the best one first: those that are not switched off.
    pub fn adapters_on(&self, node: NodeId, spec: &JobSpec) -> Vec<&'static str> {
        let Some(node) = self.node(node) else { return Vec::new() };
        spec.adapters().filter(|adapter| !self.is_adapter_disabled(node, adapter)).collect()
    }

    /// Can a node begin such a job now?
    pub(crate) fn has_usable_adapter(&self, node: &Node, spec: &JobSpec) -> bool {
        spec.adapters()
            .any(|name| node.offers.adapters.iter().any(|has| has == name) && !self.is_adapter_disabled(node, name))
    }

    /// Does a node have what such jobs need, though it may not work now?
    pub(crate) fn has_adapter(node: &Node, spec: &JobSpec) -> bool {
        spec.adapters().any(|name| node.offers.has(name))
    }

    /// Is there a node, up or not, that has what such jobs need?
    ///
    /// # Errors
    /// ENOSPC: none; which isolations there are.
    pub(crate) fn check_adapter_offered(&self, spec: &JobSpec) -> Result<(), Refusal> {
        if self.nodes.values().any(|node| State::has_adapter(node, spec)) {
            return Ok(());
        }
        let wanted = match &spec.adapter {
            None => format!("isolation={}", spec.isolation),
            Some(adapter) => format!("isolation={} and adapter={adapter}", spec.isolation),
        };
        let offered = |name: &&&str| self.nodes.values().any(|node| node.offers.has(name));
        let offers = Isolation::ALL.iter().flat_map(|isolation| {
            let offered = adapters_for(*isolation).iter().filter(offered);
            offered.map(move |adapter| format!("isolation={isolation} with adapter={adapter}"))
        });
        let offers: Vec<String> = offers.collect();
        let available =
            if offers.is_empty() { "none is offered".to_owned() } else { offers.join(", ") + " is offered" };
        Err(Refusal::no_space(format!(
            "no capacity: no node of this cluster runs jobs with {wanted}; {available}; nodes/NAME/status says what is missing"
        )))
    }
}

impl Transaction<'_> {
    /// Its agent says what its host can run jobs with, and what it leaves alone for a while, with the reason.
    pub(crate) fn node_adapters(&mut self, adapters: &[String], broken: &[(String, String)]) -> Result<Reply, Refusal> {
        let names = || adapters.iter().chain(broken.iter().map(|(adapter, _)| adapter));
        names().try_for_each(|adapter| name::check(adapter))?;
        if names().count() > ADAPTERS_MAX {
            return Err(Refusal::invalid(format!("invalid adapters: {ADAPTERS_MAX} are the most of one node")));
        }
        let Some(node) = self.state.node(self.node).cloned() else { return Ok(Reply::Unchanged) };
        let before = |adapter: &str| node.offers.broken.iter().find(|broken| broken.adapter == adapter);
        let now = self.state.now;
        let broken: Vec<BrokenAdapter> = broken
            .iter()
            .map(|(adapter, reason)| BrokenAdapter {
                adapter: adapter.clone(),
                reason: truncate_message(reason, EVENT_MESSAGE_BYTES_MAX),
                since: before(adapter).map_or(now, |before| before.since),
            })
            .collect();
        for adapter in names() {
            let is_broken = broken.iter().find(|broken| broken.adapter == *adapter);
            let event = match (before(adapter), is_broken) {
                (None, Some(broken)) => EventKind::trouble(&format!("on node {}: {}", node.name, broken.reason)),
                (Some(_), None) => EventKind::Back,
                _ if node.offers.has(adapter) => continue,
                _ => EventKind::Set,
            };
            self.change_adapter(adapter, event, |_| {});
        }
        self.change_node(EventKind::Set, |node| {
            (node.offers.adapters, node.offers.broken) = (adapters.to_vec(), broken)
        })
    }

    /// Changes an adapter, which is there from now on if it was not.
    fn change_adapter(&mut self, adapter_name: &str, event: EventKind, change: impl FnOnce(&mut AdapterRecord)) {
        let adapters = &mut self.state.jobs.adapters;
        let known = adapters.iter().find(|(_, record)| &*record.name == adapter_name).map(|(number, _)| *number);
        let number = known.unwrap_or_else(|| adapters.get_max().map_or(0, |(number, _)| *number) + 1);
        let new = || AdapterRecord {
            name: adapter_name.into(),
            disabled: false,
            changed: HybridTime::default(),
            changed_seq: 0,
        };
        let mut record = adapters.get(&number).cloned().unwrap_or_else(new);
        change(&mut record);
        (record.changed, record.changed_seq) = (self.state.now, self.seq);
        adapters.insert(number, record);
        self.event(Subject::Adapter(adapter_name.into()), if known.is_none() { EventKind::Created } else { event });
    }

    pub(crate) fn adapter_verb(&mut self, adapter_name: &str, verb: &AdapterVerb) -> Result<Reply, Refusal> {
        self.check_permission(AccessTarget::Cluster, Operation::Administer, "adapters")?;
        let record = self.state.adapter_named(adapter_name).and_then(|number| self.state.adapter(number));
        let was_disabled = record
            .ok_or_else(|| Refusal::not_found(format!("adapter '{}' was not found", shown(adapter_name))))?
            .disabled;
        let (disabled, node_name) = match verb {
            AdapterVerb::Disable { node } => (true, node),
            AdapterVerb::Enable { node } => (false, node),
        };
        if node_name.is_some() && was_disabled && !disabled {
            let message =
                format!("busy: the adapter {adapter_name} is switched off on all nodes: enable it without node=");
            return Err(Refusal::busy(message));
        }
        let differs = |node: &&Node| node.offers.disabled.iter().any(|name| name == adapter_name) != disabled;
        let nodes: Vec<NodeId> = match node_name {
            Some(name) => {
                let missing = || Refusal::not_found(format!("node '{}' was not found", shown(name)));
                let node = self.state.node_named(name).ok_or_else(missing)?;
                Some(node).filter(differs).map(|node| node.id).into_iter().collect()
            }
            // What is off everywhere needs no word at each node, and what is on again is on at each.
            None if disabled => Vec::new(),
            None => self.state.nodes().filter(differs).map(|node| node.id).collect(),
        };
        if nodes.is_empty() && (node_name.is_some() || was_disabled == disabled) {
            return Ok(Reply::Unchanged);
        }
        for node in nodes {
            self.change_node_by_id(node, EventKind::Set, |node| {
                node.offers.disabled.retain(|name| name != adapter_name);
                node.offers.disabled.extend(disabled.then(|| adapter_name.to_owned()));
                node.offers.disabled.sort_unstable();
            })?;
        }
        self.change_adapter(adapter_name, EventKind::Set, |record| {
            record.disabled = if node_name.is_none() { disabled } else { record.disabled }
        });
        self.capacity_freed();
        Ok(Reply::Done)
    }
}
