//! The daemon's side of the gateway. The process runs only while this node serves names, or a guest needs it.

mod answers;
pub(crate) mod authority;
mod policy;
mod process;
pub(crate) mod trust;

use self::policy::Surroundings;
use crate::{AgentOptions, KeyStore};
use blixard_engine::Engine;
use blixard_engine_host::net::{Entrance, Entrances};
use blixard_engine_state::{Guest, JobId, NodeId, ObjectKind, VmId};
use blixard_gateway::egress::denials::Denials;
use blixard_gateway::egress::policy::Policy;
use blixard_gateway::link::Link;
use blixard_gateway::protocol::Order;
use blixard_util::backoff::Backoff;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::os::fd::BorrowedFd;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

const RESTART_DELAY_MIN: Duration = Duration::from_millis(100);
const RESTART_DELAY_MAX: Duration = Duration::from_secs(10);
/// What a policy depends on. A change of the cluster's settings counts for its pools.
const POLICY_INPUTS: [ObjectKind; 5] =
    [ObjectKind::Vm, ObjectKind::Secret, ObjectKind::User, ObjectKind::Pool, ObjectKind::Node];

pub(crate) struct Gateway {
    engine: Engine,
    node: NodeId,
    keys: Option<Arc<KeyStore>>,
    entrances: watch::Sender<BTreeMap<Guest, Arc<Entrance>>>,
    /// To the process, while that runs.
    link: Mutex<Weak<Link>>,
    /// A VM's list outlasts its stop, which a refusal may have caused.
    denials: Mutex<BTreeMap<Guest, Denials>>,
    warning: Mutex<Option<String>>,
}

/// What the process has been told.
type Served = BTreeMap<Guest, (Arc<Entrance>, Policy)>;

impl Gateway {
    pub(crate) fn new(engine: &Engine, options: &AgentOptions) -> Gateway {
        Gateway {
            engine: engine.clone(),
            node: options.node,
            keys: options.key_store.clone(),
            entrances: watch::Sender::default(),
            link: Mutex::default(),
            denials: Mutex::default(),
            warning: Mutex::default(),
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
        self.warning.lock().clone()
    }

    /// The text of the guest's file `denied`.
    pub(crate) async fn denied(&self, guest: Guest) -> String {
        let link = self.link.lock().upgrade();
        if let Some(link) = link {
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
            entrances.contains_key(guest) || guest.vm(&state).is_some_and(|vm| vm.node == Some(self.node))
        });
        Ok(())
    }

    /// Runs until it is dropped. `resolvers` are the node's upstream DNS servers.
    pub(crate) async fn run(&self, resolvers: &[SocketAddr], ingress: &[BorrowedFd<'_>]) {
        let mut backoff = Backoff::new(RESTART_DELAY_MIN, RESTART_DELAY_MAX);
        while self.entrances.subscribe().wait_for(|guests| !guests.is_empty() || !ingress.is_empty()).await.is_ok() {
            let started = Instant::now();
            let Err(error) = self.run_process(resolvers, ingress).await else { continue };
            blixard_util::warn!(%error, "the gateway has failed; restarting it");
            *self.warning.lock() = Some(format!("the gateway has failed: {error}"));
            if started.elapsed() > RESTART_DELAY_MAX {
                backoff.reset();
            }
            sleep(backoff.next_delay()).await;
            *self.warning.lock() = None;
        }
    }

    async fn run_process(&self, resolvers: &[SocketAddr], ingress: &[BorrowedFd<'_>]) -> io::Result<()> {
        let (mut child, link) = process::spawn()?;
        let link = Arc::new(link);
        *self.link.lock() = Arc::downgrade(&link);
        let ended = tokio::select! {
            ended = self.give_orders(&link, resolvers, ingress) => ended,
            ended = answers::serve(&self.engine, self.keys.as_deref(), &self.entrances, &link) => ended,
        };
        // One that has missed an order must not go on with the old rules.
        ended.and(child.kill().await)
    }

    /// Returns when the process has no work left.
    async fn give_orders(&self, link: &Link, resolvers: &[SocketAddr], ingress: &[BorrowedFd<'_>]) -> io::Result<()> {
        if !ingress.is_empty() {
            link.call::<()>(&Order::Listen, ingress).await?;
        }
        let versions = || POLICY_INPUTS.map(|kind| self.engine.state().directory(kind).objects.seq);
        let mut entrances = self.entrances.subscribe();
        let mut changes = self.engine.changes();
        let mut surroundings = Surroundings::new(resolvers);
        let mut served = Served::new();
        loop {
            let seen = versions();
            let wanted = entrances.borrow_and_update().clone();
            surroundings.update(&self.engine.state()).await;
            self.reconcile(link, &mut served, wanted, &surroundings).await?;
            if served.is_empty() && ingress.is_empty() {
                return Ok(());
            }
            while versions() == seen {
                tokio::select! {
                    _ = entrances.changed() => break,
                    changed = changes.changed() => changed.map_err(io::Error::other)?,
                }
            }
        }
    }

    async fn reconcile(
        &self,
        link: &Link,
        served: &mut Served,
        wanted: BTreeMap<Guest, Arc<Entrance>>,
        surroundings: &Surroundings,
    ) -> io::Result<()> {
        let gone = served.extract_if(.., |guest, (old, _)| !wanted.get(guest).is_some_and(|new| Arc::ptr_eq(old, new)));
        for (guest, _) in Vec::from_iter(gone) {
            self.collect(link, guest).await?;
            link.call::<()>(&Order::Dismiss { guest: guest.to_string() }, &[]).await?;
        }
        for (guest, entrance) in wanted {
            let policy = surroundings.complete(policy::of(&self.engine.state(), guest));
            if served.get(&guest).is_none_or(|(_, known)| *known != policy) {
                let order = Order::Serve { guest: guest.to_string(), policy: policy.clone() };
                link.call::<()>(&order, &entrance.sockets()).await?;
                served.insert(guest, (entrance, policy));
            }
        }
        Ok(())
    }
}
