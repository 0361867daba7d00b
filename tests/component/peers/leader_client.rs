//! The peer listener and the leader client, with real TLS on loopback. Silent peers and excess connections must not
//! block others. Time is paused, so all durations are simulated.

use crate::support::wait::{TEST_TIMEOUT, with_timeout};
use blixard::cluster::ca;
use blixard::ninep::identity::Identity;
use blixard::ninep::tls::cert_info::CertInfo;
use blixard::ninep::tls::{self, HANDSHAKE_TIMEOUT, PeerAcceptor, ServerStream};
use blixard::peers::archive::{ArchiveOffer, ArchiveRequest};
use blixard::peers::connect::open_channel;
use blixard::peers::leader_client::{LeaderCallError, LeaderClient, LeaderRequestClass, RESPONSE_TIMEOUT};
use blixard::peers::listener;
use blixard::peers::listener::{JOINS_MAX, PeerHandler};
use blixard::peers::rpc::{PeerRequest, PeerResponse, call_join};
use blixard::peers::{Peer, Service};
use blixard::text::Refusal;
use futures::future::{BoxFuture, join_all};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tempfile::TempDir;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;

/// The maximum request size.
const REQUEST_BYTES_MAX: u32 = 1024;
/// Tokio rounds timers up to this.
const TICK: Duration = Duration::from_millis(1);
/// The reply to every join request that reaches the handler.
const JOIN_REFUSAL: &str = "no permission: this node admits no others";

/// A node that echoes every request except `NEVER`, which it never answers.
#[derive(Default)]
struct Echo {
    /// Cancelled when a `NEVER` request arrives.
    received: CancellationToken,
    /// Cancelled when the handler of a `NEVER` request is dropped.
    abandoned: CancellationToken,
}

const NEVER: &[u8] = b"never";

impl PeerHandler for Echo {
    fn serve_ninep(&self, _stream: ServerStream, _cert: CertInfo, _from: SocketAddr) -> BoxFuture<'static, ()> {
        Box::pin(std::future::ready(()))
    }

    fn wait_for_removal(&self, _cert: CertInfo) -> BoxFuture<'static, ()> {
        Box::pin(std::future::pending())
    }

    fn handle_leader_request(&self, payload: Vec<u8>, _cert: CertInfo) -> BoxFuture<'static, Option<Vec<u8>>> {
        let (received, abandoned) = (self.received.clone(), self.abandoned.clone());
        Box::pin(async move {
            if payload == NEVER {
                let _guard = abandoned.drop_guard();
                received.cancel();
                std::future::pending::<()>().await;
            }
            Some(payload)
        })
    }

    fn leader_bytes_max(&self) -> u32 {
        REQUEST_BYTES_MAX
    }

    fn handle_raft(&self, message: Vec<u8>) -> BoxFuture<'static, Option<Vec<u8>>> {
        Box::pin(std::future::ready((message != NEVER).then_some(message)))
    }

    fn raft_bytes_max(&self) -> u32 {
        REQUEST_BYTES_MAX
    }

    fn handle_archive(&self, _request: ArchiveRequest) -> BoxFuture<'static, Result<ArchiveOffer, Refusal>> {
        Box::pin(std::future::ready(Ok(ArchiveOffer::Usable)))
    }

    fn accept_migration(&self, mut stream: ServerStream, cert: CertInfo) -> BoxFuture<'static, Result<(), String>> {
        Box::pin(async move {
            stream.write_all(cert.name.as_bytes()).await.unwrap_or_default();
            stream.shutdown().await.map_err(|error| error.to_string())
        })
    }

    fn handle_rpc(&self, _request: PeerRequest, _cert: Option<CertInfo>) -> BoxFuture<'static, PeerResponse> {
        Box::pin(std::future::ready(PeerResponse::Refused(Refusal::denied(JOIN_REFUSAL))))
    }
}

/// A leader client and two members: one that replies, and one whose address accepts connections but stays silent.
struct Fixture {
    client: LeaderClient,
    address: String,
    authority_sha256: [u8; 32],
    stop: CancellationToken,
    echo: Arc<Echo>,
    _silent: TcpListener,
    dir: TempDir,
}

