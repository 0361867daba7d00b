//! The command line: the grammar of all commands, and those that are 9P clients of a running node. `node/` runs the
//! others, and a client's build leaves it out.

#![cfg_attr(not(test), deny(clippy::disallowed_methods))]
// Some helpers serve only the commands of `linux`.
#![cfg_attr(not(target_os = "linux"), allow(dead_code))]

mod args;
mod attributes;
mod backup;
mod build;
mod client;
mod completion;
mod context;
mod dashboard;
mod dispatch;
mod dump;
mod edit;
mod exclude;
mod exported_passwords;
mod files;
mod grammar;
mod guest_access;
mod help;
mod history;
mod identity_expiry;
mod image;
mod image_name;
mod job_link;
mod job_warnings;
mod jobs;
#[cfg_attr(not(target_os = "linux"), path = "not_linux.rs")]
mod linux;
mod listen;
mod local_files;
mod login;
mod manual;
#[cfg(target_os = "linux")]
mod mount;
#[cfg(target_os = "linux")]
mod mount_helper;
pub mod node_args;
mod objects;
mod pack;
mod proxy;
mod readable;
mod risks;
mod secret;
mod shell;
mod spec_file;
mod specs;
mod spellings;
mod tiny;
mod tips;
mod tofu;
mod token;
mod top;
mod userdata;
mod users;
mod vms;
mod wait;
mod yes;

pub use client::{ConnectArgs, block_on, write};
pub use dispatch::{RunNodeCommand, refuse_node_command};
pub use secret::check_export;
pub use users::add as add_user;

use clap::CommandFactory;
use std::process::ExitCode;

/// Parses this process's arguments and runs the command.
pub fn main(run_node_command: RunNodeCommand) -> ExitCode {
    if let Some(exit_code) = linux::run_helper() {
        return exit_code;
    }
    completion::exit_if_requested();
    let mut words = Vec::from_iter(std::env::args_os());
    // `scp -S` and `sftp -S` take a program without arguments, and pass it options of ssh.
    if words.get(1).and_then(|word| word.to_str()).is_some_and(|word| word == "-x" || word.starts_with("-o")) {
        words.insert(1, "ssh".into());
    }
    let parsed = attributes::parse(spellings::normalize(words)).inspect(yes::record);
    let parsed = parsed.and_then(|matches| grammar::interpret(&matches));
    dispatch::run(parsed.unwrap_or_else(|error| error.exit()), run_node_command)
}

/// The definition of all commands and flags, from which the reference page is generated.
pub fn command() -> clap::Command {
    args::CommandLine::command()
}
