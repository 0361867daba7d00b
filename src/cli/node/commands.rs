//! Runs the daemon, or a command on the local data directory.

use crate::doctor;
use crate::settings::{self, data_dir_and_name, load_config};
use blixard_cli::node_args::{
    AddArgs, CaCommand, FinishUpgradeArgs, ForceQuorumArgs, InitArgs, JoinArgs, NodeCommand, NodeFlags, RestoreArgs,
    ServeArgs,
};
use blixard_cli::{ConnectArgs, block_on};
use blixard_cluster::ca::CaError;
use blixard_cluster::force_quorum::ForcedQuorum;
use blixard_cluster::restore::{self, RestoreRequest};
use blixard_cluster::{bootstrap, ca, key};
use blixard_command::failure::{Failure, explained};
use blixard_command::output::{confirm, exit_code, print, print_error, report, warn};
use blixard_command::write;
use blixard_config::ConfigFlags;
use blixard_ninep::identity::Identity;
use blixard_serve::StartOptions;
use blixard_text::name;
use std::io::{IsTerminal, Write};
use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

/// A cluster without a quorum would keep the record of an export waiting.
const RECORD_EXPORT_TIMEOUT: Duration = Duration::from_secs(5);
/// Keeps a line of `secrets/ctl` within one small 9P message.
const KEY_IDS_PER_WRITE: usize = 100;

pub(super) fn run(at: &ConnectArgs, command: NodeCommand) -> ExitCode {
    match command {
        NodeCommand::Serve(arguments) => serve(arguments),
        NodeCommand::CheckConfig(flags) => report(check_config(flags)),
        NodeCommand::Doctor(arguments) => exit_code(doctor::run(arguments)),
        NodeCommand::Init { name, first } => report(init(&name, &first)),
        NodeCommand::Join(arguments) => exit_code(join(arguments)),
        NodeCommand::ExportKeys { out, data } => exit_code(export_keys(at, data, out.as_deref())),
        NodeCommand::Restore(arguments) => report(restore(&arguments)),
        NodeCommand::ForceQuorum(arguments) => report(block_on(force_quorum(arguments))),
        NodeCommand::FinishUpgrade(arguments) => report(block_on(finish_upgrade(arguments))),
        NodeCommand::FetchBackups(arguments) => {
            exit_code(blixard_backup_plans::fetch(&arguments).map_err(|failure| failure.to_string()))
        }
        NodeCommand::Ca(command) => ca_command(at, command),
        NodeCommand::AddUser(user) => exit_code(block_on(add_user(at, &user))),
    }
}

fn check_config(flags: NodeFlags) -> Result<String, String> {
    let config = load_config(flags)?;
    config.warnings().iter().for_each(warn);
    Ok(config.print())
}

fn serve(ServeArgs { flags, accept_loss, join, advertise }: ServeArgs) -> ExitCode {
    let start = StartOptions { accept_loss, join, advertise, ..StartOptions::default() };
    match load_config(flags).map(|config| blixard_serve::serve(&config, &start)) {
        Ok(Err(error)) => {
            print_error(&error);
            error.exit_code()
        }
        served => exit_code(served.map(|_exit| ())),
    }
}

fn init(cluster: &str, first: &InitArgs) -> Result<String, String> {
    let (data_dir, node) = data_dir_and_name(first)?;
    bootstrap::init(cluster, &data_dir, &node, first.advertise.as_deref()).map_err(|error| error.to_string())
}

fn join(JoinArgs { token, advertise, config, data, mount, node: name }: JoinArgs) -> Result<(), String> {
    let config = settings::load(&ConfigFlags { config, data, mount, name, ..ConfigFlags::default() })?;
    let joining = async { blixard_serve::join_cluster(&config, &token, &advertise).await.map_err(|e| e.to_string()) };
    print(block_on(joining)?.as_bytes()).map_err(|failure| failure.to_string())?;
    doctor::warn_of_firewalls(&config);
    Ok(())
}

fn export_keys(at: &ConnectArgs, data: Option<String>, out: Option<&Path>) -> Result<(), String> {
    let ring = key::node_keys(&settings::data_dir(data)?)?;
    if let Some(warning) = block_on(blixard_cli::check_export(at.connect(false), |id| ring.get(id).is_some()))? {
        print_error(warning);
    }
    let text = key::export(&ring, out)?;
    let mut stdout = std::io::stdout();
    stdout.write_all(text.as_bytes()).and_then(|()| stdout.flush()).map_err(|error| error.to_string())?;
    // The export is what saves a damaged cluster, so it must not depend on that cluster.
    if let Err(reason) = block_on(record_export(at, &Vec::from_iter(ring.ids()))) {
        warn(format!("the keys are exported, but the cluster has not recorded that: {reason}"));
    }
    Ok(())
}