const RESPONSIVE: u64 = 1;
const SILENT: u64 = 2;

impl Fixture {
    async fn new() -> Fixture {
        let dir = tempfile::tempdir().unwrap();
        ca::bootstrap(dir.path(), ca::NamedNode { name: "alpha", number: 1 }, &[]).unwrap();
        let identity = Arc::new(Identity::read(&ca::node_identity(dir.path())).unwrap());
        let protocols: Vec<&[u8]> = Service::ALL.iter().map(|service| service.protocol()).collect();
        let acceptor = PeerAcceptor::new(&identity, Arc::new(|_: &CertInfo| Ok(())), &protocols).unwrap();
        let listen = || async { TcpListener::bind("127.0.0.1:0").await.unwrap() };
        let (port, silent) = (listen().await, listen().await);
        let address = |listener: &TcpListener| format!("127.0.0.1!{}", listener.local_addr().unwrap().port());
        let peer = |raft, listener| Peer { raft, address: address(listener) };
        let (_, peers) = watch::channel(vec![peer(RESPONSIVE, &port), peer(SILENT, &silent)]);
        let stop = CancellationToken::new();
        let (address, authority_sha256) = (address(&port), identity.authority_sha256().unwrap());
        let client = LeaderClient::new(identity, peers);
        let echo = Arc::new(Echo::default());
        tokio::spawn(listener::serve(port, acceptor, echo.clone(), stop.clone()));
        Fixture { client, address, authority_sha256, stop, echo, _silent: silent, dir }
    }

    async fn request(&self, raft: u64, class: LeaderRequestClass, payload: &[u8]) -> Result<Vec<u8>, LeaderCallError> {
        self.client.call(raft, class, payload, REQUEST_BYTES_MAX).await
    }

    /// An unauthenticated connection that stays silent after the handshake.
    async fn unauthenticated_connection(&self) -> impl AsyncRead + AsyncWrite + Unpin + use<> {
        let stream = TcpStream::connect(self.address.replace('!', ":")).await.unwrap();
        let protocol = Service::Join.protocol();
        tls::connect_pinned(self.authority_sha256, "127.0.0.1", stream, protocol).await.unwrap()
    }

    async fn join_reaches_handler(&self) -> bool {
        let text = str::to_owned;
        let (name, address, release, request) = (text("beta"), text("beta!1"), text("1"), text(""));
        let payload =
            PeerRequest::Join { secret: [0; 16], name, address, entry_format: 1, state_format: 1, release, request };
        call_join(self.authority_sha256, &self.address, &payload).await.unwrap_err().message.contains(JOIN_REFUSAL)
    }
}

impl Drop for Fixture {
    fn drop(&mut self) {
        self.stop.cancel();
    }
}

/// Awaits network I/O in a test with paused time, and asserts that it waited for no timer.
///
/// A paused clock jumps to the next timer whenever all tasks are idle, even with data in flight. A running blocking
/// task prevents that, so no timeout can fire here, however slow the host is.
async fn instantly<T>(future: impl Future<Output = T>) -> T {
    let (release, released) = std::sync::mpsc::channel::<()>();
    let clock_hold = tokio::task::spawn_blocking(move || released.recv_timeout(TEST_TIMEOUT).is_ok());
    let started = Instant::now();
    let output = future.await;
    assert_eq!(started.elapsed(), Duration::ZERO, "it waited for a timer");
    release.send(()).unwrap();
    assert!(clock_hold.await.unwrap());
    output
}

#[tokio::test(start_paused = true)]
async fn requests_to_a_silent_member_share_one_timeout() {
    let fixture = Fixture::new().await;
    let started = Instant::now();
    let relayed = join_all((0..100).map(|_| fixture.request(SILENT, LeaderRequestClass::Relayed, b"?")));
    // This node's own request does not wait behind the relayed ones.
    let own = instantly(fixture.request(RESPONSIVE, LeaderRequestClass::Append, b"own"));
    let (relayed, own) = tokio::join!(biased; relayed, own);
    assert_eq!(own.unwrap(), b"own");
    assert!(relayed.iter().all(|response| matches!(response, Err(LeaderCallError::NotSent(_)))), "{relayed:?}");
    assert!(started.elapsed() <= RESPONSE_TIMEOUT + TICK, "{:?}", started.elapsed());
    let again = instantly(fixture.request(RESPONSIVE, LeaderRequestClass::Relayed, b"again")).await;
    assert_eq!(again.unwrap(), b"again", "relaying works with another leader");
}

