//! Host devices that VMs can be given.

use serde::{Deserialize, Serialize};

/// `hostdevs/NAME/json`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Hostdev {
    pub name: String,
    /// `usb` or `pci`. None while it has no device.
    pub bus: Option<String>,
    /// The nodes on which it has a device.
    pub nodes: Vec<String>,
    /// Who may give it to a VM, besides admins.
    pub users: Vec<String>,
    /// The VMs that have it in `hostdev=`.
    pub vms: Vec<u64>,
    pub devices: Vec<NodeDevice>,
    /// How its devices differ from what their nodes have reported.
    pub warnings: Vec<String>,
}

/// A hostdev's device on one node.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct NodeDevice {
    pub node: String,
    /// The USB vendor and product that select it.
    pub usb: Option<String>,
    /// The USB serial number that selects it.
    pub serial: Option<String>,
    /// The USB port that selects it.
    pub port: Option<String>,
    /// The addresses in its IOMMU group.
    pub pci: Vec<String>,
    /// The VM that holds it.
    pub vm: Option<u64>,
}
