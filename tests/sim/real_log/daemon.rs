//! One run of a member's daemon: the real log and engine, with clients and a task that changes the membership.

use super::checked_log::CheckedLog;
use super::cluster::{Cluster, WantedRole, host_of, raft_id};
use super::tofu::{Backend, SimGate, create_workspace, start_archive};
use super::transport::SimTransport;
use blixard::engine::log::{
    Log, LogError, MemberChange, RaftLog, RaftMember, RaftMembership, RaftOptions, RaftRpcHandler, Role, SnapshotGate,
};
use blixard::engine::state::{self, Command, ENTRY_FORMAT, NodeId, NodeRole, Principal};
use blixard::engine::storage::archive::Archive;
use blixard::engine::{Engine, EngineArchive, EngineOptions, SupportedFormats};
use blixard::text::Refusal;
use blixard::util::clock::{DRIFT_MAX_MS, HybridClock};
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::Notify;

pub const LOG_DIR: &str = "/log";
const CLIENTS: usize = 2;
/// How often new records are read, and the leader compares the membership with the wanted one.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

pub struct Daemon {
    pub transport: Arc<SimTransport>,
    pub rpc_handler: RaftRpcHandler,
    pub log: OnceLock<Arc<RaftLog>>,
    pub engine: OnceLock<Engine>,
    /// Only in the `--tofu` scenario.
    pub archive: OnceLock<Archive>,
    /// The newest record after which the archive was found complete.
    pub audited_seq: AtomicU64,
    /// When the newest of its acknowledged commands was submitted.
    pub last_commit_ms: AtomicU64,
    /// Requests a clean stop.
    pub stop: Notify,
}

fn root() -> Principal {
    Principal::User("root".to_owned())
}

impl Daemon {
    pub fn new(cluster: &Arc<Cluster>, host: usize, run: u64) -> Daemon {
        Daemon {
            transport: Arc::new(SimTransport { cluster: cluster.clone(), host, run }),
            rpc_handler: RaftRpcHandler::default(),
            log: OnceLock::new(),
            engine: OnceLock::new(),
            archive: OnceLock::new(),
            audited_seq: AtomicU64::new(0),
            last_commit_ms: AtomicU64::new(0),
            stop: Notify::new(),
        }
    }

    /// Runs until a clean stop. The simulated disk never fails or alters synced data, so any error is a violation.
    pub async fn run(self: Arc<Self>) -> Result<(), String> {
        let SimTransport { cluster, host, .. } = &*self.transport;
        let (log, engine) = match self.open().await {
            Ok(opened) => opened,
            // A removed node cannot catch up.
            Err(LogError::Failed(reason)) if reason.contains("no quorum") => return Ok(()),
            Err(error) => return Err(format!("cannot start: {error}")),
        };
        if !cluster.is_bootstrapped.load(Ordering::Relaxed) {
            self.bootstrap(&engine).await.map_err(|refusal| format!("cannot create the cluster: {refusal}"))?;
            cluster.is_bootstrapped.store(!cluster.disks[*host].is_halted(), Ordering::Relaxed);
        }
        self.engine.get_or_init(|| engine.clone());
        for _ in 0..if cluster.tofu.is_some() { 1 } else { CLIENTS } {
            tokio::spawn(self.clone().run_client(engine.clone()));
        }
        self.start_backend(&engine);
        tokio::spawn(reconcile_membership(cluster.clone(), log.clone()));
        let surveyor = log.clone();
        tokio::spawn(async move { surveyor.keep_leader_connected().await });
        tokio::select! {
            reason = engine.failed() => return Err(format!("has failed: {reason}")),
            () = self.stop.notified() => {}
        }
        log.transfer_leadership().await;
        engine.close().await;
        Ok(())
    }

    fn start_backend(self: &Arc<Self>, engine: &Engine) {
        let (cluster, host) = (self.transport.cluster.clone(), self.transport.host);
        let Some((tofu, archive)) = cluster.tofu.clone().zip(self.archive.get().cloned()) else { return };
        let (backend, daemon) = (Backend { cluster, tofu, host, engine: engine.clone(), archive }, self.clone());
        tokio::spawn(backend.clone().audit_when_idle(move |seq| daemon.audited_seq.store(seq, Ordering::Relaxed)));
        tokio::spawn(backend.run());
    }

