//! Plans the host's side of each of a VM's devices.

use super::seed::Seed;
use crate::AgentOptions;
use blixard_engine::storage::blobs;
use blixard_engine_host::Network;
use blixard_engine_hypervisor::{Address, HypervisorError, Nic};
use blixard_engine_state::vm::device::{self, DeviceKind, Mac};
use blixard_engine_state::{State, Vm};
use blixard_ipam::{Attachment, Pool};
use std::path::PathBuf;

/// Each queue of a network card takes a thread on the host, and two interrupts in the guest.
const NIC_QUEUES_MAX: u32 = 8;

pub(super) struct DevicePlan {
    pub(super) name: String,
    pub(super) address: Address,
    pub(super) backend: Backend,
}

/// The resource that a start prepares for a device.
pub(super) enum Backend {
    Volume,
    Tap(Nic, Network),
    Seed(Seed),
    Iso(PathBuf),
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
            DeviceKind::Disk => Some(Backend::Volume),
            DeviceKind::Nic { mac } => {
                state.ipam.pool(vm.spec.pool()).and_then(|pool| tap(vm, *mac, pool, link_settings(pool)))
            }
            DeviceKind::Seed => Seed::of(state, vm).map(Backend::Seed),
            DeviceKind::Cdrom { image } => iso(state, vm, image, options)?.map(Backend::Iso),
        };
        let address = match device.address {
            device::Address::Pci(slot) => Address::Pci(slot),
            device::Address::Sata(port) => Address::Sata(port),
            device::Address::Scsi(target) => Address::Scsi(target),
        };
        plans.extend(backend.map(|backend| DevicePlan { name: device.name(), address, backend }));
    }
    Ok(plans)
}

fn tap(vm: &Vm, mac: Mac, pool: &Pool, link_settings: Nic) -> Option<Backend> {
    let nic = Nic {
        mac: mac.to_string(),
        addresses: vec![(vm.ip?, pool.network().prefix())],
        gateways: pool.gateway().into_iter().collect(),
        queues: Some(vm.effective_spec().cpus.min(NIC_QUEUES_MAX))
            .filter(|queues| *queues > 1 && vm.devices().layout > 0),
        ..link_settings
    };
    let network = Network {
        pool: pool.id(),
        gateway: pool.gateway().map(|gateway| (gateway, pool.network().prefix())),
        // The neighbour entry of a guest that is still on another node must keep leading there.
        guest: vm.ip.filter(|_| vm.operations.migration().is_none()),
        mtu: pool.mtu(),
        is_multiqueue: nic.queues.is_some(),
        is_overlay: pool.attachment() == Attachment::Overlay,
        host_bridge: pool.settings().bridge().map(str::to_owned),
    };
    Some(Backend::Tap(nic, network))
}

/// None if this node lacks an ISO that the VM can do without.
fn iso(state: &State, vm: &Vm, name: &str, options: &AgentOptions) -> Result<Option<PathBuf>, HypervisorError> {
    match state
        .images
        .named(name)
        .filter(|image| image.nodes.contains(&options.node))
        .and_then(|image| image.disk.as_ref())
    {
        Some(image) => Ok(Some(blobs::path(&options.data_dir, &image.sha256))),
        None if vm.needs_image(name) => {
            Err(HypervisorError::Permanent(format!("the CD-ROM image '{name}' was not found: set cdrom= again")))
        }
        None => {
            blixard_util::warn!(vm = %vm.id, image = name, "no node that is up has the ISO; leaving out its drive");
            Ok(None)
        }
    }
}
