//! What happens to visitors and to guests' connections when the daemon goes, and when the next one comes.

use super::fixture::{Cluster, Gateway, Site};
use blixard::gateway::ingress::protocol::Verdict;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio::time::sleep;
use tokio_util::task::AbortOnDropHandle;

type Connection = BufReader<TcpStream>;

/// Answers `hello`, and echoes a websocket. On /cut it leaves a response unfinished, and on /slow it gives none.
async fn start_server() -> (SocketAddr, AbortOnDropHandle<()>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let serving = tokio::spawn(async move {
        let mut clients = JoinSet::new();
        while let Ok((stream, _)) = listener.accept().await {
            clients.spawn(serve(BufReader::new(stream)));
        }
    });
    (address, AbortOnDropHandle::new(serving))
}

async fn serve(mut client: Connection) {
    loop {
        let head = read_head(&mut client).await;
        if head.contains("websocket") {
            let switch = "HTTP/1.1 101 Switching Protocols\r\nConnection: upgrade\r\nUpgrade: websocket\r\n\r\n";
            client.write_all(switch.as_bytes()).await.unwrap();
            let (mut input, mut output) = tokio::io::split(client);
            return drop(tokio::io::copy(&mut input, &mut output).await);
        }
        if head.is_empty() {
            return;
        }
        if head.contains("/slow") {
            return drop(client.read_to_end(&mut Vec::new()).await);
        }
        if head.contains("/cut") {
            return client.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\nhello").await.unwrap();
        }
        client.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 5\r\n\r\nhello").await.unwrap();
    }
}

/// In lower case. Empty at the end of the connection.
async fn read_head(connection: &mut Connection) -> String {
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") && connection.read_line(&mut head).await.is_ok_and(|count| count > 0) {}
    head.to_lowercase()
}

async fn connect(gateway: &Gateway) -> Connection {
    BufReader::new(TcpStream::connect(gateway.address).await.unwrap())
}

async fn send(connection: &mut Connection, name: &str, path: &str, headers: &str) {
    let (token, _) = blixard::util::token::generate(7).unwrap();
    let request = format!("GET {path} HTTP/1.1\r\nHost: {name}.localhost\r\nBlixard-Token: {token}\r\n{headers}\r\n");
    connection.write_all(request.as_bytes()).await.unwrap();
}

/// Returns the head.
async fn read_hello(connection: &mut Connection) -> String {
    let head = read_head(connection).await;
    assert!(head.starts_with("http/1.1 200"), "{head}");
    let mut body = [0; 5];
    connection.read_exact(&mut body).await.unwrap();
    assert_eq!(&body, b"hello");
    head
}

async fn open_websocket(gateway: &Gateway, name: &str) -> Connection {
    let mut connection = connect(gateway).await;
    send(&mut connection, name, "/", "Connection: upgrade\r\nUpgrade: websocket\r\n").await;
    assert!(read_head(&mut connection).await.starts_with("http/1.1 101"));
    connection
}

async fn echoes(websocket: &mut Connection) -> bool {
    websocket.write_u8(7).await.is_ok() && websocket.read_u8().await.is_ok_and(|byte| byte == 7)
}

/// The clock stands still, and jumps only when no task has work.
async fn let_pass(seconds: u64) {
    tokio::time::pause();
    for _ in 0..seconds {
        sleep(Duration::from_secs(1)).await;
    }
    tokio::time::resume();
}

#[tokio::test]
async fn streams_go_on_and_new_requests_wait_for_the_next_daemon() {
    let (cluster, (server, _serving)) = (Cluster::new(), start_server().await);
    cluster.set("private.localhost", Site::private(server));
    let (old, daemon) = Gateway::start(&cluster).await;
    let mut websocket = open_websocket(&old, "private").await;
    let mut kept_alive = connect(&old).await;
    send(&mut kept_alive, "private", "/", "").await;
    assert!(!read_hello(&mut kept_alive).await.contains("connection: close"));

    daemon.end().await;
    let_pass(1).await;
    let mut newcomer = connect(&old).await;
    send(&mut newcomer, "private", "/", "").await;
    send(&mut kept_alive, "private", "/", "").await;
    let_pass(20).await;
    assert!(echoes(&mut websocket).await);
    for waiting in [&newcomer, &kept_alive] {
        assert_eq!(waiting.get_ref().try_read(&mut [0]).unwrap_err().kind(), std::io::ErrorKind::WouldBlock);
    }

    let (_adopter, mut listeners) = old.adopt(&cluster).await;
    let _new = Gateway::start_on(&cluster, listeners.pop().unwrap()).await;
    assert!(!read_hello(&mut newcomer).await.contains("connection: close"));
    assert!(read_hello(&mut kept_alive).await.contains("connection: close"));
    let_pass(120).await;
    assert!(echoes(&mut websocket).await);
    assert_eq!(cluster.holds.receiver_count(), 1, "the websocket keeps its VM awake");

    drop((websocket, kept_alive));
    old.task.await.unwrap().unwrap();
}

