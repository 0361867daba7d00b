//! Snapshots with memory. A suspend is a temporary one, after which the process is killed.
//!
//! ```text
//!   suspend, revert, fork ─▶ Vm::resume ──Started──▶ Run::resumed ──GuestReady──▶ an ordinary run
//! ```
//!
//! The guest's CPUs run only after `Started` is in the log, so no crash can load the memory over newer disks.

use super::verbs::{begin, take};
use crate::hostdev::usage::hostdev_obstacle;
use crate::rules::Rules;
use crate::transaction::Transaction;
use crate::vm::device::{Plug, VmNic};
use crate::{
    ActualState, DesiredState, DiskJob, EventKind, Power, SnapshotId, SnapshotOrigin, VirtualHardware, Vm, VmDraft,
    VmId, VmSpec, VmTransition,
};
use blixard_text::Refusal;
use blixard_util::added;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// The machine whose memory a snapshot has.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedMemory {
    pub spec: Arc<VmSpec>,
    pub hardware: Arc<VirtualHardware>,
    pub plugs: Vec<Plug>,
    pub nics: Vec<VmNic>,
    pub cdrom_drives: u8,
    /// The guest's agent was answering.
    pub has_agent: bool,
    /// None until its node has written it.
    pub file: Option<MemoryFile>,
    /// It was saved because of `idle=`, and a client wakes the VM.
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    pub is_sleep: bool,
    /// The VM's spec has been changed since, for its next boot.
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    pub has_older_spec: bool,
    /// qemu-guest-agent was answering in place of Blixard's own agent.
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    pub has_qemu_ga: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemoryFile {
    pub bytes: u64,
    /// Of the first line if there is `xxh3`, else of the whole file.
    pub sha256: String,
    /// The 128-bit hash of the whole file. None under older rules.
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    pub xxh3: Option<String>,
}

/// A start that loads a snapshot's memory instead of booting.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Resume {
    pub cause: ResumeCause,
    pub snapshot: SnapshotId,
    pub memory: Arc<SavedMemory>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ResumeCause {
    Suspend,
    Revert,
    /// The source VM, which owns the snapshot.
    Fork(VmId),
}

impl SavedMemory {
    /// Until it is written, it counts as all of the guest's memory.
    pub fn bytes(&self) -> u64 {
        self.file.as_ref().map_or(self.spec.memory_bytes, |file| file.bytes)
    }

    /// How the hardware of the VM's next start differs. A disk may have grown, and a fork has its own UUID.
    pub(super) fn hardware_difference(&self, vm: &Vm, rules: Rules) -> Option<String> {
        if let Some(name) = vm.hostdevs().next() {
            return Some(format!("no hostdev {name}"));
        }
        let uuid = vm.spec.uuid.clone();
        let saved = VmSpec { disk_bytes: vm.spec.disk_bytes, ha: vm.spec.ha, uuid, ..VmSpec::clone(&self.spec) };
        let place = |plug: &Plug| (plug.slot, plug.phase, plug.name().to_owned());
        let has_other_plugs = self.plugs.iter().map(place).ne(vm.devices.plugs.iter().map(place));
        vm.spec.pending_changes(&saved, rules).or_else(|| has_other_plugs.then(|| "other volumes or NICs".to_owned()))
    }

    /// Like [`SavedMemory::hardware_difference`], for a guest that keeps its addresses and volumes.
    pub(super) fn difference(&self, vm: &Vm, rules: Rules) -> Option<String> {
        let is_same = self.nics.iter().map(|nic| (nic.ip, nic.mac)).eq(vm.nics().map(|(_, nic)| (nic.ip, nic.mac)))
            && self.plugs.iter().map(Plug::volume).eq(vm.devices.plugs.iter().map(Plug::volume));
        self.hardware_difference(vm, rules).or_else(|| (!is_same).then(|| "other addresses or volumes".to_owned()))
    }
}

