//! The way of Raft's messages, with real TLS on loopback.

use blixard::cluster::ca;
use blixard::ninep::identity::Identity;
use blixard::ninep::tls::cert_info::Holder;
use blixard::ninep::tls::{PeerAcceptor, ServerStream};
use blixard::peers::listener;
use blixard::peers::listener::Served;
use blixard::peers::raft_transport::Wires;
use blixard::peers::rpc::{Answer, Question};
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

const ANSWER_MAX: u32 = 1024;
const WITHIN: Duration = Duration::from_secs(5);
/// Says nothing for a while.
const SLOW: &[u8] = b"slow";
const SLOW_FOR: Duration = Duration::from_millis(200);

/// A member that answers each message with itself.
struct Echo;

impl Served for Echo {
    fn ninep(&self, _stream: ServerStream, _holder: Holder, _from: SocketAddr) -> BoxFuture<'static, ()> {
        Box::pin(std::future::ready(()))
    }

    fn gone(&self, _holder: Holder) -> BoxFuture<'static, ()> {
        Box::pin(std::future::pending())
    }

    fn raft(&self, message: Vec<u8>) -> BoxFuture<'static, Option<Vec<u8>>> {
        Box::pin(async move {
            if message == SLOW {
                tokio::time::sleep(SLOW_FOR).await;
            }
            Some(message)
        })
    }

    fn raft_bytes_max(&self) -> u32 {
        ANSWER_MAX
    }

    fn lead(&self, _question: Vec<u8>, _of: Holder) -> BoxFuture<'static, Option<Vec<u8>>> {
        Box::pin(std::future::ready(None))
    }

    fn lead_bytes_max(&self) -> u32 {
        0
    }

    fn answer(&self, _question: Question, _who: Option<Holder>) -> BoxFuture<'static, Answer> {
        Box::pin(std::future::ready(Answer::Refused(Refusal::denied("no permission"))))
    }
}

/// This node's wires to a member, and to one at whose address a machine is silent.
struct Bed {
    wires: Wires,
    identity: Arc<Identity>,
    handshakes: Arc<AtomicUsize>,
    at: SocketAddr,
    stop: CancellationToken,
    _peers: watch::Sender<Vec<Peer>>,
    _silent: TcpListener,
    _folder: TempDir,
}

const ANSWERS: u64 = 1;
const SILENT: u64 = 2;

impl Bed {
    async fn new() -> Bed {
        let folder = tempfile::tempdir().unwrap();
        ca::begin(folder.path(), ca::NamedNode { name: "alpha", number: 1 }, &[]).unwrap();
        let identity = Arc::new(Identity::read(&ca::node_identity(folder.path())).unwrap());
        let (port, silent) =
            (TcpListener::bind("127.0.0.1:0").await.unwrap(), TcpListener::bind("127.0.0.1:0").await.unwrap());
        let at = port.local_addr().unwrap();
        let peer = |raft, at: SocketAddr| Peer { raft, address: format!("127.0.0.1!{}", at.port()) };
        let peers = watch::Sender::new(vec![peer(ANSWERS, at), peer(SILENT, silent.local_addr().unwrap())]);
        let wires = Wires::new(identity.clone(), peers.subscribe());
        let (handshakes, stop) = (Arc::default(), CancellationToken::new());
        let mut bed = Bed { wires, identity, handshakes, at, stop, _peers: peers, _silent: silent, _folder: folder };
        bed.serve(port);
        bed
    }

    fn serve(&mut self, port: TcpListener) {
        let counted = self.handshakes.clone();
        let admit = Arc::new(move |_: &Holder| {
            counted.fetch_add(1, Ordering::SeqCst);
            Ok(())
        });
        let protocols: Vec<&[u8]> = Service::ALL.iter().map(|service| service.protocol()).collect();
        let acceptor = PeerAcceptor::new(&self.identity, admit, &protocols).unwrap();
        self.stop = CancellationToken::new();
        tokio::spawn(listener::serve(port, acceptor, Arc::new(Echo), self.stop.clone()));
    }

    async fn ask(&self, raft: u64, message: &[u8], within: Duration) -> Result<Vec<u8>, String> {
        self.wires.ask(raft, message.to_vec(), within, ANSWER_MAX).await
    }

    fn handshakes(&self) -> usize {
        self.handshakes.load(Ordering::SeqCst)
    }
}

impl Drop for Bed {
    fn drop(&mut self) {
        self.stop.cancel();
    }
}

#[tokio::test]
async fn one_connection_serves_one_message_after_the_other() {
    let bed = Bed::new().await;
    for message in [&b"one"[..], b"", b"three"] {
        assert_eq!(bed.ask(ANSWERS, message, WITHIN).await.unwrap(), message);
    }
    assert_eq!(bed.handshakes(), 1);
    let all = join_all((0..3).map(|_| bed.ask(ANSWERS, SLOW, WITHIN))).await;
    assert!(all.iter().all(|answer| answer.as_deref() == Ok(SLOW)), "{all:?}");
    let before = bed.handshakes();
    assert!((2..=3).contains(&before), "{before} for three at once");
    join_all((0..2).map(|_| bed.ask(ANSWERS, b"again", WITHIN))).await;
    assert_eq!(bed.handshakes(), before, "they are kept");
}

#[tokio::test]
async fn who_gives_up_leaves_a_connection_that_can_be_used() {
    let bed = Bed::new().await;
    assert_eq!(bed.ask(ANSWERS, b"one", WITHIN).await.unwrap(), b"one");
    for _ in 0..3 {
        bed.ask(ANSWERS, SLOW, SLOW_FOR / 4).await.unwrap_err();
        // In steps: on a host that stands still one long pause would end together with that of who answers.
        for _ in 0..20 {
            tokio::time::sleep(SLOW_FOR / 10).await;
        }
    }
    assert_eq!(bed.ask(ANSWERS, b"two", WITHIN).await.unwrap(), b"two", "the answer to this, and to nothing before");
    assert_eq!(bed.handshakes(), 1, "a slow disk is no reason for a handshake");
}

#[tokio::test]
async fn a_connection_that_has_ended_meanwhile_is_replaced() {
    let mut bed = Bed::new().await;
    assert_eq!(bed.ask(ANSWERS, b"one", WITHIN).await.unwrap(), b"one");
    bed.stop.cancel();
    let port = loop {
        match TcpListener::bind(bed.at).await {
            Ok(port) => break port,
            Err(_taken) => tokio::time::sleep(Duration::from_millis(5)).await,
        }
    };
    bed.serve(port);
    assert_eq!(bed.ask(ANSWERS, b"two", WITHIN).await.unwrap(), b"two");
    assert_eq!(bed.handshakes(), 2);
}

#[tokio::test]
async fn a_member_that_is_silent_costs_no_more_than_was_said() {
    let bed = Bed::new().await;
    let begun = Instant::now();
    let why = bed.ask(SILENT, b"?", Duration::from_millis(100)).await.unwrap_err();
    assert!(why.contains("no answer"), "{why}");
    assert!(begun.elapsed() < WITHIN, "{:?}", begun.elapsed());
    assert!(bed.ask(3, b"?", WITHIN).await.unwrap_err().contains("not known"));
    assert!(begun.elapsed() < WITHIN);
}
