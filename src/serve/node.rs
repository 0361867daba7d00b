//! A node whose log is open: its agent, its tree and who reaches it, up and down again, and what follows from its end.

use super::cert_renewal::Learner;
use super::drivers::Hands;
use super::membership_sync::{Follower, Verdict};
use super::peer_service::Between;
use super::{ServeError, disk_fetch, disk_space, has_others, removed, stale_store};
use crate::cluster::bootstrap;
use crate::cluster::ca;
use crate::cluster::member_file::Member;
use crate::config::Config;
use crate::engine::agent::{self, Agent, AgentError, Policy, SetTraceLevel, Supervisor};
use crate::engine::log::{Log, RaftLog};
use crate::engine::state::{By, Command, NodeId};
use crate::engine::{self, Engine};
use crate::fs::core::tree::Tree;
use crate::fs::fuse::{self, Fuse};
use crate::fs::ninep;
use crate::text::{Code, Dial};
use crate::util::signals::Ends;
use std::future::Future;
use std::io::Write;
use std::path::Path;
use std::pin::pin;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// How long a node that goes down tries to say so: without a quorum nobody can be told.
const TELL_WITHIN: Duration = Duration::from_secs(3);
/// How long systemd may take to say whether the host goes down.
const ASKS_WITHIN: Duration = Duration::from_secs(5);
/// How long a node may take to stop when its guests are gone.
const STOPS_WITHIN: Duration = Duration::from_secs(60);

/// A node whose log is open.
pub(super) struct Node<'n> {
    pub(super) config: &'n Config,
    pub(super) data: &'n Path,
    pub(super) member: &'n Member,
    pub(super) engine: &'n Engine,
    pub(super) log: &'n Arc<dyn Log>,
    /// None: of a worker.
    pub(super) store: Option<&'n Arc<RaftLog>>,
    pub(super) supervisor: &'n Supervisor,
    /// What the node has found out about itself, if it was that which ended it.
    pub(super) verdict: &'n Arc<OnceLock<Verdict>>,
    /// See [`Start::entry_format`].
    pub(super) entry_format: u8,
}

