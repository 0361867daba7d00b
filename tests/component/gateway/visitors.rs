//! What browsers and other real clients need from a name.

use super::fixture::{Cluster, Daemon, Gateway, Site};
use super::wire::{self, Guest, Http2, Message, NAME, send};
use crate::support::wait::with_timeout;
use blixard::gateway::ingress::protocol::Verdict;
use bytes::Bytes;
use futures::future::join;
use http_body_util::BodyExt;
use hyper::body::{Frame, Incoming};
use std::sync::Arc;
use std::time::Duration;
use tokio::io::AsyncReadExt;
use tokio::process::Command;
use tokio::time::sleep;

const OTHER_NAME: &str = "b.apps.example";
const PAGE: &str = "https://page.apps.example";
const COOKIE: &str = "Cookie: __Host-blixard-pass=p; __Host-blixard-browser=b\r\n";
const HELLO: &str = "HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: 5\r\n\r\nhello";
/// It lasts until the connection ends.
const ENDLESS: &str = "HTTP/1.0 200 OK\r\n\r\n";
/// More than the kernel buffers on the way.
const LARGE_BYTES: usize = 16 << 20;

/// [`NAME`] is private and lists [`PAGE`] in `cors=`. [`OTHER_NAME`] is public.
struct Names {
    cluster: Arc<Cluster>,
    gateway: Gateway,
    daemon: Daemon,
    private: Guest,
    public: Guest,
    token: String,
}

impl Names {
    async fn start() -> Names {
        let (cluster, private, public) = (Cluster::new(), Guest::start().await, Guest::start().await);
        cluster.set(NAME, Site { cors: vec![PAGE.to_owned()], ..Site::private(private.address) });
        cluster.set(OTHER_NAME, Site::public(public.address));
        let (gateway, daemon) = Gateway::start(&cluster).await;
        Names { cluster, gateway, daemon, private, public, token: blixard::util::token::generate(7).unwrap().0 }
    }

    async fn begin(&self, name: &str, method_and_target: &str, headers: &str) -> wire::Http1 {
        let mut client = wire::connect_http1(&self.cluster, self.gateway.address).await;
        send(&mut client, format!("{method_and_target} HTTP/1.1\r\nHost: {name}\r\n{headers}\r\n")).await.unwrap();
        client
    }

    /// The private guest answers, if the request reaches it.
    async fn ask(&self, method_and_target: &str, headers: &str) -> Message {
        let ask = async {
            let mut client = self.begin(NAME, method_and_target, headers).await;
            let mut reply = Message::read_head(&mut client).await.unwrap();
            if reply.second_word() != "204" {
                reply.read_body(&mut client).await.unwrap();
            }
            reply
        };
        let answer = async {
            let _open = self.private.answer(HELLO).await;
            std::future::pending().await
        };
        tokio::select! {
            reply = ask => reply,
            never = answer => never,
        }
    }

    /// It asks the public guest, and also prints the head.
    fn curl(&self, version: &str, target: &str) -> Command {
        let mut curl = Command::new("curl");
        curl.args(["-q", "-sSgki", "--noproxy", "*", "--connect-to", &format!("::{}", self.gateway.address)]);
        curl.arg(format!("--http{version}")).arg(format!("https://{OTHER_NAME}{target}")).kill_on_drop(true);
        curl
    }

    async fn http2(&self) -> Http2 {
        wire::connect_http2(&self.cluster, self.gateway.address).await
    }

    /// Sends it at once, with a token.
    fn post(
        &self,
        client: &mut Http2,
        name: &str,
        body: wire::Body,
    ) -> impl Future<Output = hyper::Result<hyper::Response<Incoming>>> + use<> {
        let request = hyper::Request::post(format!("https://{name}/")).header("blixard-token", &self.token);
        client.send_request(request.body(body).unwrap())
    }
}

fn link_in(page: &Message) -> String {
    assert!(page.header("content-security-policy").unwrap().contains("frame-ancestors 'none'"), "{page:?}");
    str::from_utf8(&page.body).unwrap().split('"').nth(1).unwrap().replace("&amp;", "&")
}

fn navigation(site: &str, destination: &str) -> String {
    format!("Sec-Fetch-Site: {site}\r\nSec-Fetch-Mode: navigate\r\nSec-Fetch-Dest: {destination}\r\n")
}

#[tokio::test]
async fn a_service_worker_leads_to_the_login_and_admits_no_foreign_frame() {
    let names = Names::start().await;
    for headers in [navigation("none", "document"), navigation("same-origin", "empty")] {
        let link = link_in(&names.ask("GET /a?b", &headers).await);
        assert!(link.starts_with("https://admin.example/#visit=") && link.ends_with("&back=L2E_Yg&fragment="));
        assert_eq!(names.ask("GET /a?b", &(headers + COOKIE)).await.body, b"hello");
    }
    assert_eq!(names.ask("GET /", &(navigation("same-site", "iframe") + COOKIE)).await.second_word(), "403");
    assert_eq!(names.ask("POST /", &(navigation("same-site", "empty") + COOKIE)).await.second_word(), "403");

    // Only a tab follows the link, and the redirect grants nothing.
    let link = link_in(&names.ask("GET /a?b", &(navigation("same-site", "empty") + COOKIE)).await);
    let target = link.strip_prefix("https://a.apps.example").unwrap();
    let back = names.ask(&format!("GET {target}"), &navigation("same-origin", "empty")).await;
    assert_eq!((back.header("location"), back.header("set-cookie")), (Some("https://a.apps.example/a?b"), None));
}