/// The verb `snapshot memory=yes`.
pub(crate) fn take_with_memory(
    tx: &Transaction<'_>,
    vm: &mut VmDraft,
    name: Option<&str>,
    note: Option<&str>,
) -> Result<VmTransition, Refusal> {
    check_no_hostdev(vm)?;
    let change = take(tx, vm, name, SnapshotOrigin::User, note)?;
    add_memory(vm, tx.rules(), false).map(|()| change)
}

/// The verb `suspend`, or the beginning of a sleep.
pub(crate) fn suspend(tx: &Transaction<'_>, vm: &mut VmDraft, is_sleep: bool) -> Result<VmTransition, Refusal> {
    if vm.power.has_suspended_memory() {
        return vm.stop(0);
    }
    if vm.is_suspending() {
        return Ok(VmTransition::Unchanged);
    }
    check_no_hostdev(vm)?;
    let (_, change) = begin(tx, vm, None, "suspend", SnapshotOrigin::User, true)?;
    add_memory(vm, tx.rules(), is_sleep).map(|()| change)
}

fn check_no_hostdev(vm: &Vm) -> Result<(), Refusal> {
    let Some(reason) = hostdev_obstacle(vm) else { return Ok(()) };
    Err(Refusal::busy(format!(
        "the memory of {} cannot be saved (busy): {reason}; stop it, clone it, or take a snapshot without memory",
        vm.display_name()
    )))
}

/// Extends the snapshot that has just been begun.
fn add_memory(vm: &mut VmDraft, rules: Rules, is_sleep: bool) -> Result<(), Refusal> {
    let busy =
        |reason: &str| Refusal::busy(format!("the memory of {} cannot be saved (busy): {reason}", vm.display_name()));
    if (vm.power.desired, vm.power.actual) != (DesiredState::Running, ActualState::Running) {
        return Err(busy("it is not running; start or resume it first"));
    }
    if vm.power.is_resuming() {
        return Err(busy("it is still resuming; wait until it is ready"));
    }
    if let Some(pending) = vm.effective_spec().pending_changes(&vm.spec, rules) {
        return Err(busy(&format!("it needs a restart for {pending}")));
    }
    let memory = SavedMemory {
        spec: vm.spec.clone(),
        hardware: vm.power.run.hardware.clone().ok_or_else(|| busy("an older release started it; restart it once"))?,
        plugs: vm.devices.plugs.clone(),
        nics: vm.nics().map(|(_, nic)| nic).collect(),
        cdrom_drives: vm.power.run.cdrom_drives,
        has_agent: vm.power.run.guest_ready,
        file: None,
        is_sleep,
        has_older_spec: false,
        has_qemu_ga: vm.power.run.has_qemu_ga,
    };
    if let Some(snapshot) = vm.volume.snapshots.last_mut() {
        snapshot.memory = Some(Arc::new(memory));
    }
    Ok(())
}

impl Vm {
    pub fn is_saving_memory(&self) -> bool {
        snapshot_awaiting_memory(self).is_some()
    }

    pub fn is_suspending(&self) -> bool {
        snapshot_awaiting_memory(self).is_some_and(|snapshot| snapshot.is_temporary)
    }

    /// Refuses a change that its saved memory would not fit.
    pub(crate) fn check_fits_memory(&self, rules: Rules) -> Result<(), Refusal> {
        let saving = memory_being_saved(self);
        let difference = match &self.power.resume {
            Some(Resume { cause: ResumeCause::Fork(_), memory, .. }) => memory.hardware_difference(self, rules),
            Some(resume) => resume.memory.difference(self, rules),
            None => saving.and_then(|memory| memory.difference(self, rules)),
        };
        difference.map_or(Ok(()), |difference| {
            let vm = self.display_name();
            Err(Refusal::busy(format!("{vm} is busy: its memory is saved with {difference}; resume or kill it first")))
        })
    }
}

