//! The HTTP frontend over raw connections: its limits, and the end of streams. tests/system has the tests with curl.

use super::harness::Cluster;
use super::tokens::{credential, id_of, request};
use crate::support::wait::{wait_for_async, with_timeout};
use blixard::fs::http::{Limits, Server, ServerOptions};
use blixard::fs::tree::sessions::ConnectionIdentity;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

const BRIEF: Duration = Duration::from_millis(500);

pub struct Fixture {
    pub cluster: Cluster,
    pub address: String,
    /// A token of root.
    pub token: String,
    _tasks: AbortOnDropHandle<()>,
}

impl Fixture {
    pub async fn new(limits: Limits) -> Fixture {
        Fixture::on(Cluster::new().await, limits).await
    }

    pub async fn on(cluster: Cluster, limits: Limits) -> Fixture {
        let options = ServerOptions { sessions: cluster.server.sessions().clone(), limits, ..Default::default() };
        let tree = cluster.server.clone();
        let server = Server::bind(Arc::new(tree.clone()), "127.0.0.1:0".parse().unwrap(), options).await.unwrap();
        let address = server.url().unwrap().replace("http://", "");
        let tasks = tokio::spawn(async move {
            tokio::join!(server.serve(CancellationToken::new()), tree.watch_sessions());
        });
        let token = request(&cluster, "root", "issue").await.unwrap();
        Fixture { cluster, address, token, _tasks: AbortOnDropHandle::new(tasks) }
    }

    pub async fn send(&self, text: &str) -> TcpStream {
        let mut stream = TcpStream::connect(&self.address).await.unwrap();
        stream.write_all(text.as_bytes()).await.unwrap();
        stream
    }

    /// Sends a request as root, and returns the whole response. `rest` has the further headers and the body.
    pub async fn exchange(&self, line: &str, rest: &str) -> String {
        let text = format!("{}Connection: close\r\n{rest}", head(line, &self.token));
        read_to_close(&mut self.send(&text).await).await
    }

    /// Opens `/events`, and waits for the response's headers.
    async fn follow_events(&self, token: &str) -> TcpStream {
        let mut stream = self.send(&(head("GET /tree/events", token) + "\r\n")).await;
        assert!(read_until(&mut stream, "\r\n\r\n").await.starts_with("HTTP/1.1 200"));
        stream
    }
}

pub fn head(line: &str, token: &str) -> String {
    format!("{line} HTTP/1.1\r\nHost: node:5680\r\nAuthorization: Bearer {token}\r\n")
}

pub fn with_body(body: &str) -> String {
    format!("Content-Length: {}\r\n\r\n{body}", body.len())
}

pub fn status(response: &str) -> &str {
    response.split(' ').nth(1).unwrap_or(response)
}

pub async fn read_until(stream: &mut TcpStream, end: &str) -> String {
    let mut text = Vec::new();
    while !text.ends_with(end.as_bytes()) {
        text.push(with_timeout(end, stream.read_u8()).await.unwrap());
    }
    String::from_utf8(text).unwrap()
}

