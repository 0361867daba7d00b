//! The lifecycle of a node once its log is open: starting and stopping the agent, the tree and its frontends, and
//! deciding how the process exits.

use super::backup_plans::source;
use super::cert_renewal::CaKeyFetcher;
use super::decommission::decommission_node;
use super::drivers::HostDrivers;
use super::enrollment::has_peers;
use super::error::NodeExitReason;
use super::ingress::{Certificates, Relay};
use super::membership_sync::MembershipSync;
use super::peer_service::PeerService;
use super::peer_watch::PeerWatch;
use super::tasks::start_vital;
use super::tasks::{NO_RESTART, start_once};
use super::{ServeError, cluster_keys, connectivity, disk_fetch, disk_space, rejoin, shutdown, upgrade, waiting};
use blixard_cluster::member_file::Member;
use blixard_cluster::{bootstrap, ca};
use blixard_config::Config;
use blixard_engine::Engine;
use blixard_engine_agent::{Agent, AgentError, SetLogFilter};
use blixard_engine_log::{Log, RaftLog};
use blixard_engine_services::hooks::send_hooks;
use blixard_engine_services::images::ImageStore;
use blixard_engine_services::inputs::InputStore;
use blixard_engine_services::secrets::KeyStore;
use blixard_engine_state::{Command, NodeId, Principal};
use blixard_fs::Outage;
use blixard_fs_fuse::FuseMount;
use blixard_fs_tree::Tree;
use blixard_text::{Code, Dial, Refusal};
use blixard_util::signals::ShutdownSignals;
use blixard_util::supervisor::{RestartMode, RestartPolicy, Supervisor};
use futures::TryFutureExt;
use std::io::Write;
use std::path::Path;
use std::sync::{Arc, OnceLock};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// A node whose log is open.
pub(super) struct NodeRuntime<'n> {
    pub(super) config: &'n Config,
    pub(super) data_dir: &'n Path,
    pub(super) member: &'n Member,
    pub(super) engine: &'n Engine,
    pub(super) log: &'n Arc<dyn Log>,
    /// None on a worker.
    pub(super) store: Option<&'n Arc<RaftLog>>,
    pub(super) supervisor: &'n Supervisor,
    /// Set by a task that detects a condition which must end the process.
    pub(super) exit_reason: &'n Arc<OnceLock<NodeExitReason>>,
    /// See [`super::StartOptions::entry_format`].
    pub(super) entry_format: u8,
}

