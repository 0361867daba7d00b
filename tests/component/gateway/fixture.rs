//! A gateway, and a fake daemon that leads each name to a TCP server of the test.

use blixard::gateway::ingress::protocol::{Decision, Obstacle, Question, Route, Target, Verdict, Visitor};
use blixard::gateway::ingress::request_log::Record;
use blixard::gateway::link::{Call, Link};
use blixard::gateway::process;
use blixard::gateway::protocol::{Credentials, Order, VERSION};
use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use tempfile::TempDir;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_util::task::AbortOnDropHandle;

/// What the daemon knows about a name.
#[derive(Clone)]
pub struct Site {
    pub server: SocketAddr,
    /// For a visitor with any proof.
    pub with_proof: Verdict,
    pub without_proof: Verdict,
    pub cors: Vec<String>,
}

impl Site {
    pub fn public(server: SocketAddr) -> Site {
        let anyone = Verdict::Admitted { user: None };
        Site { server, with_proof: anyone.clone(), without_proof: anyone, cors: Vec::new() }
    }

    /// Admits every proof as that of the user ann.
    pub fn private(server: SocketAddr) -> Site {
        let with_proof = Verdict::Admitted { user: Some("ann".into()) };
        Site { server, with_proof, without_proof: Verdict::NeedsLogin, cors: Vec::new() }
    }
}

/// What outlasts a daemon.
pub struct Cluster {
    sites: watch::Sender<BTreeMap<String, Site>>,
    /// Self-signed, for `*.apps.example`.
    pub certificate: rcgen::CertifiedKey<rcgen::KeyPair>,
    /// Each direct connection that a daemon knows of has a receiver.
    pub holds: watch::Sender<()>,
}

impl Cluster {
    pub fn new() -> Arc<Cluster> {
        let certificate = rcgen::generate_simple_self_signed(["*.apps.example".to_owned()]).unwrap();
        Arc::new(Cluster { sites: watch::Sender::default(), certificate, holds: watch::Sender::default() })
    }

    /// A name below `.localhost` is also served without TLS.
    pub fn set(&self, host: &str, site: Site) {
        self.sites.send_modify(|sites| drop(sites.insert(host.to_owned(), site)));
    }

    fn decide(&self, visitor: &Visitor) -> Decision {
        let Some(site) = self.sites.borrow().get(&visitor.host).cloned() else {
            return Decision { verdict: Verdict::UnknownName, target: None, cors: Vec::new() };
        };
        let verdict = if visitor.proof.is_some() { site.with_proof } else { site.without_proof };
        let target = Some(Target { vm: site.server.port().into(), port: site.server.port() });
        Decision { verdict, target, cors: site.cors }
    }

    async fn answer(self: Arc<Cluster>, mut call: Call) -> io::Result<()> {
        match call.request().await? {
            Question::Certificate { .. } => {
                let pem = self.certificate.cert.pem() + &self.certificate.signing_key.serialize_pem();
                call.reply(io::Result::Ok(Credentials(pem))).await
            }
            Question::Dashboard => call.reply(io::Result::Ok(Some("https://admin.example"))).await,
            Question::Visit(visitor) => {
                let mut changes = self.sites.subscribe();
                let decision = self.decide(&visitor);
                call.reply(io::Result::Ok(&decision)).await?;
                while self.decide(&visitor) == decision {
                    changes.changed().await.unwrap();
                }
                call.reply(io::Result::Ok(())).await
            }
            Question::Connect(visitor) => {
                let server = self.sites.borrow()[&visitor.host].server;
                let Ok(stream) = TcpStream::connect(server).await else {
                    return call.reply(io::Result::Ok(Err::<Route, _>(Obstacle::NoAnswer))).await;
                };
                let _hold = self.holds.subscribe();
                call.reply(io::Result::Ok(Ok::<_, Obstacle>(Route::Direct { generation: 1 }))).await?;
                call.pass(&[stream.as_fd()]).await?;
                drop(stream);
                call.ended().await;
                Ok(())
            }
            Question::Hold { .. } => {
                let _hold = self.holds.subscribe();
                call.reply(io::Result::Ok(())).await?;
                call.ended().await;
                Ok(())
            }
        }
    }
}

/// Dropping it ends the gateway.
pub struct Gateway {
    pub address: SocketAddr,
    pub task: AbortOnDropHandle<io::Result<()>>,
    dir: TempDir,
}

/// One daemon's link to one gateway. Dropping it is the daemon's end.
pub struct Daemon {
    pub link: Link,
    answering: AbortOnDropHandle<()>,
}

impl Gateway {
    pub async fn start(cluster: &Arc<Cluster>) -> (Gateway, Daemon) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        Gateway::start_on(cluster, listener.into_std().unwrap().into()).await
    }

    pub async fn start_on(cluster: &Arc<Cluster>, listener: OwnedFd) -> (Gateway, Daemon) {
        let (link, far) = Link::pair().unwrap();
        let serving = process::serve(Link::new(far).unwrap(), rustls::RootCertStore::empty());
        let listener = std::net::TcpListener::from(listener);
        let gateway = Gateway {
            address: listener.local_addr().unwrap(),
            task: AbortOnDropHandle::new(tokio::spawn(serving)),
            dir: tempfile::tempdir().unwrap(),
        };
        let adoptions = Link::listen(&gateway.dir.path().join("socket")).unwrap();
        link.call::<()>(&Order::AwaitAdoption, &[adoptions.as_fd()]).await.unwrap();
        let daemon = Daemon::attach(cluster, link).await;
        daemon.link.call::<()>(&Order::Listen, &[listener.as_fd()]).await.unwrap();
        (gateway, daemon)
    }

    /// Also returns the listeners that it has given up.
    pub async fn adopt(&self, cluster: &Arc<Cluster>) -> (Daemon, Vec<OwnedFd>) {
        let link = Link::connect(&self.dir.path().join("socket")).unwrap();
        let mut call = link.begin(&Order::Surrender, &[]).await.unwrap();
        assert_eq!(call.answer::<u32>().await.unwrap(), VERSION);
        let listeners = call.take().await.unwrap();
        (Daemon::attach(cluster, link).await, listeners)
    }
}

impl Daemon {
    async fn attach(cluster: &Arc<Cluster>, link: Link) -> Daemon {
        let (questions, far) = Link::pair().unwrap();
        // A gateway that has drained is gone by now.
        let _attached = link.call::<()>(&Order::Attach { https_port: 443 }, &[far.as_fd()]).await;
        let cluster = cluster.clone();
        let answering = tokio::spawn(async move {
            let mut calls = JoinSet::new();
            while let Ok((call, _)) = questions.accept().await {
                while calls.try_join_next().is_some() {}
                calls.spawn(cluster.clone().answer(call));
            }
        });
        Daemon { link, answering: AbortOnDropHandle::new(answering) }
    }

    /// The lines that the file `requests` would have for this server.
    pub async fn requests(&self, server: SocketAddr) -> String {
        let records: Vec<Record> = self.link.call(&Order::Requests { vm: server.port().into() }, &[]).await.unwrap();
        records.iter().map(|record| record.print("alpha")).collect()
    }

    pub async fn end(self) {
        drop(self.link);
        self.answering.abort();
        let _cancelled = self.answering.await;
    }
}
