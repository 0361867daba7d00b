//! The disk of a VM on this host: whose it is, and which, and how it comes here from the node that has it.

mod export;
mod transfer;
mod write_back;

pub(crate) use write_back::WriteLocks;

use super::record::remove_if_there;
use super::resources::Resource;
use super::start::claim_folder;
use crate::engine::PieceReader;
use crate::engine::agent::decommission::free_aside;
use crate::engine::agent::{Agent, Shared, disk_marks};
use crate::engine::host::HostError;
use crate::engine::host::disks::Backing;
use crate::engine::hypervisor::Machine;
use crate::engine::local::vm_disks::{DiskUpload, VmDisks};
use crate::engine::state::{DiskId, DiskMove, NodeId, Vm, VmId};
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

/// A VM's disk, in its folder.
pub(crate) const DISK: &str = "disk.qcow2";
/// Beside it: whose it is, and which.
pub(crate) const DISK_OF: &str = "disk.of";
/// Disks that are read from this node at once.
pub(crate) const READ_MAX: usize = 4;

/// Reads a VM's disk on the node that has it, from its beginning to its end: the top knows the way.
pub type DiskOf = Arc<dyn Fn(NodeId, VmId) -> BoxStream<'static, Result<Bytes, Refusal>> + Send + Sync>;

/// What is written beside a disk. The VM's number alone may be another one's, which a log knew that has lost its end, or that a backup has taken the
/// place of; and a node may have one that does not count any more.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Mark {
    /// When the VM was made.
    made: u64,
    disk: DiskId,
    /// It is a copy that counts only if the log says so.
    is_coming: bool,
}

impl Mark {
    pub(crate) fn of(vm: &Vm) -> Mark {
        Mark { made: vm.created.0, disk: vm.disk, is_coming: false }
    }

    /// As it is written; None: by nobody here.
    fn parse(text: &str) -> Option<Mark> {
        let mut words = text.split(' ');
        let mut number = || words.next()?.parse().ok();
        let (made, disk) = (number()?, DiskId { since: number()?, copy: number()? });
        Some(Mark { made, disk, is_coming: words.next().is_some() })
    }

    /// Is this the disk that the VM is to have? One that is newer than the log knows was brought here after a backup was restored, and is what that one
    /// had last.
    fn is_fit(&self, wanted: &Mark) -> bool {
        let (own, other) = ((self.disk.since, self.disk.copy), (wanted.disk.since, wanted.disk.copy));
        self.made == wanted.made && (own == other || own > other && !self.is_coming)
    }

    /// Is it only what the VM's disk was copied from, or was to be a copy of it?
    fn is_superseded(&self, now: &Mark) -> bool {
        let is_same = (self.made, self.disk.since) == (now.made, now.disk.since);
        is_same && (self.disk.copy < now.disk.copy || self.is_coming && self.disk.copy != now.disk.copy)
    }
}

impl fmt::Display for Mark {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let coming = if self.is_coming { " coming" } else { "" };
        write!(f, "{} {} {}{coming}", self.made, self.disk.since, self.disk.copy)
    }
}

/// A file that says that the VM's disk was made: elsewhere than the disk, whose file system may be missing.
pub(super) fn disk_mark(shared: &Shared, vm: u64) -> PathBuf {
    disk_marks(&shared.options.data).join(vm.to_string())
}

fn note_made(shared: &Shared, vm: u64) -> io::Result<()> {
    let mark = disk_mark(shared, vm);
    std::fs::create_dir_all(mark.parent().unwrap_or(&mark)).and_then(|()| std::fs::write(&mark, ""))
}

/// What is written beside the disk in this folder.
enum Whose {
    /// Nothing: it was brought back by hand, or there is none.
    Nobody,
    Known(Mark),
    /// Nothing that was written here.
    Unreadable,
}

fn whose_disk(folder: &Path) -> io::Result<Whose> {
    match std::fs::read_to_string(folder.join(DISK_OF)) {
        Ok(text) if text.is_empty() => Ok(Whose::Nobody),
        Ok(text) => Ok(Mark::parse(&text).map_or(Whose::Unreadable, Whose::Known)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Whose::Nobody),
        Err(error) => Err(error),
    }
}

/// Sets the disk aside that is in a VM's folder, if there is one: whose data that is nobody knows here.
fn set_disk_aside(shared: &Shared, vm: u64) -> io::Result<()> {
    let folder = shared.records.of(vm);
    let path = folder.join(DISK);
    if !path.try_exists()? {
        return Ok(());
    }
    // Whatever happens next, this VM has had none.
    remove_if_there(&disk_mark(shared, vm))?;
    let aside = free_aside(&folder)?;
    std::fs::create_dir(&aside)?;
    for name in transfer::COMPANION_FILES.into_iter().filter(|name| folder.join(name).exists()) {
        std::fs::rename(folder.join(name), aside.join(name))?;
    }
    std::fs::rename(path, aside.join(DISK))?;
    tracing::warn!(vm, aside = %aside.display(), "there was another disk in its folder; it is set aside");
    Ok(())
}

