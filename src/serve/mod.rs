//! `blixard serve`: puts the rooms together, and takes them apart again.
//!
//! Up: trace, data folder, the other nodes, log, engine, agent, tree, sockets, mount; then one line on stdout says that it is ready. Down: the same the
//! other way round. It is crash-only: when a part can't go on the process ends with an error, and its next start finds everything.

mod address_change;
mod cert_renewal;
mod disk_fetch;
mod disk_space;
mod drivers;
mod forward_policy;
mod membership_sync;
mod node;
mod peer_service;
mod rejoin;
mod worker;

use crate::cluster::bootstrap;
use crate::cluster::bootstrap::{ClusterError, Joiner};
use crate::cluster::ca;
use crate::cluster::member_file;
use crate::cluster::member_file::{Member, MemberError};
use crate::config::{self, Config};
use crate::engine::agent::{self, RestartPolicy, SetLogFilter, Supervisor};
use crate::engine::host::{BootClock, HostClock};
use crate::engine::log::{Log, LogError, RaftLog, RaftMember as StoreMember, RaftOptions, WorkerLog};
use crate::engine::state::rules::RULES_POSITIONAL;
use crate::engine::state::{Command, ENTRY_FORMAT, NodeId, Principal, STATE_FORMAT_MIN};
use crate::engine::{self, DataDir, Engine};
use crate::fs::{fuse, ninep};
use crate::ninep::client;
use crate::ninep::identity::IdentityError;
use crate::text::{Refusal, log_filter, name};
use crate::util::clock::{HybridClock, system_millis};
use crate::util::signals::ShutdownSignals;
use drivers::HostDrivers;
use node::NodeRuntime;
use peer_service::PeerService;
use std::io::IsTerminal;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;
use tokio_util::sync::CancellationToken;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{EnvFilter, Layer, fmt, reload};

/// The pause before a process puts a new one in its place.
const REEXEC_DELAY: Duration = Duration::from_millis(500);
/// Instead of a token: it is read.
const TOKEN_FROM_STDIN: &str = "-";
/// What brings the log to a node and carries it to others: without these nobody hears that it goes down, and it hears no answer. And the lease, on
/// which guests depend that are to power off.
const TASKS_STOPPED_LAST: &[&str] = &["peers", "follow", "lease"];

