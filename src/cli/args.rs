//! The top level of the command line, as clap parses it. Doc comments here are the text of `--help`.

use super::client::{ClientCommand, ConnectArgs};
use super::context::ContextCommand;
use super::login::LoginArgs;
use super::proxy::ProxyArgs;
use super::users::UsersCommand;
use blixard_cluster::{bootstrap, ca, restore};
use blixard_engine_host::fence;
use clap::{Args, Parser, Subcommand, ValueEnum};
use std::ffi::OsString;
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
    Serve {
        #[command(flatten)]
        flags: NodeFlags,
        /// Start even though the log has lost acknowledged commands; the damaged part is set aside
        #[arg(long)]
        accept_loss: bool,
        /// Join a cluster with a token from 'blixard cluster invite'; ignored once joined. Use '-' to read the token
        /// from the first line of stdin, which hides it from other local users
        #[arg(long, value_name = "TOKEN")]
        join: Option<String>,
        /// The host name or address at which other nodes reach this one, such as alpha or 10.0.0.1!5640
        #[arg(long, value_name = "HOST[!PORT]")]
        advertise: Option<String>,
    },
    /// Create or join a cluster, or invite a node to one
    #[command(subcommand)]
    Cluster(bootstrap::ClusterCommand),
    /// Create a new cluster from a backup, with this host as its only node
    Restore(restore::RestoreArgs),
    /// Prune a directory of backups, or fetch one from its off-site copy
    #[command(subcommand)]
    BackupDir(blixard_backup::directory::DirectoryCommand),
    /// Mount a node's tree on a directory, for the current user only, until SIGINT or SIGTERM
    #[command(override_usage = "blixard mount [OPTIONS] [DIAL] <DIR>")]
    Mount {
        /// The nodes, such as tls!alpha!5640 or alpha,beta (default: those of --at or the context), and the mount point
        #[arg(num_args = 1..=2, required = true, value_names = ["DIAL", "DIR"])]
        operands: Vec<String>,
    },
    /// Serve a node's tree on a private Unix socket, for 9P clients without TLS, until SIGINT or SIGTERM
    Proxy(ProxyArgs),
    /// Save and select the nodes that commands connect to
    #[command(subcommand)]
    Context(ContextCommand),
    /// Get a short-lived identity through single sign-on
    Login(LoginArgs),
    /// Add, list and delete users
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
    Doctor(super::doctor::DoctorArgs),
    /// Manage the cluster's certificate authority: certificates for users and nodes
    #[command(subcommand)]
    Ca(ca::CaCommand),
    /// Watch nodes, VMs, jobs and events live in the terminal; ? lists the keys
    Top,
    #[command(flatten)]
    Client(ClientCommand),
}

/// The helper processes. They have their own parser, so that no help or suggestion names them.
#[derive(Debug, Parser)]
#[command(name = "blixard")]
pub(super) enum Internal {
    /// Relay the 9P session on stdin for mount.blixard
    Relay {
        #[command(flatten)]
        at: ConnectArgs,
        /// The uid that the identity file must belong to
        #[arg(long, value_name = "UID")]
        owner: Option<u32>,
        /// The only uid besides root's that may attach
        #[arg(long, value_name = "UID")]
        user: Option<u32>,
    },
    /// Serve the directories of the `blixard cpu` on stdin, and of those that join it
    HoldShare(ConnectArgs),
    /// Supervise a VM's process and kill it when the node's lease expires
    Fence(FenceArgs),
    /// Power off the guests of a node whose daemon is not running
    PowerOffGuests(NodeFlags),
    /// Bind the PCI devices of VMs to vfio-pci, early in the host's boot
    HoldDevices,
    /// Fork a shim for each job that the node requests on stdin
    Shim,
    /// Relay the connections that the node hands over on stdin
    Gateway {
        /// The user to run as
        uid: u32,
        /// The certificate authorities to trust
        roots: PathBuf,
    },
    /// Run the query of the history that the node sends on stdin
    RunQuery,
    /// Do the job of a backup plan that the node sends on stdin
    RunBackup,
    /// Turn the container image in /input into the disk /output
    ConvertContainer { bytes_max: u64, tag: Option<String> },
    /// Run a job in its own VM: boot the VM and run the command in it
    Machine {
        /// Use the existing channel of a running VM instead of booting one
        #[arg(long)]
        visit: bool,
        /// Write a template of the VM to the standard output instead of running a job
        #[arg(long)]
        save: bool,
        /// The hypervisor's command line
        #[arg(last = true, required_unless_present = "visit")]
        command: Vec<OsString>,
    },
}

