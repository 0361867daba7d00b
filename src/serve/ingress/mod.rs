//! The daemon's side of the names of VMs: starts the gateway with this node's listeners, and answers its questions.

mod acme;
mod certificates;
mod issuance;
mod listeners;
mod relay;
mod wait_limit;

pub(crate) use certificates::Certificates;
pub(crate) use relay::Relay;

use crate::ServeError;
use crate::tasks::{start_once, start_vital};
use blixard_config::Config;
use blixard_engine::{Engine, report};
use blixard_engine_agent::{Agent, GuestConnection, IngressSockets};
use blixard_engine_hypervisor::Channel;
use blixard_engine_state::ingress::{IngressReport, Listener, Site};
use blixard_engine_state::{Command, NodeId};
use blixard_fs::{Admission, Server};
use blixard_gateway::ingress::protocol::{Obstacle, Question, Route, Verdict, Visitor};
use blixard_gateway::link::{Call, Link};
use blixard_ninep::tls::https::HttpsAcceptor;
use blixard_util::supervisor::Supervisor;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use relay::{Claim, Opened};
use std::future::pending;
use std::io;
use std::net::SocketAddr;
use std::os::fd::AsFd;
use std::sync::Arc;
use tokio::net::UnixStream;
use tokio::sync::watch;

/// Open visits and connections together.
const CALLS_MAX: usize = 8_192;

struct Ingress {
    config: Config,
    node: NodeId,
    engine: Engine,
    agent: Agent,
    server: Server,
    certificates: Arc<Certificates>,
    relay: Arc<Relay>,
    https: Option<HttpsAcceptor>,
    listener: Listener,
    link: Link,
    /// None if this node serves no names.
    sockets: Option<IngressSockets>,
}

pub(super) async fn start(
    config: &Config,
    supervisor: &Supervisor,
    relay: Arc<Relay>,
    server: &Server,
    certificates: Arc<Certificates>,
    https: Option<HttpsAcceptor>,
) -> Result<(), ServeError> {
    let (link, far) = Link::pair().map_err(|error| ServeError::Failed(format!("cannot open a socket: {error}")))?;
    let mut listener = Listener {
        port: None,
        supplied: certificates.supplied_names(),
        dashboard: config.http.name.clone().zip(server.sessions().logins().endpoint().map(|endpoint| endpoint.port)),
    };
    if config.http.certificate.is_some() || config.http.proxy_port.is_some() {
        listener.supplied.extend(config.http.name.clone());
    }
    let mut inherited = relay.agent.take_inherited_listeners();
    let (mut opened, mut unavailable) = (Vec::new(), Vec::new());
    for address in config.ingress.listen.into_iter().chain(config.ingress.redirect) {
        let socket = listeners::open(address, &mut inherited).ok();
        // The kernel chooses the port if the setting has 0.
        listener.port.get_or_insert(socket.as_ref().and_then(listeners::address_of).unwrap_or(address).port());
        match socket {
            Some(socket) => opened.push(Arc::new(socket)),
            None => unavailable.push(address),
        }
    }
    drop(inherited);
    let listeners = watch::Sender::new(opened);
    let sockets = listener.port.map(|https_port| IngressSockets { link: far, https_port, listeners });
    let ingress = Arc::new(Ingress {
        config: config.clone(),
        node: relay.node,
        engine: relay.engine.clone(),
        agent: relay.agent.clone(),
        server: server.clone(),
        certificates,
        relay,
        https,
        listener,
        link,
        sockets,
    });
    start_vital(supervisor, "gateway", &ingress, Ingress::run_gateway)?;
    let waiting = ingress.clone();
    start_once(supervisor, "ingress-ports", move |stop| async move {
        stop.run_until_cancelled(waiting.wait_for_ports(&unavailable)).await;
    })?;
    start_vital(supervisor, "ingress", &ingress, Ingress::answer_all)?;
    start_vital(supervisor, "certificates", &ingress, Ingress::keep_certificates)
}

impl Ingress {
    async fn run_gateway(self: Arc<Ingress>) -> Result<(), String> {
        self.agent.run_gateway(&self.config.dns_upstream, self.sockets.as_ref()).await
    }

    async fn wait_for_ports(&self, unavailable: &[SocketAddr]) {
        if let Some(sockets) = &self.sockets {
            listeners::retry(unavailable, &sockets.listeners, &self.agent).await;
        }
        pending().await
    }

