//! What jobs can be run with: which adapter serves which isolation, which ones each node offers, and which somebody has switched off.
//!
//! An adapter is there from the first time that a node names it. What a node's breaker has opened, and what is switched off, gets no new
//! attempt; those that run go on.

use crate::engine::state::apply::Work;
use crate::engine::state::event::{EVENT_SENTENCE_BYTES_MAX, bounded};
use crate::engine::state::{About, Isolation, JobSpec, Node, NodeId, Operation, Reply, State, Subject, What};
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
pub struct Broken {
    /// Its name.
    pub adapter: String,
    /// What went wrong, a sentence.
    pub why: Arc<str>,
    /// Since when.
    pub since: HybridTime,
}

/// What a node offers to run jobs with.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Offers {
    /// The names of those that can be used.
    pub adapters: Vec<String>,
    /// Those that have failed too often.
    pub broken: Vec<Broken>,
    /// Those that are switched off on this node, sorted.
    pub off: Vec<String>,
}

impl Offers {
    /// Does it have one of this name, whether it can be used now or not?
    fn has(&self, adapter: &str) -> bool {
        self.adapters.iter().chain(self.broken.iter().map(|broken| &broken.adapter)).any(|name| name == adapter)
    }
}

/// An adapter that was named.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AdapterMark {
    /// Its name.
    pub name: Arc<str>,
    /// Is it switched off on all nodes?
    pub off: bool,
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
    pub fn adapter(&self, number: u64) -> Option<&AdapterMark> {
        self.jobs.adapters.get(&number)
    }

    /// The number of an adapter.
    pub fn adapter_named(&self, name: &str) -> Option<u64> {
        self.jobs.adapters.iter().find(|(_, mark)| &*mark.name == name).map(|(number, _)| *number)
    }

    /// The adapters with a number greater than `after`, by number.
    pub fn adapters_after(&self, after: u64) -> impl Iterator<Item = (u64, &AdapterMark)> {
        self.jobs.adapters.range((Bound::Excluded(after), Bound::Unbounded)).map(|(number, mark)| (*number, mark))
    }

    /// How many attempts run with an adapter.
    pub fn running_with(&self, adapter: &str) -> usize {
        let placed = self.jobs.placed.iter().filter_map(|(_, id)| self.job(*id));
        placed.filter(|job| job.adapter.as_deref() == Some(adapter)).count()
    }

    /// Is it switched off there?
    fn is_off(&self, node: &Node, adapter: &str) -> bool {
        let everywhere = self.jobs.adapters.values().any(|mark| mark.off && &*mark.name == adapter);
        everywhere || node.offers.off.iter().any(|off| off == adapter)
    }

    /// The adapters with which a node may begin such a job, the best one first: those that are not switched off.
    pub fn adapters_on(&self, node: NodeId, spec: &JobSpec) -> Vec<&'static str> {
        let Some(node) = self.node(node) else { return Vec::new() };
        spec.adapters().filter(|adapter| !self.is_off(node, adapter)).collect()
    }

    /// Can a node begin such a job now?
    pub(crate) fn offers(&self, node: &Node, spec: &JobSpec) -> bool {
        spec.adapters().any(|name| node.offers.adapters.iter().any(|has| has == name) && !self.is_off(node, name))
    }

    /// Does a node have what such jobs need, though it may not work now?
    pub(crate) fn has_adapter(node: &Node, spec: &JobSpec) -> bool {
        spec.adapters().any(|name| node.offers.has(name))
    }

    /// Is there a node, up or not, that has what such jobs need?
    ///
    /// # Errors
    /// ENOSPC: none; which isolations there are.
    pub(crate) fn check_offered(&self, spec: &JobSpec) -> Result<(), Refusal> {
        if self.nodes.values().any(|node| State::has_adapter(node, spec)) {
            return Ok(());
        }
        let wanted = match &spec.adapter {
            None => format!("isolation={}", spec.isolation),
            Some(adapter) => format!("isolation={} and adapter={adapter}", spec.isolation),
        };
        let there = |name: &&&str| self.nodes.values().any(|node| node.offers.has(name));
        let offers = Isolation::ALL.iter().flat_map(|isolation| {
            let there = adapters_for(*isolation).iter().filter(there);
            there.map(move |adapter| format!("isolation={isolation} with adapter={adapter}"))
        });
        let offers: Vec<String> = offers.collect();
        let there_is = if offers.is_empty() { "none is offered".to_owned() } else { offers.join(", ") + " is offered" };
        Err(Refusal::no_space(format!(
            "no capacity: no node of this cluster runs jobs with {wanted}; {there_is}; nodes/NAME/status says what is missing"
        )))
    }
}

