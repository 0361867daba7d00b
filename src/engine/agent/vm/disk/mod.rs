//! VM disks on this host: ownership labels, creation, and transfer from another node.

mod clone;
mod export;
pub(crate) mod layers;
mod transfer;
mod uefi_vars;
mod write_back;

pub(crate) use write_back::WriteLocks;

use super::directory::{claim_vm_dir, unused_aside_path};
use super::record::VmRecords;
use super::resources::Resource;
use crate::engine::ChunkReader;
use crate::engine::agent::{Agent, AgentShared, disk_markers_dir};
use crate::engine::host::HostError;
use crate::engine::host::disks::Backing;
use crate::engine::host::disks::chunked::ChunkedDisk;
use crate::engine::host::files::remove_if_exists;
use crate::engine::hypervisor::LaunchSpec;
use crate::engine::local::vm_disks::{DiskUpload, VmDisks};
use crate::engine::state::{DiskId, DiskMove, NodeId, SnapshotId, Vm, VmId};
use crate::text::Refusal;
use crate::util::atomic_file;
use async_trait::async_trait;
use bytes::Bytes;
use futures::StreamExt;
use futures::stream::BoxStream;
use std::fmt;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tokio::sync::OwnedSemaphorePermit;

/// The disk file, in the VM's directory.
pub(crate) const DISK: &str = "disk.qcow2";
/// The file next to the disk that holds its [`DiskLabel`].
const DISK_LABEL: &str = "disk.of";
/// The most disks that can be read from this node concurrently.
pub(crate) const DISK_READERS_MAX: usize = 4;

/// Streams a VM's whole disk from the node that has it. The daemon's wiring supplies it.
pub type OpenRemoteDisk = Arc<dyn Fn(NodeId, VmId) -> BoxStream<'static, Result<Bytes, Refusal>> + Send + Sync>;

/// Identifies a disk's VM and which copy it is.
///
/// The VM's number is not enough: it can be reused after the log loses its tail or is restored from a backup. A node
/// may also hold an obsolete copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct DiskLabel {
    /// The VM's creation timestamp.
    vm_created: u64,
    disk: DiskId,
    /// The disk is an incoming copy, which is valid only once the log confirms it.
    is_incoming: bool,
}

impl DiskLabel {
    pub(crate) fn of(vm: &Vm) -> DiskLabel {
        DiskLabel { vm_created: vm.created.0, disk: vm.disk, is_incoming: false }
    }

    /// Parses the `Display` form. Returns `None` if the text is malformed.
    fn parse(text: &str) -> Option<DiskLabel> {
        let mut words = text.split(' ');
        let mut number = || words.next()?.parse().ok();
        let (vm_created, disk) = (number()?, DiskId { since: number()?, copy: number()? });
        Some(DiskLabel { vm_created, disk, is_incoming: words.next().is_some() })
    }

    /// Is this the disk that the VM should use? A confirmed copy that is newer than the log knows also matches: it was
    /// moved here after the restored backup was taken, and holds the VM's latest data.
    fn is_valid_for(&self, wanted: &DiskLabel) -> bool {
        let (own, other) = ((self.disk.since, self.disk.copy), (wanted.disk.since, wanted.disk.copy));
        self.vm_created == wanted.vm_created && (own == other || own > other && !self.is_incoming)
    }

    /// Is this an older copy of the current disk, or an incoming copy that was abandoned?
    fn is_superseded(&self, current: &DiskLabel) -> bool {
        let is_same = (self.vm_created, self.disk.since) == (current.vm_created, current.disk.since);
        is_same && (self.disk.copy < current.disk.copy || self.is_incoming && self.disk.copy != current.disk.copy)
    }
}

impl fmt::Display for DiskLabel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let suffix = if self.is_incoming { " coming" } else { "" };
        write!(f, "{} {} {}{suffix}", self.vm_created, self.disk.since, self.disk.copy)
    }
}

/// The marker file that records that the VM's disk was created. It is kept apart from the disk, whose file system may
/// be unmounted.
pub(super) fn creation_marker(shared: &AgentShared, vm: u64) -> PathBuf {
    disk_markers_dir(&shared.options.data_dir).join(vm.to_string())
}

fn mark_created(shared: &AgentShared, vm: u64) -> io::Result<()> {
    let mark = creation_marker(shared, vm);
    std::fs::create_dir_all(mark.parent().unwrap_or(&mark)).and_then(|()| std::fs::write(&mark, ""))
}

/// The owner of the disk in a VM's directory, according to its label.
enum DiskOwner {
    /// There is no label: the disk was restored by hand, or does not exist.
    Unlabelled,
    Known(DiskLabel),
    /// The label is malformed.
    Malformed,
}

