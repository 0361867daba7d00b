//! Live migration in a VM's files: the verb `migrate`, and the lines in `status`.

use super::attrs::parse_name;
use crate::core::verbs::Attributes;
use blixard_api::view;
use blixard_engine_state::VmVerb;
use blixard_text::{Message, Refusal, kv::KeyValues, message, name, percent, size};

pub(super) fn verb(attributes: &Attributes<'_>) -> Result<VmVerb, Refusal> {
    let node = attributes.parsed("node", |text| name::check(text).map(|()| text.to_owned()))?;
    Ok(VmVerb::Migrate { node, bandwidth: attributes.parsed("bandwidth", size::parse)? })
}

pub(super) fn add_status_lines(text: KeyValues, view: &view::Vm) -> KeyValues {
    text.optional_line("migration", view.migration.as_ref())
        .optional_line("migration-to", view.migration_to.as_ref())
        .optional_line("migration-sent", view.migration_sent.map(whole_mebibytes))
        .optional_line("migration-remaining", view.migration_remaining.map(whole_mebibytes))
        .optional_line("migration-throttle", view.migration_throttle.map(percent::print))
        .optional_line("migration-error", view.migration_error.as_ref())
}

/// Rounded up, so that the unit stays the same from one read to the next.
fn whole_mebibytes(bytes: u64) -> String {
    format!("{}M", bytes.div_ceil(1 << 20))
}

pub(super) fn move_verb(attributes: &Attributes<'_>) -> Result<VmVerb, Refusal> {
    let missing = || {
        Refusal::invalid(message!(
            "invalid move: storage= is missing; see ",
            Message::read("storage/list"),
            ", or 'migrate' for another node"
        ))
    };
    Ok(VmVerb::Move {
        storage: attributes.parsed("storage", parse_name)?.ok_or_else(missing)?,
        volume: attributes.parsed("volume", parse_name)?,
    })
}
