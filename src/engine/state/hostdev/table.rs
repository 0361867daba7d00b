//! The hostdevs of the cluster, and the devices that each node has reported.

use super::{HostDevice, Hostdev, Selector};
use crate::NodeId;
use blixard_text::attrs::shown;
use blixard_text::{Message, Refusal, message};
use blixard_util::clock::HybridTime;
use imbl::OrdMap;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hostdevs {
    pub(super) all: OrdMap<u64, Arc<Hostdev>>,
    pub(super) created: u64,
    /// A node without devices has no entry.
    pub(super) inventories: OrdMap<NodeId, Arc<[HostDevice]>>,
}

impl Hostdevs {
    pub fn get(&self, number: u64) -> Option<&Hostdev> {
        self.all.get(&number).map(AsRef::as_ref)
    }

    /// Oldest first.
    pub fn iter(&self) -> impl Iterator<Item = &Hostdev> {
        self.all.values().map(AsRef::as_ref)
    }

    pub fn named(&self, name: &str) -> Option<&Hostdev> {
        self.iter().find(|hostdev| *hostdev.name == *name)
    }

    pub(super) fn existing(&self, name: &str) -> Result<&Hostdev, Refusal> {
        self.named(name).ok_or_else(|| {
            Refusal::not_found(message!(
                format!("hostdev '{}' was not found: see ", shown(name)),
                Message::read("hostdevs/list")
            ))
        })
    }

    /// The node's last report; empty without one.
    pub fn inventory(&self, node: NodeId) -> &[HostDevice] {
        self.inventories.get(&node).map_or(&[], |devices| devices)
    }

    pub fn selector(&self, name: &str, node: NodeId) -> Option<&Selector> {
        self.named(name)?.devices.get(&node)
    }

    /// The hostdevs that have a device on the node, oldest first.
    pub fn on_node(&self, node: NodeId) -> impl Iterator<Item = (&str, &Selector)> {
        self.iter().filter_map(move |hostdev| Some((&*hostdev.name, hostdev.devices.get(&node)?)))
    }

    /// The hostdev that a device belongs to. A USB device can come to match two, one by its id and one by its port. It
    /// then belongs to the older.
    pub fn naming(&self, node: NodeId, device: &HostDevice) -> Option<&str> {
        self.on_node(node).find(|(_, selector)| selector.selects(device)).map(|(name, _)| name)
    }

    /// How a hostdev's device differs from the node's last report, as a clause.
    pub fn mismatch(&self, name: &str, node: NodeId) -> Option<String> {
        let inventory = self.inventory(node);
        if inventory.is_empty() {
            // The node has not reported.
            return None;
        }
        let selector = self.selector(name, node)?;
        let selected = Vec::from_iter(inventory.iter().filter(|device| selector.selects(device)));
        let Selector::Pci(functions) = selector else {
            return match selected.as_slice() {
                [] => Some(format!("no device matches {selector}")),
                [device] => {
                    let other = self.naming(node, device).filter(|other| *other != name)?;
                    Some(format!("the device that matches {selector} belongs to hostdev {other}"))
                }
                _ => Some(format!("{} devices match {selector}; add serial= or port=", selected.len())),
            };
        };
        let remedy = "'add' names the device again";
        if let Some(changed) = functions.iter().find(|function| !selected.iter().any(|device| function.is(device))) {
            return Some(format!("{} is gone, or is not the device that was named; {remedy}", changed.address));
        }
        let group = selected.first()?.iommu_group?;
        let added = inventory.iter().find(|device| device.iommu_group == Some(group) && !selector.selects(device))?;
        Some(format!("{} has joined its IOMMU group; {remedy}", added.address))
    }

    /// The devices belong to the old cluster's nodes. A new host may have others at the same addresses.
    pub(crate) fn restore(&mut self, seq: u64, now: HybridTime) {
        self.inventories.clear();
        for (number, hostdev) in self.all.clone() {
            let bare = Hostdev { devices: OrdMap::new(), changed: now, changed_seq: seq, ..Hostdev::clone(&hostdev) };
            self.all.insert(number, bare.into());
        }
    }
}