pub async fn read_to_close(stream: &mut TcpStream) -> String {
    let mut text = Vec::new();
    // A close with unread input is a reset.
    let _reset = with_timeout("the close", stream.read_to_end(&mut text)).await;
    String::from_utf8(text).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn oversized_headers_and_bodies_are_refused() {
    let http = Fixture::new(Limits { body_bytes_max: 4096, ..Limits::default() }).await;
    let padded = |bytes: usize| format!("X-Padding: {}\r\n\r\n", "x".repeat(bytes));
    assert_eq!(status(&http.exchange("GET /tree/me", &padded(15 << 10)).await), "200");
    assert_eq!(status(&http.exchange("GET /tree/me", &padded(16 << 10)).await), "431");

    let full = format!("{:<4096}", "name=bob");
    assert_eq!(status(&http.exchange("POST /tree/users/new", &with_body(&full)).await), "200");
    let announced = http.exchange("POST /tree/users/new", "Content-Length: 4097\r\n\r\n").await;
    assert!(status(&announced) == "413" && announced.ends_with("the limit is 4K\n"), "{announced}");
    let chunked = format!("Transfer-Encoding: chunked\r\n\r\n1000\r\n{:<4096}\r\n1\r\n \r\n0\r\n\r\n", "name=eve");
    assert_eq!(status(&http.exchange("POST /tree/users/new", &chunked).await), "413");
    assert!(http.cluster.find("users/bob").is_ok() && http.cluster.find("users/eve").is_err());
}

#[tokio::test(flavor = "multi_thread")]
async fn silent_slow_and_idle_connections_are_closed_but_streams_are_not() {
    let http = Fixture::new(Limits { header_timeout: BRIEF, body_timeout: BRIEF, ..Limits::default() }).await;
    let mut events = http.follow_events(&http.token).await;
    let mut silent = http.send("").await;
    let mut slow = http.send("GET /healthz HTTP/1.1\r\nHost: no").await;
    let mut idle = http.send(&(head("GET /tree/me", &http.token) + "\r\n")).await;
    let stalled = http.exchange("POST /tree/users/new", "Content-Length: 20\r\n\r\nname=bob\n").await;
    assert_eq!(status(&stalled), "408");
    assert!(http.cluster.find("users/bob").is_err(), "a part of a body is not written");
    assert_eq!([read_to_close(&mut silent).await, read_to_close(&mut slow).await], ["", ""]);
    assert_eq!(status(&read_to_close(&mut idle).await), "200");

    http.cluster.write("users/new", "name=late").await.unwrap();
    read_until(&mut events, "users/late").await;
    drop(events);
    wait_for_async("the end of all sessions", || http.cluster.server.sessions().all().is_empty()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn connections_are_bounded_and_cannot_lock_others_out() {
    let http = Fixture::new(Limits { header_timeout: Duration::from_secs(3_600), ..Limits::default() }).await;
    let mut events = http.follow_events(&http.token).await;
    let mut anonymous = Vec::new();
    for _ in 0..129 {
        anonymous.push(http.send("").await);
    }
    assert_eq!(read_to_close(&mut anonymous[0]).await, "", "the oldest is evicted");
    assert_eq!(status(&http.exchange("GET /healthz", "\r\n").await), "200");
    http.cluster.write("users/new", "name=late").await.unwrap();
    read_until(&mut events, "users/late").await;

    let token = request(&http.cluster, "ann", "issue").await.unwrap();
    let identity =
        ConnectionIdentity { user: "ann".into(), credential: credential(&token), auth_method: "", from: String::new() };
    let _share: Vec<_> =
        std::iter::from_fn(|| http.cluster.server.sessions().register(identity.clone()).ok()).collect();
    let mut refused = http.send(&(head("GET /tree/me", &token) + "Connection: close\r\n\r\n")).await;
    let refused = read_to_close(&mut refused).await;
    assert!(status(&refused) == "503" && refused.contains("reserved for others"), "{refused}");
    assert_eq!(status(&http.exchange("GET /tree/me", "\r\n").await), "200");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stream_is_aborted_when_its_token_is_revoked_or_expires_or_its_user_is_deleted() {
    let http = Fixture::new(Limits::default()).await;
    let mut kept = http.follow_events(&http.token).await;
    for (issue, end) in [("issue", "revoke"), ("issue expires=2s", ""), ("issue", "delete")] {
        let token = request(&http.cluster, "ann", issue).await.unwrap();
        let mut events = http.follow_events(&token).await;
        match end {
            "revoke" => drop(request(&http.cluster, "ann", &format!("revoke token={}", id_of(&token))).await.unwrap()),
            "delete" => http.cluster.write("users/ann/ctl", "delete").await.unwrap(),
            _ => {}
        }
        assert_eq!(read_to_close(&mut events).await, "", "neither an event nor the last chunk after '{end}'");
    }
    http.cluster.write("users/new", "name=late").await.unwrap();
    read_until(&mut kept, "users/late").await;

    let revoke = with_body(&format!("revoke token={}", id_of(&http.token)));
    assert_eq!(status(&http.exchange("POST /tree/users/root/tokens", &revoke).await), "200");
    assert_eq!(status(&http.exchange("GET /tree/me", "\r\n").await), "401");
}

#[tokio::test(flavor = "multi_thread")]
async fn each_request_of_a_connection_has_its_own_user() {
    let http = Fixture::new(Limits::default()).await;
    let vic = request(&http.cluster, "vic", "issue").await.unwrap();
    let requests = [&http.token, &vic].map(|token| head("GET /tree/me", token) + "\r\n").concat();
    let text = requests + "GET /tree/me HTTP/1.1\r\nConnection: close\r\n\r\n";
    let responses = read_to_close(&mut http.send(&text).await).await;
    let lines = responses.lines().filter(|line| line.starts_with("user ") || line.starts_with("HTTP/1.1 4"));
    assert_eq!(lines.collect::<Vec<_>>(), ["user root", "user vic", "HTTP/1.1 401 Unauthorized"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn pages_of_other_sites_cannot_write() {
    let http = Fixture::new(Limits::default()).await;
    for (headers, expected) in [
        ("Sec-Fetch-Site: cross-site", "403"),
        ("Sec-Fetch-Site: same-site", "403"),
        ("Origin: https://other.example", "403"),
        ("Origin: http://node:8080", "403"),
        ("Origin: null", "403"),
        ("Origin: https://node:5680", "204"),
        ("Sec-Fetch-Site: same-origin\r\nOrigin: https://proxy.example", "204"),
    ] {
        let rest = format!("{headers}\r\n{}", with_body("set role=operator"));
        assert_eq!(status(&http.exchange("POST /tree/users/vic/ctl", &rest).await), expected, "{headers}");
        assert_eq!(http.cluster.read("users/vic/status").await.contains("role operator"), expected == "204");
    }
    for path in ["/tree/me", "/tree/", "/tree/%3Cscript%3E", "/elsewhere", "/healthz"] {
        let response = http.exchange(&format!("GET {path}"), "Sec-Fetch-Site: cross-site\r\n\r\n").await;
        assert_ne!(status(&response), "403");
        for header in ["x-content-type-options: nosniff", "content-type: text/plain", "cache-control: no-store"] {
            assert!(response.contains(header), "{path}: {response}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn plain_http_is_refused_off_loopback() {
    let tree = Arc::new(Cluster::new().await.server);
    let bound = Server::bind(tree, "0.0.0.0:0".parse().unwrap(), ServerOptions::default()).await;
    assert!(bound.err().unwrap().to_string().contains("loopback only"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_body_that_breaks_off_leaves_the_old_value() {
    let http = Fixture::new(Limits::default()).await;
    http.cluster.write("jobs/routes", "# old\n").await.unwrap();
    for rest in ["Content-Length: 7\r\n\r\n# new\n", "Transfer-Encoding: chunked\r\n\r\n6\r\n# new\n\r\n"] {
        let mut stream = http.send(&(head("POST /tree/jobs/routes", &http.token) + rest)).await;
        stream.shutdown().await.unwrap();
        assert_eq!(status(&read_to_close(&mut stream).await), "400");
        assert_eq!(http.cluster.read("jobs/routes").await, "# old\n");
    }
}