#[tokio::test]
async fn a_listed_origin_calls_a_private_name_only_with_a_token() {
    let names = Names::start().await;
    let from = |origin: &str, headers: &str| format!("Origin: {origin}\r\nSec-Fetch-Site: same-site\r\n{headers}");
    let preflight = "Access-Control-Request-Method: PUT\r\nAccess-Control-Request-Headers: authorization\r\n";
    let token = format!("Authorization: Bearer {}\r\n", names.token);
    for (method, origin, headers, status) in [
        ("OPTIONS", PAGE, preflight, "204"),
        ("PUT", PAGE, &token, "200"),
        ("OPTIONS", PAGE, "", "403"),
        ("PUT", PAGE, COOKIE, "403"),
        ("OPTIONS", "https://page.apps.example:444", preflight, "403"),
        ("OPTIONS", "null", preflight, "403"),
        ("PUT", "https://b.apps.example", &token, "200"),
    ] {
        let reply = names.ask(&format!("{method} /"), &from(origin, headers)).await;
        assert_eq!(reply.second_word(), status, "{method} {origin} {headers}");
        assert_eq!(reply.header("access-control-allow-origin"), (origin == PAGE).then_some(PAGE));
        assert_eq!(reply.header("access-control-allow-headers"), (status == "204").then_some("authorization"));
        assert_eq!(reply.header("access-control-allow-credentials"), None);
        assert!(reply.headers.contains(&("vary".into(), "Origin".into())));
    }
    let log = names.daemon.requests(names.private.address).await;
    assert!(log.contains("but has no valid token") && log.contains("not in cors="), "{log}");
}

#[tokio::test]
async fn each_name_on_a_connection_has_its_own_admission() {
    let names = Names::start().await;
    let mut client = names.http2().await;
    let (private_upload, body) = wire::open_body();
    private_upload.unbounded_send(Frame::data(Bytes::from("x"))).unwrap();
    let private = join(names.post(&mut client, NAME, body), names.private.answer(ENDLESS));
    let (private_reply, (request, mut private_guest)) = private.await;
    assert_eq!(request.header("x-blixard-user"), Some("ann"));
    let public = join(names.post(&mut client, OTHER_NAME, Default::default()), names.public.answer(ENDLESS));
    let (public_reply, (request, mut public_guest)) = public.await;
    assert_eq!((request.header("host"), request.header("x-blixard-user")), (Some(OTHER_NAME), None));
    for (name, status) in [(NAME, 401), ("unknown.apps.example", 421)] {
        let without_token = hyper::Request::get(format!("https://{name}/")).body(Default::default()).unwrap();
        assert_eq!(client.send_request(without_token).await.unwrap().status(), status);
    }
    let waiting = names.post(&mut client, NAME, Default::default());
    let _silent = names.private.answer("").await;

    let with_proof = Verdict::Forbidden { user: "ann".into() };
    names.cluster.set(NAME, Site { with_proof, ..Site::private(names.private.address) });
    assert!(private_reply.unwrap().collect().await.is_err(), "a cut response must not pass for whole");
    assert!(private_guest.read_to_end(&mut Vec::new()).await.is_err(), "the upload is cut too");
    assert_eq!(waiting.await.unwrap().status(), 503);
    assert_eq!(names.post(&mut client, NAME, Default::default()).await.unwrap().status(), 403);
    send(&mut public_guest, "still here").await.unwrap();
    drop(public_guest);
    assert_eq!(public_reply.unwrap().collect().await.unwrap().to_bytes(), "still here");
}

/// The gateway asks for a new connection, and still serves the old requests.
async fn stall(request_count: usize, body_bytes: usize) {
    let names = Names::start().await;
    let mut client = names.http2().await;
    let body = Bytes::from(vec![0; body_bytes]);
    let mut requests = Vec::new();
    for _ in 0..request_count {
        let reply = names.post(&mut client, NAME, wire::whole_body(body.clone()));
        requests.push((reply, names.private.answer("").await));
    }
    let probe = async {
        // hyper shows a GOAWAY only by failing the next request.
        while names.post(&mut client, "unknown.apps.example", Default::default()).await.is_ok() {
            tokio::time::pause();
            for _ in 0..10 {
                sleep(Duration::from_secs(1)).await;
            }
            tokio::time::resume();
        }
    };
    // HTTP/2's idle timeout does not apply to a connection with requests.
    with_timeout("GOAWAY", probe).await;
    for (reply, (mut request, mut guest)) in requests {
        request.read_body(&mut guest).await.unwrap();
        send(&mut guest, HELLO).await.unwrap();
        assert_eq!(reply.await.unwrap().status(), 200);
    }
}

