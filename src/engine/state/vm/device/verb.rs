//! The verbs that change a VM's devices, whether it is running or not.

use super::{DeviceKind, FIRST_NIC, NicSpec};
use crate::transaction::Transaction;
use crate::vm::VmTransition;
use crate::vm::change::set_vm;
use crate::volume::named::attach::{attach, detach};
use crate::{EventKind, SpecChanges, Vm, VmDraft};
use blixard_text::attrs::{quote, shown};
use blixard_text::{Message, Refusal, message, size, yes_no};
use serde::{Deserialize, Serialize};
use std::fmt;
use std::sync::Arc;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum DeviceVerb {
    /// The serial defaults to the volume's name.
    Attach {
        volume: String,
        serial: Option<String>,
    },
    Detach {
        volume: String,
        force: bool,
    },
    AddNic(NicSpec),
    RemoveNic {
        name: String,
    },
    SetNic {
        name: String,
        bandwidth: u64,
    },
    /// Empties the CD-ROM drive that has this image, or all drives.
    Eject {
        image: Option<String>,
    },
    /// Puts an image into the last CD-ROM drive.
    Insert {
        image: String,
    },
}

pub(in crate::vm) fn apply(
    tx: &mut Transaction<'_>,
    vm: &mut VmDraft,
    verb: &DeviceVerb,
) -> Result<VmTransition, Refusal> {
    let mut changes = SpecChanges::default();
    let nics = changes.nics.insert(vm.spec.nics.clone());
    let position = |name: &str| {
        let missing = || {
            Refusal::not_found(message!(
                format!("NIC '{}' was not found: see ", shown(name)),
                Message::read(format!("vms/{}/devices", vm.id))
            ))
        };
        vm.spec.nics.iter().position(|nic| nic.name == name).ok_or_else(missing)
    };
    match verb {
        DeviceVerb::Attach { volume, serial } => return attach(tx, vm, volume, serial.as_deref()),
        DeviceVerb::Detach { volume, force } => return detach(tx.state, vm, volume, *force),
        DeviceVerb::Eject { image } => return eject(tx, vm, image.as_deref()),
        DeviceVerb::Insert { image } => return insert(tx, vm, image),
        DeviceVerb::AddNic(nic) if nics.contains(nic) => {}
        DeviceVerb::AddNic(nic) => nics.push(nic.clone()),
        DeviceVerb::RemoveNic { name } if name == FIRST_NIC => {
            return Err(Refusal::invalid(format!("invalid name={name}: the first NIC stays; egress=none cuts it off")));
        }
        DeviceVerb::RemoveNic { name } => drop(nics.remove(position(name)?)),
        DeviceVerb::SetNic { name, bandwidth } if name == FIRST_NIC => changes.nic_bandwidth = Some(*bandwidth),
        DeviceVerb::SetNic { name, bandwidth } => {
            nics.get_mut(position(name)?).into_iter().for_each(|nic| nic.bandwidth = *bandwidth);
        }
    }
    set_vm(tx, vm, None, &changes)
}

fn eject(tx: &mut Transaction<'_>, vm: &mut VmDraft, image: Option<&str>) -> Result<VmTransition, Refusal> {
    let is_ejected = |name: &str| image.is_none_or(|image| image == name);
    let specs = [&*vm.spec, vm.effective_spec()];
    let changes = SpecChanges {
        ejected: specs.iter().filter_map(|spec| vm.boot.own_iso(spec)).any(is_ejected).then_some(true),
        cdrom: specs.iter().filter_map(|spec| spec.cdrom.as_deref()).any(is_ejected).then(String::new),
        ..SpecChanges::default()
    };
    match image {
        _ if changes != SpecChanges::default() => change_media(tx, vm, &changes),
        Some(name) => Err(Refusal::not_found(format!("image '{}' was not found in a drive of the VM", shown(name)))),
        None => Ok(VmTransition::Unchanged),
    }
}

fn insert(tx: &mut Transaction<'_>, vm: &mut VmDraft, image: &str) -> Result<VmTransition, Refusal> {
    if drives(vm) == 0 && vm.power.is_active() {
        let vm = vm.display_name();
        return Err(Refusal::busy(format!("{vm} is busy: it runs without a CD-ROM drive; set cdrom= and restart it")));
    }
    tx.check_image_ready(image)?;
    let ejected = (vm.boot.has_iso_image() && drives(vm) == 1).then_some(true);
    change_media(tx, vm, &SpecChanges { ejected, cdrom: Some(image.to_owned()), ..SpecChanges::default() })
}

fn drives(vm: &Vm) -> u8 {
    vm.devices().list.iter().map(|device| u8::from(matches!(device.kind, DeviceKind::Cdrom { .. }))).sum()
}

/// Like `set`, but a running guest gets the change too, and keeps its drives.
fn change_media(tx: &mut Transaction<'_>, vm: &mut VmDraft, changes: &SpecChanges) -> Result<VmTransition, Refusal> {
    let change = set_vm(tx, vm, None, changes)?;
    if !vm.power.is_active() {
        return Ok(change);
    }
    vm.power.run.cdrom_drives = drives(vm);
    vm.power.run.started_spec = Some(Arc::new(vm.effective_spec().with_changes(changes)));
    vm.request_device_settings(tx.cx.seq).map(|()| VmTransition::Changed(EventKind::Set))
}

/// The verb in the audit trail.
impl fmt::Display for DeviceVerb {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let optional = |key, value: &Option<String>| {
            value.as_ref().map(|value| format!(" {key}={}", quote(value))).unwrap_or_default()
        };
        match self {
            DeviceVerb::Attach { volume, serial } => {
                write!(f, "attach volume={}{}", quote(volume), optional("serial", serial))
            }
            DeviceVerb::Detach { volume, force } => {
                write!(f, "detach volume={} force={}", quote(volume), yes_no::print(*force))
            }
            DeviceVerb::AddNic(nic) => write!(f, "add-nic nic={}", quote(&nic.to_string())),
            DeviceVerb::RemoveNic { name } => write!(f, "remove-nic name={}", quote(name)),
            DeviceVerb::SetNic { name, bandwidth } => {
                write!(f, "set-nic name={} bandwidth={}", quote(name), size::print(*bandwidth))
            }
            DeviceVerb::Eject { image } => write!(f, "eject{}", optional("image", image)),
            DeviceVerb::Insert { image } => write!(f, "insert image={}", quote(image)),
        }
    }
}
