//! The daemon's side of the names of VMs: starts the gateway with this node's listeners, and answers its questions.

mod acme;
mod certificates;
mod issuance;
mod relay;

pub(crate) use certificates::Certificates;
pub(crate) use relay::Relay;

use crate::ServeError;
use crate::tasks::start_vital;
use blixard_config::Config;
use blixard_engine::Engine;
use blixard_engine_agent::{Agent, report, until};
use blixard_engine_hypervisor::Channel;
use blixard_engine_state::ingress::{IngressReport, Listener};
use blixard_engine_state::rules::RULES_VOLUME_LIFECYCLE;
use blixard_engine_state::{Command, NodeId};
use blixard_fs::{Admission, Server};
use blixard_gateway::ingress::protocol::{Question, Verdict, Visitor};
use blixard_gateway::link::{Call, Link};
use blixard_ninep::tls::https::HttpsAcceptor;
use blixard_util::supervisor::Supervisor;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use std::future::pending;
use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use tokio::net::{TcpSocket, UnixStream};

/// Open visits and connections together.
const CALLS_MAX: usize = 8_192;
const BACKLOG: u32 = 1_024;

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
    /// The link's other end and the listeners. Clients wait in their backlog while the gateway restarts.
    sockets: Vec<OwnedFd>,
}

pub(super) fn start(
    config: &Config,
    supervisor: &Supervisor,
    relay: Arc<Relay>,
    server: &Server,
    certificates: Arc<Certificates>,
    https: Option<HttpsAcceptor>,
) -> Result<(), ServeError> {
    let (link, far) = Link::pair().map_err(|error| ServeError::Failed(format!("cannot open a socket: {error}")))?;
    let mut sockets = Vec::from_iter(config.ingress.listen.map(|_| far));
    let mut listener = Listener {
        port: None,
        supplied: certificates.supplied_names(),
        dashboard: config.http.name.clone().zip(server.sessions().logins().endpoint().map(|endpoint| endpoint.port)),
    };
    if config.http.certificate.is_some() || config.http.proxy_port.is_some() {
        listener.supplied.extend(config.http.name.clone());
    }
    for address in config.ingress.listen.into_iter().chain(config.ingress.redirect) {
        let failed = |error| ServeError::Failed(format!("cannot listen on {address} for [ingress]: {error}"));
        let (socket, port) = listen(address).map_err(failed)?;
        sockets.push(socket);
        listener.port.get_or_insert(port);
    }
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
    start_vital(supervisor, "ingress", &ingress, Ingress::answer_all)?;
    start_vital(supervisor, "certificates", &ingress, Ingress::keep_certificates)
}

fn listen(address: SocketAddr) -> io::Result<(OwnedFd, u16)> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    let port = socket.local_addr()?.port();
    Ok((socket.listen(BACKLOG)?.into_std()?.into(), port))
}

impl Ingress {
    async fn run_gateway(self: Arc<Ingress>) -> Result<(), String> {
        let sockets: Vec<_> = self.sockets.iter().map(OwnedFd::as_fd).collect();
        self.agent.run_gateway(&self.config.dns_upstream, &sockets).await
    }

    async fn keep_certificates(self: Arc<Ingress>) -> Result<(), String> {
        let engine = &self.engine;
        until(engine, || engine.state().rules() >= RULES_VOLUME_LIFECYCLE).await;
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
        if self.sockets.is_empty() {
            return pending().await;
        }
        let mut calls = FuturesUnordered::new();
        loop {
            tokio::select! {
                Some(_ended) = calls.next() => {}
                accepted = self.link.accept(), if calls.len() < CALLS_MAX => {
                    let (call, mut sockets) = accepted.map_err(|error| error.to_string())?;
                    calls.push(self.answer(call, sockets.pop()));
                }
            }
        }
    }

    async fn answer(&self, mut call: Call, socket: Option<OwnedFd>) -> io::Result<()> {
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
                call.reply(io::Result::Ok(&admission.verdict)).await?;
                tokio::select! {
                    () = call.ended() => Ok(()),
                    () = admission.outdated(&self.server) => Ok(()),
                }
            }
            Question::Connect(visitor) => {
                let client = UnixStream::from_std(socket.ok_or(io::ErrorKind::InvalidInput)?.into())?;
                Box::pin(self.connect(call, visitor, Box::new(client))).await
            }
        }
    }

    async fn connect(&self, mut call: Call, visitor: Visitor, mut client: Channel) -> io::Result<()> {
        let admission = Admission::of(&self.server, visitor).await;
        let (Verdict::Admitted { .. }, Some(site)) = (admission.verdict, admission.site) else { return Ok(()) };
        let opened = tokio::select! {
            opened = self.relay.open(site.vm, site.port) => opened,
            () = call.ended() => return Ok(()),
        };
        call.reply(io::Result::Ok(opened.as_ref().err())).await?;
        self.relay.copy(&mut client, opened.map_err(io::Error::other)?).await?;
        call.reply(io::Result::Ok(())).await
    }
}
