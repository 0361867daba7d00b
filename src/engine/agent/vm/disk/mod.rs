//! VM disks, on this host or on shared storage: ownership, creation, and transfer from another node.

mod clone;
mod export;
mod label;
mod launch;
pub(crate) mod layers;
mod migration;
mod shared;
mod transfer;
mod uefi_vars;
mod write_back;

pub(crate) use super::directory::shared_name;
pub(crate) use launch::{path, prepare};
pub(crate) use migration::{receive_frozen, send_frozen};
pub(crate) use shared::SharedStorage;
pub(crate) use write_back::WriteLocks;

use super::directory::{DiskDir, unused_aside_path};
use super::record::VmRecords;
use super::resources::Resource;
use crate::{Agent, AgentShared};
use async_trait::async_trait;
use blixard_engine::ChunkReader;
use blixard_engine::local::vm_disks::{DiskUpload, VmDisks};
use blixard_engine_host::HostError;
use blixard_engine_host::disks::chunked::ChunkedDisk;
use blixard_engine_host::files::remove_if_exists;
use blixard_engine_state::{DiskMove, NodeId, SnapshotId, Vm, VmId};
use blixard_text::Refusal;
use bytes::Bytes;
use futures::StreamExt;
use futures::stream::BoxStream;
use label::{DISK_LABEL, DiskLabel, DiskOwner, read_owner};
use std::collections::BTreeSet;
use std::fmt;
use std::io::{self, Read};
use std::path::PathBuf;
use std::sync::Arc;
use tokio::sync::OwnedSemaphorePermit;

/// The disk file, in the VM's directory.
pub(crate) const DISK: &str = "disk.qcow2";
/// The most disks that can be read from this node concurrently.
pub(crate) const DISK_READERS_MAX: usize = 4;

/// Streams a VM's whole disk from the node that has it. The daemon's wiring supplies it.
pub type OpenRemoteDisk = Arc<dyn Fn(NodeId, VmId) -> BoxStream<'static, Result<Bytes, Refusal>> + Send + Sync>;

/// The marker file that records that the VM's disk was created on this node.
pub(super) fn creation_marker(shared: &AgentShared, vm: u64) -> PathBuf {
    DiskDir::local(shared, VmId(vm)).marker
}

/// Moves a VM's directory aside, and returns its new path.
pub(crate) fn set_aside(records: &VmRecords, vm: u64) -> io::Result<PathBuf> {
    let dir = records.vm_dir(vm);
    let aside = unused_aside_path(&dir)?;
    std::fs::rename(&dir, &aside)?;
    // Remove the label, so that an operator can deliberately restore the disk to another VM.
    remove_if_exists(&aside.join(DISK_LABEL))?;
    Ok(aside)
}

/// Moves any disk out of the VM's directory. It is not deleted, because its owner is unknown.
fn set_disk_aside(dir: &DiskDir) -> io::Result<()> {
    if !has_disk_files(dir)? {
        return Ok(());
    }
    // Remove the marker first: whatever happens next, this VM has had no disk here.
    remove_if_exists(&dir.marker)?;
    let (mut names, aside) = (layers::files(dir).snapshot_files()?, unused_aside_path(&dir.path)?);
    std::fs::create_dir(&aside)?;
    names.extend(transfer::COMPANION_FILES.into_iter().chain([DISK]).map(str::to_owned));
    for name in names.iter().filter(|name| dir.path.join(name).exists()) {
        std::fs::rename(dir.path.join(name), aside.join(name))?;
    }
    blixard_util::warn!(aside = %aside.display(), "the vm's directory held a foreign disk; moved it aside");
    Ok(())
}

fn has_disk_files(dir: &DiskDir) -> io::Result<bool> {
    Ok(dir.path.join(DISK).try_exists()? || !layers::files(dir).snapshot_files()?.is_empty())
}

/// Moves aside a local disk that is not a copy of the VM's. Call this before removing the VM's files.
pub(super) fn preserve_foreign_disk(shared: &AgentShared, vm: &Vm) -> io::Result<()> {
    let dir = DiskDir::local(shared, vm.id);
    if vm.volume.shared_storage.is_none() && belongs_to(&dir, vm)? { Ok(()) } else { set_disk_aside(&dir) }
}