impl Power {
    /// Its state as the tree shows it.
    pub fn state_name(&self) -> String {
        if self.is_asleep() {
            return "asleep".to_owned();
        }
        let is_suspended = self.actual == ActualState::Stopped && self.has_suspended_memory();
        if is_suspended { "suspended".to_owned() } else { self.actual.to_string() }
    }

    /// True from the end of a suspend until the guest runs again.
    pub fn has_suspended_memory(&self) -> bool {
        self.resume.as_ref().is_some_and(|resume| resume.cause == ResumeCause::Suspend)
    }

    /// True from a start that loads memory until its guest is ready.
    pub fn is_resuming(&self) -> bool {
        self.run.resumed.is_some() || self.is_active() && self.resume.is_some()
    }
}

impl VmDraft {
    /// Completes a snapshot's memory. A suspend then ends the process, whose guest is still paused.
    pub(crate) fn memory_saved(&mut self, id: SnapshotId, file: &MemoryFile) -> Option<VmTransition> {
        let vm: &mut Vm = self;
        let snapshot = vm.volume.snapshot_mut(id)?;
        let memory = snapshot.memory.as_mut()?;
        Arc::make_mut(memory).file = Some(file.clone());
        if !snapshot.is_temporary || vm.power.actual != ActualState::Running {
            return None;
        }
        vm.power.resume = Some(Resume { cause: ResumeCause::Suspend, snapshot: id, memory: memory.clone() });
        self.stop(0).ok()
    }

    /// The disks have been reverted. Only a VM that should run gets the snapshot's memory too.
    pub(crate) fn revert_memory(&mut self, id: SnapshotId, rules: Rules) {
        let memory = self.volume.snapshot(id).and_then(|snapshot| snapshot.memory.clone());
        let fitting = memory.filter(|memory| memory.difference(self, rules).is_none());
        self.power.resume = fitting.map(|memory| Resume { cause: ResumeCause::Revert, snapshot: id, memory });
    }

    /// The verb `kill`, which also discards saved memory.
    pub(crate) fn kill(&mut self) -> Result<VmTransition, Refusal> {
        let change = self.stop(0)?;
        let is_only_change = self.power.resume.take().is_some() && change == VmTransition::Unchanged;
        Ok(if is_only_change { VmTransition::Changed(EventKind::Stopped) } else { change })
    }

    /// Forgets a resume that is no longer due. After a stop or a failure, only a suspended VM keeps it.
    pub(crate) fn follow_resume(&mut self) {
        let vm: &mut Vm = self;
        let should_run = matches!(vm.power.desired, DesiredState::Running | DesiredState::Paused)
            && vm.power.actual != ActualState::Failed;
        vm.power.resume.take_if(|resume| match resume.cause {
            ResumeCause::Suspend => vm.volume.snapshot(resume.snapshot).is_none(),
            ResumeCause::Revert | ResumeCause::Fork(_) => !should_run,
        });
        if let Some(resume) = &vm.power.resume {
            vm.power.run.cdrom_drives = resume.memory.cdrom_drives;
        }
    }
}

/// True while a guest runs from loaded memory, but the rest of its resume would still refuse a snapshot.
pub fn is_finishing_resume(vm: &Vm) -> bool {
    let is_of_suspend = |id| vm.volume.snapshot(id).is_some_and(|held| held.is_temporary && held.memory.is_some());
    let is_merging = matches!(vm.operations.disk_job(), Some(DiskJob::Remove(id)) if is_of_suspend(id));
    vm.power.actual == ActualState::Running && (vm.power.is_resuming() || is_merging)
}

fn snapshot_awaiting_memory(vm: &Vm) -> Option<&crate::Snapshot> {
    let DiskJob::Take(id) = vm.operations.disk_job()? else { return None };
    vm.volume.snapshot(id).filter(|snapshot| snapshot.memory.is_some())
}

pub(crate) fn memory_being_saved(vm: &Vm) -> Option<&SavedMemory> {
    snapshot_awaiting_memory(vm)?.memory.as_deref()
}
