//! The layers of a VM's disk: `[image] <- layer-ID.qcow2 ... <- disk.qcow2`, with one frozen layer per snapshot.
//!
//! The files in the VM's directory define the chain, in the order of their ids. A layer that the state does not know
//! therefore stays in the chain, and its data is never lost. Each header names the file below it.

mod files;
mod job;
mod pin;
mod steps;
mod transfer;

pub(crate) use files::{LayerFiles, bases, is_layer, layer_name};
pub(crate) use job::run_job;
pub(crate) use pin::{LayerLocks, pin};
pub(crate) use transfer::{receive, send};

use crate::AgentShared;
use crate::vm::boot::{BootSource, image_path};
use crate::vm::directory::DiskDir;
use blixard_engine_host::disks::Backing;
use blixard_engine_host::disks::chain::{Chain, sync};
use blixard_engine_state::{SnapshotId, SnapshotPhase, Vm};
use std::io;
use std::path::{Path, PathBuf};

pub(crate) fn files(dir: &DiskDir) -> LayerFiles {
    LayerFiles::in_directory(dir.path.clone())
}

/// The chain of the disk as of a snapshot, or of the current disk. Fails if a layer or the image is missing.
pub(crate) fn chain(shared: &AgentShared, vm: &Vm, dir: &DiskDir, upto: Option<SnapshotId>) -> io::Result<Chain> {
    let files = files(dir);
    files.require(ready_snapshots(vm).filter(|id| upto.is_none_or(|upto| *id <= upto.0)))?;
    let chain = files.chain(image(shared, vm), upto.map(|id| id.0), shared.host.guest_ids(vm.id.0))?;
    if chain.image.as_ref().is_some_and(|(path, _)| !path.exists()) {
        return Err(io::Error::other(format!("this node does not have the image '{}' yet", vm.spec.image)));
    }
    Ok(chain)
}

/// The image that the VM's disk starts as an overlay of.
fn image(shared: &AgentShared, vm: &Vm) -> Option<(PathBuf, Backing)> {
    vm.boot.as_ref().map(|image| image_path(shared, image)).zip(BootSource::of(vm).backing())
}

/// The snapshots that must have a layer.
pub(crate) fn ready_snapshots(vm: &Vm) -> impl Iterator<Item = u64> {
    vm.volume.snapshots.iter().filter(|snapshot| snapshot.phase == SnapshotPhase::Ready).map(|snapshot| snapshot.id.0)
}

/// Copies the disk as of a snapshot to one new file, which is an overlay of the VM's image if the disk is one. The
/// caller holds a [`pin`], and removes the file after a failure. A lack of space is `ErrorKind::StorageFull`.
pub(crate) async fn flatten(
    shared: &AgentShared,
    vm: &Vm,
    dir: &DiskDir,
    snapshot: SnapshotId,
    to: &Path,
) -> io::Result<()> {
    let chain = chain(shared, vm, dir, Some(snapshot))?;
    if chain.image.is_some() {
        return chain.write_difference(chain.layers.len(), 0, to).await;
    }
    chain.convert("qcow2", to).await?;
    sync(to).await
}
