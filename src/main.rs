//! The command line. `blixard serve` runs a node and `blixard check-config` validates a configuration. Most other
//! commands are clients of a running node.

use blixard::cli;
use blixard::cli::mount;
use blixard::cluster::bootstrap;
use blixard::cluster::ca;
use blixard::cluster::restore;
use blixard::config::{self, Config};
use blixard::engine::adapters::process::shim;
use blixard::engine::adapters::vm::runner;
use blixard::engine::host::fence;
use blixard::serve;
use blixard::text::Refusal;
use clap::{Args, Parser, Subcommand};
use std::ffi::OsString;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

/// See Cargo.toml.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// A cluster of VMs and jobs as a file tree.
#[derive(Debug, Parser)]
#[command(name = "blixard", version, about, disable_help_subcommand = true)]
struct CommandLine {
    #[command(flatten)]
    at: cli::ConnectArgs,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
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
    /// Bootstrap a cluster, or invite a node to one
    #[command(subcommand)]
    Cluster(bootstrap::ClusterCommand),
    /// Create a new cluster from a backup, with this host as its only node
    Restore(restore::RestoreArgs),
    /// Mount a node's tree on a directory, for the current user only, until SIGINT or SIGTERM
    #[command(override_usage = "blixard mount [OPTIONS] [DIAL] <DIR>")]
    Mount {
        /// The node, such as tls!alpha!5640 (default: that of --at), and the mount point
        #[arg(num_args = 1..=2, required = true, value_names = ["DIAL", "DIR"])]
        place: Vec<String>,
    },
    /// Print the effective configuration, or every error in it
    CheckConfig(NodeFlags),
    /// Supervise a VM's process and kill it when the node's lease expires (internal)
    #[command(hide = true)]
    Fence(FenceArgs),
    /// Fork a shim for each job that the node requests on stdin (internal)
    #[command(hide = true)]
    Shim,
    /// Run a job in its own VM: boot the VM and run the command in it (internal)
    #[command(hide = true)]
    Machine {
        /// Use the existing channel of a running VM instead of booting one
        #[arg(long)]
        visit: bool,
        /// The hypervisor's command line
        #[arg(last = true, required_unless_present = "visit")]
        command: Vec<OsString>,
    },
    /// Manage the cluster's certificate authority: certificates for users and nodes
    #[command(subcommand)]
    Ca(ca::CaCommand),
    #[command(flatten)]
    Verb(cli::ClientCommand),
}

/// The arguments of `blixard fence`.
#[derive(Debug, Args)]
struct FenceArgs {
    /// The file that holds the deadline
    #[arg(long, value_name = "FILE")]
    deadline: PathBuf,
    /// The lease epoch in which the VM is started
    #[arg(long, value_name = "NUMBER")]
    tenure: u64,
    /// The FIFO on which the VM's status is reported
    #[arg(long, value_name = "FIFO")]
    tell: PathBuf,
    /// A cgroup to join, together with the VM
    #[arg(long, value_name = "DIR")]
    cgroup: Vec<PathBuf>,
    /// The hypervisor's command line
    #[arg(last = true, required = true)]
    command: Vec<OsString>,
}

impl From<FenceArgs> for fence::FenceOptions {
    fn from(
        FenceArgs { deadline, tenure: lease_epoch, tell: status_fifo, cgroup, command }: FenceArgs,
    ) -> fence::FenceOptions {
        fence::FenceOptions { deadline, lease_epoch, status_fifo, cgroups: cgroup, command }
    }
}