fn owner(dir: &DiskDir) -> io::Result<DiskOwner> {
    if dir.is_shared { Ok(DiskOwner::Unlabelled) } else { read_owner(&dir.path) }
}

fn belongs_to(dir: &DiskDir, vm: &Vm) -> io::Result<bool> {
    Ok(match owner(dir)? {
        DiskOwner::Known(label) => label.vm_created == vm.created.0,
        DiskOwner::Unlabelled => true,
        DiskOwner::Malformed => false,
    })
}

/// Labels a local disk as this VM's, unless it already is. A foreign disk is moved aside first.
fn claim(dir: &DiskDir, vm: &Vm) -> io::Result<()> {
    let wanted = DiskLabel::of(vm);
    match owner(dir)? {
        _ if dir.is_shared => return Ok(()),
        DiskOwner::Known(label) if label == wanted => return Ok(()),
        DiskOwner::Known(label) if label.is_valid_for(&wanted) => {}
        DiskOwner::Unlabelled => {}
        DiskOwner::Known(_) | DiskOwner::Malformed => set_disk_aside(dir)?,
    }
    wanted.write(&dir.path)
}

/// Returns a message with the remedy if the disk was created and is now missing.
fn missing_disk_message(shared: &AgentShared, dir: &DiskDir) -> Result<Option<String>, HostError> {
    let path = dir.path.join(DISK);
    if !dir.marker.exists() || shared.host.disks.exists(&path)? {
        return Ok(None);
    }
    Ok(Some(format!(
        "its disk {} is gone: is its file system mounted? Restore it, then start the vm; if it is lost, remove {} \
         first, and the next start creates an empty disk",
        path.display(),
        dir.marker.display()
    )))
}

/// Checks that the directory holds the VM's own disk, and that no process that could not be killed writes to it.
fn check_present(shared: &AgentShared, vm: &Vm, dir: &DiskDir) -> Result<(), String> {
    if let Some(message) = missing_disk_message(shared, dir).map_err(|error| error.to_string())? {
        return Err(message);
    }
    if let Some(process) = shared.leftovers.processes_of(vm.id.0).first() {
        return Err(format!("{process} cannot be killed, and may write to the disk"));
    }
    match owner(dir).map_err(|error| format!("{}: {error}", dir.path.display()))? {
        _ if !dir.path.join(DISK).exists() => Err("its disk is created at the first start".to_owned()),
        DiskOwner::Known(label) if label.is_valid_for(&DiskLabel::of(vm)) => Ok(()),
        DiskOwner::Unlabelled => Ok(()),
        DiskOwner::Known(_) | DiskOwner::Malformed => {
            Err(format!("the disk in {} is not its own, according to {DISK_LABEL}", dir.path.display()))
        }
    }
}

/// Clears the directory for an incoming copy, and labels it. Only an obsolete copy of the same disk is deleted.
async fn start_incoming_copy(shared: &AgentShared, dir: &DiskDir, label: DiskLabel) -> Result<(), HostError> {
    let (path, io) = (dir.path.join(DISK), |error| HostError::io(dir.path.display(), error));
    dir.create(shared).await.map_err(io)?;
    shared.leftovers.claim(&Resource::Disk(path.clone())).await;
    if !matches!(owner(dir).map_err(io)?, DiskOwner::Known(known) if known == label || known.is_superseded(&label)) {
        set_disk_aside(dir).map_err(io)?;
    }
    shared.host.disks.remove(&path).await?;
    label.write(&dir.path).map_err(io)
}

