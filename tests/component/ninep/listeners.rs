//! The server's listening sockets: takeover, rejection, connection limits and cleanup.

use super::fixture::TestServer;
use super::toy_tree::ToyTree;
use crate::support::skip;
use crate::support::wait::wait_for;
use blixard::fs::ninep::limits::FIRST_MESSAGE_TIMEOUT;
use blixard::fs::ninep::{ListenError, Server, ServerOptions};
use blixard::ninep::client::Client;
use blixard::ninep::tls::cert_info::{CertInfo, CertPurpose};
use blixard::text::Dial;
use std::io::{Read, Write};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixListener;
use std::sync::Arc;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio_util::sync::CancellationToken;

async fn bind(dial: &str) -> Result<Server, ListenError> {
    Server::bind(Arc::new(ToyTree::default()), &[dial.parse().unwrap()], ServerOptions::default()).await
}

fn bind_error(result: Result<Server, ListenError>) -> String {
    result.err().expect("the bind must fail").to_string()
}

#[tokio::test]
async fn a_stale_socket_is_taken_over_and_a_live_one_is_not() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("new/sub/sock");
    let dial = format!("unix!{}", path.display());
    let first = bind(&dial).await.unwrap();
    assert_eq!(std::fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o666);
    assert!(bind_error(bind(&dial).await).starts_with("busy: another server listens on unix!"));
    drop(first);
    assert!(!path.exists(), "the socket is removed on drop");
    // A stale socket, as a killed server leaves it.
    drop(UnixListener::bind(&path).unwrap());
    assert!(path.exists());
    let second = bind(&dial).await.unwrap();
    // A socket that another process has put at the path is not removed.
    std::fs::remove_file(&path).unwrap();
    let _theirs = UnixListener::bind(&path).unwrap();
    drop(second);
    assert!(path.exists());
}

#[tokio::test]
async fn non_socket_file_is_not_replaced() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("precious");
    std::fs::write(&path, "data").unwrap();
    let message = bind_error(bind(&format!("unix!{}", path.display())).await);
    assert!(message.contains("exists and is not a socket"), "{message}");
    assert_eq!(std::fs::read(&path).unwrap(), b"data");
    let message = bind_error(bind("unix!/proc/nowhere/sock").await);
    assert!(message.starts_with("cannot listen on unix!/proc/nowhere/sock"), "{message}");
}

#[tokio::test]
async fn plain_tcp_is_loopback_only() {
    for dial in ["tcp!0.0.0.0!0", "tcp!::!0", "tcp!192.0.2.1!0", "tcp!*!0"] {
        let message = bind_error(bind(dial).await);
        assert!(message.starts_with("not permitted:") && message.contains("loopback only"), "{message}");
        assert!(message.contains("tls!") && message.contains("--insecure-listen"), "{message}");
    }
    let server = bind("tcp!127.0.0.1!0").await.unwrap();
    let dial = server.dials().unwrap().remove(0);
    assert!(matches!(&dial, Dial::Tcp { port, .. } if *port != 0));
    assert!(bind_error(bind(&dial.to_string()).await).starts_with("busy: another server"));
}

#[test]
fn shutdown_removes_the_socket_and_closes_connections() {
    let mut server = TestServer::start();
    let mut raw = server.session();
    assert!(server.socket.exists());
    server.stop();
    assert!(!server.socket.exists());
    assert!(raw.is_closed());
}

/// Time is paused, and jumps to the next deadline when all tasks are idle.
#[tokio::test(start_paused = true)]
async fn silent_connection_times_out() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("sock");
    let server = bind(&format!("unix!{}", path.display())).await.unwrap();
    let stop = CancellationToken::new();
    let serving = tokio::spawn(server.serve(stop.clone()));
    let started = tokio::time::Instant::now();
    let mut silent = tokio::net::UnixStream::connect(&path).await.unwrap();
    assert_eq!(silent.read(&mut [0; 1]).await.unwrap(), 0);
    assert!(started.elapsed() >= FIRST_MESSAGE_TIMEOUT);
    // After its first message, a client may stay idle indefinitely.
    let client = Client::connect(&Dial::Unix(path)).await.unwrap();
    tokio::time::sleep(100 * FIRST_MESSAGE_TIMEOUT).await;
    client.read_all("README").await.unwrap();
    stop.cancel();
    serving.await.unwrap();
}