impl Work<'_> {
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
        let broken: Vec<Broken> = broken
            .iter()
            .map(|(adapter, why)| Broken {
                adapter: adapter.clone(),
                why: bounded(why, EVENT_SENTENCE_BYTES_MAX),
                since: before(adapter).map_or(now, |before| before.since),
            })
            .collect();
        for adapter in names() {
            let is_broken = broken.iter().find(|broken| broken.adapter == *adapter);
            let what = match (before(adapter), is_broken) {
                (None, Some(broken)) => What::trouble(&format!("on node {}: {}", node.name, broken.why)),
                (Some(_), None) => What::Back,
                _ if node.offers.has(adapter) => continue,
                _ => What::Set,
            };
            self.change_adapter(adapter, what, |_| {});
        }
        self.change_node(What::Set, |node| (node.offers.adapters, node.offers.broken) = (adapters.to_vec(), broken))
    }

    /// Changes an adapter, which is there from now on if it was not.
    fn change_adapter(&mut self, called: &str, what: What, change: impl FnOnce(&mut AdapterMark)) {
        let adapters = &mut self.state.jobs.adapters;
        let known = adapters.iter().find(|(_, mark)| &*mark.name == called).map(|(number, _)| *number);
        let number = known.unwrap_or_else(|| adapters.get_max().map_or(0, |(number, _)| *number) + 1);
        let new = || AdapterMark { name: called.into(), off: false, changed: HybridTime::default(), changed_seq: 0 };
        let mut mark = adapters.get(&number).cloned().unwrap_or_else(new);
        change(&mut mark);
        (mark.changed, mark.changed_seq) = (self.state.now, self.seq);
        adapters.insert(number, mark);
        self.event(Subject::Adapter(called.into()), if known.is_none() { What::Created } else { what });
    }

    pub(crate) fn adapter_verb(&mut self, called: &str, verb: &AdapterVerb) -> Result<Reply, Refusal> {
        self.allowed(About::Cluster, Operation::Administer, "adapters")?;
        let mark = self.state.adapter_named(called).and_then(|number| self.state.adapter(number));
        let was_off = mark.ok_or_else(|| Refusal::not_found(format!("adapter '{}' was not found", shown(called))))?.off;
        let (off, named) = match verb {
            AdapterVerb::Disable { node } => (true, node),
            AdapterVerb::Enable { node } => (false, node),
        };
        if named.is_some() && was_off && !off {
            let sentence = format!("busy: the adapter {called} is switched off on all nodes: enable it without node=");
            return Err(Refusal::busy(sentence));
        }
        let differs = |node: &&Node| node.offers.off.iter().any(|name| name == called) != off;
        let nodes: Vec<NodeId> = match named {
            Some(name) => {
                let missing = || Refusal::not_found(format!("node '{}' was not found", shown(name)));
                let node = self.state.node_named(name).ok_or_else(missing)?;
                Some(node).filter(differs).map(|node| node.id).into_iter().collect()
            }
            // What is off everywhere needs no word at each node, and what is on again is on at each.
            None if off => Vec::new(),
            None => self.state.nodes().filter(differs).map(|node| node.id).collect(),
        };
        if nodes.is_empty() && (named.is_some() || was_off == off) {
            return Ok(Reply::Unchanged);
        }
        for node in nodes {
            self.change_node_of(node, What::Set, |node| {
                node.offers.off.retain(|name| name != called);
                node.offers.off.extend(off.then(|| called.to_owned()));
                node.offers.off.sort_unstable();
            })?;
        }
        self.change_adapter(called, What::Set, |mark| mark.off = if named.is_none() { off } else { mark.off });
        self.room_grew();
        Ok(Reply::Done)
    }
}
