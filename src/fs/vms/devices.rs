//! A VM's volumes, NICs and drives: the lines of their verbs, and their text.

use super::attrs::parse_name;
use crate::core::verbs::Attributes;
use blixard_engine_state::attr_table::syntax::parse_address;
use blixard_engine_state::vm::device::{DeviceKind, DeviceVerb, NicSpec, Plug, PlugPhase};
use blixard_engine_state::{OperationKind, State, Vm};
use blixard_text::columns::Table;
use blixard_text::kv::KeyValues;
use blixard_text::{Refusal, size, yes_no};
use serde_json::{Value, json};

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
    let phase =
        |slot| vm.plugs.iter().find(|plug| plug.slot == slot).map_or(PlugPhase::Present, |plug| plug.phase).to_string();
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
    table.print()
}

/// Each with its name.
fn volumes<'a>(state: &'a State, vm: &'a Vm) -> impl Iterator<Item = (&'a Plug, &'a str)> {
    vm.plugs.iter().filter_map(|plug| Some((plug, &*state.volumes.get(plug.volume()?)?.name)))
}

/// What the VM's devices are waiting for.
fn progress(vm: &Vm) -> Option<&str> {
    Some(vm.operations.get(OperationKind::Devices)?.problem.as_deref().unwrap_or("changing"))
}

pub(super) fn add_status_lines(text: KeyValues, state: &State, vm: &Vm) -> KeyValues {
    let joined = |names: Vec<&str>| (!names.is_empty()).then(|| names.join(","));
    let current = vm.effective_spec();
    text.optional_line("volumes", joined(volumes(state, vm).map(|(_, name)| name).collect()))
        .optional_line("nics", joined(vm.plugs.iter().filter(|plug| plug.nic().is_some()).map(Plug::name).collect()))
        .optional_line("display", current.display.filter(|_| current.has_display()))
        .optional_line("tpm", current.has_tpm().then_some("yes"))
        .optional_line("secure-boot", current.has_secure_boot().then_some("yes"))
        .optional_line("devices", progress(vm))
        .optional_line("device-error", vm.operations.last.device_error.as_deref())
}

pub(super) fn json_entries(state: &State, vm: &Vm) -> [(&'static str, Option<Value>); 5] {
    let list = |items: Vec<Value>| (!items.is_empty()).then(|| items.into());
    let volume =
        |(plug, name): (&Plug, &str)| json!({"name": name, "serial": plug.name(), "state": plug.phase.to_string()});
    let nic = |plug: &Plug| {
        let nic = plug.nic()?;
        let state = plug.phase.to_string();
        Some(
            json!({"name": plug.name(), "pool": nic.spec.pool, "ip": nic.ip, "mac": nic.mac.to_string(), "state": state}),
        )
    };
    [
        ("volumes", list(volumes(state, vm).map(volume).collect())),
        ("nics", list(vm.plugs.iter().filter_map(nic).collect())),
        ("display", vm.effective_spec().has_display().then(|| "vnc".into())),
        ("devices", progress(vm).map(Value::from)),
        ("device_error", vm.operations.last.device_error.as_deref().map(Value::from)),
    ]
}