impl Node<'_> {
    /// What to do about the end of a node: whether it is one, and with what it begins again.
    pub(super) async fn after(&self, served: Result<(), ServeError>) -> Result<(), ServeError> {
        let Err(error) = served else { return Ok(()) };
        if self.verdict.get() == Some(&Verdict::Removed) {
            return Err(removed(self.config, self.data).await);
        }
        if let ServeError::Agent(AgentError::Refused(refusal)) = &error
            && matches!(refusal.code, Code::Again | Code::TimedOut)
            && has_others(self.config)
        {
            // The others have lost their leader while this node came up.
            return Err(ServeError::Again(error.to_string()));
        }
        if self.member.worker {
            // It has nothing that could be stale: it begins with what a member tells.
            return Err(match error {
                ServeError::Engine(why) => ServeError::Again(why.to_string()),
                error => error,
            });
        }
        if !has_others(self.config) {
            return Err(error);
        }
        match error {
            ServeError::Engine(why @ engine::Failure::Diverged(_)) => Err(stale_store(self.data, why.to_string())),
            ServeError::Engine(why @ engine::Failure::LogEnded(_)) => Err(ServeError::Again(why.to_string())),
            error if self.verdict.get() == Some(&Verdict::Again) => Err(ServeError::Again(error.to_string())),
            error => Err(error),
        }
    }

    pub(super) async fn with_engine(
        &self,
        between: &Between,
        set_trace_level: SetTraceLevel,
        ends: &mut Ends,
    ) -> Result<(), ServeError> {
        // A start that is not awaited to its end leaves what a killed one leaves: the next start takes it back.
        let Serving { agent, server, stop_sockets, fuse } = tokio::select! {
            up = self.start(between, set_trace_level) => up?,
            ended = until_end(ends, self.engine, self.supervisor) => return ended,
        };
        let ended = tokio::select! {
            ended = until_end(ends, self.engine, self.supervisor) => ended,
            () = fuse.ended() => Err(ServeError::Failed("somebody has unmounted the tree".to_owned())),
        };
        if let Some(store) = self.store.filter(|_| ended.is_ok()) {
            store.hand_over().await;
        }
        server.end_late();
        fuse.unmount().await;
        stop_sockets.cancel();
        // First those who start machines, then what the machines of nobody had.
        self.supervisor.stop_first().await;
        if ended.is_ok() {
            go_down(&agent, ends).await;
            match tokio::time::timeout(TELL_WITHIN, agent.tidy()).await {
                Ok(Ok(())) => {}
                Ok(Err(error)) => tracing::warn!(%error, "bridges are left"),
                Err(_) => tracing::warn!("bridges are left: the host does not answer in time"),
            }
        }
        ended
    }

    async fn start(&self, between: &Between, set_trace_level: SetTraceLevel) -> Result<Serving, ServeError> {
        let Node { config, data, supervisor, .. } = *self;
        let (engine, node) = (self.engine, NodeId(self.member.node));
        self.follow_members(between)?;
        self.await_authority(between)?;
        self.watch_room()?;
        let reach = Command::NodeReach {
            address: self.member.address.clone(),
            entry_format: self.entry_format,
            release: env!("CARGO_PKG_VERSION").to_owned(),
        };
        engine.submit(By::Agent, vec![reach]).await.map_err(AgentError::Refused)?;
        let Hands { hypervisor, host, adapters, adapters_missing, guests_uids } = Hands::detect(config, data).await;
        let (identity, members) = (between.identity.clone(), engine.clone());
        let invite = move || {
            let addresses =
                members.state().voters().map(|node| node.address.clone()).filter(|at| !at.is_empty()).collect();
            bootstrap::token(&identity, addresses)
        };
        let options = agent::Options {
            node,
            data: data.to_owned(),
            images: config.images.clone(),
            guest_agent: config.guest_agent_path(),
            memory_bytes: config.limits.memory_bytes,
            cpus: config.limits.cpus,
            lease: agent::lease::expiry::Options {
                length_ms: config.lease.length_ms,
                drift_percent: config.lease.drift_percent,
                grace_ms: config.lease.grace_ms,
            },
            set_trace_level,
            invite: Arc::new(invite),
            disk_of: disk_fetch::way(engine, ca::node_identity(data)),
            adapters,
            adapters_missing,
        };
        let sandbox_ids = host.guest_ids(0);
        let agent = Agent::start(engine.clone(), hypervisor, host, supervisor.clone(), options).await?;
        let images = agent.clone();
        let follow_images = move |stop| images.clone().follow_images(stop);
        supervisor.start("images", Policy::VITAL, follow_images).map_err(ServeError::Failed)?;
        let server = crate::fs::Server::new(engine.clone(), Arc::new(agent.clone()), node, ca::node_identity(data));
        server.set_image_store(self.start_image_store(sandbox_ids)?);
        let tree: Arc<dyn Tree> = Arc::new(server.clone());
        start_watch(supervisor, &server)?;
        let late = server.clone();
        let run_late = move |stop| {
            let late = late.clone();
            async move {
                late.run_late(stop).await;
                Ok(())
            }
        };
        supervisor.start("late", Policy::VITAL, run_late).map_err(ServeError::Failed)?;
        let options = ninep::Options {
            guests_uids,
            insecure: config.insecure_listen.clone(),
            identity: ca::node_identity(data),
            sessions: server.sessions().clone(),
        };
        // At the port where other nodes come in, users do, too.
        let is_there = |dial: &&Dial| matches!(dial, Dial::Tls { port, .. } if *port == between.port && *port != 0);
        let listen: Vec<Dial> = config.listen.iter().filter(|dial| !is_there(dial)).cloned().collect();
        let sockets = ninep::Server::bind(tree.clone(), &listen, options).await?;
        between.open_door(sockets.door());
        let stop_sockets = start_sockets(supervisor, sockets)?;
        let how = fuse::Options { all_users: true, write_bytes_max: fuse::WRITE_BYTES_MAX };
        let local = Arc::new(fuse::Local(tree));
        let fuse = Fuse::mount(local, tokio::runtime::Handle::current(), &config.mount, how)?;
        // Nobody listening is no fault: the line is lost, and the node serves.
        let _said = writeln!(std::io::stdout(), "ready {}", config.mount.display());
        if let Err(error) = sd_notify::notify(&[sd_notify::NotifyState::Ready]) {
            tracing::warn!(%error, "systemd can't be told that this node is ready, and will start it anew");
        }
        tracing::info!(mount = %config.mount.display(), data = %config.data.display(), "ready");
        Ok(Serving { agent, server, stop_sockets, fuse })
    }

    /// Call it after the agent's first report: garbage collection needs a current state.
    fn start_image_store(&self, sandbox_ids: Option<(u32, u32)>) -> Result<Arc<agent::ImageStore>, ServeError> {
        let read_peer = disk_fetch::peer_reader(self.engine, ca::node_identity(self.data));
        let node = NodeId(self.member.node);
        let store = agent::ImageStore::open(self.engine.clone(), node, self.data, sandbox_ids, read_peer);
        let store = Arc::new(store.map_err(|error| AgentError::Io(self.data.join("blobs"), error))?);
        let reconciler = store.clone();
        let run = move |stop| reconciler.clone().run(stop);
        self.supervisor.start("image-store", Policy::VITAL, run).map_err(ServeError::Failed)?;
        Ok(store)
    }

    /// A node alone takes nothing when there is little room; to a member things come all the same.
    fn watch_room(&self) -> Result<(), ServeError> {
        let Some(store) = self.store.cloned() else { return Ok(()) };
        let (engine, verdict) = (self.engine.clone(), self.verdict.clone());
        let policy = Policy { restarts: crate::util::supervisor::Restarts::Transient, most: 0, ..Policy::VITAL };
        let start =
            move |stop: CancellationToken| disk_space::watch(engine.clone(), store.clone(), verdict.clone(), stop);
        self.supervisor.start("room", policy, start).map_err(ServeError::Failed)
    }

    /// One that joined to learn may come to vote.
    fn await_authority(&self, between: &Between) -> Result<(), ServeError> {
        if self.member.worker || ca::is_here(self.data) {
            return Ok(());
        }
        let learner = Learner {
            engine: self.engine.clone(),
            data: self.data.to_owned(),
            member: self.member.clone(),
            identity: between.identity.clone(),
            peers: between.peers.clone(),
        };
        let policy = Policy { restarts: crate::util::supervisor::Restarts::Transient, ..Policy::VITAL };
        let start = move |stop: CancellationToken| learner.clone().await_key(stop);
        self.supervisor.start("authority", policy, start).map_err(ServeError::Failed)
    }

    fn follow_members(&self, between: &Between) -> Result<(), ServeError> {
        let follower = Follower {
            engine: self.engine.clone(),
            log: self.log.clone(),
            store: self.store.cloned(),
            data: self.data.to_owned(),
            member: self.member.clone(),
            identity: between.identity.clone(),
            peers: between.peers.clone(),
            moved: between.moved(),
            nodes: between.nodes(),
            verdict: self.verdict.clone(),
        };
        // What it finds out can't be mended by another try.
        let policy = Policy { restarts: crate::util::supervisor::Restarts::Transient, most: 0, ..Policy::VITAL };
        let start = move |stop: CancellationToken| follower.clone().run(stop);
        self.supervisor.start("members", policy, start).map_err(ServeError::Failed)
    }
}

