//! Runs a parsed command line: the daemon, one of its helper processes, a command on the local data directory, or a
//! client command.

use super::args::{Command, CommandLine, Internal, NodeFlags};
use super::client::{self, ClientCommand, ConnectArgs};
use super::guest_access::holder;
use super::{context, mount, mount_helper, proxy, top, users};
use blixard_cluster::{bootstrap, ca, key, restore};
use blixard_command::failure::explained;
use blixard_command::output::print_error;
use blixard_config::Config;
use blixard_engine::storage::archive;
use blixard_engine_adapters::process::shim;
use blixard_engine_adapters::vm::runner;
use blixard_engine_host::fence;
use blixard_ninep::identity::Identity;
use blixard_text::Refusal;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

pub(super) fn run(args: CommandLine) -> ExitCode {
    let result = match args.command {
        Command::Client(command) => return client::run(&args.at, &command),
        Command::Doctor(doctor_args) => super::doctor::run(doctor_args),
        Command::Top => {
            match client::block_on(async { top::run(&args.at).await.map_err(|failure| failure.to_string()) }) {
                Ok(exit_code) => return exit_code,
                Err(message) => Err(message),
            }
        }
        Command::Serve { flags, accept_loss, join, advertise } => {
            let start =
                blixard_serve::StartOptions { accept_loss, join, advertise, ..blixard_serve::StartOptions::default() };
            match load_config(flags).map(|config| blixard_serve::serve(&config, &start)) {
                Ok(Err(error)) => {
                    print_error(&error);
                    return error.exit_code();
                }
                served => served.map(|_exit| ()),
            }
        }
        Command::Cluster(bootstrap::ClusterCommand::Invite { role, expires }) => {
            let attrs = vec![format!("role={role}"), format!("expires={expires}")];
            return client::run(&args.at, &ClientCommand::New { kind: "nodes".to_owned(), attrs, wait: None });
        }
        Command::Cluster(bootstrap::ClusterCommand::Init { name, first }) => {
            let initialized = data_dir_and_name(&first).and_then(|(data_dir, node)| {
                bootstrap::init(&name, &data_dir, &node, first.advertise.as_deref()).map_err(|error| error.to_string())
            });
            initialized.and_then(|text| print(&text))
        }
        Command::Cluster(bootstrap::ClusterCommand::Join(joiner)) => join_cluster(joiner),
        Command::Cluster(bootstrap::ClusterCommand::Key(key::KeyCommand::Rotate)) => {
            return client::run(&args.at, &ClientCommand::RotateKey);
        }
        Command::Cluster(bootstrap::ClusterCommand::Key(key::KeyCommand::Export { out, data })) => {
            export_keys(&args.at, data, out.as_deref())
        }
        Command::Restore(arguments) => {
            let restored = restore::run(&arguments, data_dir_and_name).map_err(|error| error.to_string());
            restored.and_then(|text| print(&text))
        }
        Command::BackupDir(command) => command.run().map_err(|failure| failure.to_string()),
        Command::Mount { operands } => mount_at(&args.at, &operands),
        Command::Proxy(proxy::ProxyArgs { nodes, listen }) => args
            .at
            .resolve(nodes)
            .and_then(|(nodes, options)| client::block_on(proxy::serve(&nodes, &options, &listen))),
        Command::Login(login) => {
            client::block_on(async { print(&super::login::run(&login).await.map_err(|error| error.to_string())?) })
        }
        Command::Context(command) => context::run(command, args.at.identity.as_deref()).and_then(|text| print(&text)),
        Command::Users(users::UsersCommand::Add(user)) => client::block_on(add_user(&args.at, &user)),
        Command::CheckConfig(flags) => load_config(flags).and_then(|config| print(&config.print())),
        Command::Completions { shell } => super::completion::print_script(shell).map_err(|error| error.to_string()),
        Command::Manpages { dir } => super::manual::write_pages(&dir),
        Command::Ca(verb) => match (run_ca(&verb), verb) {
            // Revocations are stored in the cluster's state.
            (Ok(text), ca::CaCommand::Revoke { name, .. }) => {
                let path = format!("users/{name}/ctl");
                let write = ClientCommand::Write { path, text: Some(text), append: false, wait: None };
                return client::run(&args.at, &write);
            }
            (result, _) => result.and_then(|text| print(&text)),
        },
    };
    exit_code(result)
}

pub(super) fn run_internal(command: Internal) -> ExitCode {
    match command {
        Internal::Fence(arguments) => fence::run(&arguments.into()),
        Internal::HoldShare(at) => {
            holder::close_inherited_descriptors();
            exit_code(client::block_on(async {
                holder::run(at.connect(false)).await.map_err(|error| error.to_string())
            }))
        }
        Internal::Shim => shim::run(),
        Internal::Gateway { uid, roots } => {
            exit_code(blixard_gateway::process::main(uid, &roots).map_err(|error| error.to_string()))
        }
        Internal::RunBackup => exit_code(client::block_on(async {
            blixard_backup::plan::main().await.map_err(|failure| failure.to_string())
        })),
        Internal::ConvertContainer { bytes_max, tag } => exit_code(
            blixard_oci::convert(Path::new("/input"), "/output", tag.as_deref(), bytes_max)
                .map_err(|error| error.to_string())
                .and_then(|json| blixard_command::output::print(json.as_bytes()).map_err(|error| error.to_string())),
        ),
        Internal::HoldDevices => exit_code(client::block_on(async {
            blixard_engine_host::passthrough::hold_at_boot().await.map_err(|error| error.to_string())
        })),
        Internal::RunQuery => archive::query_main(),
        Internal::Machine { command, save, .. } => runner::run(&command, save),
        Internal::PowerOffGuests(flags) => exit_code(
            load_config(flags)
                .and_then(|config| blixard_serve::power_off_guests(&config).map_err(|error| error.to_string())),
        ),
        Internal::Relay { at, owner, user } => exit_code(
            at.resolve(None)
                .and_then(|(nodes, options)| client::block_on(mount_helper::relay_stdin(&nodes, options, owner, user))),
        ),
    }
}

