//! Parses the value of a condition as `new` and `set` parse the attribute, which may accept many spellings.

use crate::users::vm_names;
use blixard_engine_state::attr_table::syntax::parse_address;
use blixard_engine_state::backup::PlanSpec;
use blixard_engine_state::network::parse_network;
use blixard_engine_state::storage::CephSpec;
use blixard_engine_state::tofu::WorkspaceSpec;
use blixard_engine_state::{JobSpec, VmSpec};
use blixard_text::host::HostPattern;
use blixard_text::time::canonical_zone;
use blixard_text::{Refusal, percent, time};
use serde_json::Value;

/// The values as `json` spells them, with a list taken apart. Empty if the key has no parser.
pub(super) fn parse(noun: &str, name: &str, text: &str) -> Result<Vec<Value>, Refusal> {
    // A comma may be a part of one value, as in `nic=back,pool=lan`.
    let parsed = match parse_one(noun, name, text) {
        Ok(value) => vec![value],
        Err(_) => text.split(',').map(|word| parse_one(noun, name, word)).collect::<Result<_, _>>()?,
    };
    let mut values = Vec::new();
    for value in parsed.into_iter().flatten() {
        match value {
            Value::Array(items) => values.extend(items),
            value => values.push(value),
        }
    }
    Ok(values)
}

fn parse_one(noun: &str, name: &str, text: &str) -> Result<Option<Value>, Refusal> {
    Ok(match (noun, name) {
        // These are parsed outside an attribute table.
        ("vm", "address") | ("pool", "gateway" | "nameservers") => Some(parse_address(text)?.to_string().into()),
        ("pool", "network") => Some(parse_network(text).map_err(Refusal::invalid)?.to_string().into()),
        ("job", "at" | "deadline") => Some(time::rfc3339(time::parse(text, 0)?).into()),
        ("plan", "keep-zone") => Some(canonical_zone(text)?.into()),
        ("node", "memory-ratio" | "cpu-ratio" | "disk-ratio") => Some(percent::parse(text)?.into()),
        ("secret", "hosts") => Some(text.parse::<HostPattern>()?.to_string().into()),
        ("hook", "attempts") if text == "unlimited" => Some(Value::Null),
        ("user", "within") => Some(vm_names(text)?.into_iter().map(vm_number).collect::<Result<_, _>>()?),
        ("vm", _) => VmSpec::ATTRIBUTES.json_of(name, text)?,
        ("job", _) => JobSpec::ATTRIBUTES.json_of(name, text)?,
        ("plan", _) => PlanSpec::ATTRIBUTES.json_of(name, text)?,
        ("storage", _) => CephSpec::ATTRIBUTES.json_of(name, text)?,
        ("workspace", _) => WorkspaceSpec::ATTRIBUTES.json_of(name, text)?,
        _ => None,
    })
}

fn vm_number(text: &str) -> Result<u64, Refusal> {
    text.parse().map_err(|_| Refusal::invalid("invalid value: give the VM's number, as in vms/1"))
}
