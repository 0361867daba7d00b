//! The peer listener and the leader client, with real TLS on loopback. Silent peers and excess connections must not
//! block others.

use blixard::cluster::ca;
use blixard::ninep::identity::Identity;
use blixard::ninep::tls::cert_info::CertInfo;
use blixard::ninep::tls::{self, HANDSHAKE_TIMEOUT, PeerAcceptor, ServerStream};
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
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;

/// The maximum request size.
const REQUEST_BYTES_MAX: u32 = 1024;
/// The delay that a loaded host may add to a timeout.
const SLACK: Duration = Duration::from_secs(6);

/// A node that echoes every request except `NEVER`, which it never answers.
struct Echo {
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
        let abandoned = self.abandoned.clone();
        Box::pin(async move {
            if payload == NEVER {
                let _guard = abandoned.drop_guard();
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

    fn handle_rpc(&self, _request: PeerRequest, _cert: Option<CertInfo>) -> BoxFuture<'static, PeerResponse> {
        Box::pin(std::future::ready(PeerResponse::Refused(Refusal::denied("no permission: nobody is let in here"))))
    }
}

/// A leader client and two members: one that replies, and one whose address accepts connections but stays silent.
struct Fixture {
    client: LeaderClient,
    address: String,
    authority_sha256: [u8; 32],
    stop: CancellationToken,
    abandoned: CancellationToken,
    _silent: TcpListener,
    _dir: TempDir,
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
        let (address, authority_sha256) = (address(&port), tls::authority_sha256(&identity).unwrap());
        let client = LeaderClient::new(identity, peers);
        let abandoned = CancellationToken::new();
        let echo = Arc::new(Echo { abandoned: abandoned.clone() });
        tokio::spawn(listener::serve(port, acceptor, echo, stop.clone()));
        Fixture { client, address, authority_sha256, stop, abandoned, _silent: silent, _dir: dir }
    }

    async fn request(&self, raft: u64, line: LeaderRequestClass, payload: &[u8]) -> Result<Vec<u8>, LeaderCallError> {
        self.client.call(raft, line, payload, REQUEST_BYTES_MAX).await
    }

    /// An unauthenticated connection that stays silent after the handshake.
    async fn unauthenticated_connection(&self) -> impl AsyncRead + AsyncWrite + Unpin + use<> {
        let stream = TcpStream::connect(self.address.replace('!', ":")).await.unwrap();
        let protocol = Service::Join.protocol();
        tls::connect_pinned(self.authority_sha256, "127.0.0.1", stream, protocol).await.unwrap()
    }

    /// Sends a join request and returns the refusal.
    async fn join(&self) -> Refusal {
        let text = str::to_owned;
        let (name, address, release, request) = (text("beta"), text("beta!1"), text("1"), text(""));
        let payload =
            PeerRequest::Join { secret: [0; 16], name, address, entry_format: 1, state_format: 1, release, request };
        call_join(self.authority_sha256, &self.address, &payload).await.unwrap_err()
    }
}

impl Drop for Fixture {
    fn drop(&mut self) {
        self.stop.cancel();
    }
}

#[tokio::test]
async fn requests_to_a_silent_member_share_one_timeout() {
    let fixture = Fixture::new().await;
    let started = Instant::now();
    let relayed = join_all((0..100).map(|_| fixture.request(SILENT, LeaderRequestClass::Relayed, b"?")));
    let own = async {
        // Let the relayed requests start or queue first.
        tokio::time::sleep(Duration::from_millis(100)).await;
        let response = fixture.request(RESPONSIVE, LeaderRequestClass::Append, b"own").await;
        (response, started.elapsed())
    };
    let (relayed, (own, own_elapsed)) = tokio::join!(relayed, own);
    assert_eq!(own.unwrap(), b"own");
    assert!(own_elapsed < RESPONSE_TIMEOUT, "{own_elapsed:?}: this node's own request waited behind relayed ones");
    assert!(relayed.iter().all(|response| matches!(response, Err(LeaderCallError::NotSent(_)))), "{relayed:?}");
    assert!(started.elapsed() < RESPONSE_TIMEOUT + SLACK, "{:?}", started.elapsed());
    assert_eq!(
        fixture.request(RESPONSIVE, LeaderRequestClass::Relayed, b"again").await.unwrap(),
        b"again",
        "relaying works with another leader"
    );
}

#[tokio::test]
async fn cancelled_request_fails_the_queued_ones_promptly() {
    let fixture = Fixture::new().await;
    let started = Instant::now();
    let own = Duration::from_millis(500);
    // The caller drops the first request before its timeout.
    let ask = || fixture.request(SILENT, LeaderRequestClass::Append, b"?");
    let (first, second) = tokio::join!(biased; timeout(own, ask()), ask());
    assert!(first.is_err(), "{first:?}");
    assert!(matches!(second, Err(LeaderCallError::NotSent(_))), "{second:?}");
    assert!(started.elapsed() < RESPONSE_TIMEOUT, "{:?}", started.elapsed());
}

#[tokio::test]
async fn abandoned_request_is_cancelled_on_the_server() {
    let fixture = Fixture::new().await;
    let (one, other) = (
        fixture.request(RESPONSIVE, LeaderRequestClass::Append, NEVER),
        fixture.request(RESPONSIVE, LeaderRequestClass::Read, b"read"),
    );
    let (lost, read) = tokio::join!(one, other);
    assert_eq!(read.unwrap(), b"read");
    assert!(matches!(lost, Err(LeaderCallError::Lost(_))), "{lost:?}");
    timeout(SLACK, fixture.abandoned.cancelled()).await.expect("the abandoned request must be cancelled on the server");
    assert_eq!(fixture.request(RESPONSIVE, LeaderRequestClass::Append, b"next").await.unwrap(), b"next");
}

#[tokio::test]
async fn unauthenticated_connections_are_limited_and_time_out() {
    let fixture = Fixture::new().await;
    assert!(fixture.join().await.message.contains("nobody is let in"));
    let mut connections = join_all((0..JOINS_MAX).map(|_| fixture.unauthenticated_connection())).await;
    let full = async {
        while fixture.join().await.message.contains("nobody is let in") {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    timeout(SLACK, full).await.expect("a join beyond the limit must be rejected");
    assert_eq!(
        fixture.request(RESPONSIVE, LeaderRequestClass::Append, b"node").await.unwrap(),
        b"node",
        "nodes have their own slots"
    );
    tokio::time::pause();
    tokio::time::advance(HANDSHAKE_TIMEOUT).await;
    tokio::time::resume();
    for connection in &mut connections {
        let end = timeout(SLACK, connection.read(&mut [0; 1])).await.expect("a silent connection must time out");
        assert!(matches!(end, Ok(0) | Err(_)), "{end:?}");
    }
    assert!(fixture.join().await.message.contains("nobody is let in"), "the slots are free again");
}
