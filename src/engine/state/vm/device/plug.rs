//! The devices that can be added and removed while the VM runs: volumes, hostdevs, and NICs after the first.
//!
//! ```text
//!   plug ─▶ adding ──done──▶ present ──unplug──▶ removing ──done──▶ gone
//!              └─failed─▶ gone    ▲─────failed──────┘
//! ```
//!
//! Without a process each step is immediate. A device keeps its slot: a guest that is migrated with two disks' slots
//! swapped reads the wrong disk.

use super::{ATTACHED_VOLUMES_MAX, VmNic};
use crate::operation::admit;
use crate::support::message::{ERROR_BYTES_MAX, truncate_message};
use crate::transaction::Transaction;
use crate::vm::VmTransition;
use crate::{ActualState, EventKind, ObjectKind, OperationKind, State, Vm, VmDevices, VmDraft, VolumeId, Work};
use blixard_text::Refusal;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::sync::Arc;

/// The slots of the VM's PCI bridge.
const SLOTS: std::ops::Range<u8> = 1..32;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Plug {
    pub slot: u8,
    pub phase: PlugPhase,
    pub device: Plugged,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum PlugPhase {
    Adding,
    Present,
    /// With `force`, also if the guest has the volume mounted.
    Removing {
        force: bool,
    },
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Plugged {
    Volume { id: VolumeId, serial: Arc<str> },
    Nic(VmNic),
    Hostdev { name: Arc<str> },
}

/// A change to a running VM that its node makes, and then reports.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum DeviceChange {
    Add {
        slot: u8,
    },
    Remove {
        slot: u8,
    },
    /// Sizes, limits and media, as of the entry `round`.
    Settings {
        round: u64,
    },
}

impl Plug {
    pub fn volume(&self) -> Option<VolumeId> {
        if let Plugged::Volume { id, .. } = self.device { Some(id) } else { None }
    }

    pub fn nic(&self) -> Option<&VmNic> {
        if let Plugged::Nic(nic) = &self.device { Some(nic) } else { None }
    }

    pub fn hostdev(&self) -> Option<&str> {
        if let Plugged::Hostdev { name } = &self.device { Some(name) } else { None }
    }

    /// A volume's serial, or the name of a NIC or a hostdev.
    pub fn name(&self) -> &str {
        match &self.device {
            Plugged::Volume { serial, .. } => serial,
            Plugged::Nic(nic) => &nic.spec.name,
            Plugged::Hostdev { name } => name,
        }
    }

    pub fn pending_change(&self) -> Option<DeviceChange> {
        match self.phase {
            PlugPhase::Adding => Some(DeviceChange::Add { slot: self.slot }),
            PlugPhase::Present => None,
            PlugPhase::Removing { .. } => Some(DeviceChange::Remove { slot: self.slot }),
        }
    }
}

impl VmDevices {
    pub fn plug_of(&self, volume: VolumeId) -> Option<&Plug> {
        self.plugs.iter().find(|plug| plug.volume() == Some(volume))
    }

    pub fn has_serial(&self, serial: &str) -> bool {
        self.plugs.iter().any(|plug| plug.volume().is_some() && plug.name() == serial)
    }

    pub(crate) fn has_volumes(&self) -> bool {
        self.plugs.iter().any(|plug| plug.volume().is_some())
    }

    /// The next process is launched with the devices that were being added.
    pub(in crate::vm) fn complete_additions(&mut self) {
        let adding = self.plugs.iter_mut().filter(|plug| plug.phase == PlugPhase::Adding);
        adding.for_each(|plug| plug.phase = PlugPhase::Present);
    }
}

impl VmDraft {
    /// Checks that a device may be added or removed now.
    pub(crate) fn admit_plugging(&mut self, state: &State) -> Result<(), Refusal> {
        if self.power.actual == ActualState::Deleting {
            self.being_deleted()?;
        }
        if self.power.is_active() && self.devices().layout == 0 {
            return Err(Refusal::busy(format!(
                "{} is busy: its hardware has no hot-plug; stop it first, or 'set hardware=latest' and restart it",
                self.display_name()
            )));
        }
        self.operations.last.device_error = None;
        admit(state, self, OperationKind::Devices)
    }

    pub(crate) fn plug(&mut self, device: Plugged) -> Result<(), Refusal> {
        let volumes = || self.devices.plugs.iter().filter(|plug| plug.volume().is_some());
        let full = |limit: &str| Refusal::no_space(format!("no capacity: {} has {limit}", self.display_name()));
        if let Plugged::Volume { serial, .. } = &device {
            if volumes().count() >= ATTACHED_VOLUMES_MAX {
                return Err(full(&format!("the limit of {ATTACHED_VOLUMES_MAX} volumes; detach one first")));
            }
            if volumes().any(|plug| plug.name() == &**serial) {
                return Err(Refusal::exists(format!("a disk with the serial '{serial}' exists already; give serial=")));
            }
        }
        let slot = SLOTS.into_iter().find(|slot| self.devices.plugs.iter().all(|plug| plug.slot != *slot));
        let slot = slot.ok_or_else(|| full("no free slot"))?;
        let phase = if self.power.is_active() { PlugPhase::Adding } else { PlugPhase::Present };
        let position = self.devices.plugs.partition_point(|plug| plug.slot < slot);
        self.devices.plugs.insert(position, Plug { slot, phase, device });
        Ok(())
    }

    pub(crate) fn unplug(&mut self, slot: u8, force: bool) -> Result<(), Refusal> {
        if self.power.actual == ActualState::Paused {
            let vm = self.display_name();
            return Err(Refusal::busy(format!("{vm} is busy: a paused guest releases no device; resume it first")));
        }
        let plugs = self.devices.plugs.iter_mut().filter(|plug| plug.slot == slot);
        plugs.for_each(|plug| plug.phase = PlugPhase::Removing { force });
        Ok(())
    }

    /// Has its node apply the sizes, limits and media of its devices.
    pub(crate) fn request_device_settings(&mut self, seq: u64) -> Result<(), Refusal> {
        self.check_not_in(OperationKind::Migrate)?;
        self.check_not_in(OperationKind::MoveStorage)?;
        self.power.run.device_round = self.power.is_active().then_some(seq);
        self.operations.last.device_error = None;
        Ok(())
    }
}

/// Removes devices, and releases their addresses. Their volumes follow when the VM is stored.
pub(super) fn drop_plugs(tx: &mut Transaction<'_>, vm: &mut Vm, is_gone: impl Fn(&Plug) -> bool) {
    for plug in vm.devices.plugs.extract_if(.., |plug| is_gone(plug)) {
        if let Some(nic) = plug.nic() {
            tx.state.ipam.release(&nic.spec.pool, vm.id.0, tx.cx.now, tx.cx.seq);
            tx.cx.touch(ObjectKind::Pool);
        }
        vm.power.run.hostdev_problems.retain(|problem| plug.hostdev() != Some(problem.name.as_str()));
    }
}

/// Applies the outcome of a change. After an error the VM has the devices that it had before.
pub(in crate::vm) fn reported(
    tx: &mut Transaction<'_>,
    vm: &mut VmDraft,
    change: DeviceChange,
    error: Option<&str>,
) -> VmTransition {
    let is_changed = |plug: &Plug| plug.pending_change() == Some(change);
    match (change, error) {
        (DeviceChange::Settings { round }, _) if vm.power.run.device_round == Some(round) => {
            vm.power.run.device_round = None
        }
        _ if !vm.devices.plugs.iter().any(is_changed) => return VmTransition::Unchanged,
        (DeviceChange::Add { .. }, Some(_)) | (DeviceChange::Remove { .. }, None) => drop_plugs(tx, vm, is_changed),
        _ => {
            vm.devices.plugs.iter_mut().filter(|plug| is_changed(plug)).for_each(|plug| plug.phase = PlugPhase::Present)
        }
    }
    if let Some(error) = error {
        vm.operations.last.device_error = Some(truncate_message(error, ERROR_BYTES_MAX));
        Arc::make_mut(&mut vm.spec).nics = vm.devices.staying_nics().map(|nic| nic.spec.clone()).collect();
        Arc::make_mut(&mut vm.spec).hostdevs = vm.devices.staying_hostdevs().map(str::to_owned).collect();
    }
    VmTransition::Changed(EventKind::operation_ended(OperationKind::Devices, error.map_or(Ok(()), Err)))
}

/// Completes the changes of a VM without a process, and keeps an operation for as long as any is under way.
pub(in crate::vm) fn track(tx: &mut Transaction<'_>, vm: &mut VmDraft) {
    if !vm.power.is_active() {
        let is_deleted = vm.power.actual == ActualState::Deleting;
        drop_plugs(tx, vm, |plug| {
            matches!(plug.phase, PlugPhase::Removing { .. }) || is_deleted && plug.volume().is_some()
        });
        vm.devices.complete_additions();
        vm.power.run.device_round = None;
    }
    tx.cx.unsettled_volumes.extend(tx.state.volumes.related_to(vm.id).map(|volume| volume.id));
    let awaited = tx.state.volumes.attached_to(vm).find(|volume| tx.state.is_volume_changing(volume, Some(vm)));
    let problem = awaited.and_then(|volume| Some(format!("volume '{}': {}", volume.name, volume.error.as_ref()?)));
    let is_changing = awaited.is_some() && !vm.volume.is_missing()
        || vm.power.run.device_round.is_some()
        || vm.devices.plugs.iter().any(|plug| plug.phase != PlugPhase::Present);
    let operations = &mut vm.operations;
    match operations.get_mut(OperationKind::Devices) {
        Some(operation) if is_changing => operation.problem = problem.map(Arc::from),
        Some(_) => {
            let error = operations.last.device_error.clone();
            operations.end(OperationKind::Devices, error.as_deref().map_or(Ok(()), Err));
        }
        None if is_changing => {
            operations.last.device_error = None;
            operations.begin(Work::Devices);
        }
        None => {}
    }
}

impl fmt::Display for PlugPhase {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            PlugPhase::Adding => "adding",
            PlugPhase::Present => "present",
            PlugPhase::Removing { .. } => "removing",
        })
    }
}

/// The change in the audit trail.
impl fmt::Display for DeviceChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            DeviceChange::Add { slot } => write!(f, "add={slot}"),
            DeviceChange::Remove { slot } => write!(f, "remove={slot}"),
            DeviceChange::Settings { round } => write!(f, "settings={round}"),
        }
    }
}
