//! The daemon's side of the gateway. The process runs only while this node serves names, or a guest needs it.
//! Those of earlier daemons run beside it until they have drained.

mod answers;
pub(crate) mod authority;
mod orders;
mod policy;
mod process;
pub(crate) mod trust;

use self::orders::{Orders, Role};
use self::process::{GatewayProcess, SOCKETS_DIR};
use crate::AgentOptions;
use blixard_engine::Engine;
use blixard_engine_host::net::{Entrance, Entrances};
use blixard_engine_services::secrets::KeyStore;
use blixard_engine_state::{Guest, JobId, NodeId, VmId};
use blixard_gateway::egress::denials::Denials;
use blixard_gateway::ingress::request_log::{Counts, Outcome, Record};
use blixard_gateway::link::Link;
use blixard_gateway::protocol::Order;
use blixard_util::backoff::Backoff;
use futures::future::{join, join_all};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

const RESTART_DELAY_MIN: Duration = Duration::from_millis(100);
const RESTART_DELAY_MAX: Duration = Duration::from_secs(10);
/// A scrape must not wait for a gateway that hangs.
const COUNT_TIMEOUT: Duration = Duration::from_secs(1);

/// What a gateway needs to serve the names of VMs.
pub struct IngressSockets {
    /// The gateways' end of the link for questions about names.
    pub link: OwnedFd,
    pub https_port: u16,
    /// The list only grows. Clients wait in their backlog while the gateway restarts.
    pub listeners: watch::Sender<Vec<Arc<OwnedFd>>>,
}

pub(crate) struct Gateway {
    engine: Engine,
    node: NodeId,
    keys: Option<Arc<KeyStore>>,
    entrances: watch::Sender<BTreeMap<Guest, Arc<Entrance>>>,
    sockets_dir: PathBuf,
    /// From their adoption until [`Gateway::run`].
    adopted: Mutex<Vec<GatewayProcess>>,
    /// The listeners that those have given up, until they are taken.
    inherited: Mutex<Vec<OwnedFd>>,
    /// To the processes, while they run.
    links: Mutex<Vec<Weak<Link>>>,
    request_counts: Mutex<Counts>,
    /// A VM's list outlasts its stop, which a refusal may have caused.
    denials: Mutex<BTreeMap<Guest, Denials>>,
    failure: Mutex<Option<String>>,
    listener_problem: Mutex<Option<String>>,
}

impl Gateway {
    pub(crate) fn new(engine: &Engine, options: &AgentOptions) -> Gateway {
        Gateway {
            engine: engine.clone(),
            node: options.node,
            keys: options.key_store.clone(),
            entrances: watch::Sender::default(),
            sockets_dir: options.data_dir.join(SOCKETS_DIR),
            adopted: Mutex::default(),
            inherited: Mutex::default(),
            links: Mutex::default(),
            request_counts: Mutex::new(Counts::from(Outcome::ALL.map(|outcome| (outcome, 0)))),
            denials: Mutex::default(),
            failure: Mutex::default(),
            listener_problem: Mutex::default(),
        }
    }

    pub(crate) fn set_vms(&self, vms: &Entrances) {
        self.entrances.send_modify(|entrances| {
            entrances.retain(|guest, _| matches!(guest, Guest::Job(_)));
            entrances.extend(vms.iter().map(|(vm, entrance)| (Guest::Vm(VmId(*vm)), entrance.clone())));
        });
    }

    pub(crate) fn add_job(&self, job: JobId, entrance: Arc<Entrance>) {
        self.entrances.send_modify(|entrances| drop(entrances.insert(Guest::Job(job), entrance)));
    }

    pub(crate) fn remove_job(&self, job: JobId) {
        self.entrances.send_modify(|entrances| drop(entrances.remove(&Guest::Job(job))));
        self.denials.lock().remove(&Guest::Job(job));
    }

    pub(crate) fn warning(&self) -> Option<String> {
        self.listener_problem.lock().clone().or(self.failure.lock().clone())
    }

    pub(crate) fn set_listener_problem(&self, problem: Option<String>) {
        *self.listener_problem.lock() = problem;
    }

    fn links(&self) -> Vec<Arc<Link>> {
        self.links.lock().iter().filter_map(Weak::upgrade).collect()
    }

