//! The stored formats of entries and states.

pub(crate) mod encoding;
pub(crate) mod stored;
