//! The first entry of a cluster, which creates its first node, its first admin and the default pool.

use crate::archive::emit::switch_history;
use crate::network::apply::create_pool;
use crate::rules::Rules;
use crate::transaction::Transaction;
use crate::{
    ClusterSettings, DEFAULT_NETWORK, DEFAULT_POOL, EventKind, Node, NodeId, ObjectKind, Reply, Role, Subject,
};
use blixard_ipam::PoolSettings;
use blixard_text::{Refusal, name};

/// The node that bootstraps the cluster.
const FIRST_NODE: NodeId = NodeId(1);

pub(crate) fn bootstrap(
    tx: &mut Transaction<'_>,
    cluster: &str,
    node: &str,
    (admin, admin_uid): (&str, u32),
    rules: Option<u8>,
) -> Result<Reply, Refusal> {
    if let Some(cluster) = tx.state.cluster() {
        return Err(Refusal::exists(format!("the cluster '{cluster}' exists already")));
    }
    if tx.cx.node != FIRST_NODE {
        return Err(Refusal::invalid("invalid entry: the first node of a cluster must have id 1"));
    }
    name::check(cluster)?;
    name::check(node)?;
    tx.state.cluster = Some(cluster.to_owned());
    let (now, seq) = (tx.cx.now, tx.cx.seq);
    if let Some(rules) = rules {
        (tx.state.rules, tx.state.settings) = (Some(rules), ClusterSettings::of_new_cluster(Rules::new(rules)).into());
        switch_history(tx);
    }
    let first = Node { entry_format: tx.rules().number(), ..Node::new(FIRST_NODE, node, now, seq) };
    tx.state.nodes.insert(first);
    // Empty directories get the cluster's creation time.
    [ObjectKind::Vm, ObjectKind::Image, ObjectKind::Job, ObjectKind::Queue, ObjectKind::Adapter]
        .into_iter()
        .for_each(|kind| tx.cx.touch_members(kind));
    if tx.rules().has_secrets() {
        tx.cx.touch_members(ObjectKind::Secret);
    }
    if tx.rules().has_hooks() {
        tx.cx.touch_members(ObjectKind::Hook);
    }
    if tx.rules().has_workspaces() {
        tx.cx.touch_members(ObjectKind::Workspace);
    }
    if tx.rules().has_named_volumes() {
        [ObjectKind::Volume, ObjectKind::Storage, ObjectKind::Plan]
            .into_iter()
            .for_each(|kind| tx.cx.touch_members(kind));
    }
    if tx.rules().has_hostdevs() {
        tx.cx.touch_members(ObjectKind::Hostdev);
    }
    tx.cx.event(Subject::Node(FIRST_NODE, node.into()), EventKind::Created);
    tx.state.users.set(tx.cx, admin, Role::Admin, Some(admin_uid))?;
    let network =
        DEFAULT_NETWORK.parse().map_err(|e| Refusal::fault(format!("cannot parse the default network: {e}")))?;
    create_pool(tx, DEFAULT_POOL, network, None, &[], &PoolSettings::default())?;
    tx.cx.event(Subject::Cluster, EventKind::Created);
    Ok(Reply::Created(FIRST_NODE.0))
}
