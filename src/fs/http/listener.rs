//! The HTTP listener: accepts connections, performs the TLS handshake, and closes those that exceed a limit or whose
//! token is no longer valid.

use super::auth::Peer;
use super::limits::Limits;
use super::options::ServerOptions;
use super::routes;
use axum::Router;
use blixard_fs_tree::Tree;
use blixard_ninep::sockets;
use blixard_ninep::tls::HANDSHAKE_TIMEOUT;
use blixard_ninep::tls::handshake_limit::{HandshakeLimiter, HandshakeSlot};
use blixard_ninep::tls::https::HttpsAcceptor;
use blixard_util::task::{TaskKind, TaskSet};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::{Service, service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

static CONNECTION: TaskKind = TaskKind::new("http-connection");

/// The delay before retrying accept(2) when the host is out of descriptors or memory.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(200);
/// How long a connection stays open after its token has ended, so that a request that revokes its own token gets a
/// response. It can read no more from the tree.
const CLOSE_GRACE: Duration = Duration::from_secs(1);

/// An HTTP server that is bound to its socket.
pub struct Server {
    listener: TcpListener,
    /// The connections that have not presented a valid token.
    anonymous: HandshakeLimiter,
    shared: Arc<ServerShared>,
}

struct ServerShared {
    tree: Arc<dyn Tree>,
    router: Router,
    options: ServerOptions,
}

impl Server {
    pub async fn bind(tree: Arc<dyn Tree>, address: SocketAddr, options: ServerOptions) -> io::Result<Server> {
        if options.tls.is_none() && !address.ip().to_canonical().is_loopback() {
            return Err(io::Error::new(io::ErrorKind::InvalidInput, "plain HTTP is served on loopback only"));
        }
        let listener = TcpListener::bind(address).await?;
        options.sessions.logins().set_endpoint(options.endpoint(listener.local_addr()?));
        let router = routes::router(tree.clone(), options.limits);
        let shared = Arc::new(ServerShared { tree, router, options });
        Ok(Server { listener, anonymous: HandshakeLimiter::default(), shared })
    }

    /// The scheme and the bound address, with port 0 resolved.
    pub fn url(&self) -> io::Result<String> {
        Ok(format!("{}://{}", self.shared.options.scheme(), self.listener.local_addr()?))
    }

    /// Serves until `stop`, then closes all connections.
    pub async fn serve(&self, stop: CancellationToken) {
        let mut connections = TaskSet::new(&CONNECTION);
        loop {
            tokio::select! {
                () = stop.cancelled() => break,
                Some(_ended) = connections.join_next() => {}
                accepted = self.listener.accept() => match accepted {
                    Ok((stream, from)) => {
                        connections.spawn(self.shared.clone().serve_socket(stream, from, self.anonymous.admit(from)));
                    }
                    Err(error) => {
                        blixard_util::warn!(%error, "cannot accept an HTTP connection");
                        sleep(ACCEPT_RETRY_DELAY).await;
                    }
                },
            }
        }
        connections.shutdown().await;
    }
}

impl ServerShared {
    async fn serve_socket(self: Arc<Self>, stream: TcpStream, from: SocketAddr, slot: HandshakeSlot) {
        // Its TCP_USER_TIMEOUT also closes the connection of a client that stops reading.
        if let Err(error) = sockets::configure(&stream) {
            blixard_util::debug!(%from, %error, "cannot set the socket options of a connection");
        }
        let ended = match &self.options.tls {
            None => self.serve_requests(stream, from, slot).await,
            Some(acceptor) => self.serve_tls(acceptor, stream, from, slot).await,
        };
        if let Err(why) = ended {
            blixard_util::debug!(%from, why, "an HTTP connection ended");
        }
    }

    async fn serve_tls(
        &self,
        acceptor: &HttpsAcceptor,
        stream: TcpStream,
        from: SocketAddr,
        slot: HandshakeSlot,
    ) -> Result<(), String> {
        let timed_out = |_elapsed| "the TLS handshake timed out".to_owned();
        let handshake = async { timeout(HANDSHAKE_TIMEOUT, acceptor.accept(stream)).await.map_err(timed_out)? };
        let stream = slot.run(handshake).await?;
        self.serve_requests(stream, from, slot).await
    }

    async fn serve_requests<S>(&self, stream: S, from: SocketAddr, slot: HandshakeSlot) -> Result<(), String>
    where
        S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        let peer = Arc::new(Peer::new(self.tree.clone(), self.options.clone(), from));
        let (router, request_peer) = (TowerToHyperService::new(self.router.clone()), peer.clone());
        let service = service_fn(move |mut request: hyper::Request<Incoming>| {
            request.extensions_mut().insert(request_peer.clone());
            router.call(request)
        });
        let Limits { header_bytes_max, header_timeout, .. } = self.options.limits;
        let connection = http1::Builder::new()
            .timer(TokioTimer::new())
            .header_read_timeout(header_timeout)
            .max_header_size(header_bytes_max)
            .serve_connection(TokioIo::new(stream), service)
            .with_upgrades();
        let mut connection = pin!(connection);
        let why = tokio::select! {
            served = &mut connection => {
                served.map_err(|error| error.to_string())?;
                // A websocket watches its login itself, so that it can report the end to its client.
                if let Some(upgrade) = peer.take_upgrade() {
                    upgrade.await;
                }
                return Ok(());
            }
            ended = login_ended(&peer, slot) => ended?,
        };
        blixard_util::info!(%from, why, "an HTTP connection was closed");
        connection.as_mut().graceful_shutdown();
        let _served = timeout(CLOSE_GRACE, connection).await;
        Ok(())
    }
}

/// Returns the reason once the peer's token has ended. Fails if the peer is evicted before it presents one.
async fn login_ended(peer: &Peer, slot: HandshakeSlot) -> Result<String, String> {
    let logged_in = async {
        peer.logged_in().await;
        Ok(())
    };
    slot.run(logged_in).await?;
    drop(slot);
    Ok(peer.login_ended().await)
}
