//! Renders hostdevs, and the devices of a node, as text.

use crate::core::json;
use crate::core::table::RequestContext;
use crate::core::views::{build, cell, owned};
use blixard_api::view;
use blixard_engine_state::hostdev::{Hostdev, Selector};
use blixard_engine_state::{Node, NodeId, State};
use blixard_fs_tree::gone;
use blixard_risks::Object;
use blixard_text::{Refusal, columns::Table, comma_list, kv::KeyValues};

pub(super) fn hostdev<'a>(request: &RequestContext<'a>) -> Result<&'a Hostdev, Refusal> {
    request.state.hostdevs.get(request.object).ok_or_else(gone)
}

/// In the order of the nodes' names.
pub(crate) fn devices<'a>(state: &'a State, hostdev: &'a Hostdev) -> Vec<(&'a Node, &'a Selector)> {
    let with_node = |(node, selector): (&NodeId, &'a Selector)| Some((state.nodes.get(*node)?, selector));
    let mut devices = Vec::from_iter(hostdev.devices.iter().filter_map(with_node));
    devices.sort_by_key(|&(node, _)| &node.name);
    devices
}

fn view(state: &State, hostdev: &Hostdev) -> view::Hostdev {
    let name = &*hostdev.name;
    let mut view = build!(view::Hostdev {
        name: name.to_owned(),
        bus: owned(hostdev.bus()),
        users: hostdev.users.clone(),
        vms: state.vms.wanting(name).map(|vm| vm.id.0).collect(),
    });
    for (node, selector) in devices(state, hostdev) {
        let mut device = build!(view::NodeDevice {
            node: node.name.clone(),
            vm: state.hostdev_claimant(name, node.id).map(|vm| vm.id.0),
        });
        match selector.clone() {
            Selector::Usb(wanted) => (device.usb, device.serial, device.port) = (wanted.id, wanted.serial, wanted.port),
            Selector::Pci(functions) => device.pci = functions.into_iter().map(|function| function.address).collect(),
        }
        view.nodes.push(node.name.clone());
        view.devices.push(device);
    }
    view.warnings = blixard_risks::messages(state, Object::Hostdev(hostdev));
    view
}

pub(super) fn status(request: &RequestContext<'_>) -> Result<String, Refusal> {
    let hostdev = hostdev(request)?;
    let view = view(request.state, hostdev);
    let mut text = KeyValues::new()
        .line("name", view.name)
        .optional_line("bus", view.bus)
        .optional_line("users", comma_list::print_any(&view.users))
        .optional_line("vms", comma_list::print_any(&view.vms));
    for ((_, selector), device) in devices(request.state, hostdev).into_iter().zip(view.devices) {
        let holder = device.vm.map_or("free".to_owned(), |vm| format!("held by vms/{vm}"));
        text = text.line("device", format!("{} {selector} {holder}", device.node));
    }
    for warning in view.warnings {
        text = text.line("warning", warning);
    }
    Ok(text.print())
}

pub(super) fn json(request: &RequestContext<'_>) -> Result<String, Refusal> {
    Ok(json::print(&view(request.state, hostdev(request)?)))
}

pub(super) fn list(request: &RequestContext<'_>) -> Result<String, Refusal> {
    let mut table = Table::new(&["name", "bus", "nodes", "users", "vms"]);
    for hostdev in request.state.hostdevs.iter() {
        let view = view(request.state, hostdev);
        table.row([
            view.name,
            cell(view.bus),
            view.nodes.join(","),
            view.users.join(","),
            comma_list::print(&view.vms),
        ]);
    }
    Ok(table.print())
}

/// `nodes/NAME/hostdevs`.
pub(crate) fn inventory(request: &RequestContext<'_>) -> Result<String, Refusal> {
    let state = request.state;
    let node = NodeId(request.object);
    let mut table = Table::new(&["bus", "address", "id", "group", "driver", "hostdev", "vm", "serial", "description"]);
    for device in state.hostdevs.inventory(node) {
        let name = state.hostdevs.naming(node, device);
        let vm = name.and_then(|name| state.hostdev_claimant(name, node));
        table.row([
            device.bus.to_string(),
            device.address.clone(),
            device.id.clone(),
            cell(device.iommu_group),
            // Only the last column may have spaces.
            cell(device.driver.as_ref()).replace(' ', "_"),
            cell(name),
            cell(vm.map(|vm| vm.name.as_deref().map_or_else(|| vm.id.to_string(), str::to_owned))),
            cell(device.serial_word()),
            device.description.trim().to_owned(),
        ]);
    }
    Ok(table.print())
}
