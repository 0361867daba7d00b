//! Live migration in a VM's files: the verb `migrate`, and the keys in `status` and `json`.

use super::attrs::parse_name;
use crate::core::verbs::Attributes;
use blixard_engine_state::{State, Vm, VmVerb};
use blixard_text::{Refusal, kv::KeyValues, name, percent, size};
use serde_json::Value;

pub(super) fn verb(attributes: &Attributes<'_>) -> Result<VmVerb, Refusal> {
    let node = attributes.parsed("node", |text| name::check(text).map(|()| text.to_owned()))?;
    Ok(VmVerb::Migrate { node, bandwidth: attributes.parsed("bandwidth", size::parse)? })
}

fn target_name<'a>(state: &'a State, vm: &Vm) -> Option<&'a str> {
    state.nodes.get(vm.operations.migration()?.target).map(|node| node.name.as_str())
}

fn throttle_percent(vm: &Vm) -> Option<u32> {
    Some(vm.operations.migration()?.progress.throttle_percent.into()).filter(|percent| *percent > 0)
}

pub(super) fn add_status_lines(text: KeyValues, state: &State, vm: &Vm) -> KeyValues {
    let progress = vm.operations.migration().map(|migration| migration.progress);
    text.optional_line("migration", progress.map(|progress| progress.phase))
        .optional_line("migration-to", target_name(state, vm))
        .optional_line("migration-sent", progress.map(|progress| whole_mebibytes(progress.sent_bytes)))
        .optional_line("migration-remaining", progress.map(|progress| whole_mebibytes(progress.remaining_bytes)))
        .optional_line("migration-throttle", throttle_percent(vm).map(percent::print))
        .optional_line("migration-error", vm.operations.last.migration_error.as_deref())
}

/// Rounded up, so that the unit stays the same from one read to the next.
fn whole_mebibytes(bytes: u64) -> String {
    format!("{}M", bytes.div_ceil(1 << 20))
}

/// A key without a value is left out of `json`.
pub(super) fn json_entries(state: &State, vm: &Vm) -> [(&'static str, Option<Value>); 6] {
    let progress = vm.operations.migration().map(|migration| migration.progress);
    [
        ("migration", progress.map(|progress| progress.phase.to_string().into())),
        ("migration_to", target_name(state, vm).map(Value::from)),
        ("migration_sent", progress.map(|progress| progress.sent_bytes.into())),
        ("migration_remaining", progress.map(|progress| progress.remaining_bytes.into())),
        ("migration_throttle", throttle_percent(vm).map(Value::from)),
        ("migration_error", vm.operations.last.migration_error.as_deref().map(Value::from)),
    ]
}

pub(super) fn move_verb(attributes: &Attributes<'_>) -> Result<VmVerb, Refusal> {
    let missing =
        || Refusal::invalid("invalid move: storage= is missing; see storage/list, or 'migrate' for another node");
    Ok(VmVerb::Move {
        storage: attributes.parsed("storage", parse_name)?.ok_or_else(missing)?,
        volume: attributes.parsed("volume", parse_name)?,
    })
}
