//! The layers of a VM's disk: `[image] <- layer-ID.qcow2 ... <- disk.qcow2`, with one frozen layer per snapshot.
//!
//! The files in the VM's directory define the chain, in the order of their ids. A layer that the state does not know
//! therefore stays in the chain, and its data is never lost. Each header names the file below it.

mod files;
mod job;
mod pin;
mod steps;
mod transfer;

pub(crate) use files::{LayerFiles, is_layer, layer_name};
pub(in crate::engine::agent) use job::run_job;
pub(crate) use pin::{LayerLocks, pin};
pub(in crate::engine::agent) use transfer::{receive, send};

use crate::engine::agent::AgentShared;
use crate::engine::agent::vm::boot::{BootSource, image_path};
use crate::engine::host::disks::chain::{Chain, sync};
use crate::engine::host::disks::{Backing, set_owner};
use crate::engine::state::{DiskFormat, SnapshotId, SnapshotPhase, Vm, VmId};
use std::io;
use std::path::{Path, PathBuf};

/// What a flattened copy leaves out.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Base {
    /// Nothing: the copy is self-contained.
    Include,
    /// The VM's image, if the disk is an overlay of it. The copy is a qcow2 overlay of the image too.
    Keep,
    /// This older snapshot. The copy is a qcow2 overlay of its layer.
    Snapshot(SnapshotId),
}

/// The files of the VM's disk on this node.
pub(crate) fn files(shared: &AgentShared, vm: VmId) -> LayerFiles {
    LayerFiles::in_directory(shared.records.vm_dir(vm.0))
}

/// The chain of the disk as of a snapshot, or of the current disk. Fails if a layer or the image is missing.
pub(crate) fn chain(shared: &AgentShared, vm: &Vm, upto: Option<SnapshotId>) -> io::Result<Chain> {
    let files = files(shared, vm.id);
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
pub(in crate::engine::agent) fn ready_snapshots(vm: &Vm) -> impl Iterator<Item = u64> {
    vm.snapshots.iter().filter(|snapshot| snapshot.phase == SnapshotPhase::Ready).map(|snapshot| snapshot.id.0)
}

/// Copies the disk as of a snapshot to a new file, which belongs to the daemon. `format` applies to [`Base::Include`].
/// The caller holds a [`pin`], and removes the file after a failure. A lack of space is `ErrorKind::StorageFull`.
pub(crate) async fn flatten(
    shared: &AgentShared,
    vm: &Vm,
    snapshot: SnapshotId,
    base: Base,
    format: DiskFormat,
    to: &Path,
) -> io::Result<()> {
    let chain = chain(shared, vm, Some(snapshot))?;
    let depth = chain.layers.len();
    match base {
        Base::Include => chain.convert(&format.to_string(), to).await?,
        Base::Keep if chain.image.is_none() => chain.convert("qcow2", to).await?,
        Base::Keep => chain.write_difference(depth, 0, to).await?,
        Base::Snapshot(older) => chain.write_difference(depth, files(shared, vm.id).depth(older.0)?, to).await?,
    }
    set_owner(to, Some((rustix::process::geteuid().as_raw(), rustix::process::getegid().as_raw())))?;
    sync(to).await
}
