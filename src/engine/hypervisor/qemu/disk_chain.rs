//! Changes to the writable disks of a running QEMU: growing them and adding layers.
//!
//! The chain changes while QEMU runs, and an earlier run of the daemon may have changed it, so each step asks QEMU.
//! `Permanent` means that the chain is unchanged. After any other error that is unknown, and the call must be repeated.

use super::devices::disk::{chain_node, is_layer_of, layer_node};
use super::devices::rbd;
use super::disk_links;
use super::qmp::{self, Monitor};
use crate::{BlockSource, Devices, HypervisorError, LaunchSpec};
use serde_json::{Value, json};
use std::iter::successors;
use std::path::{Path, PathBuf};

/// The node names of the disk.
pub(super) struct Nodes {
    pub(super) image: Option<String>,
    /// The layers under the active one, oldest first.
    pub(super) frozen: Vec<String>,
    pub(super) active: String,
    /// The id or the path of the guest's device.
    drive: String,
}

impl Nodes {
    pub(super) async fn query(monitor: &Monitor, device: &str) -> Result<Nodes, HypervisorError> {
        let devices = monitor.execute(qmp::QueryBlockstats {}).await?;
        let disk = devices.iter().find(|top| is_layer_of(device, &top.node_name)).ok_or_else(no_disk)?;
        let chain = successors(Some(disk), |node| node.backing.as_deref()).map(|node| node.node_name.clone());
        let (mut frozen, mut others): (Vec<String>, Vec<String>) = chain.partition(|name| is_layer_of(device, name));
        frozen.reverse();
        let active = frozen.pop().ok_or_else(no_disk)?;
        Ok(Nodes { image: others.pop(), frozen, active, drive: disk.qdev.clone() })
    }
}

fn no_disk() -> HypervisorError {
    HypervisorError::Transient("QEMU reports no writable disk".to_owned())
}

/// Not `query-named-block-nodes`, which crashes QEMU 7.2 between the end of any disk's stream job and its dismissal.
pub(super) async fn node_names(monitor: &Monitor) -> Result<Vec<String>, HypervisorError> {
    let nodes = monitor.execute(qmp::QueryNodeStats { query_nodes: true }).await?;
    Ok(nodes.into_iter().map(|node| node.node_name).collect())
}

pub(super) async fn grow(monitor: &Monitor, device: &str, bytes: u64) -> Result<(), HypervisorError> {
    let (active, size) = active_layer(monitor, device).await?;
    // block_resize would shrink it without complaint.
    if size < bytes {
        monitor.execute(qmp::BlockResize { node_name: &active, size: bytes }).await?;
    }
    Ok(())
}

/// Makes the guest read the size of each disk again, which it does after any resize.
pub(super) async fn announce_sizes(monitor: &Monitor, devices: &Devices) {
    for disk in devices.list.iter().filter(|device| device.source().is_some()) {
        let resize = async {
            let (active, size) = active_layer(monitor, &disk.name).await?;
            monitor.execute(qmp::BlockResize { node_name: &active, size }).await
        };
        if let Err(error) = resize.await {
            blixard_util::warn!(disk = disk.name, %error, "the guest may see an old size of its disk until it reboots");
        }
    }
}

/// Its node and its size.
async fn active_layer(monitor: &Monitor, device: &str) -> Result<(String, u64), HypervisorError> {
    let Nodes { active, drive, .. } = Nodes::query(monitor, device).await?;
    let drives = monitor.execute(qmp::QueryBlock {}).await?;
    let disk = drives.into_iter().find(|other| other.qdev == drive).and_then(|found| found.inserted);
    Ok((active, disk.ok_or_else(no_disk)?.image.virtual_size))
}

