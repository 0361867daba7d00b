//! Changes to the writable disk of a running QEMU: growing it, adding a layer and merging one away.
//!
//! The chain changes while QEMU runs, and an earlier run of the daemon may have changed it, so each step asks QEMU.
//! `Permanent` means that the chain is unchanged. After any other error that is unknown, and the call must be repeated.

use super::disk_links;
use super::drives::{DISK_NODE, layer_node};
use super::qmp::{Monitor, QmpEvent};
use crate::{HypervisorError, LayerMerge};
use serde_json::{Value, json};
use std::iter::successors;
use std::path::Path;
use tokio::sync::broadcast::error::RecvError;

/// The id of the block job. A VM has one at a time.
const MERGE_JOB: &str = "merge";

/// The node names of the disk.
struct Nodes {
    image: Option<String>,
    /// The layers under the active one, oldest first.
    frozen: Vec<String>,
    active: String,
}

impl Nodes {
    async fn query(monitor: &Monitor) -> Result<Nodes, HypervisorError> {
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

pub(super) async fn merge_layer(monitor: &Monitor, run_dir: &Path, merge: &LayerMerge) -> Result<(), HypervisorError> {
    let mut events = monitor.events();
    if merge_job(monitor).await?.is_none() {
        start_merge(monitor, merge).await?;
    }
    while let Some(job) = merge_job(monitor).await? {
        if text(&job, "status") != Some("concluded") {
            while !matches!(events.recv().await, Ok(QmpEvent::JobChanged) | Err(RecvError::Lagged(_))) {}
            continue;
        }
        monitor.execute_with("job-dismiss", json!({"id": MERGE_JOB})).await?;
        if let Some(error) = text(&job, "error") {
            return Err(HypervisorError::Permanent(format!("QEMU cannot copy the layer: {error}")));
        }
    }
    // The job leaves the active layer's new metadata in QEMU's cache, and QMP has no command that flushes one node.
    let active = Nodes::query(monitor).await?.active;
    let flush = format!("qemu-io {active} flush");
    let output = monitor.execute_with("human-monitor-command", json!({"command-line": flush})).await?;
    if let Some(error) = output.as_str().filter(|output| !output.is_empty()) {
        return Err(HypervisorError::Transient(format!("QEMU cannot flush the disk: {error}")));
    }
    close_unused_layers(monitor, run_dir).await
}

/// Starts the job, unless the layer has already left the chain.
async fn start_merge(monitor: &Monitor, merge: &LayerMerge) -> Result<(), HypervisorError> {
    let Nodes { image, frozen, active } = Nodes::query(monitor).await?;
    if frozen.len() + 1 == merge.frozen_layers {
        return Ok(());
    }
    if frozen.len() != merge.frozen_layers {
        return Err(HypervisorError::Permanent("QEMU's layers differ from the files: restart the VM".to_owned()));
    }
    if !merge.has_space {
        return Err(HypervisorError::Permanent("its node has too little free disk space".to_owned()));
    }
    let upper = frozen.get(merge.index + 1).unwrap_or(&active);
    let base = merge.index.checked_sub(1).map_or(image.as_ref(), |below| frozen.get(below));
    let mut arguments = json!({"job-id": MERGE_JOB, "device": upper, "auto-dismiss": false});
    if let (Some(arguments), Some(base), Some(name)) = (arguments.as_object_mut(), base, &merge.backing_name) {
        arguments.extend([("base-node".to_owned(), json!(base)), ("backing-file".to_owned(), json!(name))]);
    }
    let Err(error) = monitor.execute_with("block-stream", arguments).await else { return Ok(()) };
    merge_job(monitor).await?.map(drop).ok_or_else(|| HypervisorError::Permanent(error.to_string()))
}

async fn merge_job(monitor: &Monitor) -> Result<Option<Value>, HypervisorError> {
    let jobs = monitor.execute("query-jobs").await?;
    let job = entries(&jobs).find(|job| text(job, "id") == Some(MERGE_JOB)).cloned();
    Ok(job)
}

/// Closes the layers that are not in the chain. An open file would keep its space after it is deleted.
async fn close_unused_layers(monitor: &Monitor, run_dir: &Path) -> Result<(), HypervisorError> {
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
