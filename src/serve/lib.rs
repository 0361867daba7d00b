//! `blixard serve`: the daemon's startup and shutdown.
//!
//! The startup order is logging, data directory, peer listener, log, engine, agent, tree, sockets and mount. A line on
//! stdout then reports readiness. Shutdown runs in reverse.
//!
//! The daemon is crash-only: when a component fails, the process exits with an error, and the next start recovers.

#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

mod address_change;
mod archive_transfer;
mod backup_plans;
mod cert_renewal;
mod cluster_keys;
mod connectivity;
mod decommission;
mod disk_fetch;
mod disk_space;
mod drivers;
mod enrollment;
mod error;
mod forward_policy;
mod guest_trees;
mod health;
mod http;
mod ingress;
mod logging;
mod membership_sync;
mod node;
mod open;
mod peer_service;
mod peer_watch;
mod rejoin;
mod shutdown;
mod sign_on;
mod tasks;
mod upgrade;
mod waiting;
mod worker;

pub use drivers::QEMU;
pub use enrollment::join_cluster;
pub use error::ServeError;
pub use peer_service::bind_addresses;
pub use shutdown::power_off_guests;
pub use upgrade::request_finish_upgrade;

use address_change::Rejection;
use blixard_cluster::member_file::Member;
use blixard_config::Config;
use blixard_engine::DataDir;
use blixard_engine_agent::SetLogFilter;
use blixard_engine_log::LogError;
use blixard_engine_state::ENTRY_FORMAT;
use blixard_util::disk_reserve;
use blixard_util::signals::ShutdownSignals;
use blixard_util::supervisor::Supervisor;
use decommission::decommission_node;
use drivers::own_executable;
use enrollment::has_peers;
use node::NodeRuntime;
use open::OpenedEngine;
use peer_service::PeerService;
use std::sync::Arc;
use std::time::Duration;

/// The delay before the process re-executes itself.
const REEXEC_DELAY: Duration = Duration::from_millis(500);
/// How long a start waits for peers that do not answer, in case one of them knows that this node was dropped.
const FIRST_ANSWERS_TIMEOUT: Duration = Duration::from_secs(2);
/// The tasks that stop last. Without the first two, which carry the log between nodes, the node could neither announce
/// its shutdown nor receive the response. Guests depend on the lease while they power off.
const TASKS_STOPPED_LAST: &[&str] = &["peers", "follow", "lease"];

/// Startup options that are not part of the configuration.
#[derive(Debug, Clone)]
pub struct StartOptions {
    /// Start even though the log has lost acknowledged entries.
    pub accept_loss: bool,
    /// The join token, or `-` to read it from the first line of stdin. Ignored if the node has already joined that
    /// cluster.
    pub join: Option<String>,
    /// The new advertised address.
    pub advertise: Option<String>,
    /// The newest entry format that the node reads and advertises. Only programs that link this library can change it;
    /// a release uses [`ENTRY_FORMAT`].
    pub entry_format: u8,
}

impl Default for StartOptions {
    fn default() -> StartOptions {
        StartOptions { accept_loss: false, join: None, advertise: None, entry_format: ENTRY_FORMAT }
    }
}

/// Serves until SIGINT or SIGTERM. If the log fails and the other members have all its data, the process re-executes
/// itself, with an empty store if necessary.
pub fn serve(config: &Config, start: &StartOptions) -> Result<(), ServeError> {
    let set_log_filter = logging::init(config)?;
    config.check_paths()?;
    for warning in config.warnings() {
        blixard_util::warn!("{warning}");
    }
    raise_descriptor_limit();
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build();
    let runtime = runtime.map_err(|e| ServeError::Io("cannot create the runtime", e))?;
    let served = runtime.block_on(async {
        let mut signals =
            ShutdownSignals::listen().map_err(|error| ServeError::Io("cannot install signal handlers", error))?;
        match run(config, start, set_log_filter, &mut signals).await {
            Err(error @ (ServeError::StaleStore(_) | ServeError::Restart(_))) => tokio::select! {
                biased;
                // This includes a signal that arrived during the shutdown.
                () = signals.recv() => Ok(()),
                // Avoid a tight restart loop if the failure repeats.
                () = tokio::time::sleep(REEXEC_DELAY) => Err(error),
            },
            served => served,
        }
    });
    // Blocking tasks, such as rendering a file for a reader, must not delay the exit.
    runtime.shutdown_background();
    match served {
        Err(ServeError::StaleStore(why) | ServeError::Restart(why)) => Err(reexec(why)),
        served => served,
    }
}

