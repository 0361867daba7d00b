//! Creates, changes and deletes hostdevs, and records the devices that the nodes report.

use super::{
    Bus, DeviceChoice, DeviceRequest, HOST_DEVICES_MAX, HostDevice, Hostdev, HostdevVerb, PciFunction, Selector,
    UsbMatch,
};
use crate::scheduler::capacity::capacity_freed;
use crate::transaction::Transaction;
use crate::{ANONYMOUS_USER, EventKind, Node, NodeId, ObjectKind, Reply, State, Subject, Vm};
use blixard_text::attrs::shown;
use blixard_text::{Message, Refusal, message, name};
use imbl::OrdMap;

/// A look-up by name scans them.
const HOSTDEVS_MAX: usize = 1_024;

pub(crate) fn hostdev_verb(tx: &mut Transaction<'_>, name: &str, verb: &HostdevVerb) -> Result<Reply, Refusal> {
    let state = &*tx.state;
    let old = match (verb, state.hostdevs.named(name)) {
        (HostdevVerb::New { .. }, Some(_)) => return Err(Refusal::exists(format!("hostdev '{name}' already exists"))),
        (HostdevVerb::New { .. } | HostdevVerb::Define { .. }, None) => draft(state, name)?,
        _ => state.hostdevs.existing(name)?.clone(),
    };
    let mut new = old.clone();
    match verb {
        HostdevVerb::New { devices, users } | HostdevVerb::Define { devices, users } => {
            new.devices = resolve_all(state, &old, devices)?;
            new.users = checked_users(state, users)?;
        }
        HostdevVerb::Add(request) => {
            let node = named_node(state, &request.node)?;
            new.devices.insert(node.id, resolve(state, &old, node, &request.choice)?);
        }
        HostdevVerb::Remove { node } => {
            // After a typo, the admin would believe that the device is no longer shared.
            if new.devices.remove(&named_node(state, node)?.id).is_none() {
                return Err(Refusal::not_found(format!("a device of hostdev '{name}' was not found on node '{node}'")));
            }
        }
        HostdevVerb::Set { users } => new.users = checked_users(state, users)?,
        HostdevVerb::Delete => return delete(tx, &old),
    }
    check_one_bus(&new)?;
    for node in state.nodes.iter().filter(|node| old.devices.get(&node.id) != new.devices.get(&node.id)) {
        check_not_needed(state, &new, node)?;
        check_no_overlap(state, &new, node)?;
    }
    if state.hostdevs.get(new.number).is_none() {
        let number = new.number;
        tx.state.hostdevs.created = number;
        store(tx, new, EventKind::Created);
        return Ok(Reply::Created(number));
    }
    if new == old {
        return Ok(Reply::Unchanged);
    }
    store(tx, new, EventKind::Set);
    Ok(Reply::Done)
}

fn draft(state: &State, name: &str) -> Result<Hostdev, Refusal> {
    name::check(name)?;
    if state.hostdevs.all.len() >= HOSTDEVS_MAX {
        return Err(Refusal::no_space(format!("no capacity: the limit of {HOSTDEVS_MAX} hostdevs is reached")));
    }
    Ok(Hostdev {
        number: state.hostdevs.created + 1,
        name: name.into(),
        users: Vec::new(),
        devices: OrdMap::new(),
        changed: state.now(),
        changed_seq: 0,
    })
}

fn store(tx: &mut Transaction<'_>, hostdev: Hostdev, event: EventKind) {
    tx.cx.event(Subject::Hostdev(hostdev.name.clone()), event);
    let hostdev = Hostdev { changed: tx.cx.now, changed_seq: tx.cx.seq, ..hostdev };
    tx.state.hostdevs.all.insert(hostdev.number, hostdev.into());
    capacity_freed(tx);
}

fn delete(tx: &mut Transaction<'_>, hostdev: &Hostdev) -> Result<Reply, Refusal> {
    if let Some(vm) = tx.state.vms.wanting(&hostdev.name).next() {
        return Err(busy(hostdev, vm, "has it"));
    }
    tx.state.hostdevs.all.remove(&hostdev.number);
    tx.cx.event(Subject::Hostdev(hostdev.name.clone()), EventKind::Removed);
    Ok(Reply::Done)
}