#[tokio::test(start_paused = true)]
async fn cancelled_request_fails_the_queued_ones_promptly() {
    let fixture = Fixture::new().await;
    let started = Instant::now();
    // The caller drops the first request before its timeout.
    let cancel_after = Duration::from_millis(500);
    let request = || fixture.request(SILENT, LeaderRequestClass::Append, b"?");
    let (first, second) = tokio::join!(biased; timeout(cancel_after, request()), request());
    assert!(first.is_err(), "{first:?}");
    assert!(matches!(second, Err(LeaderCallError::NotSent(_))), "{second:?}");
    assert!(started.elapsed() <= cancel_after + TICK, "{:?}", started.elapsed());
}

#[tokio::test(start_paused = true)]
async fn abandoned_request_is_cancelled_on_the_server() {
    let fixture = Fixture::new().await;
    let started = Instant::now();
    let read = instantly(async {
        fixture.echo.received.cancelled().await;
        fixture.request(RESPONSIVE, LeaderRequestClass::Read, b"read").await
    });
    let (lost, read) = tokio::join!(fixture.request(RESPONSIVE, LeaderRequestClass::Append, NEVER), read);
    assert_eq!(read.unwrap(), b"read");
    assert!(matches!(lost, Err(LeaderCallError::Lost(_))), "{lost:?}");
    with_timeout("the server to drop the request", fixture.echo.abandoned.cancelled()).await;
    assert!(started.elapsed() <= RESPONSE_TIMEOUT + TICK, "{:?}", started.elapsed());
    // A request that arrives at the instant of a failure counts as queued behind it.
    tokio::time::advance(TICK).await;
    assert_eq!(instantly(fixture.request(RESPONSIVE, LeaderRequestClass::Append, b"next")).await.unwrap(), b"next");
}

#[tokio::test]
async fn a_migration_channel_joins_a_node_and_the_intended_source() {
    let Fixture { address, dir, .. } = &Fixture::new().await;
    let (node, user) = (ca::node_identity(dir.path()), dir.path().join("root.pem"));
    std::fs::write(&user, ca::issue_user_identity(dir.path(), "root", None).unwrap()).unwrap();
    std::fs::set_permissions(&user, std::os::unix::fs::PermissionsExt::from_mode(0o600)).unwrap();
    let [node, user] = [node, user].map(|path| Identity::read(&path).unwrap());
    for (identity, expected) in [(&node, "alpha"), (&user, "")] {
        let (mut channel, mut received) =
            (open_channel(identity, address, 1, Service::Migration).await.unwrap(), String::new());
        let _closed = with_timeout("the end of the channel", channel.read_to_string(&mut received)).await;
        assert_eq!(received, expected);
    }
    assert!(open_channel(&node, address, 2, Service::Migration).await.unwrap_err().contains("is not node 2"));
}

#[tokio::test(start_paused = true)]
async fn unauthenticated_connections_are_limited_and_time_out() {
    let fixture = Fixture::new().await;
    assert!(instantly(fixture.join_reaches_handler()).await);
    let mut connections = instantly(join_all((0..JOINS_MAX).map(|_| fixture.unauthenticated_connection()))).await;
    // The server may finish the last handshakes after the clients.
    let mut admitted = 0;
    while instantly(fixture.join_reaches_handler()).await {
        admitted += 1;
        assert!(admitted < 100, "a join beyond the limit must be rejected");
    }
    let response = instantly(fixture.request(RESPONSIVE, LeaderRequestClass::Append, b"node")).await;
    assert_eq!(response.unwrap(), b"node", "nodes have their own slots");
    tokio::time::advance(HANDSHAKE_TIMEOUT + TICK).await;
    for connection in &mut connections {
        let end = instantly(connection.read(&mut [0; 1])).await;
        assert!(matches!(end, Ok(0) | Err(_)), "{end:?}");
    }
    assert!(instantly(fixture.join_reaches_handler()).await, "the slots are free again");
}
