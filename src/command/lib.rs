//! What the command line and backups share: their failures, the kinds of object, and output for a terminal.

#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

pub mod consent;
pub mod env_file;
pub mod failure;
pub mod kind;
pub mod output;
pub mod progress;
pub mod text;
mod typed;
pub mod upload;
pub mod warnings;
pub mod wording;
pub mod write;