fn read_owner(dir: &Path) -> io::Result<DiskOwner> {
    match std::fs::read_to_string(dir.join(DISK_LABEL)) {
        Ok(text) if text.is_empty() => Ok(DiskOwner::Unlabelled),
        Ok(text) => Ok(DiskLabel::parse(&text).map_or(DiskOwner::Malformed, DiskOwner::Known)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(DiskOwner::Unlabelled),
        Err(error) => Err(error),
    }
}

/// Moves a VM's directory aside, and returns its new path.
pub(in crate::engine::agent) fn set_aside(records: &VmRecords, vm: u64) -> io::Result<PathBuf> {
    let dir = records.vm_dir(vm);
    let aside = unused_aside_path(&dir)?;
    std::fs::rename(&dir, &aside)?;
    // Remove the label, so that an operator can deliberately restore the disk to another VM.
    remove_if_exists(&aside.join(DISK_LABEL))?;
    Ok(aside)
}

/// Moves any disk out of the VM's directory. It is not deleted, because its owner is unknown.
fn set_disk_aside(shared: &AgentShared, vm: u64) -> io::Result<()> {
    let dir = shared.records.vm_dir(vm);
    let path = dir.join(DISK);
    let mut names = layers::files(shared, VmId(vm)).snapshot_files()?;
    if !path.try_exists()? && names.is_empty() {
        return Ok(());
    }
    // Remove the marker first: whatever happens next, this VM has had no disk here.
    remove_if_exists(&creation_marker(shared, vm))?;
    let aside = unused_aside_path(&dir)?;
    std::fs::create_dir(&aside)?;
    names.extend(transfer::COMPANION_FILES.into_iter().chain([DISK]).map(str::to_owned));
    for name in names.iter().filter(|name| dir.join(name).exists()) {
        std::fs::rename(dir.join(name), aside.join(name))?;
    }
    tracing::warn!(vm, aside = %aside.display(), "the vm's directory held a foreign disk; moved it aside");
    Ok(())
}

/// Moves aside a disk that belongs to another VM. Call this before removing the VM's files.
pub(super) fn preserve_foreign_disk(shared: &AgentShared, vm: &Vm) -> io::Result<()> {
    match read_owner(&shared.records.vm_dir(vm.id.0))? {
        DiskOwner::Known(mark) if mark.vm_created == vm.created.0 => Ok(()),
        DiskOwner::Unlabelled => Ok(()),
        DiskOwner::Known(_) | DiskOwner::Malformed => set_disk_aside(shared, vm.id.0),
    }
}

fn write_label(shared: &AgentShared, vm: u64, mark: DiskLabel) -> io::Result<()> {
    atomic_file::replace(&shared.records.vm_dir(vm).join(DISK_LABEL), 0o644, mark.to_string().as_bytes())
}

/// Labels the disk as this VM's, unless it already is. A foreign disk is moved aside first.
fn claim(shared: &AgentShared, vm: u64, wanted: DiskLabel) -> io::Result<()> {
    match read_owner(&shared.records.vm_dir(vm))? {
        DiskOwner::Known(mark) if mark == wanted => return Ok(()),
        DiskOwner::Known(mark) if mark.is_valid_for(&wanted) => {}
        DiskOwner::Unlabelled => {}
        DiskOwner::Known(_) | DiskOwner::Malformed => set_disk_aside(shared, vm)?,
    }
    write_label(shared, vm, wanted)
}

/// Creates the disk of a VM that is about to start, or grows it if it is too small. The disk holds user data, so it is
/// kept if the start fails.
///
/// Returns `Ok(Some(message))` if the disk or the layer of one of `snapshots` is missing, which a retry cannot fix.
pub(super) async fn ensure_created(
    shared: &AgentShared,
    (bytes, mark): (Option<u64>, DiskLabel),
    snapshots: &[u64],
    backing: Option<Backing>,
    machine: &LaunchSpec,
) -> Result<Option<String>, HostError> {
    let (Some(path), Some(bytes)) = (&machine.disk, bytes) else { return Ok(None) };
    claim(shared, machine.vm, mark).map_err(|error| HostError::io(path.display(), error))?;
    if let Some(message) = missing_disk_message(shared, machine.vm)? {
        return Ok(Some(message));
    }
    let files = layers::files(shared, VmId(machine.vm));
    if shared.host.disks.holds_data()
        && let Err(error) = files.promote_successor().and_then(|()| files.require(snapshots.iter().copied()))
    {
        return Ok(Some(error.to_string()));
    }
    let newest_layer = files.newest().map_err(|error| HostError::io(path.display(), error))?;
    shared.leftovers.claim(&Resource::Disk(path.clone())).await;
    match newest_layer.or(backing) {
        Some(backing) => shared.host.disks.create_overlay(path, bytes, &backing, machine.run_as).await?,
        None => shared.host.disks.create(path, bytes, machine.run_as).await?,
    }
    mark_created(shared, machine.vm).map_err(|error| HostError::io("the disk's creation marker", error))?;
    Ok(None)
}

/// Returns a message with the remedy if the disk was created here and is now missing.
fn missing_disk_message(shared: &AgentShared, vm: u64) -> Result<Option<String>, HostError> {
    let (path, mark) = (shared.records.vm_dir(vm).join(DISK), creation_marker(shared, vm));
    if !mark.exists() || shared.host.disks.exists(&path)? {
        return Ok(None);
    }
    Ok(Some(format!(
        "its disk {} is gone: is its file system mounted? Restore it, then start the vm; if it is lost, remove {} \
         first, and the next start creates an empty disk",
        path.display(),
        mark.display()
    )))
}

/// Checks that the VM's directory holds its own disk, and that no process that could not be killed writes to it.
fn check_present(shared: &AgentShared, vm: &Vm) -> Result<(), String> {
    let dir = shared.records.vm_dir(vm.id.0);
    if let Some(message) = missing_disk_message(shared, vm.id.0).map_err(|error| error.to_string())? {
        return Err(message);
    }
    if let Some(process) = shared.leftovers.processes_of(vm.id.0).first() {
        return Err(format!("{process} cannot be killed, and may write to the disk"));
    }
    match read_owner(&dir).map_err(|error| format!("{}: {error}", dir.display()))? {
        _ if !dir.join(DISK).exists() => Err("its disk is created at the first start".to_owned()),
        DiskOwner::Known(label) if label.is_valid_for(&DiskLabel::of(vm)) => Ok(()),
        DiskOwner::Unlabelled => Ok(()),
        DiskOwner::Known(_) | DiskOwner::Malformed => {
            Err(format!("the disk in {} is not its own, according to {DISK_LABEL}", dir.display()))
        }
    }
}

/// Fetches a VM's disk from the node that has it. A partial copy is discarded, and a complete one is valid only once
/// the log confirms it.
pub(crate) async fn fetch(shared: &AgentShared, vm: &Vm, disk: DiskMove) -> Result<(), String> {
    let dir = shared.records.vm_dir(vm.id.0);
    let path = dir.join(DISK);
    let mark = DiskLabel { disk: DiskId { copy: disk.copy, ..vm.disk }, is_incoming: true, ..DiskLabel::of(vm) };
    let io = |error: io::Error| format!("{}: {error}", dir.display());
    claim_vm_dir(shared, vm.id.0).await.map_err(io)?;
    shared.leftovers.claim(&Resource::Disk(path.clone())).await;
    let owner = read_owner(&dir).map_err(io)?;
    if !matches!(owner, DiskOwner::Known(known) if known == mark) {
        if !matches!(owner, DiskOwner::Known(known) if known.is_superseded(&mark)) {
            set_disk_aside(shared, vm.id.0).map_err(io)?;
        }
        shared.host.disks.remove(&path).await.map_err(|error| error.to_string())?;
        // From here on, a file under the disk's final name is this copy, complete.
        write_label(shared, vm.id.0, mark).map_err(io)?;
    } else if shared.host.disks.exists(&path).map_err(|error| error.to_string())? {
        // A previous run fetched it but did not report it.
        return Ok(());
    }
    let chunks = (shared.options.open_remote_disk)(disk.from, vm.id)
        .map(|chunk| chunk.map_err(|refusal| HostError(refusal.message)));
    let (files, chunks) = (layers::files(shared, vm.id), chunks.boxed());
    let chunks = layers::receive(&files, chunks, shared.host.guest_ids(vm.id.0)).await.map_err(|error| error.0)?;
    let chunks = match vm.boot {
        Some(_) => transfer::receive_companions(&dir, chunks).await.map_err(|error| error.to_string())?,
        None => chunks,
    };
    let received = shared.host.disks.receive(&path, chunks, shared.host.guest_ids(vm.id.0)).await;
    if received.map_err(|error| error.to_string())? {
        mark_created(shared, vm.id.0).map_err(io)?;
    }
    Ok(())
}

/// Clears the label's incoming flag, once the log has confirmed this node's copy.
pub(super) fn confirm(shared: &AgentShared, vm: VmId) -> io::Result<()> {
    let mark = shared.engine.state().vms.get(vm).map(|vm| DiskLabel::of(vm));
    let is_here = |mark: &DiskLabel| -> io::Result<bool> {
        let known = read_owner(&shared.records.vm_dir(vm.0))?;
        Ok(matches!(known, DiskOwner::Known(known) if known == DiskLabel { is_incoming: true, ..*mark }))
    };
    match mark {
        Some(mark) if is_here(&mark)? => write_label(shared, vm.0, mark),
        _ => Ok(()),
    }
}

/// Is this node's copy of the disk obsolete or abandoned? Always false while the log does not know where the disk is.
pub(super) fn is_superseded(shared: &AgentShared, vm: &Vm) -> bool {
    let owner = read_owner(&shared.records.vm_dir(vm.id.0));
    vm.disk_node().is_some() && matches!(owner, Ok(DiskOwner::Known(mark)) if mark.is_superseded(&DiskLabel::of(vm)))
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

    fn uefi_vars(&self, vm: VmId) -> Result<Vec<u8>, Refusal> {
        uefi_vars::read(&self.0, vm)
    }

    async fn replace_uefi_vars(&self, vm: VmId, store: &[u8]) -> Result<(), Refusal> {
        uefi_vars::replace(&self.0, vm, store).await
    }

    async fn start_write(&self, vm: VmId) -> Result<DiskUpload, Refusal> {
        write_back::start(&self.0, vm).await
    }
}

/// At startup: cleans up the writes and exports that the previous run left unfinished.
pub(crate) async fn recover(shared: &AgentShared) -> io::Result<()> {
    write_back::recover_all(shared).await;
    for vm in shared.records.vms()? {
        write_back::remove_upload(shared, VmId(vm));
        export::remove_stale_copies(&shared.records.vm_dir(vm));
    }
    Ok(())
}

fn unreadable(vm: VmId, error: impl fmt::Display) -> Refusal {
    Refusal::fault(format!("the disk of vm {vm} cannot be read: {error}"))
}

/// Streams a VM's disk in the [`transfer`] format. Returns `None` if it was never created.
pub(crate) fn read_for_move(shared: &AgentShared, vm: VmId) -> Result<Option<ChunkReader>, Refusal> {
    let (permit, directory) = (admit_reader(shared, vm)?, shared.records.vm_dir(vm.0));
    let companions = match shared.engine.state().vms.get(vm).is_some_and(|vm| vm.boot.is_some()) {
        true => transfer::encode_companions(&directory).map_err(|error| unreadable(vm, error))?,
        false => Vec::new(),
    };
    let disk = shared.host.disks.open(&directory.join(DISK)).map_err(|error| unreadable(vm, error))?;
    let frozen = layers::send(&layers::files(shared, vm)).map_err(|error| unreadable(vm, error))?;
    Ok(disk.map(|disk| stream_file(permit, frozen.chain(io::Cursor::new(companions)).chain(disk))))
}

fn stream_file(permit: OwnedSemaphorePermit, mut file: impl Read + Send + 'static) -> ChunkReader {
    ChunkReader::spawn(permit, move |out| io::copy(&mut file, out).map(drop))
}

/// Checks that the disk in a VM's directory is its own and is not in use, and takes a reader's slot.
fn admit_reader(shared: &AgentShared, vm: VmId) -> Result<OwnedSemaphorePermit, Refusal> {
    let failed = |error: HostError| unreadable(vm, error);
    if let Some(message) = missing_disk_message(shared, vm.0).map_err(failed)? {
        return Err(Refusal::fault(message));
    }
    let state = shared.engine.state();
    let is_own = |known: DiskLabel| state.vms.get(vm).is_some_and(|vm| vm.created.0 == known.vm_created);
    match read_owner(&shared.records.vm_dir(vm.0)) {
        Ok(DiskOwner::Known(known)) if is_own(known) => {}
        Ok(DiskOwner::Unlabelled) => {}
        // Permission to read this VM's disk must not expose another VM's.
        Ok(DiskOwner::Known(_) | DiskOwner::Malformed) => {
            let dir = shared.records.vm_dir(vm.0);
            return Err(Refusal::busy(format!(
                "vm {vm} is busy: the disk in {} is not its own, according to {DISK_LABEL}; put the right disk \
                 there, or start the vm, which moves this one aside",
                dir.display()
            )));
        }
        Err(error) => return Err(failed(HostError(error.to_string()))),
    }
    drop(state);
    if let Some(process) = shared.leftovers.processes_of(vm.0).first() {
        return Err(Refusal::busy(format!(
            "the disk of vm {vm} is busy: {process} cannot be killed, and may write to it"
        )));
    }
    shared.disk_read_slots.clone().try_acquire_owned().map_err(|_full| {
        Refusal::again(format!(
            "interrupted: {DISK_READERS_MAX} disks are already being read from this node; try again"
        ))
    })
}
