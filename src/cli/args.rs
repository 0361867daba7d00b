//! The top level of the command line, as clap parses it. Doc comments here are the text of `--help`.

use super::client::{ClientCommand, ConnectArgs};
use super::context::ContextCommand;
use super::linux::LinuxCommand;
use super::login::LoginArgs;
use super::node_args::{CaCommand, ClusterCommand, DoctorArgs, NodeFlags, ServeArgs};
use super::proxy::ProxyArgs;
use super::users::UsersCommand;
use clap::{Parser, Subcommand, ValueEnum};
use std::path::PathBuf;

/// A cluster of virtual machines and jobs, controlled through a file tree
#[derive(Debug, Parser)]
#[command(name = "blixard", version)]
pub(super) struct CommandLine {
    #[command(flatten)]
    pub(super) at: ConnectArgs,
    #[command(subcommand)]
    pub(super) command: Command,
}

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// Run a node: serve the tree and run VMs until SIGINT or SIGTERM
    Serve(ServeArgs),
    /// Create, join or restore a cluster, invite a node to it, or change its settings
    #[command(subcommand)]
    Cluster(ClusterCommand),
    /// Save VMs to a directory or a plan, and list, restore, verify and prune their backups
    #[command(subcommand)]
    Backup(super::backup::BackupCommand),
    #[command(flatten)]
    Linux(LinuxCommand),
    /// Serve a node's tree on a private Unix socket, for 9P clients without TLS, until SIGINT or SIGTERM
    Proxy(ProxyArgs),
    /// Save and select the nodes that commands connect to
    #[command(subcommand)]
    Context(ContextCommand),
    /// Get a short-lived identity through single sign-on
    Login(LoginArgs),
    /// People and programs that use the cluster, with their roles and quotas
    #[command(subcommand)]
    Users(UsersCommand),
    /// Print the effective configuration, or every error in it
    CheckConfig(NodeFlags),
    /// Print a shell's completion script, which also completes the names of VMs, images and files in the tree
    Completions {
        /// bash, zsh or fish
        #[arg(hide_possible_values = true)]
        shell: Shell,
    },
    /// Write the man pages of all commands
    Manpages {
        /// The directory to write to, such as /usr/local/share/man/man1
        dir: PathBuf,
    },
    /// Check that this host can run a node, and print a remedy for each problem; changes nothing without --fix
    Doctor(DoctorArgs),
    /// Manage the cluster's certificate authority: certificates for users and nodes
    #[command(subcommand)]
    Ca(CaCommand),
    /// Watch nodes, VMs, jobs and events live in the terminal; ? lists the keys
    Top,
    #[command(flatten)]
    Client(ClientCommand),
}

#[derive(Debug, Clone, Copy, ValueEnum)]
pub(super) enum Shell {
    Bash,
    Zsh,
    Fish,
}