/// Fetches a VM's disk from the node that has it. A partial copy is discarded, and a complete one is valid only once
/// the log confirms it.
pub(crate) async fn fetch(shared: &AgentShared, vm: &Vm, disk: DiskMove) -> Result<(), String> {
    let (dir, label) = (DiskDir::local(shared, vm.id), DiskLabel::incoming(vm, disk.copy));
    let (path, io) = (dir.path.join(DISK), |error: io::Error| format!("{}: {error}", dir.path.display()));
    dir.create(shared).await.map_err(io)?;
    shared.leftovers.claim(&Resource::Disk(path.clone())).await;
    if owner(&dir).map_err(io)? != DiskOwner::Known(label) {
        // From here on, a file under the disk's final name is this copy, complete.
        start_incoming_copy(shared, &dir, label).await.map_err(|error| error.0)?;
    } else if shared.host.disks.exists(&path).map_err(|error| error.to_string())? {
        // A previous run fetched it but did not report it.
        return Ok(());
    }
    let chunks = (shared.options.open_remote_disk)(disk.from, vm.id)
        .map(|chunk| chunk.map_err(|refusal| HostError(refusal.message)));
    let (files, chunks) = (layers::files(&dir), chunks.boxed());
    let chunks = layers::receive(&files, chunks, shared.host.guest_ids(vm.id.0)).await.map_err(|error| error.0)?;
    let chunks = match vm.boot {
        Some(_) => transfer::receive_companions(&dir.path, chunks).await.map_err(|error| error.to_string())?,
        None => chunks,
    };
    let received = shared.host.disks.receive(&path, chunks, shared.host.guest_ids(vm.id.0)).await;
    if received.map_err(|error| error.to_string())? {
        dir.mark_created().map_err(io)?;
    }
    Ok(())
}

/// Clears the label's incoming flag, once the log has confirmed this node's copy.
pub(super) fn confirm(shared: &AgentShared, vm: VmId) -> io::Result<()> {
    let (state, dir) = (shared.engine.state(), shared.records.vm_dir(vm.0));
    match state.vms.get(vm) {
        Some(vm) if read_owner(&dir)? == DiskOwner::Known(DiskLabel::incoming(vm, vm.volume.id.copy)) => {
            DiskLabel::of(vm).write(&dir)
        }
        _ => Ok(()),
    }
}

/// May this node's directory of a VM that is elsewhere be deleted? It may if it holds no disk, or an obsolete or
/// abandoned copy. A local disk is always kept while the log does not know where the valid copy is.
pub(super) fn is_superseded(shared: &AgentShared, vm: &Vm) -> bool {
    let (dir, node) = (DiskDir::local(shared, vm.id), shared.options.node);
    if vm.volume.shared_storage.is_some() {
        return true;
    }
    let Some(holder) = vm.disk_node() else { return false };
    let pending = vm.operations.migration().map(|migration| DiskLabel::incoming(vm, migration.id));
    match owner(&dir) {
        Ok(DiskOwner::Known(label)) => Some(label) != pending && label.is_superseded(&DiskLabel::of(vm)),
        // A migration failed before its first byte arrived.
        Ok(DiskOwner::Unlabelled) => {
            holder != node && !dir.marker.exists() && matches!(has_disk_files(&dir), Ok(false))
        }
        Ok(DiskOwner::Malformed) | Err(_) => false,
    }
}

/// Deletes a shared disk. The caller retries: as a leftover, it would count as removed once the storage is unmounted.
pub(super) async fn remove_shared(shared: &AgentShared, vm: &Vm) -> Result<(), String> {
    let dir = DiskDir::open(shared, vm).await?;
    for resource in [Resource::Disk(dir.path.join(DISK)), Resource::Directory(dir.path)] {
        resource.release(&shared.host).await.map_err(|error| error.0)?;
    }
    remove_if_exists(&dir.marker).map_err(|error| format!("{}: {error}", dir.marker.display()))
}

#[async_trait]
impl VmDisks for Agent {
    async fn export(&self, vm: VmId) -> Result<Option<ChunkReader>, Refusal> {
        export::export(&self.0, vm).await
    }

    async fn export_snapshot(&self, vm: VmId, snapshot: SnapshotId) -> Result<Option<ChunkReader>, Refusal> {
        export::export_snapshot(&self.0, vm, snapshot).await
    }

    async fn snapshot_chunks(&self, vm: VmId, snapshot: SnapshotId) -> Result<ChunkedDisk, Refusal> {
        export::snapshot_chunks(&self.0, vm, snapshot).await
    }

    async fn uefi_vars(&self, vm: VmId) -> Result<Vec<u8>, Refusal> {
        uefi_vars::read(&self.0, vm).await
    }

    async fn replace_uefi_vars(&self, vm: VmId, store: &[u8]) -> Result<(), Refusal> {
        uefi_vars::replace(&self.0, vm, store).await
    }

    async fn start_write(&self, vm: VmId) -> Result<DiskUpload, Refusal> {
        write_back::start(&self.0, vm).await
    }

