//! Runs a parsed command line, or passes it on if it needs a node's code.

use super::args::{Command, CommandLine};
use super::client::{self, ClientCommand, ConnectArgs};
use super::image::ImageCommand;
use super::node_args::{ClusterCommand, KeyCommand, NodeCommand};
use super::vms::VmCommand;
use super::{context, linux, proxy, top, users};
use blixard_backup::directory::DirectoryCommand;
use blixard_client::internal::line;
use blixard_command::output::{exit_code, report};
use std::process::ExitCode;

pub type RunNodeCommand = fn(&ConnectArgs, NodeCommand) -> ExitCode;

pub(super) fn run(CommandLine { at, command }: CommandLine, run_node_command: RunNodeCommand) -> ExitCode {
    let on_node = |command| run_node_command(&at, command);
    let in_directory = |command| match command {
        DirectoryCommand::Prune(prune) => exit_code(prune.run().map_err(|failure| failure.to_string())),
        DirectoryCommand::Fetch(arguments) => on_node(NodeCommand::FetchBackups(arguments)),
    };
    match command {
        Command::Client(command) => run_client(&at, &command),
        Command::Linux(command) => command.run(&at),
        Command::Top => match client::block_on(async { top::run(&at).await.map_err(|failure| failure.to_string()) }) {
            Ok(exit_code) => exit_code,
            Err(message) => exit_code(Err(message)),
        },
        Command::Cluster(ClusterCommand::Invite { role, expires }) => {
            let attrs = vec![format!("role={role}"), format!("expires={expires}")];
            client::run_as_step(&at, &ClientCommand::New { kind: "nodes".to_owned(), attrs, wait: None })
        }
        Command::Cluster(ClusterCommand::Set { attrs }) => client::write(&at, "ctl".to_owned(), line("set", &attrs)),
        Command::Cluster(ClusterCommand::Key(KeyCommand::Rotate)) => client::run(&at, &ClientCommand::RotateKey),
        Command::Backup(command) => command.run(&at, in_directory),
        Command::Proxy(proxy::ProxyArgs { nodes, listen }) => exit_code(
            at.resolve(nodes).and_then(|(nodes, options)| client::block_on(proxy::serve(&nodes, &options, &listen))),
        ),
        Command::Login(login) => {
            report(client::block_on(async { super::login::run(&login).await.map_err(|error| error.to_string()) }))
        }
        Command::Context(command) => report(context::run(command, at.identity.as_deref())),
        Command::Completions { shell } => {
            exit_code(super::completion::print_script(shell).map_err(|error| error.to_string()))
        }
        Command::Manpages { dir } => exit_code(super::manual::write_pages(&dir)),

        Command::Serve(arguments) => on_node(NodeCommand::Serve(arguments)),
        Command::CheckConfig(flags) => on_node(NodeCommand::CheckConfig(flags)),
        Command::Doctor(arguments) => on_node(NodeCommand::Doctor(arguments)),
        Command::Cluster(ClusterCommand::Init { name, first }) => on_node(NodeCommand::Init { name, first }),
        Command::Cluster(ClusterCommand::FinishUpgrade(arguments)) => on_node(NodeCommand::FinishUpgrade(arguments)),
        Command::Cluster(ClusterCommand::ForceQuorum(arguments)) => on_node(NodeCommand::ForceQuorum(arguments)),
        Command::Cluster(ClusterCommand::Join(arguments)) => on_node(NodeCommand::Join(arguments)),
        Command::Cluster(ClusterCommand::Key(KeyCommand::Export { out, data })) => {
            on_node(NodeCommand::ExportKeys { out, data })
        }
        Command::Cluster(ClusterCommand::Restore(arguments)) => on_node(NodeCommand::Restore(arguments)),
        Command::Ca(command) => on_node(NodeCommand::Ca(command)),
        Command::Users(users::UsersCommand::Add(arguments)) => on_node(NodeCommand::AddUser(arguments)),
    }
}

/// What a build without the node does with a node's command.
pub fn refuse_node_command(_at: &ConnectArgs, _command: NodeCommand) -> ExitCode {
    let message = "this program is only the client; run this command on a node, where the package 'blixard' has it";
    exit_code(Err(message.to_owned()))
}

/// The two commands that share a directory need Linux.
fn run_client(at: &ConnectArgs, command: &ClientCommand) -> ExitCode {
    let on_failure = ExitCode::FAILURE;
    match command {
        ClientCommand::Image(ImageCommand::Build(build)) => client::finish(linux::build(at, build), on_failure),
        ClientCommand::Vm(VmCommand::Launch(launch)) => match launch.with_directories() {
            Ok(None) => client::run(at, command),
            Ok(Some(new)) => client::finish(linux::launch_with_shares(at, launch, &new), on_failure),
            Err(failure) => client::finish(async { Err(failure) }, on_failure),
        },
        _ => client::run(at, command),
    }
}
