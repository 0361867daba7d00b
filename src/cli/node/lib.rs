//! The commands that need a node's code: the daemon, its helper processes, and the work on a data directory.

#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

mod commands;
mod doctor;
mod helpers;
mod settings;

use std::process::ExitCode;

/// Parses this process's arguments and runs any command.
pub fn main() -> ExitCode {
    match helpers::run_if_requested() {
        Some(exit_code) => exit_code,
        None => blixard_cli::main(commands::run),
    }
}