    async fn open(&self) -> Result<(Arc<RaftLog>, Engine), LogError> {
        let (cluster, host) = (&self.transport.cluster, self.transport.host);
        let world = &cluster.world;
        let archive = cluster.tofu.as_ref().map(|tofu| start_archive(&tofu.archives[host], &self.transport));
        let archive = archive.map(|archive| self.archive.get_or_init(|| archive).clone());
        let member = RaftMember {
            raft_id: raft_id(host),
            others: (0..world.nodes).filter(|other| *other != host).map(raft_id).collect(),
            transport: Some(self.transport.clone()),
            rpc_handler: self.rpc_handler.clone(),
        };
        let options = RaftOptions {
            standalone: !cluster.is_bootstrapped.load(Ordering::Relaxed),
            raft_log_keep: world.random().below(30),
            formats: Some(Arc::new(SupportedFormats(ENTRY_FORMAT))),
            snapshot_gate: archive.clone().map(|archive| Arc::new(SimGate(archive)) as Arc<dyn SnapshotGate>),
            disk: Arc::new(cluster.disks[host].clone()),
            ..RaftOptions::default()
        };
        let (log, committed) = RaftLog::open(Path::new(LOG_DIR), &member, options).await?;
        let log = self.log.get_or_init(|| Arc::new(log)).clone();
        let checked = Arc::new(CheckedLog::new(cluster, host, log.clone()));
        let reader = checked.clone();
        tokio::spawn(async move {
            loop {
                reader.check_new_records().await;
                tokio::time::sleep(CHECK_INTERVAL).await;
            }
        });
        let (wall, steady) = (world.clone(), world.clone());
        let clock = HybridClock::new(move || Ok(wall.hosts[host].wall_ms.load(Ordering::Relaxed)), DRIFT_MAX_MS)
            .with_monotonic(move || steady.hosts[host].boot_us.load(Ordering::Relaxed) / 1_000);
        let snapshot_every_records = world.random().between(10, 120);
        let snapshot_at_close = world.random().percent(50);
        let archive = archive.map_or(EngineArchive::InMemory, EngineArchive::Given);
        let options = EngineOptions { snapshot_every_records, snapshot_at_close, archive, ..EngineOptions::default() };
        let (node, run) = (NodeId(raft_id(host)), self.transport.run);
        Ok((log, Engine::open_with(checked, committed, Arc::new(clock), node, run, options).await?))
    }

    /// Creates the cluster and registers all hosts as nodes. It continues where an earlier run was interrupted.
    async fn bootstrap(&self, engine: &Engine) -> Result<(), Refusal> {
        let world = &self.transport.cluster.world;
        if engine.state().cluster().is_none() {
            let (node, rules) = (world.name_of(0), Some(ENTRY_FORMAT));
            let init = Command::Init { cluster: "sim".into(), node, admin: "root".into(), admin_uid: 0, rules };
            engine.submit(Principal::Agent, vec![init]).await?;
        }
        let registered = engine.state().nodes.iter().len();
        for host in registered..world.nodes {
            let mut secret_sha256 = [host as u8; 32];
            secret_sha256[0] = self.transport.run as u8;
            let expires_ms = engine.state().now().millis() + 600_000;
            engine
                .submit(root(), vec![Command::InviteNew { secret_sha256, role: NodeRole::Voter, expires_ms }])
                .await?;
            let name = world.name_of(host);
            let (address, release) = (format!("{name}!5640"), "simulated".to_owned());
            let join = Command::NodeJoin { secret_sha256, name, address, entry_format: ENTRY_FORMAT, release };
            engine.submit(Principal::Agent, vec![join]).await?;
        }
        if self.transport.cluster.tofu.is_some() {
            create_workspace(world, engine).await?;
        }
        Ok(())
    }

    /// Submits entries of up to a few sectors, and read barriers.
    async fn run_client(self: Arc<Self>, engine: Engine) {
        let cluster = &self.transport.cluster;
        let world = &cluster.world;
        loop {
            let pause_ms = world.random().between(1, 200);
            tokio::time::sleep(Duration::from_millis(pause_ms)).await;
            if !world.busy.load(Ordering::Relaxed) {
                continue;
            }
            if world.random().percent(20) {
                let is_answered = engine.sync().await.is_ok();
                cluster.oracle().counts.reads += u64::from(is_answered);
                continue;
            }
            let users = if world.random().percent(20) { 25 } else { 1 };
            let create_and_delete = |_| {
                let name = format!("user-{:016x}", world.random().u64());
                let create = Command::UserNew { name: name.clone(), role: state::Role::Operator, uid: None };
                [create, Command::UserDelete { name }]
            };
            let commands: Vec<Command> = (0..users).flat_map(create_and_delete).collect();
            let submitted_ms = world.now();
            match engine.submit(root(), commands).await {
                Ok(_) => {
                    cluster.oracle().counts.commands += 1;
                    self.last_commit_ms.fetch_max(submitted_ms, Ordering::Relaxed);
                }
                Err(refusal) => world.trace(format_args!("node {} refuses: {refusal}", self.transport.host + 1)),
            }
        }
    }
}

/// The next change towards the wanted roles. Promotions come first, so that a voter always remains.
pub fn next_change(cluster: &Cluster, members: &RaftMembership) -> Option<MemberChange> {
    let find =
        |ids: &std::collections::BTreeSet<u64>, role| ids.iter().copied().find(|id| cluster.role(host_of(*id)) == role);
    let promote = find(&members.learners, WantedRole::Voter).map(MemberChange::Promote);
    let demote = find(&members.voters, WantedRole::Learner).map(MemberChange::Demote);
    let removed = find(&members.learners, WantedRole::Removed).or(find(&members.voters, WantedRole::Removed));
    promote.or(demote).or(removed.map(MemberChange::Remove))
}

/// Changes the membership while this node leads. Unlike the real daemon, it does not wait for a safe moment.
async fn reconcile_membership(cluster: Arc<Cluster>, log: Arc<RaftLog>) {
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let change = match log.membership() {
            Some(members) => next_change(&cluster, &members),
            None => log.is_in_joint_consensus().then_some(MemberChange::Finish),
        };
        if let Some(change) = change.filter(|_| log.health().role == Role::Leader) {
            let result = log.change_members(change).await;
            cluster.world.trace(format_args!("membership change {change:?} succeeded: {}", result.is_ok()));
            cluster.oracle().counts.membership_changes += u64::from(result.is_ok());
        }
    }
}
