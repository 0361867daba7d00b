//! Host devices for passthrough. A hostdev is an admin's name for one USB device or one PCI IOMMU group on each of some
//! nodes.
//!
//! A VM *wants* a hostdev while it has a plug for it. It *claims* the device on the node where it has a process, waits
//! for a retry, or has a reservation. No two VMs claim one device.

pub(crate) mod apply;
pub(crate) mod assign;
mod device;
pub(crate) mod invariants;
pub(crate) mod problems;
mod request;
mod table;
pub(crate) mod usage;

pub use device::{Bus, HOST_DEVICE_TEXT_MAX, HOST_DEVICES_MAX, HostDevice, PciFunction, Selector, UsbMatch};
pub use request::{DeviceChoice, DeviceRequest, HostdevVerb};
pub use table::Hostdevs;

use crate::NodeId;
use blixard_util::clock::HybridTime;
use imbl::OrdMap;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// With the limits of volumes and NICs, this many fill the slots of a VM's PCI bridge.
pub const VM_HOSTDEVS_MAX: usize = 8;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hostdev {
    /// Never reused.
    pub number: u64,
    pub name: Arc<str>,
    /// Who may give it to a VM, besides admins. Sorted.
    pub users: Vec<String>,
    /// All are on one bus. It is empty after its last node was removed, or the cluster was restored.
    pub devices: OrdMap<NodeId, Selector>,
    pub changed: HybridTime,
    pub changed_seq: u64,
}

impl Hostdev {
    /// None while it has no device.
    pub fn bus(&self) -> Option<Bus> {
        self.devices.values().next().map(Selector::bus)
    }
}

/// A USB device that a running guest lacks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostdevProblem {
    /// The hostdev's name.
    pub name: String,
    pub reason: String,
}
