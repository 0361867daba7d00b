//! Keeps one gateway process in line with the guests and the listeners of this node.

use super::policy::{self, Surroundings};
use super::{Gateway, IngressSockets};
use blixard_engine_host::net::Entrance;
use blixard_engine_state::{Guest, ObjectKind};
use blixard_gateway::egress::policy::Policy;
use blixard_gateway::link::Link;
use blixard_gateway::protocol::Order;
use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::os::fd::AsFd;
use std::sync::Arc;

/// What a policy depends on. A change of the cluster's settings counts for its pools.
const POLICY_INPUTS: [ObjectKind; 5] =
    [ObjectKind::Vm, ObjectKind::Secret, ObjectKind::User, ObjectKind::Pool, ObjectKind::Node];

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Role {
    Current,
    /// It was started by an earlier daemon. It gets rules and answers for its connections, but no sockets.
    Draining,
}

/// What the process has been told.
type Served = BTreeMap<Guest, (Arc<Entrance>, Policy)>;

pub(super) struct Orders<'a> {
    pub(super) gateway: &'a Gateway,
    pub(super) link: &'a Link,
    pub(super) role: Role,
}

impl Orders<'_> {
    /// Returns when the current process has no work left.
    pub(super) async fn give(&self, resolvers: &[SocketAddr], ingress: Option<&IngressSockets>) -> io::Result<()> {
        let Some(ingress) = ingress else { return self.follow_guests(resolvers, self.role == Role::Current).await };
        self.link.call::<()>(&Order::Attach { https_port: ingress.https_port }, &[ingress.link.as_fd()]).await?;
        tokio::select! {
            ended = self.follow_guests(resolvers, false) => ended,
            ended = self.follow_listeners(ingress), if self.role == Role::Current => ended,
        }
    }

    async fn follow_listeners(&self, ingress: &IngressSockets) -> io::Result<()> {
        let mut listeners = ingress.listeners.subscribe();
        let mut given = 0;
        loop {
            let all = listeners.borrow_and_update().clone();
            for listener in all.iter().skip(given) {
                self.link.call::<()>(&Order::Listen, &[listener.as_fd()]).await?;
            }
            given = all.len();
            listeners.changed().await.map_err(io::Error::other)?;
        }
    }

    async fn follow_guests(&self, resolvers: &[SocketAddr], ends_with_last_guest: bool) -> io::Result<()> {
        let engine = &self.gateway.engine;
        let versions = || POLICY_INPUTS.map(|kind| engine.state().directory(kind).objects.seq);
        let mut entrances = self.gateway.entrances.subscribe();
        let mut changes = engine.changes();
        let mut surroundings = Surroundings::new(resolvers);
        let mut served = Served::new();
        loop {
            let seen = versions();
            let wanted = entrances.borrow_and_update().clone();
            surroundings.update(&engine.state()).await;
            self.reconcile(&mut served, wanted, &surroundings).await?;
            if served.is_empty() && ends_with_last_guest {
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
        served: &mut Served,
        wanted: BTreeMap<Guest, Arc<Entrance>>,
        surroundings: &Surroundings,
    ) -> io::Result<()> {
        let gone = served.extract_if(.., |guest, (old, _)| !wanted.get(guest).is_some_and(|new| Arc::ptr_eq(old, new)));
        for (guest, _) in Vec::from_iter(gone) {
            self.gateway.collect(self.link, guest).await?;
            self.link.call::<()>(&Order::Dismiss { guest: guest.to_string() }, &[]).await?;
        }
        for (guest, entrance) in wanted {
            let policy = surroundings.complete(policy::of(&self.gateway.engine.state(), guest));
            if served.get(&guest).is_none_or(|(_, known)| *known != policy) {
                let order = Order::Serve { guest: guest.to_string(), policy: Box::new(policy.clone()) };
                let sockets = if self.role == Role::Current { entrance.sockets().to_vec() } else { Vec::new() };
                self.link.call::<()>(&order, &sockets).await?;
                served.insert(guest, (entrance, policy));
            }
        }
        Ok(())
    }
}
