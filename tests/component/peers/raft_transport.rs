//! The Raft transport, with real TLS on loopback.

use crate::support::wait::TEST_TIMEOUT;
use blixard::cluster::ca;
use blixard::ninep::identity::Identity;
use blixard::ninep::tls::cert_info::CertInfo;
use blixard::ninep::tls::{PeerAcceptor, ServerStream};
use blixard::peers::archive::{ArchiveOffer, ArchiveRequest};
use blixard::peers::listener;
use blixard::peers::listener::PeerHandler;
use blixard::peers::raft_transport::RaftTransport;
use blixard::peers::rpc::{PeerRequest, PeerResponse};
use blixard::peers::{Peer, Service};
use blixard::text::Refusal;
use futures::future::{BoxFuture, join_all};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tempfile::TempDir;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

const RESPONSE_BYTES_MAX: u32 = 1024;
/// A message whose reply is delayed.
const SLOW: &[u8] = b"slow";
const SLOW_DELAY: Duration = Duration::from_millis(200);

/// A member that echoes every message.
struct Echo;

impl PeerHandler for Echo {
    fn serve_ninep(&self, _stream: ServerStream, _cert: CertInfo, _from: SocketAddr) -> BoxFuture<'static, ()> {
        Box::pin(std::future::ready(()))
    }

    fn wait_for_removal(&self, _cert: CertInfo) -> BoxFuture<'static, ()> {
        Box::pin(std::future::pending())
    }

    fn handle_raft(&self, message: Vec<u8>) -> BoxFuture<'static, Option<Vec<u8>>> {
        Box::pin(async move {
            if message == SLOW {
                tokio::time::sleep(SLOW_DELAY).await;
            }
            Some(message)
        })
    }

    fn raft_bytes_max(&self) -> u32 {
        RESPONSE_BYTES_MAX
    }

    fn handle_leader_request(&self, _request: Vec<u8>, _cert: CertInfo) -> BoxFuture<'static, Option<Vec<u8>>> {
        Box::pin(std::future::ready(None))
    }

    fn leader_bytes_max(&self) -> u32 {
        0
    }

    fn handle_archive(&self, _request: ArchiveRequest) -> BoxFuture<'static, Result<ArchiveOffer, Refusal>> {
        Box::pin(std::future::ready(Ok(ArchiveOffer::Usable)))
    }

    fn accept_migration(&self, _stream: ServerStream, _cert: CertInfo) -> BoxFuture<'static, Result<(), String>> {
        Box::pin(std::future::ready(Ok(())))
    }

    fn handle_rpc(&self, _request: PeerRequest, _cert: Option<CertInfo>) -> BoxFuture<'static, PeerResponse> {
        Box::pin(std::future::ready(PeerResponse::Refused(Refusal::denied("no permission"))))
    }
}

/// A transport and two members: one that replies, and one whose address accepts connections but stays silent.
struct Fixture {
    transport: RaftTransport,
    identity: Arc<Identity>,
    handshakes: Arc<AtomicUsize>,
    address: SocketAddr,
    stop: CancellationToken,
    peers: watch::Sender<Vec<Peer>>,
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
        let (port, silent) =
            (TcpListener::bind("127.0.0.1:0").await.unwrap(), TcpListener::bind("127.0.0.1:0").await.unwrap());
        let address = port.local_addr().unwrap();
        let peer = |raft, address: SocketAddr| Peer { raft, address: format!("127.0.0.1!{}", address.port()) };
        let peers = watch::Sender::new(vec![peer(RESPONSIVE, address), peer(SILENT, silent.local_addr().unwrap())]);
        let transport = RaftTransport::new(identity.clone(), peers.subscribe());
        let (handshakes, stop) = (Arc::default(), CancellationToken::new());
        let mut fixture = Fixture { transport, identity, handshakes, address, stop, peers, _silent: silent, _dir: dir };
        fixture.serve(port);
        fixture
    }

    fn serve(&mut self, port: TcpListener) {
        let counted = self.handshakes.clone();
        let admit = Arc::new(move |_: &CertInfo| {
            counted.fetch_add(1, Ordering::SeqCst);
            Ok(())
        });
        let protocols: Vec<&[u8]> = Service::ALL.iter().map(|service| service.protocol()).collect();
        let acceptor = PeerAcceptor::new(&self.identity, admit, &protocols).unwrap();
        self.stop = CancellationToken::new();
        tokio::spawn(listener::serve(port, acceptor, Arc::new(Echo), self.stop.clone()));
    }

    async fn request(&self, raft: u64, message: &[u8], timeout: Duration) -> Result<Vec<u8>, String> {
        self.transport.call(raft, message.to_vec(), timeout, RESPONSE_BYTES_MAX).await
    }

    fn handshakes(&self) -> usize {
        self.handshakes.load(Ordering::SeqCst)
    }
}

