//! `blixard serve`: the daemon's startup and shutdown.
//!
//! The startup order is logging, data directory, peer listener, log, engine, agent, tree, sockets and mount. A line on
//! stdout then reports readiness. Shutdown runs in reverse.
//!
//! The daemon is crash-only: when a component fails, the process exits with an error, and the next start recovers.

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

/// The delay before the process re-executes itself.
const REEXEC_DELAY: Duration = Duration::from_millis(500);
/// The `--join` value that means "read the token from stdin".
const TOKEN_FROM_STDIN: &str = "-";
/// The tasks that stop last. Without the first two, which carry the log between nodes, the node could neither announce
/// its shutdown nor receive the response. Guests depend on the lease while they power off.
const TASKS_STOPPED_LAST: &[&str] = &["peers", "follow", "lease"];

/// The reason that a node failed to start or stopped. The messages are for the operator.
#[derive(Debug, thiserror::Error)]
pub enum ServeError {
    #[error("{0}")]
    Config(#[from] config::ConfigErrors),
    #[error(transparent)]
    DataDir(#[from] engine::DataDirError),
    #[error(transparent)]
    Log(#[from] engine::log::LogError),
    /// Bootstrapping the cluster failed.
    #[error("cannot create the cluster: {0}")]
    Init(Refusal),
    #[error(transparent)]
    Agent(#[from] agent::AgentError),
    #[error(transparent)]
    Listen(#[from] ninep::ListenError),
    #[error(transparent)]
    Mount(#[from] crate::fs::fuse::FuseError),
    #[error("{0}: {1}")]
    Io(&'static str, std::io::Error),
    #[error(transparent)]
    Member(#[from] MemberError),
    #[error("{0}")]
    Join(#[from] ClusterError),
    /// The node's TLS identity is unusable.
    #[error(transparent)]
    Identity(IdentityError),
    /// The peer port could not be bound.
    #[error("cannot listen on port {port} for the other nodes (--advertise): {source}{}", bind_hint(source, *port))]
    Port { port: u16, source: std::io::Error },
    /// The log store is unusable. The next start rejoins with an empty store and catches up from the other members.
    #[error("{0}; restarting with an empty store")]
    StaleStore(String),
    /// The log cannot continue in this process, but a restart can recover it.
    #[error("{0}; restarting")]
    Restart(String),
    #[error("the node cannot continue: {0}; restart it; its guests keep running")]
    Engine(engine::EngineFailure),
    /// The node was removed from the cluster.
    #[error(
        "this node has been removed from the cluster, and its VMs and jobs have been stopped; to add it again, \
         create a new invitation"
    )]
    Removed,
    /// An essential task ended.
    #[error("the node cannot continue: {0}; restart it; its guests keep running")]
    Failed(String),
}

/// EX_CONFIG of sysexits(3).
const EXIT_NO_CLUSTER: u8 = 78;

impl ServeError {
    /// The process's exit status. A node without a cluster gets a distinct one, because restarting it automatically
    /// would not help.
    pub fn exit_code(&self) -> ExitCode {
        match self {
            ServeError::Removed | ServeError::Member(MemberError::Missing(_)) => ExitCode::from(EXIT_NO_CLUSTER),
            _ => ExitCode::FAILURE,
        }
    }
}

/// Advice for a bind error whose remedy is not obvious.
fn bind_hint(why: &std::io::Error, port: u16) -> String {
    match why.kind() {
        std::io::ErrorKind::AddrNotAvailable => format!(
            "; this host does not have that address: if it is behind NAT, set the address to listen on, such as \
             listen = [\"tls!*!{port}\"]"
        ),
        _ => String::new(),
    }
}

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
    let set_trace_level = init_logging(config)?;
    config.check_paths()?;
    raise_descriptor_limit();
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build();
    let runtime = runtime.map_err(|e| ServeError::Io("cannot create the runtime", e))?;
    let served = runtime.block_on(async {
        let mut signals =
            ShutdownSignals::listen().map_err(|error| ServeError::Io("cannot install signal handlers", error))?;
        match run(config, start, set_trace_level, &mut signals).await {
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

/// Re-executes this process with the same arguments, because a failed log can be neither closed nor reopened. Returns
/// only on error.
fn reexec(why: String) -> ServeError {
    use std::os::unix::process::CommandExt;
    tracing::warn!(why, "restarting");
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
        tracing::warn!(%error, soft = ?limit.current, "cannot raise the limit of open files");
    }
}

/// Sets up logging to stderr, as text or JSON. Returns the callback that changes the filter at run time.
fn init_logging(config: &Config) -> Result<SetLogFilter, ServeError> {
    let level = log_filter_for(&config.trace.level).map_err(|refusal| ServeError::Failed(refusal.message))?;
    let (level, handle) = reload::Layer::new(level);
    let output = fmt::layer().with_writer(std::io::stderr).with_ansi(std::io::stderr().is_terminal());
    let output = if config.trace.json { output.json().boxed() } else { output.boxed() };
    // A second start in one process, as in tests, keeps the first subscriber.
    let _ = tracing_subscriber::registry().with(output.with_filter(level)).try_init();
    Ok(Arc::new(move |level| {
        handle.reload(log_filter_for(level)?).map_err(|e| Refusal::fault(format!("cannot change the log filter: {e}")))
    }))
}

/// Builds the log filter. A level without a module applies to Blixard only; dependencies are verbose and log from
/// `warn` up. openraft is off, because it reports an unreachable node ten times per second, which the events record
/// once. `openraft=warn` enables it.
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
    // Only a member with peers waits for free space: a worker has no local log, and a single node refuses writes when
    // space is low.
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
            // Treat this like a crash: the next start recovers the log. The store's tasks may write until the process
            // exits, so keep the directory locked until then.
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
    let served = node.run(&peer_service, set_trace_level, signals).await;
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

/// Decommissions this removed node: stops its VMs and jobs, and frees the data directory to join another cluster.
/// Returns the error to exit with.
async fn decommission_node(config: &Config, data_dir: &Path) -> ServeError {
    let HostDrivers { hypervisor, host, adapters, adapters_missing, .. } = HostDrivers::detect(config, data_dir).await;
    let decommissioned = agent::decommission(data_dir, &*hypervisor, &host, (adapters, adapters_missing)).await;
    match decommissioned.map_err(ServeError::from).and_then(|()| Ok(member_file::set_aside(data_dir)?)) {
        Ok(()) => ServeError::Removed,
        Err(error) => error,
    }
}

/// The path of the running executable, even if its file has been replaced. Fences must run the same release as the
/// daemon.
fn own_executable() -> PathBuf {
    std::env::current_exe().ok().filter(|program| program.exists()).unwrap_or_else(|| {
        let pid = std::process::id();
        format!("/proc/{pid}/exe").into()
    })
}

/// Whether other members hold a copy of this node's log.
fn has_peers(config: &Config) -> bool {
    Member::read(&config.data_dir).is_ok_and(|member| !member.peers.is_empty())
}

fn stale_store(data_dir: &Path, why: String) -> ServeError {
    if Member::read(data_dir).is_ok_and(|member| member.worker) {
        return ServeError::Restart(why);
    }
    match rejoin::mark_store_unusable(data_dir, &why) {
        Ok(()) => ServeError::StaleStore(why),
        Err(error) => ServeError::Io("cannot mark the store as unusable", error),
    }
}

/// Reads the join token from the first line of stdin.
async fn read_token_from_stdin() -> Result<String, ServeError> {
    let read = tokio::task::spawn_blocking(|| std::io::stdin().lines().next().transpose()).await;
    let line = read.map_err(std::io::Error::other).and_then(|line| line);
    Ok(line.map_err(|error| ServeError::Io("cannot read the token", error))?.unwrap_or_default().trim().to_owned())
}

/// Loads the member file, or joins a cluster if there is none. Also applies a change of the advertised address.
async fn member(config: &Config, data_dir: &Path, start: &StartOptions) -> Result<Member, ServeError> {
    member_file::finish_set_aside(data_dir)?;
    let mut member = match (Member::read(data_dir), &start.join) {
        (Err(MemberError::Missing(_)), Some(token)) => {
            // Check before joining: a node that cannot serve would still count as a voter.
            fuse::check()?;
            let advertise = start.advertise.as_deref();
            if let Some(Ok(address)) = advertise.map(member_file::address) {
                // Check the port first, so that no unreachable node is added.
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
            "{} bootstrapped the cluster '{}' and cannot join another: omit --join to start it; to join a cluster, \
             use a different --data or move this directory away",
            data_dir.display(),
            member.cluster
        );
        return Err(ClusterError::Refused(Refusal::busy(message)).into());
    }
    let named = config.source("name") != config::ConfigSource::Default;
    if named && config.name != member.name {
        let detail =
            format!("is node '{}' of cluster '{}' and cannot become '{}'", member.name, member.cluster, config.name);
        let source = config.source("name");
        let message = format!("{} {detail}, as set by {source}: remove that setting", data_dir.display());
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

/// An open log and its engine.
struct OpenedEngine {
    engine: Engine,
    log: Arc<dyn Log>,
    /// None on a worker.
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

/// Opens a worker's log, which follows a member's replication feed.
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
    // Start this before the engine, which waits on opening until it has caught up with the members.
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

/// The current user's name from passwd(5). This user becomes the new cluster's first admin.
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