/// Says that the node goes down, and lets its guests power off if its host does, too.
async fn go_down(agent: &Agent, ends: &mut Ends) {
    let mut telling = pin!(agent.tell_down());
    let told = tokio::time::timeout(TELL_WITHIN, &mut telling).await;
    match &told {
        Ok(Ok(())) => {}
        Ok(Err(refusal)) => tracing::warn!(%refusal, "the log does not take it that this node goes down"),
        Err(_) => tracing::warn!("there is no quorum to tell that this node goes down"),
    }
    if host_goes_down().await {
        extend_stop(agent::GUESTS_END_WITHIN + STOPS_WITHIN);
        let tell_on = async {
            if told.is_err() {
                let _refused = telling.await;
            }
            std::future::pending().await
        };
        tokio::select! {
            () = agent.power_off_guests() => {}
            // Its lease goes on, and so it may be given more.
            () = tell_on => {}
            // Whoever asks again does not want to wait.
            () = ends.asked() => {}
        }
    }
}

/// Is this process told to end because its host goes down? Without systemd nobody can say.
async fn host_goes_down() -> bool {
    let asked = tokio::process::Command::new("systemctl").arg("is-system-running").kill_on_drop(true).output();
    match tokio::time::timeout(ASKS_WITHIN, asked).await {
        // It says so with an exit code of 1 (systemctl(1)).
        Ok(Ok(said)) => said.stdout.trim_ascii() == b"stopping",
        Ok(Err(error)) if error.kind() == std::io::ErrorKind::NotFound => false,
        Ok(Err(error)) => {
            tracing::warn!(%error, "systemctl does not say whether the host goes down");
            false
        }
        Err(_) => {
            tracing::warn!("systemctl does not say in time whether the host goes down");
            false
        }
    }
}