#[tokio::test]
async fn without_a_daemon_only_public_streams_outlast_a_minute() {
    let (cluster, (server, _serving)) = (Cluster::new(), start_server().await);
    cluster.set("private.localhost", Site::private(server));
    cluster.set("public.localhost", Site::public(server));
    let (gateway, daemon) = Gateway::start(&cluster).await;
    let mut private = open_websocket(&gateway, "private").await;
    let mut public = open_websocket(&gateway, "public").await;
    daemon.end().await;
    let_pass(50).await;
    assert!(echoes(&mut private).await);
    let_pass(20).await;
    assert!(!echoes(&mut private).await && echoes(&mut public).await);
    let _waits = connect(&gateway).await;
    let_pass(60).await;
    assert_eq!(TcpStream::connect(gateway.address).await.unwrap_err().kind(), std::io::ErrorKind::ConnectionRefused);
    drop(public);
    gateway.task.await.unwrap().unwrap();
}

#[tokio::test]
async fn a_right_ends_its_streams_if_it_is_lost_during_or_after_the_restart() {
    let (cluster, (server, _serving)) = (Cluster::new(), start_server().await);
    let forbidden = Site { with_proof: Verdict::Forbidden { user: "ann".into() }, ..Site::private(server) };
    cluster.set("during.localhost", Site::public(server));
    cluster.set("after.localhost", Site::private(server));
    let (gateway, daemon) = Gateway::start(&cluster).await;
    let mut during = open_websocket(&gateway, "during").await;
    let mut after = open_websocket(&gateway, "after").await;
    daemon.end().await;
    let_pass(1).await;
    cluster.set("during.localhost", forbidden.clone());
    let _adopter = gateway.adopt(&cluster).await;
    assert!(during.read_u8().await.is_err() && echoes(&mut after).await);
    cluster.set("after.localhost", forbidden);
    assert!(after.read_u8().await.is_err());
}

#[tokio::test]
async fn the_log_has_the_cause_of_each_failure() {
    let (cluster, (server, serving)) = (Cluster::new(), start_server().await);
    cluster.set("site.localhost", Site::private(server));
    let (gateway, daemon) = Gateway::start(&cluster).await;
    let mut client = connect(&gateway).await;
    send(&mut client, "site", "/cut?key=sesame", "").await;
    let _reset = client.read_to_end(&mut Vec::new()).await;
    serving.abort();
    let _cancelled = serving.await;
    let mut client = connect(&gateway).await;
    send(&mut client, "site", "/", "").await;
    assert!(read_head(&mut client).await.starts_with("http/1.1 502"));
    let log = daemon.requests(server).await;
    for part in [" 127.0.0.1 ann GET site.localhost/cut 200 ", "the response was cut", "accepts no connection on port"]
    {
        assert!(log.contains(part), "{log}");
    }
    assert!(!log.contains("sesame"), "{log}");
}

#[tokio::test]
async fn silence_ends_a_request_once_and_a_websocket_with_its_cause() {
    let (cluster, (server, _serving)) = (Cluster::new(), start_server().await);
    cluster.set("site.localhost", Site::public(server));
    let (gateway, daemon) = Gateway::start(&cluster).await;
    let mut websocket = open_websocket(&gateway, "site").await;
    let mut client = connect(&gateway).await;
    send(&mut client, "site", "/slow", "").await;
    while cluster.holds.receiver_count() < 2 {
        sleep(Duration::from_millis(10)).await;
    }
    let_pass(320).await;
    assert!(read_head(&mut client).await.starts_with("http/1.1 504"));
    assert!(websocket.read_u8().await.is_err());
    let log = daemon.requests(server).await;
    assert!(log.contains("the response was cut: there was no data for 300 seconds"), "{log}");
}