#[tokio::test]
async fn a_client_whose_streams_stall_is_asked_to_reconnect() {
    stall(80, 0).await;
}

#[tokio::test]
async fn a_client_whose_uploads_stall_is_asked_to_reconnect() {
    stall(2, LARGE_BYTES).await;
}

#[tokio::test]
async fn an_early_refusal_reaches_a_client_that_first_sends_everything() {
    let names = Names::start().await;
    let body = vec![0; LARGE_BYTES];
    let refuse = async {
        drop(names.public.answer("HTTP/1.1 413 No\r\nConnection: close\r\nContent-Length: 4\r\n\r\nbig!").await);
    };
    let upload = async {
        let mut client = names.begin(OTHER_NAME, "PUT /", &format!("Content-Length: {}\r\n", body.len())).await;
        send(&mut client, &body).await.unwrap();
        let mut reply = Message::read_head(&mut client).await.unwrap();
        reply.read_body(&mut client).await.unwrap();
        reply
    };
    let (reply, ()) = join(upload, refuse).await;
    assert_eq!((reply.second_word(), &reply.body[..]), ("413", &b"big!"[..]));

    // A client that waits for permission is not asked for its body.
    let mut client = names.begin(NAME, "PUT /", "Content-Length: 9\r\nExpect: 100-continue\r\n").await;
    assert_eq!(Message::read_head(&mut client).await.unwrap().second_word(), "401");
}

#[tokio::test]
async fn curl_gets_an_early_refusal_whose_body_comes_late() {
    let names = Names::start().await;
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("large"), vec![0; LARGE_BYTES]).unwrap();
    let mut curl = names.curl("2", "/");
    curl.arg("-T").arg(dir.path().join("large"));
    let refuse = async {
        let (_, mut guest) = names.public.answer("HTTP/1.1 413 No\r\nContent-Length: 4\r\n\r\n").await;
        sleep(Duration::from_millis(50)).await;
        send(&mut guest, "big!").await.unwrap();
    };
    let output = with_timeout("curl", join(curl.output(), refuse)).await.0.unwrap();
    assert!(output.status.success() && output.stdout.ends_with(b"big!"), "{output:?}");
}

#[tokio::test]
async fn an_upgrade_passes_unless_it_could_carry_requests() {
    let names = Names::start().await;
    for (offered, chosen, is_offered, status) in
        [("tcp", "TCP", true, "101"), ("tcp", "h2c", true, "502"), ("h2c", "h2c", false, "502")]
    {
        let mut client =
            names.begin(OTHER_NAME, "POST /", &format!("Connection: upgrade\r\nUpgrade: {offered}\r\n")).await;
        let switch = format!("HTTP/1.1 101 OK\r\nConnection: upgrade\r\nUpgrade: {chosen}\r\n\r\n");
        let (request, mut guest) = names.public.answer(&switch).await;
        assert_eq!(request.header("upgrade"), is_offered.then_some(offered));
        assert_eq!(Message::read_head(&mut client).await.unwrap().second_word(), status);
        if status == "101" {
            send(&mut client, "x").await.unwrap();
            assert_eq!(guest.read_u8().await.unwrap(), b'x');
        }
    }
}

#[tokio::test]
async fn curl_sends_an_odd_target_and_many_headers_in_every_protocol() {
    let names = Names::start().await;
    let many = Vec::from_iter((0..120).map(|number| format!("X-{number}: 1")));
    let reply = format!("HTTP/1.0 200 OK\r\nX-Folded: a\r\n b\r\n{}\r\n\r\n", many.join("\r\n"));
    let target = "/{\"a\"}|^?q={%22a%22:[1]}|^`";
    for version in ["1.0", "1.1", "2"] {
        let mut curl = names.curl(version, target);
        curl.args(many.iter().flat_map(|header| ["-H", header]));
        let answer = async { names.public.answer(&reply).await.0 };
        let (output, request) = with_timeout("curl", join(curl.output(), answer)).await;
        assert!(request.second_word().ends_with(target) && request.header("x-119").is_some());
        let head = String::from_utf8(output.unwrap().stdout).unwrap().to_lowercase();
        assert!(head.starts_with(&format!("http/{version} 200")), "{head}");
        assert!(head.contains("x-folded: a b\r\n") && head.contains("x-119: 1"), "{head}");
    }
}

#[tokio::test]
async fn a_target_that_lacks_its_escapes_is_refused() {
    const CURL_STREAM_ERROR: i32 = 92;
    let names = Names::start().await;
    for target in ["/?q={\"a\":1}", "/<b>", "/`"] {
        let output = with_timeout("curl", names.curl("1.1", target).output()).await.unwrap();
        assert!(output.stdout.starts_with(b"HTTP/1.1 400"), "{target}: {output:?}");
        let output = with_timeout("curl", names.curl("2", target).output()).await.unwrap();
        assert_eq!(output.status.code(), Some(CURL_STREAM_ERROR), "{target}: {output:?}");
    }
}
