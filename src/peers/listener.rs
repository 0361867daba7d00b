//! The port at which other nodes, and users over TLS, come in: the handshake, who it is, what for, and on to whoever serves that.

use super::rpc::{ANSWER_WITHIN, Answer, Question, read, write};
use super::{Service, connect, leader_client};
use crate::ninep::tls::cert_info::{Holder, Purpose};
use crate::ninep::tls::handshake_limit::{Handshake, Handshakes};
use crate::ninep::tls::{HANDSHAKE_WITHIN, PeerAcceptor, ServerStream};
use futures::future::BoxFuture;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

/// How long it is waited before the next accept(2) when the machine has no descriptor or memory left for one.
pub(super) const ACCEPT_PAUSE: Duration = Duration::from_millis(200);
/// Connections of nodes at a time. Those of users are counted where 9P is served.
const CONNECTIONS_MAX: usize = 4096;
/// Of them, machines that want to join at a time. They have proved nothing, so that they have few places, and none of the others'.
pub const JOINS_MAX: usize = 16;

/// Who serves what comes in.
pub trait Served: Send + Sync + 'static {
    /// A connection for 9P, of a user or a node, to its end.
    fn ninep(&self, stream: ServerStream, holder: Holder, from: SocketAddr) -> BoxFuture<'static, ()>;
    /// What another member of Raft says, of at most so many bytes, and the answer. None: it is not for this node, or not yet.
    fn raft(&self, message: Vec<u8>) -> BoxFuture<'static, Option<Vec<u8>>>;
    /// The longest that it may say, in bytes.
    fn raft_bytes_max(&self) -> u32;
    /// A question to the node that leads the log, as bytes; the answer, too. None: the node has no log yet.
    fn lead(&self, question: Vec<u8>, of: Holder) -> BoxFuture<'static, Option<Vec<u8>>>;
    /// Returns when this node is no member any more.
    fn gone(&self, holder: Holder) -> BoxFuture<'static, ()>;
    /// The longest such question, in bytes.
    fn lead_bytes_max(&self) -> u32;
    /// A question of a node; `who` is None for one that wants to join.
    fn answer(&self, question: Question, who: Option<Holder>) -> BoxFuture<'static, Answer>;
}

/// Serves until `stop`.
pub async fn serve(listener: TcpListener, acceptor: PeerAcceptor, served: Arc<dyn Served>, stop: CancellationToken) {
    let handshakes = Handshakes::default();
    let joins = Arc::new(Semaphore::new(JOINS_MAX));
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            () = stop.cancelled() => break,
            Some(ended) = connections.join_next() => {
                if let Err(error) = ended { tracing::error!(%error, "a connection has panicked, and was closed") }
            }
            accepted = listener.accept(), if connections.len() < CONNECTIONS_MAX => match accepted {
                Ok((stream, from)) => {
                    let handshake = handshakes.begin(from);
                    let (acceptor, served, joins) = (acceptor.clone(), served.clone(), joins.clone());
                    connections.spawn(async move {
                        let taken = come_in(stream, from, &acceptor, &served, handshake, &joins).await;
                        if let Err(why) = taken {
                            tracing::warn!(%from, %why, "a connection was refused");
                        }
                    });
                }
                Err(error) => {
                    tracing::warn!(%error, "no connection could be accepted");
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                }
            },
        }
    }
    connections.shutdown().await;
}