/// Opens a disk as the node `top`, with the node `image` under it.
pub(super) async fn open(
    monitor: &Monitor,
    spec: &LaunchSpec,
    top: &str,
    source: &BlockSource,
    image: Value,
) -> Result<(), HypervisorError> {
    disk_links::create_for(spec, top, source).map_err(|error| HypervisorError::Permanent(error.to_string()))?;
    let options = match source {
        BlockSource::Qcow2(chain) => chain_node(top, chain, image),
        BlockSource::Rbd(image) => {
            let _absent = monitor.execute(qmp::ObjectDel { id: &rbd::secret_id(top) }).await;
            // Without the key, the next command fails.
            let _failed = monitor.execute(qmp::ObjectAdd { options: rbd::secret(top) }).await;
            rbd::node(top, image)
        }
    };
    add_node(monitor, top, options).await
}

pub(super) async fn add_node(monitor: &Monitor, name: &str, options: Value) -> Result<(), HypervisorError> {
    let Err(error) = monitor.execute(qmp::BlockdevAdd { options }).await else { return Ok(()) };
    // QEMU runs commands in order, so this also settles one that timed out.
    let exists = node_names(monitor).await?.iter().any(|node| node == name);
    if exists { Ok(()) } else { Err(HypervisorError::Permanent(error.to_string())) }
}

pub(super) async fn has_layer(monitor: &Monitor, device: &str, id: u64) -> Result<bool, HypervisorError> {
    Ok(Nodes::query(monitor, device).await?.active == format!("{device}-{id}"))
}

pub(super) async fn add_layers(
    monitor: &Monitor,
    devices: &Devices,
    run_dir: &Path,
    id: u64,
    overlays: &[(&str, PathBuf)],
) -> Result<(), HypervisorError> {
    let Some((first, _)) = overlays.first() else { return Ok(()) };
    // The transaction switches all disks or none.

    if has_layer(monitor, first, id).await? {
        return Ok(());
    }
    let Err(error) = switch(monitor, devices, run_dir, id, overlays).await else { return Ok(()) };
    // QEMU runs commands in order, so this also settles one that timed out.
    if has_layer(monitor, first, id).await? {
        return Ok(());
    }
    for (device, _) in overlays {
        close_unused_layers(monitor, device, run_dir).await?;
    }
    Err(HypervisorError::Permanent(error.to_string()))
}

async fn switch(
    monitor: &Monitor,
    devices: &Devices,
    run_dir: &Path,
    id: u64,
    overlays: &[(&str, PathBuf)],
) -> Result<(), HypervisorError> {
    let mut actions = Vec::new();
    let mut first_error = None;
    for (device, overlay) in overlays {
        let name = format!("{device}-{id}");
        let active = Nodes::query(monitor, device).await?.active;
        if !disk_links::is_stable(run_dir, &active) {
            return Err(HypervisorError::Permanent(
                "the VM was started by an older release, or its disk is on another file system than its directory: \
             restart it once, or stop it for the snapshot"
                    .to_owned(),
            ));
        }
        let linked = disk_links::create(run_dir, &name, overlay);
        linked.map_err(|error| HypervisorError::Permanent(format!("{}: {error}", run_dir.display())))?;
        let options = layer_node(devices.disk(device).ok_or_else(no_disk)?, &name, false, Value::Null);
        // An interrupted attempt may have added the node already.
        first_error = first_error.or(monitor.execute(qmp::BlockdevAdd { options }).await.err());
        actions.push(json!({"type": "blockdev-snapshot", "data": {"node": active, "overlay": name}}));
    }
    monitor.execute(qmp::Transaction { actions }).await.map(drop).map_err(|error| first_error.unwrap_or(error))
}

/// Closes the layers that are not in the chain. An open file would keep its space after it is deleted.
pub(super) async fn close_unused_layers(
    monitor: &Monitor,
    device: &str,
    run_dir: &Path,
) -> Result<(), HypervisorError> {
    let Nodes { frozen: mut used, active, .. } = Nodes::query(monitor, device).await?;
    used.push(active);
    let is_unused = |node: &str| is_layer_of(device, node) && used.iter().all(|name| name != node);
    for name in node_names(monitor).await? {
        if is_unused(&name)
            && let Err(error) = monitor.execute(qmp::BlockdevDel { node_name: &name }).await
        {
            blixard_util::warn!(name, %error, "an unused layer stays open until the VM stops");
        }
    }
    disk_links::remove(run_dir, is_unused);
    Ok(())
}
