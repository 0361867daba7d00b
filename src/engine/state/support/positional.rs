//! The compact encoding of values inside the state, such as histories.

use serde::Serialize;

/// Appends the positional encoding of a value that has no added fields.
pub(crate) fn append(bytes: Vec<u8>, value: &impl Serialize) -> Vec<u8> {
    // Only an added field can fail. The empty result decodes as damaged, so nothing is lost silently.
    let written = postcard::to_extend(value, bytes);
    debug_assert!(written.is_ok(), "{written:?}");
    written.unwrap_or_default()
}