/// Before what is there of a VM is removed: the disk of another one is set aside.
pub(super) fn keep_disk_of_another_vm(shared: &Shared, vm: &Vm) -> io::Result<()> {
    match whose_disk(&shared.records.of(vm.id.0))? {
        Whose::Known(mark) if mark.made == vm.created.0 => Ok(()),
        Whose::Nobody => Ok(()),
        Whose::Known(_) | Whose::Unreadable => set_disk_aside(shared, vm.id.0),
    }
}

fn write_mark(shared: &Shared, vm: u64, mark: Mark) -> io::Result<()> {
    atomic_file::replace(&shared.records.of(vm).join(DISK_OF), 0o644, mark.to_string().as_bytes())
}

/// Writes beside a disk whose it is, once. Another one is set aside.
fn claim(shared: &Shared, vm: u64, wanted: Mark) -> io::Result<()> {
    match whose_disk(&shared.records.of(vm))? {
        Whose::Known(mark) if mark == wanted => return Ok(()),
        Whose::Known(mark) if mark.is_fit(&wanted) => {}
        Whose::Nobody => {}
        Whose::Known(_) | Whose::Unreadable => set_disk_aside(shared, vm)?,
    }
    write_mark(shared, vm, wanted)
}

/// Makes the disk of a machine that is to begin, if it has none, or a smaller one. It stays when the start fails: it has the user's data.
///
/// # Errors
/// What the host says; or it was made and is gone, which no other try mends: then `Ok(Some)` says so in a sentence.
pub(super) async fn make(
    shared: &Shared,
    (bytes, mark): (Option<u64>, Mark),
    backing: Option<Backing>,
    machine: &Machine,
) -> Result<Option<String>, HostError> {
    let (Some(path), Some(bytes)) = (&machine.disk, bytes) else { return Ok(None) };
    claim(shared, machine.vm, mark).map_err(|error| HostError::io(path.display(), error))?;
    if let Some(gone) = is_gone(shared, machine.vm)? {
        return Ok(Some(gone));
    }
    shared.leftovers.claim(&Resource::Disk(path.clone())).await;
    match backing {
        Some(backing) => shared.host.disks.make_overlay(path, bytes, &backing, machine.run_as).await?,
        None => shared.host.disks.make(path, bytes, machine.run_as).await?,
    }
    note_made(shared, machine.vm).map_err(|error| HostError::io("the note that it was made", error))?;
    Ok(None)
}

/// Some: the disk was made here and is gone, with what to do, in a sentence.
fn is_gone(shared: &Shared, vm: u64) -> Result<Option<String>, HostError> {
    let (path, mark) = (shared.records.of(vm).join(DISK), disk_mark(shared, vm));
    if !mark.exists() || shared.host.disks.has(&path)? {
        return Ok(None);
    }
    Ok(Some(format!(
        "its disk {} is gone: is its file system mounted? Bring it back, then start it; if it is lost, remove {} first, and a start makes an empty one",
        path.display(),
        mark.display()
    )))
}

/// Brings the disk of a VM here from the node that has it. What is half here counts for nothing, and neither does the copy before the log says so.
///
/// # Errors
/// A sentence.
pub(crate) async fn fetch(shared: &Shared, vm: &Vm, disk: DiskMove) -> Result<(), String> {
    let folder = shared.records.of(vm.id.0);
    let path = folder.join(DISK);
    let mark = Mark { disk: DiskId { copy: disk.copy, ..vm.disk }, is_coming: true, ..Mark::of(vm) };
    let io = |error: io::Error| format!("{}: {error}", folder.display());
    claim_folder(shared, vm.id.0).await.map_err(io)?;
    shared.leftovers.claim(&Resource::Disk(path.clone())).await;
    let whose = whose_disk(&folder).map_err(io)?;
    if !matches!(whose, Whose::Known(known) if known == mark) {
        if !matches!(whose, Whose::Known(known) if known.is_superseded(&mark)) {
            set_disk_aside(shared, vm.id.0).map_err(io)?;
        }
        shared.host.disks.remove(&path).await.map_err(|error| error.to_string())?;
        // From here on whatever is there under the disk's own name is this copy, whole.
        write_mark(shared, vm.id.0, mark).map_err(io)?;
    } else if shared.host.disks.has(&path).map_err(|error| error.to_string())? {
        // A former life has brought it, and could not say so.
        return Ok(());
    }
    let pieces = (shared.options.disk_of)(disk.from, vm.id).map(|piece| piece.map_err(|why| HostError(why.sentence)));
    let pieces = match vm.boot {
        Some(_) => transfer::receive_companions(&folder, pieces.boxed()).await.map_err(|error| error.to_string())?,
        None => pieces.boxed(),
    };
    let came = shared.host.disks.receive(&path, pieces, shared.host.guest_ids(vm.id.0)).await;
    if came.map_err(|error| error.to_string())? {
        note_made(shared, vm.id.0).map_err(io)?;
    }
    Ok(())
}