async fn run(
    config: &Config,
    start: &StartOptions,
    set_log_filter: SetLogFilter,
    signals: &mut ShutdownSignals,
) -> Result<(), ServeError> {
    disk_reserve::attach(&config.data_dir);
    let known = Member::read(&config.data_dir);
    let has_log_and_peers = known.as_ref().is_ok_and(|member| !member.worker && !member.peers.is_empty());
    let is_rejoining = known.is_ok_and(|member| rejoin::is_needed(&config.data_dir, &member));
    // Only a member with peers waits for free space: a worker has no local log, and a single node refuses writes when
    // space is low.
    if has_log_and_peers {
        tokio::select! {
            () = disk_space::wait_for_space(&config.data_dir) => {}
            () = signals.recv() => return Ok(()),
        }
    }
    let data_dir = DataDir::open(&config.data_dir)?;
    disk_reserve::make_headroom();
    if let Err(error) = blixard_engine_agent::check_origin(data_dir.path()) {
        data_dir.undo_start()?;
        return Err(error.into());
    }
    let supervisor = Supervisor::with_last(TASKS_STOPPED_LAST);
    let opened = tokio::select! {
        opened = open_node(config, &data_dir, start, &supervisor) => opened,
        why = supervisor.escalated() => Err(ServeError::Failed(why)),
        () = signals.recv() => {
            // Treat this like a crash: the next start recovers the log. The store's tasks may write until the process
            // exits, so keep the directory locked until then.
            std::mem::forget(data_dir);
            return Ok(());
        }
    };
    let (member, peer_service, OpenedEngine { engine, log, store }) = match opened {
        Ok(opened) => opened,
        Err(ServeError::Log(LogError::Damaged { detail, .. })) if has_peers(config) => {
            return Err(rejoin::abandon_store(&config.data_dir, detail));
        }
        // A witness that was put back from an image of its disk has nothing stale but its store.
        Err(ServeError::Log(LogError::Copied { last_boot, has_disks: false, .. })) if has_log_and_peers => {
            let reason = "this data directory is an older copy".to_owned();
            let restart =
                if is_rejoining { ServeError::Restart(reason) } else { rejoin::abandon_store(data_dir.path(), reason) };
            data_dir.continue_after(last_boot)?;
            return Err(restart);
        }
        Err(error @ ServeError::Log(LogError::Version { .. } | LogError::Copied { .. } | LogError::Archive(_))) => {
            data_dir.undo_start()?;
            return Err(error);
        }
        // There is a leader, but no entries arrive. Treat this like a failed log.
        Err(ServeError::Log(error)) if has_peers(config) => return Err(ServeError::Restart(error.to_string())),
        Err(error) => return Err(error),
    };
    let exit_reason = Arc::default();
    let node = NodeRuntime {
        config,
        data_dir: data_dir.path(),
        member: &member,
        engine: &engine,
        log: &log,
        store: store.as_ref(),
        supervisor: &supervisor,
        exit_reason: &exit_reason,
        entry_format: start.entry_format,
    };
    let served = node.run(&peer_service, set_log_filter, signals).await;
    // An interrupted start leaves these tasks running, and they would wait on a log that accepts no more entries.
    supervisor.stop_first().await;
    engine.close_with(supervisor.stop()).await;
    tokio::select! {
        biased;
        result = node.handle_exit(served) => result,
        // If the node was removed, the next start stops the remaining VMs and jobs.
        () = signals.recv() => Ok(()),
    }
}

/// Loads or obtains the membership, opens the peer port, and then the log and the engine.
async fn open_node(
    config: &Config,
    data_dir: &DataDir,
    start: &StartOptions,
    supervisor: &Supervisor,
) -> Result<(Member, PeerService, OpenedEngine), ServeError> {
    let member = enrollment::load_or_join(config, data_dir.path(), start).await?;
    let peer_service = PeerService::start(&member, data_dir.path(), &config.listen, supervisor).await?;
    cert_renewal::start(data_dir.path(), &member, &peer_service, supervisor)?;
    let answering = address_change::Answering::default();
    let (member, opened) = tokio::select! {
        opened = open_log(config, data_dir, member.clone(), &peer_service, start, supervisor, &answering) => opened?,
        never = waiting::explain(config, &peer_service, waiting::for_quorum(&member, &answering)) => match never {},
    };
    peer_service.set_engine(&opened.engine, opened.store.as_ref());
    Ok((member, peer_service, opened))
}

/// It waits for as long as there is no quorum. A rejoin changes the membership.
async fn open_log(
    config: &Config,
    data_dir: &DataDir,
    mut member: Member,
    peer_service: &PeerService,
    start: &StartOptions,
    supervisor: &Supervisor,
    answering: &address_change::Answering,
) -> Result<(Member, OpenedEngine), ServeError> {
    if !member.worker && rejoin::is_needed(data_dir.path(), &member) {
        member = rejoin::rejoin(config, data_dir.path(), &member, &peer_service.identity).await?;
        peer_service.peers.send_replace(member.peers.clone());
    }
    let opening = async {
        match member.worker {
            true => open::as_worker(config, data_dir, &member, peer_service, start, supervisor).await,
            false => open::as_member(config, data_dir, &member, peer_service, start).await,
        }
    };
    // Two dropped voters have a quorum of their own, with which they would start VMs that run elsewhere by now.
    let asked = tokio::sync::Notify::new();
    let first_answers = async {
        let _answered = tokio::time::timeout(FIRST_ANSWERS_TIMEOUT, asked.notified()).await;
        Ok(())
    };
    let announcing = address_change::announce(&peer_service.identity, &member, &peer_service.peers, answering, &asked);
    let (opened, ()) = tokio::select! {
        opened = futures::future::try_join(opening, first_answers) => opened?,
        rejection = announcing => return Err(match rejection {
            Rejection::Removed => decommission_node(config, data_dir.path()).await,
            Rejection::LogReplaced => rejoin::abandon_replaced_store(data_dir.path()),
        }),
    };
    Ok((member, opened))
}

/// Re-executes this process with the same arguments, because a failed log can be neither closed nor reopened. Returns
/// only on error.
fn reexec(why: String) -> ServeError {
    use std::os::unix::process::CommandExt;
    blixard_util::warn!(why, "restarting");
    let mut arguments = std::env::args_os();
    let _program = arguments.next();
    ServeError::Io("cannot restart", std::process::Command::new(own_executable()).args(arguments).exec())
}

/// Every VM and connection holds descriptors, and the usual soft limit of 1024 exists only for programs that call
/// select(2).
fn raise_descriptor_limit() {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
    let limit = getrlimit(Resource::Nofile);
    if let Err(error) = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit }) {
        blixard_util::warn!(%error, soft = ?limit.current, "cannot raise the limit of open files");
    }
}
