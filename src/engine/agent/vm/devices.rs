//! Plans the host's side of each of a VM's devices.

use super::seed::Seed;
use crate::AgentOptions;
use crate::volumes::device_name;
use blixard_engine::storage::blobs;
use blixard_engine_host::Network;
use blixard_engine_host::net::card_id;
use blixard_engine_hypervisor::{Address, HypervisorError, Nic};
use blixard_engine_state::hostdev::Selector;
use blixard_engine_state::vm::device::{self, DeviceKind, NicModel, Plug, PlugPhase, Plugged, VmNic};
use blixard_engine_state::vm::needs_image;
use blixard_engine_state::{DiskKey, NodeId, State, Vm, VolumeId};
use blixard_ipam::{Attachment, Pool};
use std::path::PathBuf;
use std::sync::Arc;

/// Each queue of a network card takes a thread on the host, and two interrupts in the guest.
const NIC_QUEUES_MAX: u32 = 8;
/// The slots of the root bus for the host's PCI devices. The bridge would hide their PCIe features.
const HOST_PCI_SLOTS: std::ops::Range<u8> = 0x11..0x19;

pub(super) struct DevicePlan {
    pub(super) name: String,
    pub(super) address: Address,
    pub(super) backend: Backend,
}

/// The resource that a start prepares for a device.
pub(super) enum Backend {
    Disk,
    Volume {
        id: VolumeId,
        serial: String,
    },
    /// With the id of its card.
    Tap(Nic, Network, u64),
    Seed(Seed),
    Iso(Option<PathBuf>),
    Display,
    Tpm,
    /// With the hostdev's name.
    Hostdev(Arc<str>),
}

pub(super) fn plan(
    state: &State,
    vm: &Vm,
    options: &AgentOptions,
    link_settings: impl Fn(&Pool) -> Nic,
) -> Result<Vec<DevicePlan>, HypervisorError> {
    let mut plans = Vec::new();
    for device in &vm.devices().list {
        let backend = match &device.kind {
            DeviceKind::Disk => Some(Backend::Disk),
            DeviceKind::Nic { .. } => {
                vm.nics().next().and_then(|(slot, nic)| tap(state, vm, slot, &nic, &link_settings))
            }
            DeviceKind::Seed => Seed::of(state, vm).map(Backend::Seed),
            DeviceKind::Cdrom { image: Some(image) } => iso(state, vm, image, options)?.map(Some).map(Backend::Iso),
            DeviceKind::Cdrom { image: None } => Some(Backend::Iso(None)),
            DeviceKind::Display => Some(Backend::Display),
            DeviceKind::Tpm => Some(Backend::Tpm),
        };
        let address = match device.address {
            device::Address::Pci(slot) => Address::Pci(slot),
            device::Address::Sata(port) => Address::Sata(port),
            device::Address::Scsi(target) => Address::Scsi(target),
            device::Address::Usb(port) => Address::Usb(port),
            device::Address::Board => Address::Board,
        };
        plans.extend(backend.map(|backend| DevicePlan { name: device.name(), address, backend }));
    }
    let present = vm.devices.plugs().iter().filter(|plug| plug.phase == PlugPhase::Present);
    plans.extend(present.filter_map(|plug| plan_plug(state, vm, options.node, plug, &link_settings)));
    Ok(plans)
}

pub(super) fn plan_plug(
    state: &State,
    vm: &Vm,
    node: NodeId,
    plug: &Plug,
    link_settings: impl Fn(&Pool) -> Nic,
) -> Option<DevicePlan> {
    let backend = match &plug.device {
        Plugged::Volume { id, serial } => Backend::Volume { id: *id, serial: serial.to_string() },
        Plugged::Nic(nic) => tap(state, vm, plug.slot, nic, link_settings)?,
        Plugged::Hostdev { name } => Backend::Hostdev(name.clone()),
    };
    let host_pci = vm.devices.plugs().iter().filter(|other| is_host_pci(state, node, other));
    let address = match host_pci.zip(HOST_PCI_SLOTS).find(|(other, _)| other.slot == plug.slot) {
        Some((_, slot)) => Address::Pci(slot),
        None => Address::Bridge(plug.slot),
    };
    Some(DevicePlan { name: plug_name(plug), address, backend })
}

fn is_host_pci(state: &State, node: NodeId, plug: &Plug) -> bool {
    let Some(name) = plug.hostdev() else { return false };
    matches!(state.hostdevs.selector(name, node), Some(Selector::Pci(_)))
}

/// The name of a device in the VM's process.
pub(super) fn plug_name(plug: &Plug) -> String {
    match plug.device {
        Plugged::Volume { id, .. } => device_name(DiskKey::Named(id)),
        Plugged::Nic(_) => format!("net{}", plug.slot),
        Plugged::Hostdev { .. } => format!("hostdev{}", plug.slot),
    }
}

fn tap(state: &State, vm: &Vm, slot: u8, card: &VmNic, link_settings: impl Fn(&Pool) -> Nic) -> Option<Backend> {
    let pool = state.ipam.pool(&card.spec.pool)?;
    let spec = vm.effective_spec();
    let is_e1000e = spec.nic_model() == NicModel::E1000e;
    // Only the first card has the default route and name servers.
    let settings = match slot {
        0 => Nic { gateways: pool.gateway().into_iter().collect(), ..link_settings(pool) },
        _ => Nic { mtu: link_settings(pool).mtu, ..Nic::default() },
    };
    let nic = Nic {
        mac: card.mac.to_string(),
        addresses: vec![(card.ip, pool.network().prefix())],
        queues: Some(spec.cpus.min(NIC_QUEUES_MAX))
            .filter(|queues| *queues > 1 && vm.devices().layout > 0 && !is_e1000e),
        is_e1000e,
        ..settings
    };
    let network = Network {
        pool: pool.id(),
        gateway: pool.gateway().map(|gateway| (gateway, pool.network().prefix())),
        // The neighbour entry of a guest that is still on another node must keep leading there.
        guest: vm.operations.migration().is_none().then_some(card.ip),
        mtu: pool.mtu(),
        is_multiqueue: nic.queues.is_some(),
        is_overlay: pool.attachment() == Attachment::Overlay,
        host_bridge: pool.settings().bridge().map(str::to_owned),
        vlan: pool.settings().vlan,
    };
    Some(Backend::Tap(nic, network, card_id(vm.id.0, slot)))
}

/// None if this node lacks an ISO that the VM can do without.
pub(super) fn iso(
    state: &State,
    vm: &Vm,
    name: &str,
    options: &AgentOptions,
) -> Result<Option<PathBuf>, HypervisorError> {
    match state
        .images
        .named(name)
        .filter(|image| image.nodes.contains(&options.node))
        .and_then(|image| image.disk.as_ref())
    {
        Some(image) => Ok(Some(blobs::path(&options.data_dir, &image.sha256))),
        None if needs_image(vm, name) => {
            Err(HypervisorError::Permanent(format!("the CD-ROM image '{name}' was not found: set cdrom= again")))
        }
        None => {
            blixard_util::warn!(vm = %vm.id, image = name, "no node that is up has the ISO; leaving out its drive");
            Ok(None)
        }
    }
}