async fn record_export(at: &ConnectArgs, ids: &[&str]) -> Result<(), String> {
    let recording = async {
        let client = at.connect(false).await?;
        for some in ids.chunks(KEY_IDS_PER_WRITE) {
            client.write("secrets/ctl", format!("exported keys={}\n", some.join(",")).as_str()).await?;
        }
        Ok::<(), Failure>(())
    };
    match tokio::time::timeout(RECORD_EXPORT_TIMEOUT, recording).await {
        Ok(recorded) => recorded.map_err(|failure| failure.to_string()),
        Err(_elapsed) => Err("timed out".to_owned()),
    }
}

fn restore(arguments: &RestoreArgs) -> Result<String, String> {
    let request = RestoreRequest {
        file: &arguments.file,
        advertise: arguments.first.advertise.as_deref(),
        accept_loss: arguments.accept_loss,
        check: arguments.check,
        key: arguments.key.as_deref(),
    };
    restore::run(request, || data_dir_and_name(&arguments.first)).map_err(|error| error.to_string())
}

async fn force_quorum(ForceQuorumArgs { data, host_off, yes }: ForceQuorumArgs) -> Result<String, String> {
    let prepared = ForcedQuorum::prepare(&settings::data_dir(data)?, host_off).await;
    let Some(forced) = prepared.map_err(|error| error.to_string())? else {
        return Ok("this node is the only voter already; start its daemon\n".to_owned());
    };
    write!(std::io::stderr(), "{}", forced.consequences()).map_err(|error| error.to_string())?;
    if !yes && !std::io::stdin().is_terminal() {
        return Err("nothing was changed; make sure that their hosts are powered off, and add --yes".to_owned());
    }
    if !yes {
        confirm("Are their hosts powered off?").map_err(|failure| failure.to_string())?;
    }
    forced.carry_out().await.map_err(|error| error.to_string())
}

async fn finish_upgrade(FinishUpgradeArgs { without, data }: FinishUpgradeArgs) -> Result<String, String> {
    let data_dir = settings::data_dir(data)?;
    blixard_serve::request_finish_upgrade(&data_dir, without).await.map_err(|error| error.to_string())
}

fn ca_command(at: &ConnectArgs, command: CaCommand) -> ExitCode {
    let in_data_dir = |work: &dyn Fn(&Path) -> Result<String, CaError>| {
        let data_dir = settings::data_dir(command.data().cloned())?;
        work(&data_dir).map_err(|error| error.to_string())
    };
    match &command {
        CaCommand::Issue { name, node, host, days, out, .. } => {
            report(in_data_dir(&|dir| ca::issue(dir, name, *node, host, *days, out.clone())))
        }
        CaCommand::List { json: false, .. } => report(in_data_dir(&ca::list)),
        CaCommand::List { json: true, .. } => report(in_data_dir(&ca::list_as_json)),
        CaCommand::Revoke { name, serial: None, .. } => exit_code(block_on(revoke_all(at, name))),
        // Revocations are stored in the cluster's state.
        CaCommand::Revoke { name, serial: Some(serial), .. } => {
            match in_data_dir(&|dir| ca::revoke_command(dir, name, serial)) {
                Ok(line) => blixard_cli::write(at, format!("users/{name}/ctl"), line),
                Err(message) => exit_code(Err(message)),
            }
        }
    }
}

/// Revokes the user's certificates from all voters.
async fn revoke_all(at: &ConnectArgs, user: &str) -> Result<(), String> {
    name::check(user).map_err(|refusal| refusal.message)?;
    let client = at.connect(false).await.map_err(|failure| failure.to_string())?;
    let directory = format!("users/{user}");
    let revoking = write::submit(&client, &directory, "revoke cert=all");
    explained(&client, revoking).await.map_err(|failure| failure.to_string())?;
    ca::await_next_second();
    Ok(())
}

async fn add_user(at: &ConnectArgs, user: &AddArgs) -> Result<(), String> {
    let issue = |user: &AddArgs, cluster_ca: Option<&str>| {
        let data_dir = settings::data_dir(user.data.clone())?;
        check_same_ca(&data_dir, cluster_ca)?;
        ca::await_next_second();
        ca::issue_user_identity(&data_dir, &user.name, user.days).map_err(|error| error.to_string())
    };
    let client = at.connect(false).await.map_err(|failure| failure.to_string())?;
    explained(&client, blixard_cli::add_user(&client, user, issue)).await.map_err(|failure| failure.to_string())
}

/// Fails if the CA in `data_dir` is another cluster's.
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