impl NodeRuntime<'_> {
    /// Decides what follows the result of serving: exit, decommission, restart, or rejoin with an empty store.
    pub(super) async fn handle_exit(&self, served: Result<(), ServeError>) -> Result<(), ServeError> {
        let Err(error) = served else { return Ok(()) };
        if self.exit_reason.get() == Some(&NodeExitReason::Removed) {
            return Err(decommission_node(self.config, self.data_dir).await);
        }
        if let ServeError::Agent(AgentError::Refused(refusal)) = &error
            && matches!(refusal.code, Code::Again | Code::TimedOut)
            && has_peers(self.config)
        {
            // The cluster lost its leader while this node was starting.
            return Err(ServeError::Restart(error.to_string()));
        }
        if self.member.worker {
            // A worker has no store that could be stale. It restarts from a member's feed.
            return Err(match error {
                ServeError::Engine(reason) => ServeError::Restart(reason.to_string()),
                error => error,
            });
        }
        if !has_peers(self.config) {
            return Err(error);
        }
        match error {
            ServeError::Engine(reason @ blixard_engine::EngineFailure::Diverged(_)) => {
                Err(rejoin::abandon_store(self.data_dir, reason.to_string()))
            }
            ServeError::Engine(reason @ blixard_engine::EngineFailure::LogEnded(_)) => {
                Err(ServeError::Restart(reason.to_string()))
            }
            error if self.exit_reason.get() == Some(&NodeExitReason::Restart) => {
                Err(ServeError::Restart(error.to_string()))
            }
            error => Err(error),
        }
    }

    pub(super) async fn run(
        &self,
        peer_service: &PeerService,
        set_log_filter: SetLogFilter,
        signals: &mut ShutdownSignals,
    ) -> Result<(), ServeError> {
        // A cancelled start leaves the same state as a crash, and the next start recovers from it.
        let RunningNode { agent, server, stop_sockets, fuse } = tokio::select! {
            up = self.start(peer_service, set_log_filter) => up?,
            result = wait_for_exit(signals, self.engine, self.supervisor) => return result,
        };
        let result = tokio::select! {
            result = wait_for_exit(signals, self.engine, self.supervisor) => result,
            () = fuse.unmounted() => Err(ServeError::Failed("the tree was unmounted by another process".to_owned())),
        };
        let scope = if result.is_ok() { Some(shutdown::begin(&agent, &server, signals).await) } else { None };
        if let Some(store) = self.store.filter(|_| result.is_ok()) {
            store.transfer_leadership().await;
        }
        server.shut_down_on_close();
        fuse.unmount().await;
        stop_sockets.cancel();
        // First stop the tasks that start VMs, then clean up the resources that no VM uses.
        self.supervisor.stop_first().await;
        if let Some(scope) = scope {
            shutdown::shut_down(&agent, self.config, scope, signals).await;
        }
        result
    }

    async fn start(&self, peer_service: &PeerService, set_log_filter: SetLogFilter) -> Result<RunningNode, ServeError> {
        let NodeRuntime { config, data_dir, supervisor, .. } = *self;
        let (engine, node) = (self.engine, NodeId(self.member.node));
        self.start_membership_sync(peer_service)?;
        let outage = self.start_peer_watch(peer_service)?;
        self.start_ca_key_fetcher(peer_service)?;
        self.watch_disk_space()?;
        self.announce_release(peer_service).await.map_err(AgentError::Refused)?;
        self.store.map_or(Ok(()), |log| connectivity::start(supervisor, log.clone()))?;
        let HostDrivers { hypervisor, host, volume_driver, adapters, adapters_missing, guest_uids } =
            HostDrivers::detect(config, data_dir).await;
        let (identity, members) = (peer_service.identity.clone(), engine.clone());
        let invite = move || {
            let addresses =
                members.state().nodes.voters().map(|node| node.address.clone()).filter(|at| !at.is_empty()).collect();
            bootstrap::create_token(&identity, addresses)
        };
        let read_peer = disk_fetch::peer_reader(engine, ca::node_identity(data_dir));
        let inputs = InputStore::open(engine.clone(), node, data_dir, read_peer);
        let inputs = Arc::new(inputs.map_err(|error| AgentError::Io(data_dir.join("inputs"), error))?);
        if config.images.parent() == Some(&config.data_dir) {
            // A missing directory cannot be watched, so the first image would be found late. `status` reports a
            // failure.
            let _created = std::fs::create_dir(&config.images);
        }
        let fetch_keys = cluster_keys::fetcher(peer_service.identity.clone());
        let keys = Arc::new(KeyStore::new(engine.clone(), node, data_dir, fetch_keys));
        let plan_directories = source::directories(engine, node, data_dir.to_owned(), ca::node_identity(data_dir));
        let options = blixard_engine_agent::AgentOptions {
            node,
            data_dir: data_dir.to_owned(),
            images_dir: config.images.clone(),
            guest_agent: config.guest_agent_candidates(),
            memory_bytes: config.limits.memory_bytes,
            cpus: config.limits.cpus,
            lease: blixard_engine_agent::lease::expiry::LeaseOptions {
                length_ms: config.lease.length_ms,
                drift_percent: config.lease.drift_percent,
                grace_ms: config.lease.grace_ms,
            },
            set_log_filter,
            create_join_token: Arc::new(invite),
            open_remote_disk: disk_fetch::disk_reader(engine, ca::node_identity(data_dir)),
            backups: Arc::new(source::Source(plan_directories.clone())),
            connect_for_migration: peer_service.migration_connector(engine),
            shared_dir: config.shared_dir.clone(),
            volume_driver,
            input_store: Some(inputs.clone()),
            key_store: Some(keys.clone()),
            adapters,
            adapters_missing,
        };
        let sandbox_ids = host.guest_ids(0);
        let agent = Agent::start(engine.clone(), hypervisor, host, supervisor.clone(), options).await?;
        peer_service.serve_migrations(&agent);
        let certificates = Arc::new(Certificates::new(engine, &keys, &config.ingress).map_err(ServeError::Failed)?);
        let health = super::health::options(config, peer_service.identity.clone(), certificates.clone());
        agent.start_health_checks(supervisor, health).map_err(ServeError::Failed)?;
        agent.start_snapshot_timer(supervisor).map_err(ServeError::Failed)?;
        agent.start_usage_sampler(supervisor).map_err(ServeError::Failed)?;
        agent.start_guest_sampler(supervisor).map_err(ServeError::Failed)?;
        let images = agent.clone();
        let follow_images = move |stop| images.clone().watch_images(stop);
        supervisor.start("images", RestartPolicy::VITAL, follow_images).map_err(ServeError::Failed)?;
        let server =
            blixard_fs::Server::new(engine.clone(), Arc::new(agent.clone()), node, ca::node_identity(data_dir));
        server.set_outage(outage);
        server.set_loaded_identity(peer_service.identity.clone());
        server.set_image_store(self.start_image_store(&agent, sandbox_ids)?);
        server.set_input_store(inputs.clone());
        let reconcile_inputs = move |stop| inputs.clone().run(stop).map_err(String::from);
        supervisor.start("input-store", RestartPolicy::VITAL, reconcile_inputs).map_err(ServeError::Failed)?;
        server.set_key_store(keys.clone());
        plan_directories.connect(&server).map_err(|refusal| ServeError::Failed(refusal.message))?;
        super::backup_plans::start(supervisor, engine, node, &server, keys.clone(), data_dir)
            .map_err(ServeError::Failed)?;
        let (hooks_engine, hooks_keys) = (engine.clone(), keys.clone());
        let run_hooks = move |stop| send_hooks(hooks_engine.clone(), hooks_keys.clone(), stop).map_err(String::from);
        supervisor.start("hooks", RestartPolicy::VITAL, run_hooks).map_err(ServeError::Failed)?;
        let pruned_engine = engine.clone();
        let prune_history = move |stop| blixard_engine_agent::prune_history(pruned_engine.clone(), stop);
        supervisor.start("history-retention", RestartPolicy::VITAL, prune_history).map_err(ServeError::Failed)?;
        let reconcile_keys = move |stop| keys.clone().run(stop).map_err(String::from);
        supervisor.start("cluster-keys", RestartPolicy::VITAL, reconcile_keys).map_err(ServeError::Failed)?;
        start_vital(supervisor, "sleep", &agent, |agent| async move { agent.manage_sleep().await })?;
        let tree: Arc<dyn Tree> = Arc::new(server.clone());
        start_session_revocation(supervisor, &server)?;
        super::guest_trees::start(supervisor, agent.clone(), server.clone()).map_err(ServeError::Failed)?;
        let on_close = server.clone();
        let run_late = move |stop| {
            let on_close = on_close.clone();
            async move {
                on_close.run_on_close(stop).await;
                Ok(())
            }
        };
        supervisor.start("late", RestartPolicy::VITAL, run_late).map_err(ServeError::Failed)?;
        let options = blixard_fs_ninep::ServerOptions {
            guest_uids,
            insecure: config.insecure_listen.clone(),
            identity: Some(peer_service.identity.clone()),
            sessions: server.sessions().clone(),
        };
        // The peer port also serves users, so it is not bound a second time.
        let is_peer_port =
            |dial: &&Dial| matches!(dial, Dial::Tls { port, .. } if *port == peer_service.port && *port != 0);
        let listen: Vec<Dial> = config.listen.iter().filter(|dial| !is_peer_port(dial)).cloned().collect();
        let sockets = blixard_fs_ninep::Server::bind(tree.clone(), &listen, options).await?;
        peer_service.enable_ninep(sockets.dispatcher());
        let stop_sockets = start_sockets(supervisor, sockets)?;
        let https = super::http::start(config, engine, &server, &peer_service.identity, supervisor).await?;
        let identity = peer_service.identity.clone();
        let relay = Arc::new(Relay::new(engine.clone(), NodeId(self.member.node), agent.clone(), identity));
        peer_service.serve_guests(relay.clone());
        super::ingress::start(config, supervisor, relay, &server, certificates, https).await?;
        let fuse_options =
            blixard_fs_fuse::FuseOptions { all_users: true, write_bytes_max: blixard_fs_fuse::WRITE_BYTES_MAX };
        let local = Arc::new(blixard_fs_fuse::LocalTree(tree));
        let fuse = FuseMount::mount(local, tokio::runtime::Handle::current(), &config.mount, fuse_options)?;
        // A closed stdout is not an error: the node serves regardless.
        let _printed = writeln!(std::io::stdout(), "ready {}", config.mount.display());
        if let Err(error) = sd_notify::notify(&[sd_notify::NotifyState::Ready]) {
            blixard_util::warn!(%error, "cannot notify systemd that this node is ready; systemd will restart it");
        }
        blixard_util::info!(mount = %config.mount.display(), data_dir = %config.data_dir.display(), "ready");
        Ok(RunningNode { agent, server, stop_sockets, fuse })
    }

    /// Records this node's address and release, and waits until the cluster has rules under which it may serve.
    async fn announce_release(&self, peer_service: &PeerService) -> Result<(), Refusal> {
        let reach = Command::NodeReach {
            address: self.member.address.clone(),
            entry_format: self.entry_format,
            release: env!("CARGO_PKG_VERSION").to_owned(),
        };
        self.engine.submit(Principal::Agent, vec![reach]).await?;
        let (name, engine) = (self.member.name.clone(), self.engine.clone());
        let text = Arc::new(move || upgrade::describe(&name, &engine.state()));
        tokio::select! {
            raised = upgrade::await_rules(self.engine) => raised,
            never = waiting::explain(self.config, peer_service, text) => match never {},
        }
    }

    /// Call it after the agent's first report: garbage collection needs a current state.
    fn start_image_store(&self, agent: &Agent, sandbox_ids: Option<(u32, u32)>) -> Result<Arc<ImageStore>, ServeError> {
        let read_peer = disk_fetch::peer_reader(self.engine, ca::node_identity(self.data_dir));
        let store = agent.open_image_store(sandbox_ids, read_peer);
        let store = Arc::new(store.map_err(|error| AgentError::Io(self.data_dir.join("blobs"), error))?);
        let reconciler = store.clone();
        let run = move |stop| reconciler.clone().run(stop).map_err(|error| error.to_string());
        self.supervisor.start("image-store", RestartPolicy::VITAL, run).map_err(ServeError::Failed)?;
        Ok(store)
    }

    /// Starts the free space monitor. A single node refuses writes when space is low, but a member receives entries
    /// regardless.
    fn watch_disk_space(&self) -> Result<(), ServeError> {
        let store = self.store.cloned();
        let (engine, exit_reason) = (self.engine.clone(), self.exit_reason.clone());
        let start =
            move |stop: CancellationToken| disk_space::watch(engine.clone(), store.clone(), exit_reason.clone(), stop);
        self.supervisor.start("room", NO_RESTART, start).map_err(ServeError::Failed)
    }

    /// Starts the CA key fetcher, because a node that joined as a learner may become a voter.
    fn start_ca_key_fetcher(&self, peer_service: &PeerService) -> Result<(), ServeError> {
        if self.member.worker || ca::has_authority_key(self.data_dir) {
            return Ok(());
        }
        let fetcher = CaKeyFetcher {
            engine: self.engine.clone(),
            data_dir: self.data_dir.to_owned(),
            member: self.member.clone(),
            identity: peer_service.identity.clone(),
            peers: peer_service.peers.clone(),
        };
        let policy = RestartPolicy { mode: RestartMode::Transient, ..RestartPolicy::VITAL };
        let start = move |stop: CancellationToken| fetcher.clone().await_key(stop);
        self.supervisor.start("authority", policy, start).map_err(ServeError::Failed)
    }

    fn start_peer_watch(&self, peer_service: &PeerService) -> Result<watch::Receiver<Option<Outage>>, ServeError> {
        let (outage, receiver) = watch::channel(None);
        let peer_watch = PeerWatch {
            engine: self.engine.clone(),
            data_dir: self.data_dir.to_owned(),
            member: self.member.clone(),
            identity: peer_service.identity.clone(),
            peers: peer_service.peers.clone(),
            outage,
            exit_reason: self.exit_reason.clone(),
        };
        let start = move |stop: CancellationToken| {
            let running = peer_watch.clone().run();
            async move { stop.run_until_cancelled(running).await.unwrap_or(Ok(())) }
        };
        self.supervisor.start("peer-watch", NO_RESTART, start).map_err(ServeError::Failed)?;
        Ok(receiver)
    }

    fn start_membership_sync(&self, peer_service: &PeerService) -> Result<(), ServeError> {
        let membership_sync = MembershipSync {
            engine: self.engine.clone(),
            log: self.log.clone(),
            store: self.store.cloned(),
            data_dir: self.data_dir.to_owned(),
            member: self.member.clone(),
            identity: peer_service.identity.clone(),
            peers: peer_service.peers.clone(),
            archives: peer_service.archive_client(),
            address_overrides: peer_service.address_overrides(),
            membership_seq: peer_service.membership_seq(),
            exit_reason: self.exit_reason.clone(),
        };
        let start = move |stop: CancellationToken| membership_sync.clone().run(stop);
        self.supervisor.start("members", NO_RESTART, start).map_err(ServeError::Failed)
    }
}