/// A connection from its handshake to its end.
async fn come_in(
    stream: TcpStream,
    from: SocketAddr,
    acceptor: &PeerAcceptor,
    served: &Arc<dyn Served>,
    handshake: Handshake,
    joins: &Semaphore,
) -> Result<(), String> {
    connect::tend(&stream);
    let late = |_| format!("it has not proved who it is within {} s", HANDSHAKE_WITHIN.as_secs());
    let shaking = async { timeout(HANDSHAKE_WITHIN, acceptor.accept(stream)).await.map_err(late)? };
    let (stream, holder, protocol) = handshake.shake(shaking).await?;
    drop(handshake);
    let service = Service::of(protocol.as_deref());
    if matches!(service, Some(Service::Raft | Service::Lead)) {
        connect::hurry(stream.get_ref().0);
    }
    // What a node has open ends when it is removed; whose 9P is served is looked at there, and who asks is to hear it.
    let gone = match (&holder, service) {
        (Some(holder), Some(Service::Raft | Service::Lead)) => served.gone(holder.clone()),
        _ => Box::pin(std::future::pending()),
    };
    tokio::select! {
        biased;
        () = gone => Err("the node was removed".to_owned()),
        taken = take(stream, holder, service, from, served, joins) => taken,
    }
}

async fn take(
    stream: ServerStream,
    holder: Option<Holder>,
    service: Option<Service>,
    from: SocketAddr,
    served: &Arc<dyn Served>,
    joins: &Semaphore,
) -> Result<(), String> {
    let service = service.ok_or("it asks for a protocol that is not spoken here")?;
    match (service, holder) {
        (Service::Join, _) => {
            let many = |_| format!("{JOINS_MAX} others ask to be let in, which is the most at a time");
            let _place = joins.try_acquire().map_err(many)?;
            answer(stream, None, served).await
        }
        (_, None) => Err("the client has shown no certificate".to_owned()),
        (Service::Ninep, Some(holder)) => {
            served.ninep(stream, holder, from).await;
            Ok(())
        }
        (_, Some(holder)) => {
            holder.check_purpose(Purpose::Node)?;
            match service {
                Service::Ask => answer(stream, Some(holder), served).await,
                Service::Lead => lead(stream, holder, served).await,
                Service::Raft => raft(stream, served).await,
                Service::Ninep | Service::Join => Ok(()),
            }
        }
    }
}

/// Answers one message of another member's Raft after the other.
async fn raft(mut stream: ServerStream, served: &Arc<dyn Served>) -> Result<(), String> {
    loop {
        // Its end is no fault; nor is a message for who is not there yet, or not any more: the connection ends, and the other tries again.
        let Ok(message) = leader_client::read(&mut stream, served.raft_bytes_max()).await else { return Ok(()) };
        let Some(answer) = served.raft(message).await else { return Ok(()) };
        if let Err(error) = leader_client::write(&mut stream, &answer).await {
            tracing::debug!(%error, "an answer could not be given");
            return Ok(());
        }
    }
}

/// Answers one question after the other, until the other side has had enough.
async fn lead(mut stream: ServerStream, holder: Holder, served: &Arc<dyn Served>) -> Result<(), String> {
    loop {
        // Its end is no fault.
        let Ok(question) = leader_client::read(&mut stream, served.lead_bytes_max()).await else { return Ok(()) };
        // Whoever asks waits no longer, and asks another: what is carried on for nobody stands in the way of those who still wait.
        let Ok(answer) = timeout(leader_client::ANSWER_WITHIN, served.lead(question, holder.clone())).await else {
            return Ok(());
        };
        let answer = answer.ok_or("the node is starting and has no log yet")?;
        if let Err(error) = leader_client::write(&mut stream, &answer).await {
            tracing::debug!(%error, "an answer could not be given");
            return Ok(());
        }
    }
}

async fn answer(mut stream: ServerStream, who: Option<Holder>, served: &Arc<dyn Served>) -> Result<(), String> {
    let asked = timeout(HANDSHAKE_WITHIN, read(&mut stream)).await;
    let question: Question = asked.map_err(|_| "it has not said what it wants".to_owned())??;
    let conversation = async {
        let joins = matches!(question, Question::Join { .. });
        if joins != who.is_none() {
            return Err("a machine joins before it has a certificate, and asks everything else with it".to_owned());
        }
        let answer = served.answer(question, who).await;
        write(&mut stream, &answer).await
    };
    timeout(ANSWER_WITHIN, conversation).await.map_err(|_| "the answer took too long".to_owned())?
}