    async fn keep_certificates(self: Arc<Ingress>) -> Result<(), String> {
        let engine = &self.engine;
        if engine.state().ingress.listeners.get(&self.node).cloned().unwrap_or_default() != self.listener {
            let command = Command::Ingress(IngressReport::Listener(self.listener.clone()));
            report(engine, &[command]).await.map_err(|refusal| refusal.message)?;
        }
        let dashboard = async {
            if let (Some(name), Some(https)) = (&self.config.http.name, &self.https) {
                self.certificates.supply_dashboard(name, https).await;
            }
        };
        tokio::join!(dashboard, issuance::run(&self.certificates, &self.config.data_dir));
        Ok(())
    }

    /// All calls share this task, so that visitors cannot occupy more than one of the daemon's threads.
    async fn answer_all(self: Arc<Ingress>) -> Result<(), String> {
        if self.sockets.is_none() {
            return pending().await;
        }
        let mut calls = FuturesUnordered::new();
        loop {
            tokio::select! {
                Some(_ended) = calls.next() => {}
                accepted = self.link.accept(), if calls.len() < CALLS_MAX => {
                    let (call, _no_sockets) = accepted.map_err(|error| error.to_string())?;
                    calls.push(self.answer(call));
                }
            }
        }
    }

    async fn answer(&self, mut call: Call) -> io::Result<()> {
        match call.request().await? {
            Question::Certificate { host, is_challenge: true } => {
                call.reply(acme::response(&self.engine.state(), &host)).await
            }
            Question::Certificate { host, is_challenge: false } => {
                call.reply(self.certificates.for_host(&host).await).await
            }
            Question::Dashboard => call.reply(io::Result::Ok(self.server.dashboard_url())).await,
            Question::Visit(visitor) => {
                let admission = Admission::of(&self.server, visitor).await;
                call.reply(io::Result::Ok(admission.decision())).await?;
                tokio::select! {
                    () = call.ended() => Ok(()),
                    () = admission.outdated(&self.server) => call.reply(io::Result::Ok(())).await,
                }
            }
            Question::Connect(visitor) => Box::pin(self.connect(call, visitor)).await,
            Question::Hold { visitor, generation } => {
                let Some(site) = self.admitted_site(visitor).await else { return refuse(call).await };
                let Some(claim) = self.relay.reclaim(site.vm, generation).await else { return refuse(call).await };
                call.reply(io::Result::Ok(())).await?;
                self.hold(call, claim).await
            }
        }
    }

    async fn admitted_site(&self, visitor: Visitor) -> Option<Site> {
        let admission = Admission::of(&self.server, visitor).await;
        admission.site.filter(|_| matches!(admission.verdict, Verdict::Admitted { .. }))
    }

    async fn connect(&self, mut call: Call, visitor: Visitor) -> io::Result<()> {
        let Some(site) = self.admitted_site(visitor).await else { return refuse(call).await };
        let opened = tokio::select! {
            opened = self.relay.open(site.vm, site.port) => opened,
            () = call.ended() => return Ok(()),
        };
        match opened {
            Err(obstacle) => reply_route(&mut call, Err(obstacle)).await,
            Ok(Opened { guest: GuestConnection::Direct(stream), claim }) => {
                reply_route(&mut call, Ok(Route::Direct { generation: claim.vm.power.generation() })).await?;
                call.pass(&[stream.as_fd()]).await?;
                drop(stream);
                self.hold(call, claim).await
            }
            Ok(opened) => {
                let Ok((near, far)) = UnixStream::pair() else {
                    return reply_route(&mut call, Err(Obstacle::TooBusy)).await;
                };
                reply_route(&mut call, Ok(Route::Relayed)).await?;
                call.pass(&[far.as_fd()]).await?;
                drop(far);
                let mut client: Channel = Box::new(near);
                self.relay.copy(&mut client, opened).await?;
                call.reply(io::Result::Ok(())).await
            }
        }
    }

    /// Lasts as long as a direct connection.
    async fn hold(&self, mut call: Call, claim: Claim) -> io::Result<()> {
        tokio::select! {
            () = call.ended() => Ok(()),
            () = self.relay.left(&claim.vm) => call.reply(io::Result::Ok(())).await,
        }
    }
}

async fn reply_route(call: &mut Call, route: Result<Route, Obstacle>) -> io::Result<()> {
    call.reply(io::Result::Ok(route)).await
}

/// The gateway would take a call that ends without an answer for the end of the daemon.
async fn refuse(mut call: Call) -> io::Result<()> {
    call.reply(Err::<(), _>("the visitor is not admitted, or the VM has left")).await
}