#[test]
fn no_user_takes_more_connections_than_remain_for_others() {
    use blixard::fs::ninep::limits::CONNECTIONS_MAX;
    use blixard::fs::tree::sessions::USERS_CONNECTIONS_MAX;
    // Both ends of each connection are in this process.
    let (soft, hard) = descriptor_limits();
    let needed = 2 * CONNECTIONS_MAX as u64 + 100;
    let is_enough = hard.is_none_or(|hard| hard >= needed);
    if skip::unless(is_enough, format!("the descriptor limit is {hard:?}, and {needed} are needed")) {
        return;
    }
    set_soft_limit(soft.max(needed), hard);
    // TCP clients are unauthenticated here, so they count as a different user from Unix socket clients.
    let server = TestServer::start_with_guest_uids(None);
    let half = USERS_CONNECTIONS_MAX / 2;
    let all: Vec<_> = (0..half).map(|_| server.session_with_msize(8192)).collect();
    assert!(is_rejected(&mut server.connect().stream), "one more connection of the same user");
    let mut others: Vec<_> = (0..half / 2).map(|_| server.connect_tcp()).collect();
    others.iter_mut().for_each(|raw| raw.handshake(8192));
    assert!(is_rejected(&mut server.connect_tcp().stream), "one more connection of the second user");
    assert!(is_served(&server, CertPurpose::Node), "a node can still connect");
    assert!(is_served(&server, CertPurpose::User), "a third user can still connect");
    drop((all, others));
    wait_for("a free connection slot", || {
        let mut raw = server.connect();
        raw.stream.write_all(TVERSION).is_ok() && raw.try_receive().is_ok()
    });
}

/// Whether a connection with a certificate for `purpose` is served through the TLS acceptor.
fn is_served(server: &TestServer, purpose: CertPurpose) -> bool {
    let issued_ms = blixard::util::clock::system_millis().unwrap();
    let (name, serial, expires_ms) = ("beta".to_owned(), "1".to_owned(), issued_ms + 3_600_000);
    let cert_info = CertInfo { name, node: Some(2), serial, issued_ms, expires_ms, purpose, hosts: vec![] };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let (mut near, far) = tokio::io::duplex(8192);
        tokio::spawn({
            let acceptor = server.acceptor.clone();
            async move { acceptor.serve(far, cert_info, ([127, 0, 0, 1], 1).into()).await }
        });
        near.write_all(TVERSION).await.is_ok() && near.read_exact(&mut [0; 4]).await.is_ok()
    })
}

/// A Tversion.
const TVERSION: &[u8] = b"\x15\0\0\0\x64\xff\xff\0\x20\0\0\x08\x009P2000.L";

/// Whether the server closes the connection without answering Tversion.
fn is_rejected(stream: &mut (impl Read + Write)) -> bool {
    // The connection may be closed already.
    let _ = stream.write_all(TVERSION);
    matches!(stream.read(&mut [0; 1]), Ok(0) | Err(_))
}

fn descriptor_limits() -> (u64, Option<u64>) {
    let limits = rustix::process::getrlimit(rustix::process::Resource::Nofile);
    (limits.current.unwrap_or(u64::MAX), limits.maximum)
}

fn set_soft_limit(current: u64, maximum: Option<u64>) {
    let limits = rustix::process::Rlimit { current: Some(current), maximum };
    rustix::process::setrlimit(rustix::process::Resource::Nofile, limits).unwrap();
}
