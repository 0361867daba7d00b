//! The line of a hostdev.

use super::line::{Commands, Line};
use crate::core::table::RequestContext;
use crate::hostdevs::{attrs, render};
use blixard_engine_state::hostdev::DeviceRequest;
use blixard_engine_state::{Command, State};
use blixard_text::Refusal;

pub(super) fn print(state: &State, number: u64) -> Option<String> {
    let hostdev = state.hostdevs.get(number)?;
    let mut devices = Vec::new();
    for (node, selector) in render::devices(state, hostdev) {
        devices.push(DeviceRequest { node: node.name.clone(), choice: selector.into() });
    }
    Some(DeviceRequest::print_all(&devices, &hostdev.users).trim_start().to_owned())
}

pub(super) fn commands(_request: &RequestContext<'_>, line: &Line) -> Result<Commands, Refusal> {
    Ok(Command::Hostdev { name: line.name.clone(), verb: attrs::define(&line.attrs)? }.into())
}