    /// This node's lines of the VM's file `requests`.
    pub(crate) async fn requests(&self, vm: VmId) -> String {
        let node = self.engine.state().nodes.get(self.node).map(|node| node.name.clone()).unwrap_or_default();
        let mut text = String::new();
        for link in self.links() {
            // A process that has just ended has nothing to add.
            let records: Vec<Record> = link.call(&Order::Requests { vm: vm.0 }, &[]).await.unwrap_or_default();
            text.extend(records.iter().map(|record| record.print(&node)));
        }
        text
    }

    /// The requests since this daemon's start, by outcome.
    pub(crate) async fn count_requests(&self) -> Vec<(&'static str, u64)> {
        for link in self.links() {
            let Ok(Ok(new)) = timeout(COUNT_TIMEOUT, link.call::<Counts>(&Order::Count, &[])).await else { continue };
            for (outcome, total) in self.request_counts.lock().iter_mut() {
                *total = total.saturating_add(new.get(outcome).copied().unwrap_or(0));
            }
        }
        self.request_counts.lock().iter().map(|(outcome, count)| (outcome.name(), *count)).collect()
    }

    /// The text of the guest's file `denied`.
    pub(crate) async fn denied(&self, guest: Guest) -> String {
        for link in self.links() {
            // A process that has just ended has nothing to add.
            let _ended = self.collect(&link, guest).await;
        }
        self.denials.lock().get(&guest).cloned().unwrap_or_default().print()
    }

    async fn collect(&self, link: &Link, guest: Guest) -> io::Result<()> {
        let new = link.call(&Order::Collect { guest: guest.to_string() }, &[]).await?;
        let state = self.engine.state();
        let entrances = self.entrances.borrow();
        let mut denials = self.denials.lock();
        denials.entry(guest).or_default().append(new);
        denials.retain(|guest, _| {
            entrances.contains_key(guest) || guest.vm(&state).is_some_and(|vm| vm.power.is_on(self.node))
        });
        Ok(())
    }

    /// Takes over the gateways of earlier daemons.
    pub(crate) async fn adopt(&self) {
        let (adopted, listeners) = GatewayProcess::adopt_all(&self.sockets_dir).await;
        *self.adopted.lock() = adopted;
        *self.inherited.lock() = listeners;
    }

    pub(crate) fn take_inherited_listeners(&self) -> Vec<OwnedFd> {
        std::mem::take(&mut self.inherited.lock())
    }

    /// Runs until it is dropped, which leaves the processes to the next daemon. `resolvers` are the node's upstream DNS
    /// servers.
    pub(crate) async fn run(&self, resolvers: &[SocketAddr], ingress: Option<&IngressSockets>) {
        let adopted = std::mem::take(&mut *self.adopted.lock());
        let draining = adopted.into_iter().map(|process| self.supervise(process, Role::Draining, resolvers, ingress));
        // For those, the end of the link is no failure: they exit after their last connection.
        join(join_all(draining), self.run_current(resolvers, ingress)).await;
    }

    async fn run_current(&self, resolvers: &[SocketAddr], ingress: Option<&IngressSockets>) {
        let mut backoff = Backoff::new(RESTART_DELAY_MIN, RESTART_DELAY_MAX);
        while self.entrances.subscribe().wait_for(|guests| !guests.is_empty() || ingress.is_some()).await.is_ok() {
            let started = Instant::now();
            let ended = match GatewayProcess::spawn(&self.sockets_dir).await {
                Ok(process) => self.supervise(process, Role::Current, resolvers, ingress).await,
                Err(error) => Err(error),
            };
            let Err(error) = ended else { continue };
            blixard_util::warn!(%error, "the gateway has failed; restarting it");
            *self.failure.lock() = Some(format!("the gateway has failed: {error}"));
            if started.elapsed() > RESTART_DELAY_MAX {
                backoff.reset();
            }
            sleep(backoff.next_delay()).await;
            *self.failure.lock() = None;
        }
    }

    async fn supervise(
        &self,
        process: GatewayProcess,
        role: Role,
        resolvers: &[SocketAddr],
        ingress: Option<&IngressSockets>,
    ) -> io::Result<()> {
        self.links.lock().retain(|link| link.strong_count() > 0);
        self.links.lock().push(Arc::downgrade(&process.link));
        let orders = Orders { gateway: self, link: &process.link, role };
        let ended = tokio::select! {
            ended = orders.give(resolvers, ingress) => ended,
            ended = answers::serve(&self.engine, self.keys.as_deref(), &self.entrances, &process.link) => ended,
        };
        // One that has missed an order must not go on with the old rules.
        ended.and(process.end().await)
    }
}
