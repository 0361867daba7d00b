//! Opens the node's log and the engine on top of it: a Raft log on a member, a replication feed on a worker.

use super::archive_transfer::ArchiveGate;
use super::peer_service::PeerService;
use super::worker::WorkerUpstream;
use super::{ServeError, StartOptions};
use blixard_cluster::ca;
use blixard_cluster::member_file::Member;
use blixard_config::Config;
use blixard_engine::storage::archive::{Archive, ArchiveOptions, OnLoss, SqliteStore};
use blixard_engine::{DataDir, Engine, EngineArchive, EngineOptions, SupportedFormats};
use blixard_engine_host::{BootClock, HostClock};
use blixard_engine_log::{CommitReceiver, Log, RaftLog, RaftMember, RaftOptions, WorkerLog};
use blixard_engine_state::{Command, NodeId, Principal};
use blixard_ninep::client::ClientOptions;
use blixard_text::name;
use blixard_util::clock::{HybridClock, system_millis};
use blixard_util::supervisor::{RestartPolicy, Supervisor};
use std::sync::Arc;
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// An open log and its engine.
pub(super) struct OpenedEngine {
    pub(super) engine: Engine,
    pub(super) log: Arc<dyn Log>,
    /// None on a worker.
    pub(super) store: Option<Arc<RaftLog>>,
}

/// Opens a member's Raft log, and bootstraps the cluster if the log is empty.
pub(super) async fn as_member(
    config: &Config,
    data_dir: &DataDir,
    member: &Member,
    peer_service: &PeerService,
    start: &StartOptions,
) -> Result<OpenedEngine, ServeError> {
    let archive = start_archive(data_dir, peer_service, start);
    let others = member.peers.iter().map(|peer| peer.raft).collect();
    let raft_member = RaftMember {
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
        formats: Some(Arc::new(SupportedFormats(start.entry_format))),
        snapshot_gate: Some(Arc::new(ArchiveGate(archive.clone()))),
        ..RaftOptions::default()
    };
    let (log, committed) = RaftLog::open(&data_dir.path().join("log"), &raft_member, log_options).await?;
    let log = Arc::new(log);
    let engine =
        start_engine(config, data_dir, member, start, (log.clone(), committed), EngineArchive::Given(archive)).await?;
    if engine.state().cluster().is_none() {
        let init = Command::Init {
            cluster: member.cluster.clone(),
            node: member.name.clone(),
            admin: user_name(),
            admin_uid: rustix::process::getuid().as_raw(),
            rules: Some(start.entry_format),
        };
        engine.submit(Principal::Agent, vec![init]).await.map_err(ServeError::Init)?;
    }
    if !member.formed {
        Member { formed: true, ..member.clone() }.write(data_dir.path())?;
    }
    Ok(OpenedEngine { engine, log: log.clone(), store: Some(log) })
}

/// Starts a member's archive. One that is left from an earlier membership or store is used if it matches the log.
fn start_archive(data_dir: &DataDir, peer_service: &PeerService, start: &StartOptions) -> Archive {
    let archive = Archive::start(ArchiveOptions {
        store: Arc::new(SqliteStore::new(data_dir.path())),
        source: Some(peer_service.archive_client()),
        on_loss: if start.accept_loss { OnLoss::AcceptAtStart } else { OnLoss::Refuse },
    });
    peer_service.serve_archive(archive.clone());
    archive
}

/// Opens a worker's log, which follows a member's replication feed.
pub(super) async fn as_worker(
    config: &Config,
    data_dir: &DataDir,
    member: &Member,
    peer_service: &PeerService,
    start: &StartOptions,
    supervisor: &Supervisor,
) -> Result<OpenedEngine, ServeError> {
    let (identity, removed) = (Some(ca::node_identity(data_dir.path())), peer_service.identity.revoked_nodes().clone());
    let options = ClientOptions { identity, removed, ..ClientOptions::default() };
    let own = (member.name.as_str(), member.node);
    let (leader, peers) = (peer_service.leader_client(), peer_service.peers.subscribe());
    let upstream = Arc::new(WorkerUpstream::new(own, data_dir.path(), options, leader, peers));
    let (log, publisher, committed) = WorkerLog::open(upstream.clone());
    let follows = log.publish_start();
    let follow = move |stop: CancellationToken| upstream.clone().follow(follows.clone(), publisher.clone(), stop);
    // Start this before the engine, which waits on opening until it has caught up with the members.
    supervisor.start("follow", RestartPolicy::VITAL, follow).map_err(ServeError::Failed)?;
    let log: Arc<dyn Log> = Arc::new(log);
    let engine = start_engine(config, data_dir, member, start, (log.clone(), committed), EngineArchive::None).await?;
    Ok(OpenedEngine { engine, log, store: None })
}

async fn start_engine(
    config: &Config,
    data_dir: &DataDir,
    member: &Member,
    start: &StartOptions,
    (log, committed): (Arc<dyn Log>, CommitReceiver),
    archive: EngineArchive,
) -> Result<Engine, ServeError> {
    let clock = HybridClock::new(system_millis, config.limits.drift_max_ms);
    let clock = Arc::new(clock.with_monotonic(|| HostClock.now_ns() / 1_000_000));
    let options = EngineOptions {
        entry_format: start.entry_format,
        audit_dir: Some(data_dir.path().join("audit")),
        stamp: Some(data_dir.stamp()),
        snapshot_at_close: true,
        saved_events: Some(data_dir.path().join("events")),
        archive,
        ..EngineOptions::default()
    };
    Ok(Engine::open_with(log, committed, clock, NodeId(member.node), data_dir.boot(), options).await?)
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