/// Unlike that of a pool, an empty list admits only admins. So `none`, which means the same there, is not stored.
fn checked_users(state: &State, users: &[String]) -> Result<Vec<String>, Refusal> {
    state.users.check_known(users)?;
    let mut users = Vec::from_iter(users.iter().filter(|user| *user != ANONYMOUS_USER).cloned());
    users.sort_unstable();
    users.dedup();
    Ok(users)
}

fn named_node<'s>(state: &'s State, node: &str) -> Result<&'s Node, Refusal> {
    let missing = || {
        Refusal::not_found(message!(format!("node '{}' was not found: see ", shown(node)), Message::read("nodes/list")))
    };
    state.nodes.named(node).ok_or_else(missing)
}

/// A device that the hostdev has already keeps its selector, so that a spec file accepts no changed PCI identity.
fn resolve_all(state: &State, old: &Hostdev, requests: &[DeviceRequest]) -> Result<OrdMap<NodeId, Selector>, Refusal> {
    let mut devices = OrdMap::new();
    for request in requests {
        let node = named_node(state, &request.node)?;
        let selector = match (old.devices.get(&node.id), &request.choice) {
            (Some(kept), DeviceChoice::Pci(address)) if kept.function_at(address).is_some() => kept.clone(),
            (Some(kept), choice) if DeviceChoice::from(kept) == *choice => kept.clone(),
            (_, choice) => resolve(state, old, node, choice)?,
        };
        if devices.insert(node.id, selector).is_some() {
            return Err(Refusal::invalid(format!(
                "invalid device=: node '{}' is given twice; a second device there needs a hostdev of its own",
                node.name
            )));
        }
    }
    Ok(devices)
}

fn resolve(state: &State, old: &Hostdev, node: &Node, choice: &DeviceChoice) -> Result<Selector, Refusal> {
    choice.check()?;
    let inventory = state.hostdevs.inventory(node.id);
    match choice {
        DeviceChoice::Usb(wanted) => resolve_usb(inventory, &node.name, wanted),
        DeviceChoice::Pci(address) => resolve_pci(inventory, &node.name, address, old.devices.get(&node.id)),
    }
}

/// The device need not be plugged in.
fn resolve_usb(inventory: &[HostDevice], node: &str, wanted: &UsbMatch) -> Result<Selector, Refusal> {
    let count = inventory.iter().filter(|device| wanted.matches(device)).count();
    if count > 1 {
        return Err(Refusal::invalid(format!(
            "invalid {wanted}: {count} devices of node '{node}' match; add serial= or port= from nodes/{node}/hostdevs"
        )));
    }
    Ok(Selector::Usb(wanted.clone()))
}

fn resolve_pci(
    inventory: &[HostDevice],
    node: &str,
    address: &str,
    old: Option<&Selector>,
) -> Result<Selector, Refusal> {
    let functions = || inventory.iter().filter(|device| device.bus == Bus::Pci);
    let Some(named) = functions().find(|device| device.address == address) else {
        return Err(Refusal::not_found(message!(
            "pci={address} was not found on node '{node}': see ",
            Message::read(format!("nodes/{node}/hostdevs"))
        )));
    };
    if named.iommu_group.is_none() {
        return Err(Refusal::invalid(format!(
            "invalid pci={address}: it is in no IOMMU group; run 'blixard doctor' on node '{node}'"
        )));
    }
    let mut group = Vec::new();
    for device in functions().filter(|device| device.iommu_group == named.iommu_group) {
        // While vfio-pci hides the serial, the known one stays.
        let known = old.and_then(|old| old.function_at(&device.address)).filter(|known| known.is(device));
        let serial = device.serial.clone().or_else(|| known?.serial.clone());
        group.push(PciFunction { address: device.address.clone(), id: device.id.clone(), serial });
    }
    group.sort_by(|first, second| first.address.cmp(&second.address));
    Ok(Selector::Pci(group))
}

fn check_one_bus(hostdev: &Hostdev) -> Result<(), Refusal> {
    if hostdev.devices.values().all(|selector| Some(selector.bus()) == hostdev.bus()) {
        return Ok(());
    }
    Err(Refusal::invalid(format!(
        "invalid device: hostdev '{}' cannot have both USB and PCI devices; create a second hostdev",
        hostdev.name
    )))
}

