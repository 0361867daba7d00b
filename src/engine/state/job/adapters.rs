//! Job adapters: which adapters provide each isolation level, which ones each node offers, and which are disabled.
//!
//! An adapter exists from the first time that a node announces it. An adapter that is disabled, or whose circuit
//! breaker is open on a node, gets no new attempts; running attempts continue.

use crate::node::apply::change_node;
use crate::scheduler::capacity::capacity_freed;
use crate::support::message::{EVENT_MESSAGE_BYTES_MAX, truncate_message};
use crate::support::sub_state::stored_as;
use crate::transaction::Transaction;
use crate::transaction::context::Context;
use crate::{EventKind, Isolation, JobSpec, Node, NodeId, Reply, State, Subject, frozen_messages};
use blixard_text::attrs::shown;
use blixard_text::{Refusal, name};
use blixard_util::clock::HybridTime;
use imbl::OrdMap;
use serde::{Deserialize, Serialize};
use std::ops::Bound;
use std::sync::Arc;

/// The most adapters on one node.
pub const ADAPTERS_MAX: usize = 32;

/// The adapters that provide an isolation level: the preferred one first, then the fallbacks.
fn adapters_for(isolation: Isolation) -> &'static [&'static str] {
    match isolation {
        Isolation::Vm => &["vm"],
        Isolation::Pool => &["pool", "vm"],
        Isolation::Shared => &["shared"],
        // `simulated` is offered by nodes with the simulated hypervisor.
        Isolation::Process => &["process", "simulated"],
    }
}

/// The isolation levels that an adapter provides.
pub fn isolations_of(adapter: &str) -> impl Iterator<Item = Isolation> {
    Isolation::ALL.iter().copied().filter(move |isolation| adapters_for(*isolation).contains(&adapter))
}

impl JobSpec {
    /// The adapters that may run this job, in order of preference.
    pub fn adapters(&self) -> impl Iterator<Item = &'static str> {
        let wanted = |name: &&str| self.adapter.as_ref().is_none_or(|wanted| wanted == *name);
        adapters_for(self.isolation).iter().copied().filter(wanted)
    }
}

/// An adapter whose circuit breaker is open on a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BrokenAdapter {
    pub adapter: String,
    #[serde(rename = "why")]
    pub reason: Arc<str>,
    pub since: HybridTime,
}

/// The job adapters of one node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AdapterOffers {
    /// The names of the usable adapters.
    pub adapters: Vec<String>,
    /// The adapters that have failed too often.
    pub broken: Vec<BrokenAdapter>,
    /// The adapters disabled on this node, sorted.
    #[serde(rename = "off")]
    pub disabled: Vec<String>,
}

impl AdapterOffers {
    /// True if the node has an adapter for the job, even one that is currently broken or disabled.
    pub(crate) fn has_one_for(&self, spec: &JobSpec) -> bool {
        spec.adapters().any(|name| self.has(name))
    }

    /// True if the node has this adapter, usable or not.
    fn has(&self, adapter: &str) -> bool {
        self.adapters.iter().chain(self.broken.iter().map(|broken| &broken.adapter)).any(|name| name == adapter)
    }
}

/// The cluster-wide record of an adapter that a node has announced.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AdapterRecord {
    pub name: Arc<str>,
    /// Disabled on all nodes.
    #[serde(rename = "off")]
    pub disabled: bool,
    pub changed: HybridTime,
    /// The entry that last changed it.
    pub changed_seq: u64,
}

/// Every adapter that a node has ever announced, by ID.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Adapters {
    all: OrdMap<u64, AdapterRecord>,
}

stored_as!(Adapters { all: jobs.adapters });

/// The ctl verbs of an adapter.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum AdapterVerb {
    /// Stops new attempts from using the adapter.
    Disable {
        /// None means all nodes, including those that join later.
        node: Option<String>,
    },
    Enable {
        /// None means all nodes.
        node: Option<String>,
    },
}

impl Adapters {
    pub fn get(&self, number: u64) -> Option<&AdapterRecord> {
        self.all.get(&number)
    }

    /// Looks up an adapter's ID.
    pub fn id_of(&self, name: &str) -> Option<u64> {
        self.all.iter().find(|(_, record)| &*record.name == name).map(|(number, _)| *number)
    }

    /// The adapters with an ID greater than `after`, in ID order.
    pub fn after(&self, after: u64) -> impl Iterator<Item = (u64, &AdapterRecord)> {
        self.all.range((Bound::Excluded(after), Bound::Unbounded)).map(|(number, record)| (*number, record))
    }

    /// True if the adapter is disabled on this node or on all nodes.
    fn is_disabled(&self, node: &Node, adapter: &str) -> bool {
        let everywhere = self.all.values().any(|record| record.disabled && &*record.name == adapter);
        everywhere || node.offers.disabled.iter().any(|disabled| disabled == adapter)
    }

