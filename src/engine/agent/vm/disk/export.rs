//! Exporting a VM's disk, or a snapshot of it, as a self-contained qcow2 file.

use super::{DISK, admit_reader, current, layers, open, stream_file, unreadable};
use crate::AgentShared;
use crate::vm::boot::image_path;
use crate::vm::directory::{DiskDir, claim_vm_dir};
use blixard_engine::ChunkReader;
use blixard_engine_host::disks::chunked::ChunkedDisk;
use blixard_engine_host::files::remove_if_exists;
use blixard_engine_state::{SnapshotId, VmId};
use blixard_text::{Code, Refusal};
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::sync::OwnedSemaphorePermit;

/// The file name prefix of a flattened copy in a VM's directory.
const EXPORT_PREFIX: &str = "disk.export-";

/// Streams the whole disk. Returns `None` for the data disk of a VM that never ran.
pub(super) async fn export(shared: &AgentShared, id: VmId) -> Result<Option<ChunkReader>, Refusal> {
    let (vm, dir) = open(shared, id).await?;
    let (permit, disk) = (admit_reader(shared, &vm, &dir)?, dir.path.join(DISK));
    vm.check_not_failed_clone()?;
    if let Some(job) = vm.disk_job_text() {
        return Err(Refusal::busy(format!("the disk of vm {id} is busy: it is {job}; wait for that")));
    }
    let is_overlay = shared.host.disks.is_overlay(&disk);
    match (shared.host.disks.open(&disk).map_err(|error| unreadable(id, error))?, &vm.boot) {
        (None, None) => Ok(None),
        (None, Some(_)) => Err(Refusal::busy(format!("the disk of vm {id} is busy: it is created at the first start"))),
        (Some(_), _) if is_overlay.map_err(|error| unreadable(id, error))? => {
            stream_copy(permit, id, flatten(shared, id, &dir, None).await?).map(Some)
        }
        (Some(file), _) => {
            let length = disk.metadata().map_err(|error| unreadable(id, error))?.len();
            Ok(Some(stream_file(permit, file).with_length(length)))
        }
    }
}

/// Streams the disk as of a snapshot. Returns `None` for a simulated VM.
pub(super) async fn export_snapshot(
    shared: &AgentShared,
    id: VmId,
    snapshot: SnapshotId,
) -> Result<Option<ChunkReader>, Refusal> {
    if !shared.host.disks.holds_data() {
        return Ok(None);
    }
    let (vm, dir) = open(shared, id).await?;
    let permit = admit_reader(shared, &vm, &dir)?;
    stream_copy(permit, id, flatten(shared, id, &dir, Some(snapshot)).await?).map(Some)
}

/// Copies the disk as of a snapshot, to be read in chunks.
pub(super) async fn snapshot_chunks(
    shared: &AgentShared,
    id: VmId,
    snapshot: SnapshotId,
) -> Result<ChunkedDisk, Refusal> {
    if !shared.host.disks.holds_data() {
        return Err(Refusal::new(Code::Unsupported, "not supported: the disk of a simulated VM holds no data"));
    }
    let (vm, dir) = open(shared, id).await?;
    let permit = admit_reader(shared, &vm, &dir)?;
    ChunkedDisk::new(flatten(shared, id, &dir, Some(snapshot)).await?, permit).map_err(|error| unreadable(id, error))
}

fn stream_copy(permit: OwnedSemaphorePermit, id: VmId, file: File) -> Result<ChunkReader, Refusal> {
    let length = file.metadata().map_err(|error| unreadable(id, error))?.len();
    Ok(stream_file(permit, file).with_length(length))
}

/// Merges the image and the layers, up to a snapshot or all, into an unlinked file. qemu-img cannot write qcow2 to a
/// pipe.
async fn flatten(shared: &AgentShared, id: VmId, dir: &DiskDir, upto: Option<SnapshotId>) -> Result<File, Refusal> {
    let _pinned = layers::pin(shared, id).await;
    let vm = current(shared, id)?;
    if upto.is_some_and(|upto| !layers::ready_snapshots(&vm).any(|ready| ready == upto.0)) {
        return Err(Refusal::not_found("the snapshot was not found: it has been removed"));
    }
    let needs_image = layers::files(dir).image_name().is_some();
    if needs_image && vm.boot.as_ref().is_some_and(|image| !image_path(shared, image).exists()) {
        if let Some(reason) = shared.engine.state().images.named(&vm.spec.image).and_then(|image| image.failure()) {
            return Err(unreadable(vm.id, format!("its image '{}' has failed: {reason}", vm.spec.image)));
        }
        return Err(Refusal::again(format!("busy: this node is still fetching the image '{}'", vm.spec.image)));
    }
    let chain = layers::chain(shared, &vm, dir, upto).map_err(|error| unreadable(vm.id, error))?;
    // The copy is always local, where this node can clean it up even after the VM has left.
    let output = FlattenedCopy::new_in(&claim_vm_dir(shared, id.0).await.map_err(|error| unreadable(id, error))?);
    let converted = chain.convert("qcow2", &output.0).await;
    // The pin does not hold back a merge on another node.
    dir.confirm_assigned(shared).await?;
    match converted {
        Ok(()) => File::open(&output.0).map_err(|error| unreadable(vm.id, error)),
        Err(error) if error.kind() == io::ErrorKind::StorageFull => Err(Refusal::no_space(format!(
            "no capacity: exporting the disk of vm {} needs free space for a full copy on its node",
            vm.id
        ))),
        Err(error) => Err(unreadable(vm.id, error)),
    }
}

/// The path of a flattened copy. The file is unlinked on drop.
struct FlattenedCopy(PathBuf);

impl FlattenedCopy {
    fn new_in(directory: &Path) -> FlattenedCopy {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        FlattenedCopy(directory.join(format!("{EXPORT_PREFIX}{}", NEXT.fetch_add(1, Ordering::Relaxed))))
    }
}

impl Drop for FlattenedCopy {
    fn drop(&mut self) {
        if let Err(error) = remove_if_exists(&self.0) {
            blixard_util::warn!(file = %self.0.display(), %error, "an exported copy cannot be removed");
        }
    }
}

/// At startup: removes the copies that a killed daemon left in a VM's directory.
pub(super) fn remove_stale_copies(directory: &Path) {
    let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
    let stale = entries.filter(|entry| entry.file_name().to_string_lossy().starts_with(EXPORT_PREFIX));
    stale.for_each(|entry| drop(FlattenedCopy(entry.path())));
}
