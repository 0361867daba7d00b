//! Moves a VM's disk or volume to another storage. Its node makes a copy, and one entry of the log switches to that.
//!
//! ```text
//!   move ─▶ copying ──Copied──▶ switched ──Cleaned──▶ done
//!              └─error, cancel, start, stop─▶ failed ──Cleaned──▶ failed
//! ```
//!
//! A running guest is paused from before `Copied` until its node has applied the decision, so both copies are equal.

use super::admit::check_present;
use super::{OperationKind, VmOperations, Work, admit};
use crate::support::message::{EVENT_MESSAGE_BYTES_MAX, truncate_message};
use crate::transaction::Transaction;
use crate::vm::ids;
use crate::volume::location::check_storage;
use crate::volume::named::attach::check_volume_failover;
use crate::volume::named::placement::free_bytes;
use crate::volume::named::settle::store_volume;
use crate::volume::snapshot::clone::volume_node;
use crate::volume::storage_id;
use crate::{ActualState, EventKind, NamedVolume, NodeId, State, Vm, VmDraft, VmTransition, VolumeId};
use blixard_text::{Message, Refusal, message, size};
use blixard_util::added;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StorageMove {
    /// The entry that started it, which identifies the new copy.
    pub copy: u64,
    /// None for the first disk.
    pub volume: Option<VolumeId>,
    pub from: Option<Arc<str>>,
    pub to: Option<Arc<str>>,
    /// The copy is valid only while the VM keeps these three.
    pub node: NodeId,
    pub generation: u64,
    pub is_live: bool,
    pub phase: MovePhase,
    /// Its node has paused the guest for the switch, or is about to.
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    pub is_paused: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum MovePhase {
    Copying,
    Switched,
    Failed(Arc<str>),
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum MoveReport {
    Copied {
        uses_image: bool,
    },
    Failed(String),
    /// The copy that is not used has been closed, and deleted if possible.
    Cleaned,
    /// The pause for the switch begins or has ended.
    Paused(bool),
}

pub fn is_paused_for_move(vm: &Vm) -> bool {
    is_running(vm)
        && vm.operations.storage_move().is_some_and(|disk| disk.is_paused && disk.generation == vm.power.generation)
}

impl VmOperations {
    pub fn storage_move(&self) -> Option<&StorageMove> {
        self.iter().find_map(|held| if let Work::MoveStorage(disk) = &held.work { Some(disk) } else { None })
    }

    /// The first decision holds.
    fn decide_move(&mut self, phase: MovePhase) {
        if let Some(Work::MoveStorage(disk)) = self.get_mut(OperationKind::MoveStorage).map(|held| &mut held.work)
            && disk.phase == MovePhase::Copying
        {
            disk.phase = phase;
        }
    }
}

/// The verb `move`.
pub(crate) fn begin(
    tx: &mut Transaction<'_>,
    vm: &mut VmDraft,
    storage: &str,
    volume: Option<&str>,
) -> Result<VmTransition, Refusal> {
    let to = tx.state.storage_id(Some(storage))?;
    let volume = volume.map(|name| attached(tx.state, vm, name)).transpose()?;
    if volume.is_none() {
        vm.check_has_disk()?;
    }
    admit(tx.state, vm, OperationKind::MoveStorage)?;
    let from = volume.as_ref().map_or(&vm.volume.shared_storage, |volume| &volume.shared_storage).clone();
    if from == to {
        return Ok(VmTransition::Unchanged);
    }
    check_allowed(vm, volume.as_ref(), &to)?;
    vm.operations.last.disk_job_error = None;
    if volume
        .as_ref()
        .map_or(vm.volume.is_missing() || vm.power.node.is_none(), |volume| volume.contents.search().is_some())
    {
        // There is nothing to copy. The disk is looked for, restored or created on the new storage.
        assign(tx, vm, volume, to);
        return Ok(VmTransition::Changed(EventKind::Set));
    }
    check_present(vm)?;
    let node = volume_node(vm)?;
    let is_live = !vm.power.is_stopped();
    check_copyable(vm, volume.as_ref(), is_live)?;
    check_fits(
        tx.state,
        node,
        &to,
        volume.as_ref().map_or(vm.spec.disk_bytes.unwrap_or_default(), |volume| volume.settings.bytes),
    )?;
    vm.volume.release_bases(|_| true);
    let volume = volume.map(|volume| volume.id);
    let disk = StorageMove {
        copy: tx.cx.seq,
        volume,
        from,
        to,
        node,
        generation: vm.power.generation,
        is_live,
        phase: MovePhase::Copying,
        is_paused: false,
    };
    vm.operations.begin(Work::MoveStorage(disk));
    Ok(VmTransition::Changed(EventKind::Set))
}

fn attached(state: &State, vm: &Vm, name: &str) -> Result<NamedVolume, Refusal> {
    let volume = Some(state.volumes.existing_named(name)?).filter(|volume| volume.vm == Some(vm.id));
    volume.cloned().ok_or_else(|| Refusal::invalid(format!("invalid volume={name}: attach it to this VM first")))
}

fn check_allowed(vm: &Vm, volume: Option<&NamedVolume>, to: &Option<Arc<str>>) -> Result<(), Refusal> {
    [&vm.spec, vm.effective_spec()].into_iter().try_for_each(|spec| match volume {
        Some(volume) => check_volume_failover(spec, &NamedVolume { shared_storage: to.clone(), ..volume.clone() }),
        None => check_storage(spec, to.as_ref()),
    })
}

fn check_copyable(vm: &Vm, volume: Option<&NamedVolume>, is_live: bool) -> Result<(), Refusal> {
    volume.map_or(Ok(()), NamedVolume::check_usable)?;
    let has_snapshots = match volume {
        Some(volume) => volume.layers.iter().any(|layer| !layer.is_temporary),
        None => vm.volume.snapshots.iter().any(|snapshot| !snapshot.is_temporary),
    };
    let reason = if has_snapshots {
        "snapshots cannot move to another storage; remove them first"
    } else if vm.power.resume.is_some() {
        "its saved memory cannot move to another storage; resume it first"
    } else if is_live && !is_running(vm) {
        "it is starting or stopping; wait for that"
    } else if is_live && volume.is_none() && vm.effective_spec().has_tpm() {
        "its TPM cannot move while it runs; stop it first"
    } else {
        return Ok(());
    };
    Err(Refusal::busy(format!("{} is busy: {reason}", vm.display_name())))
}

fn check_fits(state: &State, node: NodeId, to: &Option<Arc<str>>, bytes: u64) -> Result<(), Refusal> {
    let node = state.nodes.existing(node)?;
    let name = storage_id::name_of(to.as_deref());
    let problem = match free_bytes(state, &node, to.as_ref()) {
        _ if !state.can_reach(&node, to.as_deref()) => {
            message!(format!("{} cannot use it; see ", node.name), Message::read(format!("storage/{name}/status")))
        }
        free if free < bytes => {
            format!("the disk needs {}, and {} is left", size::readable(bytes), size::readable(free)).into()
        }
        _ => return Ok(()),
    };
    Err(Refusal::no_space(message!("no capacity on storage '{name}': ", problem)))
}

fn is_running(vm: &Vm) -> bool {
    matches!(vm.power.actual, ActualState::Running | ActualState::Paused)
}

fn assign(tx: &mut Transaction<'_>, vm: &mut VmDraft, volume: Option<NamedVolume>, to: Option<Arc<str>>) {
    let name = storage_id::name_of(to.as_deref());
    if let Some(mut volume) = volume {
        volume.contents.redirect_search(storage_id::name_of(volume.shared_storage.as_deref()), name, tx.cx.seq);
        return store_volume(tx, NamedVolume { shared_storage: to, found_as: None, ..volume }, Some(EventKind::Set));
    }
    Arc::make_mut(&mut vm.spec).storage = Some(name.to_owned());
    let disk = &mut vm.volume;
    disk.contents.redirect_search(storage_id::name_of(disk.shared_storage.as_deref()), name, tx.cx.seq);
    vm.volume.shared_storage = to;
    vm.volume.found_as = None;
}

pub(crate) fn reported(tx: &mut Transaction<'_>, vm: &mut VmDraft, copy: u64, report: &MoveReport) -> VmTransition {
    let Some(disk) = vm.operations.storage_move().filter(|disk| disk.copy == copy).cloned() else {
        return VmTransition::Unchanged;
    };
    match (report, &disk.phase) {
        (MoveReport::Copied { uses_image }, MovePhase::Copying) => {
            switch(tx, vm, disk, *uses_image).unwrap_or_else(|refusal| fail(vm, &refusal.message))
        }
        (MoveReport::Failed(reason), MovePhase::Copying) => fail(vm, reason),
        (MoveReport::Cleaned, MovePhase::Switched) => {
            vm.operations.end(OperationKind::MoveStorage, Ok(()));
            VmTransition::Changed(EventKind::DiskMoved)
        }
        (MoveReport::Cleaned, MovePhase::Failed(reason)) => {
            vm.operations.end(OperationKind::MoveStorage, Err(reason));
            vm.operations.record_disk_job_error(&format!(
                "moving to storage {} failed: {reason}",
                storage_id::name_of(disk.to.as_deref())
            ))
        }
        (MoveReport::Paused(is_paused), _) if *is_paused != disk.is_paused => {
            if let Some(operation) = vm.operations.get_mut(OperationKind::MoveStorage) {
                operation.work = Work::MoveStorage(StorageMove { is_paused: *is_paused, ..disk });
            }
            VmTransition::Changed(EventKind::Set)
        }
        _ => VmTransition::Unchanged,
    }
}

/// A VM counts as running during the short pause for a switch. Without its daemon, that pause lasts.
pub(crate) fn show_pauses_on(tx: &mut Transaction<'_>, node: NodeId) {
    let is_hidden = |vm: &&Arc<Vm>| vm.power.actual == ActualState::Running && is_paused_for_move(vm);
    for id in ids(tx.state.vms.on_node(node).filter(is_hidden)) {
        tx.update_vm(id, |_, vm| {
            vm.power.actual = ActualState::Paused;
            VmTransition::Changed(EventKind::Paused)
        });
    }
}

fn switch(
    tx: &mut Transaction<'_>,
    vm: &mut VmDraft,
    disk: StorageMove,
    uses_image: bool,
) -> Result<VmTransition, Refusal> {
    let mut volume = disk.volume.map(|id| tx.state.volumes.existing(id)).transpose()?;
    // The spec may have changed meanwhile.
    check_allowed(vm, volume.as_ref(), &disk.to)?;
    match &mut volume {
        Some(volume) => {
            volume.check_usable()?;
            volume.copy.copy = disk.copy;
        }
        None => {
            vm.volume.id.copy = disk.copy;
            vm.volume.is_self_contained = !uses_image;
        }
    }
    assign(tx, vm, volume, disk.to);
    vm.operations.decide_move(MovePhase::Switched);
    Ok(VmTransition::Changed(EventKind::Set))
}

pub(super) fn fail(vm: &mut VmDraft, reason: &str) -> VmTransition {
    vm.operations.decide_move(MovePhase::Failed(truncate_message(reason, EVENT_MESSAGE_BYTES_MAX)));
    VmTransition::Changed(EventKind::Set)
}

/// Fails a move whose copy may miss the guest's writes.
pub(super) fn follow(vm: &mut VmDraft) {
    let Some(disk) = vm.operations.storage_move() else { return };
    let is_as_before = if disk.is_live { is_running(vm) } else { vm.power.is_stopped() };
    if vm.power.node.is_none() {
        vm.operations.end(OperationKind::MoveStorage, Err("the VM has lost its node"));
    } else if !is_as_before || vm.power.generation != disk.generation || vm.power.node != Some(disk.node) {
        fail(vm, "the VM was started or stopped; move it again");
    }
}
