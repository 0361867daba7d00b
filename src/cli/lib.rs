//! The command line. `blixard serve` runs a node, a few commands work on its data directory, and the rest are 9P
//! clients of a running node.

#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

mod args;
mod attributes;
mod client;
mod completion;
mod context;
mod dashboard;
mod dispatch;
mod doctor;
mod files;
mod grammar;
mod guest_access;
mod history;
mod image;
mod jobs;
mod kind;
mod listen;
mod local_files;
mod login;
mod manual;
mod mount;
mod mount_helper;
mod objects;
mod pack;
mod proxy;
mod readable;
mod secret;
mod spec_file;
mod specs;
mod tiny;
mod tofu;
mod token;
mod top;
mod userdata;
mod users;
mod vms;

use args::Internal;
use clap::{CommandFactory, Parser, Subcommand};
use std::process::ExitCode;

/// Parses this process's arguments and runs the command.
pub fn main() -> ExitCode {
    if mount_helper::is_invoked() {
        return mount_helper::main();
    }
    completion::exit_if_requested();
    if std::env::args_os().nth(1).is_some_and(|name| Internal::has_subcommand(&name.to_string_lossy())) {
        return dispatch::run_internal(Internal::parse());
    }
    let mut words = Vec::from_iter(std::env::args_os());
    // `scp -S` and `sftp -S` take a program without arguments, and pass it options of ssh.
    if words.get(1).and_then(|word| word.to_str()).is_some_and(|word| word == "-x" || word.starts_with("-o")) {
        words.insert(1, "ssh".into());
    }
    dispatch::run(
        attributes::parse(words).and_then(|matches| grammar::interpret(&matches)).unwrap_or_else(|error| error.exit()),
    )
}

/// The definition of all commands and flags, from which the reference page is generated.
pub fn command() -> clap::Command {
    args::CommandLine::command()
}