    /// True if the node has a usable, enabled adapter for the job.
    pub(crate) fn has_usable(&self, node: &Node, spec: &JobSpec) -> bool {
        spec.adapters().any(|name| node.offers.adapters.iter().any(|has| has == name) && !self.is_disabled(node, name))
    }

    /// Changes an adapter's record, creating it if necessary.
    fn change(
        &mut self,
        cx: &mut Context,
        adapter_name: &str,
        event: EventKind,
        change: impl FnOnce(&mut AdapterRecord),
    ) {
        let adapters = &mut self.all;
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
        (record.changed, record.changed_seq) = (cx.now, cx.seq);
        adapters.insert(number, record);
        cx.event(Subject::Adapter(adapter_name.into()), if known.is_none() { EventKind::Created } else { event });
    }
}

impl State {
    /// The job's adapters that are not disabled on this node, in order of preference.
    pub fn adapters_on(&self, node: NodeId, spec: &JobSpec) -> Vec<&'static str> {
        let Some(node) = self.nodes.get(node) else { return Vec::new() };
        spec.adapters().filter(|adapter| !self.adapters.is_disabled(node, adapter)).collect()
    }
}

/// Checks that some node, up or down, has an adapter for the job.
///
/// # Errors
/// ENOSPC, with a list of the available isolation levels.
pub(super) fn check_adapter_offered(state: &State, spec: &JobSpec) -> Result<(), Refusal> {
    if state.nodes.iter().any(|node| node.offers.has_one_for(spec)) {
        return Ok(());
    }
    let offered = |name: &&&str| state.nodes.iter().any(|node| node.offers.has(name));
    let offers = Isolation::ALL.iter().flat_map(|isolation| {
        let offered = adapters_for(*isolation).iter().filter(offered);
        offered.map(move |adapter| (*isolation, *adapter))
    });
    Err(frozen_messages::no_adapter(spec.isolation, spec.adapter.as_deref(), offers))
}

/// Records the usable and the broken adapters that the submitting node announces.
pub(crate) fn announce_adapters(
    tx: &mut Transaction<'_>,
    adapters: &[String],
    broken: &[(String, String)],
) -> Result<Reply, Refusal> {
    let names = || adapters.iter().chain(broken.iter().map(|(adapter, _)| adapter));
    names().try_for_each(|adapter| name::check(adapter))?;
    if names().count() > ADAPTERS_MAX {
        return Err(Refusal::invalid(format!("invalid adapters: the limit is {ADAPTERS_MAX} per node")));
    }
    let Some(node) = tx.state.nodes.get(tx.cx.node).cloned() else { return Ok(Reply::Unchanged) };
    let before = |adapter: &str| node.offers.broken.iter().find(|broken| broken.adapter == adapter);
    let now = tx.cx.now;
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
        tx.state.adapters.change(tx.cx, adapter, event, |_| {});
    }
    change_node(tx, tx.cx.node, EventKind::Set, |node| {
        (node.offers.adapters, node.offers.broken) = (adapters.to_vec(), broken)
    })
}

pub(crate) fn adapter_verb(tx: &mut Transaction<'_>, adapter_name: &str, verb: &AdapterVerb) -> Result<Reply, Refusal> {
    let record = tx.state.adapters.id_of(adapter_name).and_then(|number| tx.state.adapters.get(number));
    let was_disabled =
        record.ok_or_else(|| Refusal::not_found(format!("adapter '{}' was not found", shown(adapter_name))))?.disabled;
    let (disabled, node_name) = match verb {
        AdapterVerb::Disable { node } => (true, node),
        AdapterVerb::Enable { node } => (false, node),
    };
    if node_name.is_some() && was_disabled && !disabled {
        let message = format!("busy: adapter {adapter_name} is disabled on all nodes; enable it without node=");
        return Err(Refusal::busy(message));
    }
    let differs = |node: &&Node| node.offers.disabled.iter().any(|name| name == adapter_name) != disabled;
    let nodes: Vec<NodeId> = match node_name {
        Some(name) => {
            let missing = || Refusal::not_found(format!("node '{}' was not found", shown(name)));
            let node = tx.state.nodes.named(name).ok_or_else(missing)?;
            Some(node).filter(differs).map(|node| node.id).into_iter().collect()
        }
        // A cluster-wide disable needs no per-node flags. A cluster-wide enable clears them all.
        None if disabled => Vec::new(),
        None => tx.state.nodes.iter().filter(differs).map(|node| node.id).collect(),
    };
    if nodes.is_empty() && (node_name.is_some() || was_disabled == disabled) {
        return Ok(Reply::Unchanged);
    }
    for node in nodes {
        change_node(tx, node, EventKind::Set, |node| {
            node.offers.disabled.retain(|name| name != adapter_name);
            node.offers.disabled.extend(disabled.then(|| adapter_name.to_owned()));
            node.offers.disabled.sort_unstable();
        })?;
    }
    tx.state.adapters.change(tx.cx, adapter_name, EventKind::Set, |record| {
        record.disabled = if node_name.is_none() { disabled } else { record.disabled }
    });
    capacity_freed(tx);
    Ok(Reply::Done)
}