/// Else systemd kills what takes longer to stop than its unit says.
fn extend_stop(by: Duration) {
    let more = u32::try_from(by.as_micros()).unwrap_or(u32::MAX);
    if let Err(error) = sd_notify::notify(&[sd_notify::NotifyState::ExtendTimeoutUsec(more)]) {
        tracing::warn!(%error, "systemd can't be told that this takes a while");
    }
}

/// A node that is up.
struct Serving {
    agent: Agent,
    server: crate::fs::Server,
    stop_sockets: CancellationToken,
    fuse: Fuse,
}

/// Runs what has been made once and can't be made again, so that its end is one of the process.
pub(super) fn start_once<R>(
    supervisor: &Supervisor,
    name: &'static str,
    run: impl FnOnce(CancellationToken) -> R + Send + 'static,
) -> Result<(), ServeError>
where
    R: Future<Output = ()> + Send + 'static,
{
    let run = std::sync::Mutex::new(Some(run));
    let start = move |ending: CancellationToken| {
        let run = run.lock().unwrap_or_else(std::sync::PoisonError::into_inner).take();
        async move {
            let Some(run) = run else { return Err(format!("{name} can't be started twice")) };
            run(ending.clone()).await;
            if ending.is_cancelled() { Ok(()) } else { Err(format!("{name} has ended")) }
        }
    };
    let policy = Policy { restarts: crate::util::supervisor::Restarts::Transient, most: 0, ..Policy::VITAL };
    supervisor.start(name, policy, start).map_err(ServeError::Failed)
}

/// Whoever is not to be connected any more is not for long.
fn start_watch(supervisor: &Supervisor, server: &crate::fs::Server) -> Result<(), ServeError> {
    let server = server.clone();
    let start = move |ending: CancellationToken| {
        let watching = server.clone().watch_sessions();
        async move {
            tokio::select! {
                () = watching => Err("the engine has ended".to_owned()),
                () = ending.cancelled() => Ok(()),
            }
        }
    };
    supervisor.start("sessions", Policy::VITAL, start).map_err(ServeError::Failed)
}

/// The 9P server as a task of the tree of supervision.
fn start_sockets(supervisor: &Supervisor, server: ninep::Server) -> Result<CancellationToken, ServeError> {
    let stop = CancellationToken::new();
    let told = stop.clone();
    start_once(supervisor, "9p", move |ending| async move {
        // Whichever comes first: our own end, or that of all tasks.
        let either = told.child_token();
        let _guard = either.clone().drop_guard();
        tokio::select! {
            () = server.serve(either) => {}
            () = ending.cancelled() => {}
        }
        if told.is_cancelled() {
            // It was asked to, and nobody is to wonder.
            ending.cancelled().await;
        }
    })?;
    Ok(stop)
}

/// Until whoever started us has had enough, or it can't go on.
async fn until_end(ends: &mut Ends, engine: &Engine, supervisor: &Supervisor) -> Result<(), ServeError> {
    tokio::select! {
        () = ends.asked() => Ok(()),
        why = engine.failed() => Err(ServeError::Engine(why)),
        why = supervisor.escalated() => Err(ServeError::Failed(why)),
    }
}
