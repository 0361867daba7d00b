//! The names under which nodes serve the web servers of VMs, and what the nodes have reported about them.

mod account;
mod certificate;
mod names;
mod orders;
mod web_origin;

pub use account::{BoundAccount, ExternalAccount};
pub use certificate::{Certificate, Failure, Issued, Issuer};
pub use names::{Site, covers, origin, parse_host};
pub(crate) use names::{check_domain, check_hosts};
pub use orders::PlannedOrder;
pub(crate) use web_origin::parse_origin;

use crate::rules::{RULES_CALLS, RULES_VOLUME_LIFECYCLE};
use crate::transaction::Transaction;
use crate::{Node, NodeId, ObjectKind, Reply, State, UserId, VmId};
use blixard_util::added;
use imbl::{OrdMap, OrdSet};
use serde::{Deserialize, Serialize};
use std::fmt;
use std::sync::Arc;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ingress {
    /// It may still have nodes that were removed.
    pub listeners: OrdMap<NodeId, Listener>,
    /// By name, which may be `*.DOMAIN`.
    pub certificates: OrdMap<String, Arc<Certificate>>,
    /// How often each user has logged out. That ends the passes from before.
    pub logouts: OrdMap<UserId, u64>,
    /// The forks that were made with `http=`.
    pub(crate) forks: OrdSet<VmId>,
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    pub account: Option<Arc<BoundAccount>>,
}

/// The part of a node's configuration that others need.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Listener {
    /// Where it serves names, if it does.
    pub port: Option<u16>,
    /// The names in the certificates that its operator supplies.
    pub supplied: Vec<String>,
    /// The name and the port of its dashboard, with `[http] name`.
    pub dashboard: Option<(String, u16)>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum IngressReport {
    Listener(Listener),
    Logout(UserId),
    /// From the leader. None removes the record.
    Certificate {
        name: String,
        record: Option<Arc<Certificate>>,
    },
    /// From the leader.
    Account(Arc<BoundAccount>),
}

impl IngressReport {
    /// The rules that it needs.
    pub(crate) fn since(&self) -> u8 {
        match self {
            IngressReport::Account(_) => RULES_CALLS,
            IngressReport::Certificate { record: Some(record), .. } => match &record.issued {
                Some(issued) if issued.first_from_ms.is_some() || issued.renew_ms.is_some() => RULES_CALLS,
                _ => RULES_VOLUME_LIFECYCLE,
            },
            IngressReport::Certificate { .. } | IngressReport::Listener(_) | IngressReport::Logout(_) => {
                RULES_VOLUME_LIFECYCLE
            }
        }
    }
}

impl fmt::Display for IngressReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            IngressReport::Listener(_) => f.write_str("node ingress"),
            IngressReport::Account(_) => f.write_str("acme account"),
            IngressReport::Logout(user) => write!(f, "logout of user {}", user.0),
            IngressReport::Certificate { name, record } => {
                write!(f, "certificate {name} {}", record.as_deref().map_or("removed", Certificate::state))
            }
        }
    }
}

impl State {
    pub fn listeners(&self) -> impl Iterator<Item = (&Node, &Listener)> {
        self.ingress.listeners.iter().filter_map(|(id, listener)| Some((self.nodes.get(*id)?, listener)))
    }

    /// The port in URLs. None if no node serves names.
    pub fn ingress_port(&self) -> Option<u16> {
        self.listeners().find_map(|(_, listener)| listener.port)
    }

    fn dashboard_names(&self) -> impl Iterator<Item = &str> {
        self.listeners().filter_map(|(_, listener)| Some(listener.dashboard.as_ref()?.0.as_str()))
    }
}

pub(crate) fn reported(tx: &mut Transaction<'_>, report: &IngressReport) -> Reply {
    let Ingress { listeners, certificates, logouts, account, .. } = &mut tx.state.ingress;
    match report.clone() {
        IngressReport::Account(bound) => *account = Some(bound),
        IngressReport::Logout(user) => *logouts.entry(user).or_default() += 1,
        IngressReport::Listener(listener) => drop(listeners.insert(tx.cx.node, listener)),
        IngressReport::Certificate { name, record: Some(record) } => drop(certificates.insert(name, record)),
        IngressReport::Certificate { name, record: None } => drop(certificates.remove(&name)),
    }
    // Like the cluster's settings, it counts as a change of the network.
    tx.cx.touch(ObjectKind::Pool);
    Reply::Done
}