/// The log has it that the copy here is the disk that counts.
pub(super) fn confirm(shared: &Shared, vm: VmId) -> io::Result<()> {
    let mark = shared.engine.state().vm(vm).map(|vm| Mark::of(vm));
    let is_here = |mark: &Mark| -> io::Result<bool> {
        let known = whose_disk(&shared.records.of(vm.0))?;
        Ok(matches!(known, Whose::Known(known) if known == Mark { is_coming: true, ..*mark }))
    };
    match mark {
        Some(mark) if is_here(&mark)? => write_mark(shared, vm.0, mark),
        _ => Ok(()),
    }
}

/// Is what this node has of a VM's disk only what it was copied from, or was to be a copy? While the log does not know where the disk is, nothing is.
pub(super) fn is_superseded(shared: &Shared, vm: &Vm) -> bool {
    let whose = whose_disk(&shared.records.of(vm.id.0));
    vm.disk_at().is_some() && matches!(whose, Ok(Whose::Known(mark)) if mark.is_superseded(&Mark::of(vm)))
}

#[async_trait]
impl VmDisks for Agent {
    async fn export(&self, vm: VmId) -> Result<Option<PieceReader>, Refusal> {
        export::export(&self.0, vm).await
    }

    async fn begin_write(&self, vm: VmId) -> Result<DiskUpload, Refusal> {
        write_back::begin(&self.0, vm).await
    }
}

/// At startup: ends the writes and exports that the previous run left unfinished.
pub(crate) async fn recover(shared: &Shared) -> io::Result<()> {
    write_back::recover_all(shared).await;
    for vm in shared.records.vms()? {
        write_back::remove_upload(shared, VmId(vm));
        export::remove_stale_copies(&shared.records.of(vm));
    }
    Ok(())
}

fn unreadable(vm: VmId, error: impl fmt::Display) -> Refusal {
    Refusal::fault(format!("the disk of vm {vm} can't be read: {error}"))
}

/// A VM's disk as another node receives it (see `transfer.rs`); None: it was never made.
pub(crate) fn read_for_move(shared: &Shared, vm: VmId) -> Result<Option<PieceReader>, Refusal> {
    let (permit, directory) = (admit_reader(shared, vm)?, shared.records.of(vm.0));
    let companions = match shared.engine.state().vm(vm).is_some_and(|vm| vm.boot.is_some()) {
        true => transfer::encode_companions(&directory).map_err(|error| unreadable(vm, error))?,
        false => Vec::new(),
    };
    let disk = shared.host.disks.open(&directory.join(DISK)).map_err(|error| unreadable(vm, error))?;
    Ok(disk.map(|disk| stream_file(permit, io::Cursor::new(companions).chain(disk))))
}

fn stream_file(permit: OwnedSemaphorePermit, mut file: impl Read + Send + 'static) -> PieceReader {
    PieceReader::begin(permit, move |out| io::copy(&mut file, out).map(drop))
}

/// Checks that the disk in a VM's directory is its own and is not in use, and takes a reader's slot.
fn admit_reader(shared: &Shared, vm: VmId) -> Result<OwnedSemaphorePermit, Refusal> {
    let failed = |error: HostError| unreadable(vm, error);
    if let Some(gone) = is_gone(shared, vm.0).map_err(failed)? {
        return Err(Refusal::fault(gone));
    }
    let state = shared.engine.state();
    let is_its = |known: Mark| state.vm(vm).is_some_and(|vm| vm.created.0 == known.made);
    match whose_disk(&shared.records.of(vm.0)) {
        Ok(Whose::Known(known)) if is_its(known) => {}
        Ok(Whose::Nobody) => {}
        // Another one's is not for whoever may read this one's.
        Ok(Whose::Known(_) | Whose::Unreadable) => {
            let folder = shared.records.of(vm.0);
            return Err(Refusal::busy(format!(
                "vm {vm} is busy with a disk in {} that is not its own, by {DISK_OF}: put its own there, or start it, which sets that one aside",
                folder.display()
            )));
        }
        Err(error) => return Err(failed(HostError(error.to_string()))),
    }
    drop(state);
    if let Some(process) = shared.leftovers.processes_of(vm.0).first() {
        return Err(Refusal::busy(format!(
            "the disk of vm {vm} is busy: {process} can't be ended, and may write to it"
        )));
    }
    shared.disks_read.clone().try_acquire_owned().map_err(|_full| {
        Refusal::again(format!("interrupted: {READ_MAX} disks are read from this node already; try again"))
    })
}