    async fn shared_bases(&self) -> Result<BTreeSet<String>, String> {
        shared_bases(&self.0).await
    }
}

/// The blobs under the disks on shared storage.
pub(crate) async fn shared_bases(shared: &AgentShared) -> Result<BTreeSet<String>, String> {
    let Some(storage) = &shared.shared_storage else { return Ok(BTreeSet::new()) };
    storage.access(|root| layers::bases(&root.join("vms"))).await
}

/// At startup: cleans up the writes and exports that the previous run left unfinished.
pub(crate) async fn recover(shared: &AgentShared) -> io::Result<()> {
    write_back::recover_all(shared).await;
    for vm in shared.records.vms()? {
        write_back::remove_upload(shared, &DiskDir::local(shared, VmId(vm)));
        export::remove_stale_copies(&shared.records.vm_dir(vm));
    }
    Ok(())
}

fn current(shared: &AgentShared, id: VmId) -> Result<Arc<Vm>, Refusal> {
    shared.engine.state().vms.get(id).cloned().ok_or_else(|| Refusal::not_found("the VM was not found"))
}

/// A VM and the directory of its disk, for a user's request.
async fn open(shared: &AgentShared, id: VmId) -> Result<(Arc<Vm>, DiskDir), Refusal> {
    // The node that forwarded the request may just have created the VM, or given it its storage.
    let may_become_shared = |vm: Arc<Vm>| shared.shared_storage.is_some() && vm.disk_node().is_none();
    if current(shared, id).map_or(true, may_become_shared) {
        shared.engine.sync().await?;
    }
    let dir = DiskDir::open(shared, &*current(shared, id)?).await.map_err(Refusal::fault)?;
    dir.confirm_assigned(shared).await?;
    Ok((current(shared, id)?, dir))
}

fn unreadable(vm: VmId, error: impl fmt::Display) -> Refusal {
    Refusal::fault(format!("the disk of vm {vm} cannot be read: {error}"))
}

/// Streams a VM's disk in the [`transfer`] format. Returns `None` if it was never created.
pub(crate) fn read_for_move(shared: &AgentShared, id: VmId) -> Result<Option<ChunkReader>, Refusal> {
    let (vm, dir) = (current(shared, id)?, DiskDir::local(shared, id));
    let permit = admit_reader(shared, &vm, &dir)?;
    let companions = match vm.boot {
        Some(_) => transfer::encode_companions(&dir.path).map_err(|error| unreadable(id, error))?,
        None => Vec::new(),
    };
    let disk = shared.host.disks.open(&dir.path.join(DISK)).map_err(|error| unreadable(id, error))?;
    let frozen = layers::send(&layers::files(&dir)).map_err(|error| unreadable(id, error))?;
    Ok(disk.map(|disk| stream_file(permit, frozen.chain(io::Cursor::new(companions)).chain(disk))))
}

fn stream_file(permit: OwnedSemaphorePermit, mut file: impl Read + Send + 'static) -> ChunkReader {
    ChunkReader::spawn(permit, move |out| io::copy(&mut file, out).map(drop))
}

/// Checks that the disk in a VM's directory is its own and is not in use, and takes a reader's slot.
fn admit_reader(shared: &AgentShared, vm: &Vm, dir: &DiskDir) -> Result<OwnedSemaphorePermit, Refusal> {
    let id = vm.id;
    if let Some(message) = missing_disk_message(shared, dir).map_err(|error| unreadable(id, error))? {
        return Err(Refusal::fault(message));
    }
    // Permission to read this VM's disk must not expose another VM's.
    if !belongs_to(dir, vm).map_err(|error| unreadable(id, error))? {
        return Err(Refusal::busy(format!(
            "vm {id} is busy: the disk in {} is not its own, according to {DISK_LABEL}; put the right disk there, or \
             start the vm, which moves this one aside",
            dir.path.display()
        )));
    }
    if let Some(process) = shared.leftovers.processes_of(id.0).first() {
        return Err(Refusal::busy(format!(
            "the disk of vm {id} is busy: {process} cannot be killed, and may write to it"
        )));
    }
    shared.disk_read_slots.clone().try_acquire_owned().map_err(|_full| {
        Refusal::again(format!(
            "interrupted: {DISK_READERS_MAX} disks are already being read from this node; try again"
        ))
    })
}
