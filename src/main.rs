//! The command line: `blixard serve` is a node, `blixard check-config` explains a configuration, everything else talks to a node.

use blixard::cli;
use blixard::cli::mount;
use blixard::cluster::bootstrap;
use blixard::cluster::ca;
use blixard::cluster::restore;
use blixard::config::{self, Config};
use blixard::engine::adapters::process::shim;
use blixard::engine::adapters::vm::machine;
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

/// A cluster of machines as a file tree.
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
    /// Be a node: serve the tree, run VMs, until SIGINT or SIGTERM
    Serve {
        #[command(flatten)]
        flags: NodeFlags,
        /// Go on although the log has lost commands that were acknowledged; what was lost is set aside
        #[arg(long)]
        accept_loss: bool,
        /// Join the cluster of this token, which 'blixard cluster invite' prints there; of no effect once it has joined. '-': it is the
        /// first line of the standard input, where no other user of this machine sees it
        #[arg(long, value_name = "TOKEN")]
        join: Option<String>,
        /// The name or address of this machine by which other nodes reach it, as alpha or 10.0.0.1!5640
        #[arg(long, value_name = "HOST[!PORT]")]
        advertise: Option<String>,
    },
    /// Begin a cluster, or let a machine into one
    #[command(subcommand)]
    Cluster(bootstrap::ClusterCommand),
    /// Begin a new cluster from a backup, with this machine as its only node
    Restore(restore::RestoreArgs),
    /// Mount a node's tree on a folder, for you alone, until SIGINT or SIGTERM
    #[command(override_usage = "blixard mount [OPTIONS] [DIAL] <DIR>")]
    Mount {
        /// The node, as tls!alpha!5640 (else that of --at), and the folder
        #[arg(num_args = 1..=2, required = true, value_names = ["DIAL", "DIR"])]
        place: Vec<String>,
    },
    /// Show the configuration, and every mistake in it
    CheckConfig(NodeFlags),
    /// Be the parent of a machine's process, and end it when the node's lease is over; a node starts this itself
    #[command(hide = true)]
    Fence(FenceArgs),
    /// Make the parents of jobs' processes, as the node at the other end of standard input asks; a node starts this itself
    #[command(hide = true)]
    Shim,
    /// Be a job that is a machine: boot it, and have the command run there; a node starts this itself
    #[command(hide = true)]
    Machine {
        /// Start none, and talk with the one whose channel is there
        #[arg(long)]
        visit: bool,
        /// The machine's command
        #[arg(last = true, required_unless_present = "visit")]
        command: Vec<OsString>,
    },
    /// The cluster's authority: certificates for users and nodes
    #[command(subcommand)]
    Ca(ca::CaCommand),
    #[command(flatten)]
    Verb(cli::ClientCommand),
}

/// What a fence is told.
#[derive(Debug, Args)]
struct FenceArgs {
    /// The file with the deadline
    #[arg(long, value_name = "FILE")]
    deadline: PathBuf,
    /// The tenure in which the machine is started
    #[arg(long, value_name = "NUMBER")]
    tenure: u64,
    /// The pipe for what has become of it
    #[arg(long, value_name = "FIFO")]
    tell: PathBuf,
    /// A cgroup to be in, with the machine
    #[arg(long, value_name = "DIR")]
    cgroup: Vec<PathBuf>,
    /// The machine's command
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

/// What a node is told. Without a flag the environment (BLIXARD_NAME, BLIXARD_DATA, ...) is asked, then the file.
#[derive(Debug, Args)]
struct NodeFlags {
    /// The configuration; default: /etc/blixard.toml if it is there
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// The node's name; default: the host's
    #[arg(long, value_name = "NODE")]
    name: Option<String>,
    /// Where everything is kept; default: /var/lib/blixard
    #[arg(long, value_name = "DIR")]
    data: Option<String>,
    /// Where the tree is mounted; default: /n/blixard
    #[arg(long, value_name = "DIR")]
    mount: Option<String>,
    /// Where 9P is served, as unix!/run/blixard/sock, tls!*!5640 or tcp!127.0.0.1!564; may be given more than once
    #[arg(long, value_name = "DIAL")]
    listen: Vec<String>,
    /// Where it is served without asking who is there, as tcp!*!564: everybody may read there, nobody may write
    #[arg(long, value_name = "DIAL")]
    insecure_listen: Vec<String>,
    /// qemu or simulated
    #[arg(long, value_name = "HYPERVISOR")]
    hypervisor: Option<String>,
    /// Where images are; default: /var/lib/blixard/images
    #[arg(long, value_name = "DIR")]
    images: Option<String>,
    /// How much is traced: info, debug, blixard::fs=debug
    #[arg(long, value_name = "LEVEL")]
    trace: Option<String>,
    /// Trace as JSON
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
    // If stderr can't be written, there is nobody left to tell.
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
        Command::Machine { command, .. } => return machine::run(&command),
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
            // Who is revoked is for the cluster to know.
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
        [] => return Err("which folder?".to_owned()),
    };
    mount::mount(&dial, at.options(), Path::new(dir)).map_err(|error| error.to_string())
}

fn run_ca(verb: &ca::CaCommand) -> Result<String, String> {
    let options = config::ConfigFlags { data: verb.data().cloned(), ..config::ConfigFlags::default() };
    let (data_dir, _name) = load_data_dir_and_name(options)?;
    ca::run(verb, &data_dir).map_err(|error| error.to_string())
}

/// The data folder and the name that the node will have.
fn data_dir_and_name(first: &bootstrap::InitArgs) -> Result<(PathBuf, String), String> {
    let (config, data_dir, name) = (first.config.clone(), first.data.clone(), first.node.clone());
    load_data_dir_and_name(config::ConfigFlags { config, data: data_dir, name, ..config::ConfigFlags::default() })
}

fn load_data_dir_and_name(options: config::ConfigFlags) -> Result<(PathBuf, String), String> {
    // Where it will listen is no matter yet.
    let options = config::ConfigFlags { listen: vec!["unix!/run/blixard/sock".to_owned()], ..options };
    let config = Config::load(&options, std::env::vars_os()).map_err(|errors| errors.to_string())?;
    Ok((config.data_dir, config.name))
}

fn load_config(flags: NodeFlags) -> Result<Config, String> {
    Config::load(&flags.into(), std::env::vars_os()).map_err(|errors| errors.to_string())
}