/// The running components of a node.
struct RunningNode {
    agent: Agent,
    server: blixard_fs::Server,
    stop_sockets: CancellationToken,
    fuse: FuseMount,
}

/// Starts the task that closes revoked sessions.
fn start_session_revocation(supervisor: &Supervisor, server: &blixard_fs::Server) -> Result<(), ServeError> {
    let server = server.clone();
    let start = move |supervisor_stop: CancellationToken| {
        let watching = server.clone().watch_sessions();
        async move {
            tokio::select! {
                () = watching => Err("the engine stopped".to_owned()),
                () = supervisor_stop.cancelled() => Ok(()),
            }
        }
    };
    supervisor.start("sessions", RestartPolicy::VITAL, start).map_err(ServeError::Failed)
}

/// Runs the 9P server as a supervised task. Returns the token that stops it early.
fn start_sockets(supervisor: &Supervisor, server: blixard_fs_ninep::Server) -> Result<CancellationToken, ServeError> {
    let stop = CancellationToken::new();
    let requested = stop.clone();
    start_once(supervisor, "9p", move |supervisor_stop| async move {
        // Stop on this server's own token or on the supervisor's, whichever is first.
        let either = requested.child_token();
        let _guard = either.clone().drop_guard();
        tokio::select! {
            () = server.serve(either) => {}
            () = supervisor_stop.cancelled() => {}
        }
        if requested.is_cancelled() {
            // The stop was requested. Wait for the supervisor, which would treat an early return as a failure.
            supervisor_stop.cancelled().await;
        }
    })?;
    Ok(stop)
}

/// Waits for a shutdown signal or a fatal failure.
async fn wait_for_exit(
    signals: &mut ShutdownSignals,
    engine: &Engine,
    supervisor: &Supervisor,
) -> Result<(), ServeError> {
    tokio::select! {
        () = signals.recv() => Ok(()),
        reason = engine.failed() => Err(ServeError::Engine(reason)),
        reason = supervisor.escalated() => Err(ServeError::Failed(reason)),
    }
}
