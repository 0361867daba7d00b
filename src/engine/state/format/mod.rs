//! The stored formats of entries and states.

pub(crate) mod encoding;
pub(crate) mod frozen_messages;
pub(crate) mod nested_option;
pub(crate) mod stored;
pub(crate) mod stored_vm;