/// Why a node can't serve, or serves no longer. Each message is for whoever started it.
#[derive(Debug, thiserror::Error)]
pub enum ServeError {
    /// The configuration.
    #[error("{0}")]
    Config(#[from] config::ConfigErrors),
    /// The data folder.
    #[error(transparent)]
    DataDir(#[from] engine::DataDirError),
    /// The log.
    #[error(transparent)]
    Log(#[from] engine::log::LogError),
    /// The cluster could not be made.
    #[error("the cluster can't be made: {0}")]
    Init(Refusal),
    /// The agent.
    #[error(transparent)]
    Agent(#[from] agent::AgentError),
    /// A socket.
    #[error(transparent)]
    Listen(#[from] ninep::ListenError),
    /// The mount.
    #[error(transparent)]
    Mount(#[from] crate::fs::fuse::FuseError),
    /// The system.
    #[error("{0}: {1}")]
    Io(&'static str, std::io::Error),
    /// What this machine is in its cluster.
    #[error(transparent)]
    Member(#[from] MemberError),
    /// It could not join.
    #[error("{0}")]
    Join(#[from] ClusterError),
    /// Its identity among the nodes.
    #[error(transparent)]
    Identity(IdentityError),
    /// The port where others come in.
    #[error("can't listen on port {port}, where the other nodes come in (--advertise): {source}{}", bind_hint(source, *port))]
    Port {
        /// The port.
        port: u16,
        /// What the kernel said.
        source: std::io::Error,
    },
    /// The store can't go on; another start begins with a fresh one, from the others.
    #[error("{0}; starting anew with a fresh store")]
    StaleStore(String),
    /// The log of this node can't go on in this process; another start can.
    #[error("{0}; starting anew")]
    Restart(String),
    /// The engine can't go on.
    #[error("the node can't go on: {0}; start it again, its guests run on")]
    Engine(engine::EngineFailure),
    /// It is no member any more.
    #[error(
        "this node has been removed from the cluster, and what ran here of it has ended; to have it in again, invite it anew"
    )]
    Removed,
    /// A part ended that it can't do without.
    #[error("the node can't go on: {0}; start it again, its guests run on")]
    Failed(String),
}

/// EX_CONFIG of sysexits(3).
const EXIT_NO_CLUSTER: u8 = 78;

impl ServeError {
    /// What the process ends with: another start by itself is of no use to a node that belongs to no cluster.
    pub fn exit_code(&self) -> ExitCode {
        match self {
            ServeError::Removed | ServeError::Member(MemberError::Missing(_)) => ExitCode::from(EXIT_NO_CLUSTER),
            _ => ExitCode::FAILURE,
        }
    }
}

/// What to do about a port that can't be had, where that is not plain.
fn bind_hint(why: &std::io::Error, port: u16) -> String {
    match why.kind() {
        std::io::ErrorKind::AddrNotAvailable => format!(
            "; this machine does not have that address: if it is one in front of it (NAT), say where to listen, as listen = [\"tls!*!{port}\"]"
        ),
        _ => String::new(),
    }
}

/// How a node is started, beside its configuration.
#[derive(Debug, Clone)]
pub struct StartOptions {
    /// Go on although the log has lost what was acknowledged.
    pub accept_loss: bool,
    /// The token of the cluster to join, or `-`: the first line of the standard input is it. Of no effect once it has joined that one.
    pub join: Option<String>,
    /// Where other nodes reach it from now on.
    pub advertise: Option<String>,
    /// The newest format of entries that it reads, and says that it reads. Nobody can set it but who builds a program of this library: a
    /// release is of [`ENTRY_FORMAT`].
    pub entry_format: u8,
}

impl Default for StartOptions {
    fn default() -> StartOptions {
        StartOptions { accept_loss: false, join: None, advertise: None, entry_format: ENTRY_FORMAT }
    }
}

/// Serves until SIGINT or SIGTERM. When the store can't go on and the others have everything, it puts a new process of itself in its
/// place, which begins with a fresh one.
///
/// # Errors
/// See [`ServeError`].
pub fn serve(config: &Config, start: &StartOptions) -> Result<(), ServeError> {
    let set_trace_level = init_logging(config)?;
    config.check_paths()?;
    raise_descriptor_limit();
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build();
    let runtime = runtime.map_err(|e| ServeError::Io("no runtime", e))?;
    let served = runtime.block_on(async {
        let mut signals = ShutdownSignals::listen().map_err(|error| ServeError::Io("no signals", error))?;
        match run(config, start, set_trace_level, &mut signals).await {
            Err(error @ (ServeError::StaleStore(_) | ServeError::Restart(_))) => tokio::select! {
                biased;
                // Also if that was while it went down.
                () = signals.recv() => Ok(()),
                // Should that lead here again, it is not to be at once.
                () = tokio::time::sleep(REEXEC_DELAY) => Err(error),
            },
            served => served,
        }
    });
    // What still blocks by now, such as a rendering for a reader, must not keep the process.
    runtime.shutdown_background();
    match served {
        Err(ServeError::StaleStore(why) | ServeError::Restart(why)) => Err(reexec(why)),
        served => served,
    }
}

/// This process becomes a new one with the same arguments: of a log that has failed nothing can be closed or used again.
fn reexec(why: String) -> ServeError {
    use std::os::unix::process::CommandExt;
    tracing::warn!(why, "starting anew");
    let mut arguments = std::env::args_os();
    let _program = arguments.next();
    ServeError::Io("can't start anew", std::process::Command::new(own_executable()).args(arguments).exec())
}

/// Each machine and each connection holds descriptors, and the usual soft limit of 1024 is for programs that call select(2).
fn raise_descriptor_limit() {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
    let limit = getrlimit(Resource::Nofile);
    if let Err(error) = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit }) {
        tracing::warn!(%error, soft = ?limit.current, "the limit of open files can't be raised");
    }
}

/// The trace goes to stderr, as text or JSON; its level can be changed while it runs.
fn init_logging(config: &Config) -> Result<SetLogFilter, ServeError> {
    let level = log_filter_for(&config.trace.level).map_err(|refusal| ServeError::Failed(refusal.message))?;
    let (level, handle) = reload::Layer::new(level);
    let output = fmt::layer().with_writer(std::io::stderr).with_ansi(std::io::stderr().is_terminal());
    let output = if config.trace.json { output.json().boxed() } else { output.boxed() };
    // A second start in one process, as in tests, keeps the first one's trace.
    let _ = tracing_subscriber::registry().with(output.with_filter(level)).try_init();
    Ok(Arc::new(move |level| {
        handle.reload(log_filter_for(level)?).map_err(|e| Refusal::fault(format!("the trace can't be changed: {e}")))
    }))
}

/// A level without a module is ours; the libraries below have much to say, and say it from `warn` on. openraft says ten times a second
/// that a node is not there, which is in the events once: who wants to read that asks for `openraft=warn`.
fn log_filter_for(level: &str) -> Result<EnvFilter, Refusal> {
    log_filter::check(level)?;
    let ours =
        level.split(',').map(|word| if word.contains('=') { word.to_owned() } else { format!("blixard={word}") });
    let directives: Vec<String> =
        ["warn", "polyfuse=error", "openraft=off"].into_iter().map(str::to_owned).chain(ours).collect();
    EnvFilter::try_new(directives.join(",")).map_err(|e| Refusal::invalid(format!("invalid level: {e}")))
}

async fn run(
    config: &Config,
    start: &StartOptions,
    set_trace_level: SetLogFilter,
    signals: &mut ShutdownSignals,
) -> Result<(), ServeError> {
    // A worker has no log here, and a node alone takes nothing when there is little room.
    if Member::read(&config.data_dir).is_ok_and(|member| !member.worker && !member.peers.is_empty()) {
        tokio::select! {
            () = disk_space::wait_for_space(&config.data_dir) => {}
            () = signals.recv() => return Ok(()),
        }
    }
    let data_dir = DataDir::open(&config.data_dir)?;
    if let Err(error) = agent::check_origin(data_dir.path()) {
        data_dir.undo_start()?;
        return Err(error.into());
    }
    let supervisor = Supervisor::with_last(TASKS_STOPPED_LAST);
    let opening = async {
        let mut member = member(config, data_dir.path(), start).await?;
        let peer_service = PeerService::start(&member, data_dir.path(), &config.listen, &supervisor).await?;
        if !member.worker && rejoin::is_needed(data_dir.path(), &member) {
            member = rejoin::rejoin(config, data_dir.path(), &member, &peer_service.identity).await?;
            peer_service.peers.send_replace(member.peers.clone());
        }
        let open = async {
            match member.worker {
                true => open_worker_engine(config, &data_dir, &member, &peer_service, (&supervisor, start)).await,
                false => open_engine(config, &data_dir, &member, &peer_service, start).await,
            }
        };
        let opened = tokio::select! {
            opened = open => opened?,
            () = address_change::announce(&peer_service.identity, &member, &peer_service.peers) => return Err(decommission_node(config, data_dir.path()).await),
        };
        peer_service.set_engine(&opened.engine, opened.store.as_ref());
        Ok((member, peer_service, opened))
    };
    let opened = tokio::select! {
        opened = opening => opened,
        why = supervisor.escalated() => Err(ServeError::Failed(why)),
        () = signals.recv() => {
            // As at any death: the next start finds the log as it is. Until the process is gone the store's own tasks may write, so
            // nobody else gets the folder before.
            std::mem::forget(data_dir);
            return Ok(());
        }
    };
    let (member, peer_service, OpenedEngine { engine, log, store }) = match opened {
        Ok(opened) => opened,
        Err(ServeError::Log(LogError::Damaged { detail, .. })) if has_peers(config) => {
            return Err(stale_store(&config.data_dir, detail));
        }
        Err(error @ ServeError::Log(LogError::Version { .. } | LogError::Copied(_))) => {
            data_dir.undo_start()?;
            return Err(error);
        }
        // There is a leader, and still nothing comes: as good as a log that has ended.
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
    let served = node.run(&peer_service, set_trace_level, signals).await;
    // A start that was cut short has not ended them, and they would wait for a log that takes nothing more.
    supervisor.stop_first().await;
    engine.close_with(supervisor.stop()).await;
    tokio::select! {
        biased;
        result = node.handle_exit(served) => result,
        // What runs here of a cluster that it is no part of is ended by the next start.
        () = signals.recv() => Ok(()),
    }
}

/// This node is no member any more: what runs here of the cluster ends, and the folder can join another one. Gives the last word.
async fn decommission_node(config: &Config, data_dir: &Path) -> ServeError {
    let HostDrivers { hypervisor, host, adapters, adapters_missing, .. } = HostDrivers::detect(config, data_dir).await;
    let decommissioned = agent::decommission(data_dir, &*hypervisor, &host, (adapters, adapters_missing)).await;
    match decommissioned.map_err(ServeError::from).and_then(|()| Ok(member_file::set_aside(data_dir)?)) {
        Ok(()) => ServeError::Removed,
        Err(error) => error,
    }
}

/// The program that this process is, also when its file was replaced meanwhile: fences are to be of the same release.
fn own_executable() -> PathBuf {
    std::env::current_exe().ok().filter(|program| program.exists()).unwrap_or_else(|| {
        let pid = std::process::id();
        format!("/proc/{pid}/exe").into()
    })
}

/// Are there others who have everything that this node has?
fn has_peers(config: &Config) -> bool {
    Member::read(&config.data_dir).is_ok_and(|member| !member.peers.is_empty())
}

fn stale_store(data_dir: &Path, why: String) -> ServeError {
    if Member::read(data_dir).is_ok_and(|member| member.worker) {
        return ServeError::Restart(why);
    }
    match rejoin::mark_store_unusable(data_dir, &why) {
        Ok(()) => ServeError::StaleStore(why),
        Err(error) => ServeError::Io("that the store is of no use can't be noted", error),
    }
}

/// The first line of the standard input.
async fn read_token_from_stdin() -> Result<String, ServeError> {
    let read = tokio::task::spawn_blocking(|| std::io::stdin().lines().next().transpose()).await;
    let line = read.map_err(std::io::Error::other).and_then(|line| line);
    Ok(line.map_err(|error| ServeError::Io("the token can't be read", error))?.unwrap_or_default().trim().to_owned())
}

/// What this machine is: as it was, or as it becomes by joining.
async fn member(config: &Config, data_dir: &Path, start: &StartOptions) -> Result<Member, ServeError> {
    member_file::finish_set_aside(data_dir)?;
    let mut member = match (Member::read(data_dir), &start.join) {
        (Err(MemberError::Missing(_)), Some(token)) => {
            // A node that can't serve would be counted among those who are to vote.
            fuse::check()?;
            let advertise = start.advertise.as_deref();
            if let Some(Ok(address)) = advertise.map(member_file::address) {
                // Before there is a node that can't be reached.
                peer_service::bind(&address, &config.listen).await?;
            }
            let (entry_format, state_format) = (start.entry_format, STATE_FORMAT_MIN);
            let joiner = Joiner { data_dir, name: &config.name, advertise, entry_format, state_format };
            let token = if token == TOKEN_FROM_STDIN { read_token_from_stdin().await? } else { token.clone() };
            return Ok(bootstrap::join(&token, joiner).await?);
        }
        (member, _) => member?,
    };
    if let Some(token) = start.join.as_ref().filter(|token| *token != TOKEN_FROM_STDIN) {
        bootstrap::check_token(token, data_dir, &member)?;
    }
    if start.join.is_some() && member.raft == Member::FIRST_RAFT_ID {
        let message = format!(
            "{} has begun the cluster '{}' itself and joins no other: without --join it goes on; to join one, name another --data, or move that one away",
            data_dir.display(),
            member.cluster
        );
        return Err(ClusterError::Refused(Refusal::busy(message)).into());
    }
    let named = config.source("name") != config::ConfigSource::Default;
    if named && config.name != member.name {
        let detail =
            format!("is node '{}' of cluster '{}' and can't become '{}'", member.name, member.cluster, config.name);
        let source = config.source("name");
        let message = format!("{} {detail}, as {source} has it: leave that away", data_dir.display());
        return Err(ClusterError::Refused(Refusal::invalid(message)).into());
    }
    if let Some(advertise) = &start.advertise {
        let address = member_file::address(advertise).map_err(ClusterError::Refused)?;
        if address != member.address {
            let hosts = bootstrap::hosts_of(&address)?;
            if ca::has_authority_key(data_dir) {
                ca::issue_node_identity(data_dir, bootstrap::named_node(&member), &hosts)
                    .map_err(ClusterError::from)?;
            } else {
                let identity = peer_service::load_identity(data_dir, &member)?;
                let certified =
                    cert_renewal::renew_certificate(data_dir, &member.name, &address, &identity, &member.peers).await;
                certified.map_err(ClusterError::Refused)?;
            }
            member.address = address;
            member.write(data_dir)?;
        }
    }
    Ok(member)
}

fn hybrid_clock(config: &Config) -> Arc<HybridClock> {
    let clock = HybridClock::new(system_millis, config.limits.drift_max_ms);
    Arc::new(clock.with_monotonic(|| HostClock.now_ns() / 1_000_000))
}

/// A log that is open, and the engine over it.
struct OpenedEngine {
    engine: Engine,
    log: Arc<dyn Log>,
    /// None: of a worker.
    store: Option<Arc<RaftLog>>,
}

fn engine_options(data_dir: &DataDir, entry_format: u8) -> engine::EngineOptions {
    engine::EngineOptions {
        entry_format,
        audit_dir: Some(data_dir.path().join("audit")),
        stamp: Some(data_dir.stamp()),
        snapshot_at_close: true,
        saved_events: Some(data_dir.path().join("events")),
        ..engine::EngineOptions::default()
    }
}

/// Opens the log of a machine that has none of its own.
async fn open_worker_engine(
    config: &Config,
    data_dir: &DataDir,
    member: &Member,
    peer_service: &PeerService,
    (supervisor, start): (&Supervisor, &StartOptions),
) -> Result<OpenedEngine, ServeError> {
    let (identity, removed) = (Some(ca::node_identity(data_dir.path())), peer_service.identity.revoked_nodes().clone());
    let options = client::ClientOptions { identity, removed, ..client::ClientOptions::default() };
    let own = (member.name.as_str(), member.node);
    let members = Arc::new(worker::WorkerUpstream::new(
        own,
        options,
        peer_service.leader_client(),
        peer_service.peers.subscribe(),
    ));
    let (log, publisher, committed) = WorkerLog::open(members.clone());
    let follows = log.publish_start();
    let follow = move |stop: CancellationToken| members.clone().follow(follows.clone(), publisher.clone(), stop);
    // Before the engine is open: at its start it waits for what the others have by then.
    supervisor.start("follow", RestartPolicy::VITAL, follow).map_err(ServeError::Failed)?;
    let log: Arc<dyn Log> = Arc::new(log);
    let clock = hybrid_clock(config);
    let (node, options) = (NodeId(member.node), engine_options(data_dir, start.entry_format));
    let engine = Engine::open_with(log.clone(), committed, clock, node, data_dir.boot(), options).await?;
    Ok(OpenedEngine { engine, log, store: None })
}

async fn open_engine(
    config: &Config,
    data_dir: &DataDir,
    member: &Member,
    peer_service: &PeerService,
    start: &StartOptions,
) -> Result<OpenedEngine, ServeError> {
    let others = member.peers.iter().map(|peer| peer.raft).collect();
    let store = StoreMember {
        raft_id: member.raft,
        others,
        transport: Some(peer_service.forwarder()),
        rpc_handler: peer_service.raft_handler(),
    };
    let log_options = RaftOptions {
        accept_loss: start.accept_loss,
        standalone: member.peers.is_empty(),
        heartbeat: Duration::from_millis(config.limits.heartbeat_ms),
        raft_log_keep: config.limits.log_keep,
        formats: Some(Arc::new(engine::SupportedFormats(start.entry_format))),
        ..RaftOptions::default()
    };
    let (log, committed) = RaftLog::open(&data_dir.path().join("log"), &store, log_options).await?;
    let log = Arc::new(log);
    let clock = hybrid_clock(config);
    let (node, options) = (NodeId(member.node), engine_options(data_dir, start.entry_format));
    let engine = Engine::open_with(log.clone(), committed, clock, node, data_dir.boot(), options).await?;
    if engine.state().cluster().is_none() {
        let init = Command::Init {
            cluster: member.cluster.clone(),
            node: member.name.clone(),
            admin: user_name(),
            admin_uid: rustix::process::getuid().as_raw(),
            rules: Some(start.entry_format).filter(|rules| *rules > RULES_POSITIONAL),
        };
        engine.submit(Principal::Agent, vec![init]).await.map_err(ServeError::Init)?;
    }
    if !member.formed {
        Member { formed: true, ..member.clone() }.write(data_dir.path())?;
    }
    Ok(OpenedEngine { engine, log: log.clone(), store: Some(log) })
}

/// The name of whoever starts the cluster, by passwd(5): its first admin.
fn user_name() -> String {
    let uid = rustix::process::getuid().as_raw().to_string();
    let passwd = std::fs::read_to_string("/etc/passwd").unwrap_or_default();
    let named = passwd.lines().find_map(|line| {
        let mut fields = line.split(':');
        let name = fields.next()?;
        (fields.nth(1)? == uid).then(|| name.to_owned())
    });
    named.filter(|name| name::check(name).is_ok()).unwrap_or_else(|| "admin".to_owned())
}