#[derive(Debug, Clone, Copy, ValueEnum)]
pub(super) enum Shell {
    Bash,
    Zsh,
    Fish,
}

/// The arguments of `blixard fence`.
#[derive(Debug, Args)]
pub(super) struct FenceArgs {
    /// The file that holds the deadline
    #[arg(long, value_name = "FILE")]
    deadline: PathBuf,
    /// The lease epoch in which the VM is started
    #[arg(long = "tenure", value_name = "NUMBER")]
    lease_epoch: u64,
    /// The FIFO on which the VM's status is reported
    #[arg(long = "tell", value_name = "FIFO")]
    status_fifo: PathBuf,
    /// A cgroup to join, together with the VM
    #[arg(long, value_name = "DIR")]
    cgroup: Vec<PathBuf>,
    /// The hypervisor's command line
    #[arg(last = true, required = true)]
    command: Vec<OsString>,
}

impl From<FenceArgs> for fence::FenceOptions {
    fn from(FenceArgs { deadline, lease_epoch, status_fifo, cgroup, command }: FenceArgs) -> fence::FenceOptions {
        fence::FenceOptions { deadline, lease_epoch, status_fifo, cgroups: cgroup, command }
    }
}

/// Node options. A flag overrides the environment (BLIXARD_NAME, BLIXARD_DATA, ...), which overrides the configuration
/// file.
#[derive(Debug, Args)]
pub(super) struct NodeFlags {
    /// The configuration file; default: /etc/blixard.toml if it exists
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// The node's name; default: the host name
    #[arg(long, value_name = "NODE")]
    name: Option<String>,
    /// The data directory; default: /var/lib/blixard
    #[arg(long, value_name = "DIR")]
    data: Option<String>,
    /// The tree's mount point; default: /n/blixard
    #[arg(long, value_name = "DIR")]
    mount: Option<String>,
    /// An address to serve 9P on, such as unix!/run/blixard/sock, tls!*!5640 or tcp!127.0.0.1!564; may be repeated
    #[arg(long, value_name = "DIAL")]
    listen: Vec<String>,
    /// An address to serve 9P on without authentication, such as tcp!*!564; every client is the user none
    #[arg(long, value_name = "DIAL")]
    insecure_listen: Vec<String>,
    /// An address to serve HTTP on, such as 127.0.0.1:5680: plain on loopback, and with TLS elsewhere
    #[arg(long, value_name = "ADDRESS:PORT")]
    http: Option<String>,
    /// The hypervisor: qemu; none, for a witness; or simulated, which only pretends to run VMs and all kinds of jobs
    #[arg(long, value_name = "HYPERVISOR")]
    hypervisor: Option<String>,
    /// The image directory; default: /var/lib/blixard/images
    #[arg(long, value_name = "DIR")]
    images: Option<String>,
    /// The log filter, such as info, debug or blixard::fs=debug
    #[arg(long, value_name = "LEVEL")]
    trace: Option<String>,
    /// Log in JSON
    #[arg(long)]
    json: bool,
}

impl From<NodeFlags> for blixard_config::ConfigFlags {
    fn from(flags: NodeFlags) -> blixard_config::ConfigFlags {
        blixard_config::ConfigFlags {
            config: flags.config,
            name: flags.name,
            data: flags.data,
            mount: flags.mount,
            listen: flags.listen,
            insecure_listen: flags.insecure_listen,
            http: flags.http,
            hypervisor: flags.hypervisor,
            images: flags.images,
            trace: flags.trace,
            json: flags.json,
        }
    }
}
