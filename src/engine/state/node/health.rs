//! The replicated health of a node: the problems that it last reported. A node without problems reports nothing.

use crate::rules::{RULES_CALLS, RULES_HISTORY, RULES_MONITORING, RULES_SWEEPS};
use crate::support::keyword_enum::words;
use crate::support::message::{EVENT_MESSAGE_BYTES_MAX, truncate_message};
use crate::transaction::Transaction;
use crate::{EventKind, HealthState, Node, Reply, State};
use blixard_text::{Refusal, older_messages};
use blixard_util::added;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// The reason of the part `network` lists several problems, each with its remedy.
const NETWORK_REASON_BYTES_MAX: usize = 1_000;

words!(
    /// A part of a node that has a health of its own.
    NodePart: "part" {
        Disk = "disk",
        Memory = "memory",
        Clock = "clock",
        Hypervisor = "hypervisor",
        Certificate = "certificate",
        History = "history",
        Gateway = "gateway",
        Network = "network",
    }
);

/// A part of a node that is degraded or unhealthy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeProblem {
    pub part: NodePart,
    pub state: HealthState,
    pub reason: Arc<str>,
    /// The part `disk` covers the data directory and the shared storage. Always false under older rules.
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    pub on_shared_storage: bool,
}

impl NodeProblem {
    pub fn new(part: NodePart, state: HealthState, reason: &str) -> NodeProblem {
        NodeProblem { part, state, reason: reason.into(), on_shared_storage: false }
    }

    /// Whether a problem of the part `disk` is that of the shared storage. A node does not report a problem again when
    /// the rules rise, so the wording counts under all rules.
    pub fn concerns_shared_storage(&self) -> bool {
        self.on_shared_storage || older_messages::is_shared_storage_problem(&self.reason)
    }

    /// The rules that a report of it needs.
    pub fn since(&self) -> u8 {
        match self.part {
            _ if self.on_shared_storage => RULES_SWEEPS,
            NodePart::History => RULES_HISTORY,
            NodePart::Gateway | NodePart::Network => RULES_CALLS,
            _ => RULES_MONITORING,
        }
    }

    /// As the state keeps it.
    pub fn bounded(&self) -> NodeProblem {
        let bytes_max = if self.part == NodePart::Network { NETWORK_REASON_BYTES_MAX } else { EVENT_MESSAGE_BYTES_MAX };
        NodeProblem { reason: truncate_message(&self.reason, bytes_max), ..*self }
    }
}

impl Node {
    /// None if the part was healthy at the node's last report.
    pub fn problem(&self, part: NodePart) -> Option<&NodeProblem> {
        self.problems.iter().find(|problem| problem.part == part)
    }
}

impl State {
    /// The health of the node's worst part. It is unknown while the node is down or lost, or cannot report it yet.
    pub fn node_health(&self, node: &Node) -> HealthState {
        if node.is_live() && self.rules().has_node_health() { worst(&node.problems) } else { HealthState::Unknown }
    }
}

fn worst(problems: &[NodeProblem]) -> HealthState {
    problems.iter().map(|problem| problem.state).max().unwrap_or(HealthState::Healthy)
}

/// Replaces the problems of the submitting node.
pub(crate) fn report_node_health(tx: &mut Transaction<'_>, problems: &[NodeProblem]) -> Result<Reply, Refusal> {
    if !problems.is_sorted_by(|a, b| a.part < b.part)
        || problems.iter().any(|problem| problem.state < HealthState::Degraded)
    {
        return Err(Refusal::invalid("invalid report: it must list each degraded or unhealthy part once, in order"));
    }
    let (id, problems): (_, Vec<NodeProblem>) = (tx.cx.node, problems.iter().map(NodeProblem::bounded).collect());
    if tx.state.nodes.existing(id)?.problems == problems {
        return Ok(Reply::Unchanged);
    }
    let reasons: Vec<String> = problems.iter().map(|problem| format!("{}: {}", problem.part, problem.reason)).collect();
    let event = EventKind::health(worst(&problems), &reasons.join("; "));
    tx.state.nodes.change(tx.cx, id, event, |node| node.problems = problems)?;
    Ok(Reply::Done)
}