/// Node options. A flag overrides the environment (BLIXARD_NAME, BLIXARD_DATA, ...), which overrides the configuration
/// file.
#[derive(Debug, Args)]
struct NodeFlags {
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
    /// An address to serve 9P on without authentication, such as tcp!*!564; anyone can read, and writes are refused
    #[arg(long, value_name = "DIAL")]
    insecure_listen: Vec<String>,
    /// The hypervisor: qemu or simulated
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

impl From<NodeFlags> for config::ConfigFlags {
    fn from(flags: NodeFlags) -> config::ConfigFlags {
        config::ConfigFlags {
            config: flags.config,
            name: flags.name,
            data: flags.data,
            mount: flags.mount,
            listen: flags.listen,
            insecure_listen: flags.insecure_listen,
            hypervisor: flags.hypervisor,
            images: flags.images,
            trace: flags.trace,
            json: flags.json,
        }
    }
}

fn print_error(text: impl std::fmt::Display) {
    // If stderr cannot be written, there is nowhere else to report the error.
    let _ = writeln!(std::io::stderr(), "blixard: {text}");
}

fn print(text: &str) -> Result<(), String> {
    std::io::stdout().write_all(text.as_bytes()).map_err(|error| error.to_string())
}

fn main() -> ExitCode {
    let args = CommandLine::parse();
    let result = match args.command {
        Command::Verb(verb) => return cli::run(&args.at, &verb),
        Command::Fence(fence_args) => return fence::run(&fence_args.into()),
        Command::Shim => return shim::run(),
        Command::Machine { command, .. } => return runner::run(&command),
        Command::Serve { flags, accept_loss, join, advertise } => {
            let start = serve::StartOptions { accept_loss, join, advertise, ..serve::StartOptions::default() };
            match load_config(flags).map(|config| serve::serve(&config, &start)) {
                Ok(Err(error)) => {
                    print_error(&error);
                    return error.exit_code();
                }
                served => served.map(|_exit| ()),
            }
        }
        Command::Cluster(bootstrap::ClusterCommand::Invite { role, expires }) => {
            let attrs = vec![format!("role={role}"), format!("expires={expires}")];
            return cli::run(&args.at, &cli::ClientCommand::New { kind: "nodes".to_owned(), attrs, wait: None });
        }
        Command::Cluster(bootstrap::ClusterCommand::Init { name, first }) => {
            let initialized = data_dir_and_name(&first).and_then(|(data_dir, node)| {
                bootstrap::init(&name, &data_dir, &node, first.advertise.as_deref()).map_err(|error| error.to_string())
            });
            initialized.and_then(|text| print(&text))
        }
        Command::Restore(arguments) => {
            let restored = restore::run(&arguments, data_dir_and_name).map_err(|error| error.to_string());
            restored.and_then(|text| print(&text))
        }
        Command::Mount { place } => mount_at(&args.at, &place),
        Command::CheckConfig(flags) => load_config(flags).and_then(|config| print(&config.print())),
        Command::Ca(verb) => match (run_ca(&verb), verb) {
            // Revocations are stored in the cluster's state.
            (Ok(text), ca::CaCommand::Revoke { name, .. }) => {
                let path = format!("users/{name}/ctl");
                let write = cli::ClientCommand::Write { path, text: Some(text), append: false, wait: None };
                return cli::run(&args.at, &write);
            }
            (result, _) => result.and_then(|text| print(&text)),
        },
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(message) => {
            print_error(message);
            ExitCode::FAILURE
        }
    }
}

fn mount_at(at: &cli::ConnectArgs, place: &[String]) -> Result<(), String> {
    let (dial, dir) = match place {
        [dir] => (at.at.clone(), dir),
        [dial, dir, ..] => (dial.parse().map_err(|refusal: Refusal| refusal.message)?, dir),
        [] => return Err("a mount point is required".to_owned()),
    };
    mount::mount(&dial, at.options(), Path::new(dir)).map_err(|error| error.to_string())
}

fn run_ca(verb: &ca::CaCommand) -> Result<String, String> {
    let options = config::ConfigFlags { data: verb.data().cloned(), ..config::ConfigFlags::default() };
    let (data_dir, _name) = load_data_dir_and_name(options)?;
    ca::run(verb, &data_dir).map_err(|error| error.to_string())
}

/// The configured data directory and node name.
fn data_dir_and_name(first: &bootstrap::InitArgs) -> Result<(PathBuf, String), String> {
    let (config, data_dir, name) = (first.config.clone(), first.data.clone(), first.node.clone());
    load_data_dir_and_name(config::ConfigFlags { config, data: data_dir, name, ..config::ConfigFlags::default() })
}

fn load_data_dir_and_name(options: config::ConfigFlags) -> Result<(PathBuf, String), String> {
    // A placeholder: the listen addresses do not matter here.
    let options = config::ConfigFlags { listen: vec!["unix!/run/blixard/sock".to_owned()], ..options };
    let config = Config::load(&options, std::env::vars_os()).map_err(|errors| errors.to_string())?;
    Ok((config.data_dir, config.name))
}

fn load_config(flags: NodeFlags) -> Result<Config, String> {
    Config::load(&flags.into(), std::env::vars_os()).map_err(|errors| errors.to_string())
}
