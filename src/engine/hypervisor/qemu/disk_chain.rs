//! Changes to the writable disk of a running QEMU: growing it and adding a layer.
//!
//! The chain changes while QEMU runs, and an earlier run of the daemon may have changed it, so each step asks QEMU.
//! `Permanent` means that the chain is unchanged. After any other error that is unknown, and the call must be repeated.

use super::disk_links;
use super::drives::{DISK_NODE, layer_node};
use super::qmp::Monitor;
use crate::HypervisorError;
use serde_json::{Value, json};
use std::iter::successors;
use std::path::Path;

/// The node names of the disk.
pub(super) struct Nodes {
    pub(super) image: Option<String>,
    /// The layers under the active one, oldest first.
    pub(super) frozen: Vec<String>,
    pub(super) active: String,
}

impl Nodes {
    pub(super) async fn query(monitor: &Monitor) -> Result<Nodes, HypervisorError> {
        let devices = monitor.execute("query-blockstats").await?;
        let disk = entries(&devices).find(|device| node_name(device).starts_with(DISK_NODE));
        let chain = successors(disk, |node| node.get("backing")).map(|node| node_name(node).to_owned());
        let (mut frozen, mut others): (Vec<String>, Vec<String>) = chain.partition(|name| name.starts_with(DISK_NODE));
        frozen.reverse();
        let active = frozen.pop().ok_or_else(no_disk)?;
        Ok(Nodes { image: others.pop(), frozen, active })
    }
}

fn no_disk() -> HypervisorError {
    HypervisorError::Transient("QEMU reports no writable disk".to_owned())
}

fn entries(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

fn text<'v>(object: &'v Value, key: &str) -> Option<&'v str> {
    object.get(key)?.as_str()
}

fn node_name(node: &Value) -> &str {
    text(node, "node-name").unwrap_or_default()
}

async fn all_nodes(monitor: &Monitor) -> Result<Value, HypervisorError> {
    monitor.execute_with("query-named-block-nodes", json!({"flat": true})).await
}

pub(super) async fn grow(monitor: &Monitor, bytes: u64) -> Result<(), HypervisorError> {
    let (active, nodes) = (Nodes::query(monitor).await?.active, all_nodes(monitor).await?);
    let disk = entries(&nodes).find(|node| node_name(node) == active);
    // block_resize would shrink it without complaint.
    if disk.and_then(|disk| disk.pointer("/image/virtual-size")?.as_u64()).ok_or_else(no_disk)? < bytes {
        monitor.execute_with("block_resize", json!({"node-name": active, "size": bytes})).await?;
    }
    Ok(())
}

pub(super) async fn add_layer(
    monitor: &Monitor,
    run_dir: &Path,
    id: u64,
    overlay: &Path,
) -> Result<(), HypervisorError> {
    let (name, active) = (format!("{DISK_NODE}-{id}"), Nodes::query(monitor).await?.active);
    if active == name {
        return Ok(());
    }
    if !disk_links::is_stable(run_dir, &active) {
        return Err(HypervisorError::Permanent(
            "the VM was started by an older release, or its disk is on another file system than its directory: \
             restart it once, or stop it for the snapshot"
                .to_owned(),
        ));
    }
    let linked = disk_links::create(run_dir, &name, overlay);
    linked.map_err(|error| HypervisorError::Permanent(format!("{}: {error}", run_dir.display())))?;
    let node = layer_node(&name, false, Value::Null);
    // An interrupted attempt may have added the node already.
    let added = monitor.execute_with("blockdev-add", node).await;
    let switched = monitor.execute_with("blockdev-snapshot", json!({"node": active, "overlay": name})).await;
    let Err(error) = switched else { return Ok(()) };
    // QEMU runs commands in order, so this also settles one that timed out.
    if Nodes::query(monitor).await?.active == name {
        return Ok(());
    }
    close_unused_layers(monitor, run_dir).await?;
    Err(HypervisorError::Permanent(added.err().unwrap_or(error).to_string()))
}

/// Closes the layers that are not in the chain. An open file would keep its space after it is deleted.
pub(super) async fn close_unused_layers(monitor: &Monitor, run_dir: &Path) -> Result<(), HypervisorError> {
    let (Nodes { frozen: mut used, active, .. }, nodes) = (Nodes::query(monitor).await?, all_nodes(monitor).await?);
    used.push(active);
    let names: Vec<String> = entries(&nodes).map(|node| node_name(node).to_owned()).collect();
    for name in names {
        if name.starts_with(DISK_NODE)
            && !used.contains(&name)
            && let Err(error) = monitor.execute_with("blockdev-del", json!({"node-name": name})).await
        {
            blixard_util::warn!(name, %error, "an unused layer stays open until the VM stops");
        }
    }
    disk_links::remove_except(run_dir, &used);
    Ok(())
}
