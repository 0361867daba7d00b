//! Two real 9P servers, each behind a link that splits, delays, stalls and cuts its connections, and the real relay.

use crate::tree::{TestTree, ledger};
use crate::{random, trace};
use blixard_fs_ninep::{Server, ServerOptions};
use blixard_ninep::client::ClientOptions;
use blixard_ninep::relay::relay;
use blixard_text::Dial;
use blixard_util::task::{self, TaskKind};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt, ReadHalf, WriteHalf, split};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::CancellationToken;
use tokio::task::spawn;
use tokio::time::sleep;

static SERVER: TaskKind = TaskKind::new("server");
static RELAY: TaskKind = TaskKind::new("relay");
static FAULTS: AtomicBool = AtomicBool::new(false);

/// Longer than every timeout of the client and the relay.
const STALL_MILLIS_MAX: usize = 60_000;
/// Enough for a stall in each direction to end.
const SETTLE_TIME: Duration = Duration::from_secs(150);

#[derive(Debug, Clone, Copy)]
pub struct Setup {
    pub relay: bool,
    pub faults: bool,
}

pub struct Cluster {
    setup: Setup,
    stop: CancellationToken,
}

impl Cluster {
    /// Returns the client's connection too.
    pub async fn start(setup: Setup) -> (Cluster, UnixStream) {
        trace(format!("{setup:?}"));
        let cluster = Cluster { setup, stop: CancellationToken::new() };
        for (link, node) in [("link-a", "node-a"), ("link-b", "node-b")] {
            let _left_by_a_failed_seed = std::fs::remove_file(node);
            let server = Server::bind(Arc::new(TestTree), &[Dial::Unix(node.into())], ServerOptions::default()).await;
            SERVER.spawn(server.unwrap().serve(cluster.stop.clone())).detach();
            spawn(run_link(UnixListener::bind(link).unwrap(), node));
        }
        if !setup.relay {
            return (cluster, UnixStream::connect("link-a").await.unwrap());
        }
        let (ours, theirs) = UnixStream::pair().unwrap();
        let nodes = "unix!link-a,unix!link-b".parse().unwrap();
        RELAY.spawn(async move { relay(theirs, &nodes, &ClientOptions::default(), None).await.unwrap() }).detach();
        (cluster, ours)
    }

    pub fn start_faults(&self) {
        FAULTS.store(self.setup.faults, Ordering::Relaxed);
    }

    /// Ends the faults. The client must have closed its files.
    pub async fn settle(&self) {
        FAULTS.store(false, Ordering::Relaxed);
        sleep(SETTLE_TIME).await;
        assert_eq!(ledger().open_files, 0, "a server kept a file open after its clunk or the end of its connection");
    }

    /// Stops the servers while the client disconnects, and checks that nothing is left.
    pub async fn finish<C: Send + 'static>(self, client: C) {
        spawn(async {
            random::pause().await;
            drop(client);
        });
        random::pause().await;
        self.stop.cancel();
        self.settle().await;
        assert_eq!(task::status_lines(), [""; 0], "tasks have failed or are left");
        ledger().check_writes();
    }
}

async fn run_link(listener: UnixListener, node: &'static str) -> io::Result<()> {
    loop {
        let (from_client, to_client) = split(listener.accept().await?.0);
        let (from_node, to_node) = split(UnixStream::connect(node).await?);
        spawn(async { tokio::try_join!(forward(from_client, to_node), forward(from_node, to_client)) });
    }
}

async fn forward(mut from: ReadHalf<UnixStream>, mut to: WriteHalf<UnixStream>) -> io::Result<()> {
    loop {
        let mut chunk = vec![0; 1 + random::below(200)];
        let count = from.read(&mut chunk).await?;
        if count == 0 {
            return to.shutdown().await;
        }
        random::pause().await;
        if FAULTS.load(Ordering::Relaxed) && random::one_in(40) {
            if !random::one_in(3) {
                trace("a connection is cut");
                return Err(io::ErrorKind::ConnectionReset.into());
            }
            trace("a connection stalls");
            sleep(random::millis_below(STALL_MILLIS_MAX)).await;
        }
        to.write_all(&chunk[..count]).await?;
    }
}