fn exit_code(result: Result<(), String>) -> ExitCode {
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(message) => {
            print_error(message);
            ExitCode::FAILURE
        }
    }
}

fn join_cluster(joiner: bootstrap::JoinArgs) -> Result<(), String> {
    let bootstrap::JoinArgs { token, advertise, config, data, mount, node: name } = joiner;
    let flags = blixard_config::ConfigFlags { config, data, mount, name, ..blixard_config::ConfigFlags::default() };
    let config = Config::load(&flags, std::env::vars_os()).map_err(|errors| errors.to_string())?;
    let joining = async { blixard_serve::join_cluster(&config, &token, &advertise).await.map_err(|e| e.to_string()) };
    print(&client::block_on(joining)?)?;
    super::doctor::warn_of_firewalls(&config);
    Ok(())
}

fn export_keys(at: &ConnectArgs, data: Option<String>, out: Option<&Path>) -> Result<(), String> {
    let (data_dir, _name) =
        load_data_dir_and_name(blixard_config::ConfigFlags { data, ..blixard_config::ConfigFlags::default() })?;
    let ring = key::node_keys(&data_dir)?;
    if let Some(warning) =
        client::block_on(super::secret::check_export(at.connect(false), |id| ring.get(id).is_some()))?
    {
        print_error(warning);
    }
    print(&key::export(&ring, out)?)
}

fn mount_at(at: &ConnectArgs, operands: &[String]) -> Result<(), String> {
    let (nodes, dir) = match operands {
        [dir] => (None, dir),
        [dial, dir, ..] => (Some(dial.parse().map_err(|refusal: Refusal| refusal.message)?), dir),
        [] => return Err("a mount point is required".to_owned()),
    };
    let (nodes, options) = at.resolve(nodes)?;
    mount::mount(nodes, options, Path::new(dir)).map_err(|error| error.to_string())
}

/// Fails if the CA in `data_dir` is another cluster's. Nodes of earlier releases report no fingerprint.
fn check_same_ca(data_dir: &Path, cluster_ca: Option<&str>) -> Result<(), String> {
    // A missing CA is reported by the attempt to issue.
    let local = Identity::read_even_if_expired(&ca::node_identity(data_dir)).ok();
    match (local.and_then(|identity| identity.authority_fingerprint()), cluster_ca) {
        (Some(local), Some(cluster)) if local != cluster => Err(format!(
            "the CA in {} belongs to another cluster than the selected node; run this on a voter of that node's \
             cluster, or select the local node with --at or 'blixard context use default'",
            data_dir.display()
        )),
        _ => Ok(()),
    }
}

async fn add_user(at: &ConnectArgs, user: &users::AddArgs) -> Result<(), String> {
    let issue = |user: &users::AddArgs, cluster_ca: Option<&str>| {
        let options = blixard_config::ConfigFlags { data: user.data.clone(), ..blixard_config::ConfigFlags::default() };
        let (data_dir, _name) = load_data_dir_and_name(options)?;
        check_same_ca(&data_dir, cluster_ca)?;
        ca::issue_user_identity(&data_dir, &user.name, user.days).map_err(|error| error.to_string())
    };
    let client = at.connect(false).await.map_err(|failure| failure.to_string())?;
    explained(&client, users::add(&client, user, issue)).await.map_err(|failure| failure.to_string())
}

fn run_ca(verb: &ca::CaCommand) -> Result<String, String> {
    let options = blixard_config::ConfigFlags { data: verb.data().cloned(), ..blixard_config::ConfigFlags::default() };
    let (data_dir, _name) = load_data_dir_and_name(options)?;
    ca::run(verb, &data_dir).map_err(|error| error.to_string())
}

/// The configured data directory and node name.
fn data_dir_and_name(first: &bootstrap::InitArgs) -> Result<(PathBuf, String), String> {
    let (config, data_dir, name) = (first.config.clone(), first.data.clone(), first.node.clone());
    load_data_dir_and_name(blixard_config::ConfigFlags {
        config,
        data: data_dir,
        name,
        ..blixard_config::ConfigFlags::default()
    })
}

fn load_data_dir_and_name(options: blixard_config::ConfigFlags) -> Result<(PathBuf, String), String> {
    // A placeholder: the listen addresses do not matter here.
    let options = blixard_config::ConfigFlags { listen: vec!["unix!/run/blixard/sock".to_owned()], ..options };
    let config = Config::load(&options, std::env::vars_os()).map_err(|errors| errors.to_string())?;
    Ok((config.data_dir, config.name))
}

fn load_config(flags: NodeFlags) -> Result<Config, String> {
    Config::load(&flags.into(), std::env::vars_os()).map_err(|errors| errors.to_string())
}

fn print(text: &str) -> Result<(), String> {
    std::io::stdout().write_all(text.as_bytes()).map_err(|error| error.to_string())
}