/// Checks that no VM depends on the device that the hostdev has had on this node.
fn check_not_needed(state: &State, new: &Hostdev, node: &Node) -> Result<(), Refusal> {
    let is_replaced = new.devices.contains_key(&node.id);
    if let Some(vm) = state.hostdev_claimant(&new.name, node.id) {
        // The replacement may be what a failed VM's next retry needs.
        if vm.power.is_active() || !is_replaced {
            let (name, node) = (&new.name, &node.name);
            return Err(Refusal::busy(message!(
                "hostdev '{name}' is busy: vm ",
                vm.id,
                " holds it on node '{node}'; stop that VM first"
            )));
        }
    }
    if is_replaced {
        return Ok(());
    }
    for vm in state.vms.wanting(&new.name) {
        if new.devices.is_empty() {
            return Err(busy(new, vm, "has it, and this is its last device"));
        }
        if vm.has_local_disk() && [vm.power.node, vm.disk_node()].contains(&Some(node.id)) {
            return Err(busy(new, vm, &format!("has it, and its disk is on node '{}'", node.name)));
        }
    }
    Ok(())
}

fn busy(hostdev: &Hostdev, vm: &Vm, reason: &str) -> Refusal {
    let name = &hostdev.name;
    let remedy = Message::write(format!("vms/{}/ctl", vm.id), format!("set hostdev-={name}"));
    Refusal::busy(message!("hostdev '{name}' is busy: vm ", vm.id, " {reason}; take it away with ", remedy))
}

fn check_no_overlap(state: &State, new: &Hostdev, node: &Node) -> Result<(), Refusal> {
    let Some(selector) = new.devices.get(&node.id) else { return Ok(()) };
    let selected = Vec::from_iter(state.hostdevs.inventory(node.id).iter().filter(|device| selector.selects(device)));
    for (name, other) in state.hostdevs.on_node(node.id).filter(|(name, _)| **name != *new.name) {
        if selector.overlaps(other) || selected.iter().any(|device| other.selects(device)) {
            return Err(Refusal::exists(format!(
                "{selector} of node '{}' exists already as hostdev '{name}', which has {other}",
                node.name
            )));
        }
    }
    Ok(())
}

pub(crate) fn record_inventory(
    tx: &mut Transaction<'_>,
    node: NodeId,
    devices: &[HostDevice],
) -> Result<Reply, Refusal> {
    if node != tx.cx.node {
        return Err(Refusal::denied(format!("no permission: only node {node} can report its devices")));
    }
    if devices.len() > HOST_DEVICES_MAX {
        return Err(Refusal::invalid(format!("invalid report: the limit is {HOST_DEVICES_MAX} devices")));
    }
    devices.iter().try_for_each(HostDevice::check)?;
    if tx.state.hostdevs.inventory(node) == devices {
        return Ok(Reply::Unchanged);
    }
    if devices.is_empty() {
        tx.state.hostdevs.inventories.remove(&node);
    } else {
        tx.state.hostdevs.inventories.insert(node, devices.into());
    }
    tx.cx.touch(ObjectKind::Hostdev);
    Ok(Reply::Done)
}

/// Drops the devices of a node that leaves the cluster. It has no VMs by then.
pub(crate) fn drop_devices_of(tx: &mut Transaction<'_>, node: NodeId) {
    tx.state.hostdevs.inventories.remove(&node);
    for hostdev in tx.state.hostdevs.clone().iter().filter(|hostdev| hostdev.devices.contains_key(&node)) {
        store(tx, Hostdev { devices: hostdev.devices.without(&node), ..hostdev.clone() }, EventKind::Set);
    }
}

/// Takes a deleted user out of every `users=`, so that a later user of that name gets no device.
pub(crate) fn drop_hostdev_user(tx: &mut Transaction<'_>, user: &String) {
    for hostdev in tx.state.hostdevs.clone().iter().filter(|hostdev| hostdev.users.contains(user)) {
        let mut hostdev = hostdev.clone();
        hostdev.users.retain(|named| named != user);
        store(tx, hostdev, EventKind::Set);
    }
}