impl Drop for Fixture {
    fn drop(&mut self) {
        self.stop.cancel();
    }
}

#[tokio::test]
async fn connections_are_reused() {
    let fixture = Fixture::new().await;
    for message in [&b"one"[..], b"", b"three"] {
        assert_eq!(fixture.request(RESPONSIVE, message, TEST_TIMEOUT).await.unwrap(), message);
    }
    assert_eq!(fixture.handshakes(), 1);
    let all = join_all((0..3).map(|_| fixture.request(RESPONSIVE, SLOW, TEST_TIMEOUT))).await;
    assert!(all.iter().all(|response| response.as_deref() == Ok(SLOW)), "{all:?}");
    let before = fixture.handshakes();
    assert!((2..=3).contains(&before), "{before} handshakes for three concurrent requests");
    join_all((0..2).map(|_| fixture.request(RESPONSIVE, b"again", TEST_TIMEOUT))).await;
    assert_eq!(fixture.handshakes(), before, "connections are pooled");
}

#[tokio::test]
async fn connection_is_reusable_after_a_timeout() {
    let fixture = Fixture::new().await;
    assert_eq!(fixture.request(RESPONSIVE, b"one", TEST_TIMEOUT).await.unwrap(), b"one");
    for _ in 0..3 {
        fixture.request(RESPONSIVE, SLOW, SLOW_DELAY / 4).await.unwrap_err();
        // Sleep in steps: if the host stalls, one long sleep would end together with the server's delay.
        for _ in 0..20 {
            tokio::time::sleep(SLOW_DELAY / 10).await;
        }
    }
    assert_eq!(
        fixture.request(RESPONSIVE, b"two", TEST_TIMEOUT).await.unwrap(),
        b"two",
        "the reply belongs to this request, not an earlier one"
    );
    assert_eq!(fixture.handshakes(), 1, "a slow reply does not cause a reconnect");
}

#[tokio::test]
async fn closed_connection_is_replaced() {
    let mut fixture = Fixture::new().await;
    assert_eq!(fixture.request(RESPONSIVE, b"one", TEST_TIMEOUT).await.unwrap(), b"one");
    fixture.stop.cancel();
    let port = loop {
        match TcpListener::bind(fixture.address).await {
            Ok(port) => break port,
            Err(_taken) => tokio::time::sleep(Duration::from_millis(5)).await,
        }
    };
    fixture.serve(port);
    assert_eq!(fixture.request(RESPONSIVE, b"two", TEST_TIMEOUT).await.unwrap(), b"two");
    assert_eq!(fixture.handshakes(), 2);
}

#[tokio::test(start_paused = true)]
async fn request_to_a_silent_member_respects_its_timeout() {
    let fixture = Fixture::new().await;
    let started = Instant::now();
    let error = fixture.request(SILENT, b"?", Duration::from_millis(100)).await.unwrap_err();
    assert!(error.contains("no response"), "{error}");
    assert!((100..=101).contains(&started.elapsed().as_millis()), "{:?} of simulated time", started.elapsed());
}

#[tokio::test(start_paused = true)]
async fn request_to_an_unknown_member_fails_at_once() {
    let fixture = Fixture::new().await;
    let started = Instant::now();
    let error = fixture.request(3, b"?", TEST_TIMEOUT).await.unwrap_err();
    assert!(error.contains("not yet known"), "{error}");
    assert_eq!(started.elapsed(), Duration::ZERO, "in simulated time");
}

#[tokio::test]
async fn a_call_follows_an_address_change() {
    let fixture = Fixture::new().await;
    let moved = Peer { raft: RESPONSIVE, address: format!("localhost!{}", fixture.address.port()) };
    // The address changes while the first connection is being made.
    let change_address = async { fixture.peers.send_replace(vec![moved]) };
    let (response, _) = tokio::join!(fixture.request(RESPONSIVE, b"one", TEST_TIMEOUT), change_address);
    assert_eq!(response.unwrap(), b"one");
    assert!(fixture.handshakes() <= 2, "{} handshakes", fixture.handshakes());
}
