//! A VM's volumes, NICs, drives and hostdevs: the lines of their verbs, and their text.

use super::attrs::parse_name;
use crate::core::verbs::Attributes;
use crate::core::views::{build, keyword, non_empty, owned};
use blixard_api::view;
use blixard_engine_state::attr_table::syntax::parse_address;
use blixard_engine_state::vm::device::{DeviceKind, DeviceVerb, NicSpec, Plug, PlugPhase};
use blixard_engine_state::{OperationKind, State, Vm, VmSpec};
use blixard_text::{Refusal, columns::Table, comma_list, kv::KeyValues, size, yes_no};

pub(super) fn attach(attributes: &Attributes<'_>) -> Result<DeviceVerb, Refusal> {
    Ok(DeviceVerb::Attach { volume: required(attributes, "volume")?, serial: attributes.parsed("serial", parse_name)? })
}

pub(super) fn detach(attributes: &Attributes<'_>) -> Result<DeviceVerb, Refusal> {
    let force = attributes.parsed("force", yes_no::parse)?.unwrap_or_default();
    Ok(DeviceVerb::Detach { volume: required(attributes, "volume")?, force })
}

pub(super) fn add_nic(attributes: &Attributes<'_>) -> Result<DeviceVerb, Refusal> {
    Ok(DeviceVerb::AddNic(NicSpec {
        name: required(attributes, "name")?,
        pool: required(attributes, "pool")?,
        ip: attributes.parsed("ip", parse_address)?,
        bandwidth: attributes.parsed("bandwidth", size::parse)?.unwrap_or_default(),
    }))
}

pub(super) fn remove_nic(attributes: &Attributes<'_>) -> Result<DeviceVerb, Refusal> {
    Ok(DeviceVerb::RemoveNic { name: required(attributes, "name")? })
}

pub(super) fn set_nic(attributes: &Attributes<'_>) -> Result<DeviceVerb, Refusal> {
    let bandwidth = attributes.parsed("bandwidth", size::parse)?.ok_or_else(|| missing("bandwidth"))?;
    Ok(DeviceVerb::SetNic { name: required(attributes, "name")?, bandwidth })
}

pub(super) fn eject(attributes: &Attributes<'_>) -> Result<DeviceVerb, Refusal> {
    Ok(DeviceVerb::Eject { image: attributes.parsed("image", parse_name)? })
}

pub(super) fn insert(attributes: &Attributes<'_>) -> Result<DeviceVerb, Refusal> {
    Ok(DeviceVerb::Insert { image: required(attributes, "image")? })
}

fn required(attributes: &Attributes<'_>, key: &str) -> Result<String, Refusal> {
    attributes.parsed(key, parse_name)?.ok_or_else(|| missing(key))
}

fn missing(key: &str) -> Refusal {
    Refusal::invalid(format!("invalid line: {key}= is missing"))
}

/// The file `devices`. A volume's name there is its serial.
pub(super) fn list(state: &State, vm: &Vm) -> String {
    let mut table = Table::new(&["name", "kind", "state", "source", "ip", "mac"]);
    let phase = |slot| {
        vm.devices
            .plugs()
            .iter()
            .find(|plug| plug.slot == slot)
            .map_or(PlugPhase::Present, |plug| plug.phase)
            .to_string()
    };
    let mut row = |cells: [&str; 6]| {
        table.row(cells.map(str::to_owned));
    };
    for device in &vm.devices().list {
        let (kind, source) = match &device.kind {
            DeviceKind::Disk => ("disk", ""),
            DeviceKind::Cdrom { image } => ("cdrom", image.as_deref().unwrap_or_default()),
            DeviceKind::Display => ("display", ""),
            DeviceKind::Tpm => ("tpm", ""),
            DeviceKind::Nic { .. } | DeviceKind::Seed => continue,
        };
        row([&device.name(), kind, &phase(0), source, "", ""]);
    }
    for (plug, volume) in volumes(state, vm) {
        row([plug.name(), "volume", &phase(plug.slot), volume, "", ""]);
    }
    for (slot, nic) in vm.nics() {
        row([&nic.spec.name, "nic", &phase(slot), &nic.spec.pool, &nic.ip.to_string(), &nic.mac.to_string()]);
    }
    for plug in vm.devices.plugs().iter().filter(|plug| plug.hostdev().is_some()) {
        row([plug.name(), "hostdev", &phase(plug.slot), plug.name(), "", ""]);
    }
    table.print()
}

/// Each with its name.
fn volumes<'a>(state: &'a State, vm: &'a Vm) -> impl Iterator<Item = (&'a Plug, &'a str)> {
    vm.devices.plugs().iter().filter_map(|plug| Some((plug, &*state.volumes.get(plug.volume()?)?.name)))
}

/// What the VM's devices are waiting for.
fn progress(vm: &Vm) -> Option<&str> {
    Some(vm.operations.get(OperationKind::Devices)?.problem.as_deref().unwrap_or("changing"))
}

pub(super) fn add_status_lines(text: KeyValues, view: &view::Vm, current: &VmSpec) -> KeyValues {
    let volumes = Vec::from_iter(view.volumes.iter().map(|volume| &volume.name));
    let nics = Vec::from_iter(view.nics.iter().map(|nic| &nic.name));
    let hostdevs = Vec::from_iter(view.hostdevs.iter().map(|hostdev| &hostdev.name));
    let problem = |hostdev: &view::VmHostdev| Some(format!("{}: {}", hostdev.name, hostdev.problem.as_ref()?));
    let problems = Vec::from_iter(view.hostdevs.iter().filter_map(problem)).join("; ");
    text.optional_line("volumes", comma_list::print_any(&volumes))
        .optional_line("nics", comma_list::print_any(&nics))
        .optional_line("hostdevs", comma_list::print_any(&hostdevs))
        .optional_line("hostdev-problems", non_empty(&problems))
        .optional_line("display", view.display.as_ref())
        .optional_line("tpm", current.has_tpm().then_some("yes"))
        .optional_line("secure-boot", current.has_secure_boot().then_some("yes"))
        .optional_line("devices", view.devices.as_ref())
        .optional_line("device-error", view.device_error.as_ref())
}

pub(super) fn add_to_view(view: &mut view::Vm, state: &State, vm: &Vm) {
    for (plug, name) in volumes(state, vm) {
        view.volumes.push(build!(view::Attachment {
            name: name.to_owned(),
            serial: plug.name().to_owned(),
            state: keyword(plug.phase),
        }));
    }
    for plug in vm.devices.plugs() {
        let Some(nic) = plug.nic() else { continue };
        view.nics.push(build!(view::Nic {
            name: plug.name().to_owned(),
            pool: nic.spec.pool.clone(),
            ip: Some(nic.ip),
            mac: nic.mac.to_string(),
            state: keyword(plug.phase),
        }));
    }
    for plug in vm.devices.plugs().iter().filter(|plug| plug.hostdev().is_some()) {
        let problem = vm.power.hostdev_problems().iter().find(|problem| problem.name == plug.name());
        view.hostdevs.push(build!(view::VmHostdev {
            name: plug.name().to_owned(),
            problem: problem.map(|problem| problem.reason.clone()),
            state: keyword(plug.phase),
        }));
    }
    let current = vm.effective_spec();
    view.display = owned(current.has_display().then(|| current.display()));
    view.devices = owned(progress(vm));
    view.device_error = owned(vm.operations.last_outcomes().device_error.as_deref());
}
