//! The limits of stored messages.

use std::sync::Arc;

/// The longest message in an event. The object's `error` allows a longer one.
pub const EVENT_MESSAGE_BYTES_MAX: usize = 240;
/// The longest error message that is stored.
pub const ERROR_BYTES_MAX: usize = 1_024;

/// Truncates a message to `bytes_max` at a character boundary and replaces line breaks with spaces.
pub(crate) fn truncate_message(message: &str, bytes_max: usize) -> Arc<str> {
    let end = message.floor_char_boundary(bytes_max);
    message.get(..end).unwrap_or(message).replace(['\n', '\r'], " ").into()
}
