//! The command line. `blixard serve` runs a node, a few commands work on its data directory, and the rest are 9P
//! clients of a running node.

#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

mod args;
mod client;
mod completion;
mod context;
mod dashboard;
mod dispatch;
mod doctor;
mod failure;
mod files;
mod guest_access;
mod history;
mod image;
mod jobs;
mod json;
mod manual;
mod mount;
mod mount_helper;
mod output;
mod pack;
mod progress;
mod proxy;
mod secret;
mod spec_file;
mod status_file;
mod tiny;
mod tofu;
mod token;
mod top;
mod userdata;
mod users;
mod vms;
mod warnings;

use args::CommandLine;
use clap::{CommandFactory, Parser};
use std::process::ExitCode;

/// Parses this process's arguments and runs the command.
pub fn main() -> ExitCode {
    if mount_helper::is_invoked() {
        return mount_helper::main();
    }
    completion::exit_if_requested();
    dispatch::run(CommandLine::parse())
}

/// The definition of all commands and flags, from which the reference page is generated.
pub fn command() -> clap::Command {
    CommandLine::command()
}
