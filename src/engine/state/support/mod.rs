//! Helpers that all sub-states use.

pub(crate) mod check;
pub(crate) mod guest_path;
pub(crate) mod index;
pub(crate) mod keyword_enum;
pub(crate) mod message;
pub(crate) mod nested_option;
pub(crate) mod positional;
pub(crate) mod rare;
pub(crate) mod sub_state;
