//! An HTTP proxy for one client's connection. Bodies pass as streams, and websockets as bytes.

use crate::socket::{BUFFER_BYTES, Stream, relay};
use blixard_text::host;
use blixard_util::task::{TaskKind, TaskSet};
use bytes::Bytes;
use futures::{FutureExt, TryFutureExt};
use http_body_util::combinators::BoxBody;
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::header::{self, HeaderValue};
use hyper::http::uri::Authority;
use hyper::upgrade::OnUpgrade;
use hyper::{Method, StatusCode, Version, client, server};
use hyper_util::rt::{TokioIo, TokioTimer};
use parking_lot::Mutex;
use rustls::ServerConfig;
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use std::io;
use std::pin::pin;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::sync::watch;

static TASK: TaskKind = TaskKind::new("proxy");

// The names in TLS's ALPN.
pub(crate) const HTTP1: &[u8] = b"http/1.1";
pub(crate) const HTTP2: &[u8] = b"h2";

/// For each step of setting up a connection.
pub(crate) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(20);
/// For the head of the next request, and so also for an idle connection.
pub(crate) const HEAD_TIMEOUT: Duration = Duration::from_secs(60);
const HEAD_BYTES_MAX: u32 = 64 << 10;
/// The requests in progress on one HTTP/2 connection.
pub(crate) const STREAMS_MAX: u32 = 100;
/// What a server may send ahead on one HTTP/2 connection.
const SERVER_WINDOW_BYTES: u32 = 1 << 20;

pub(crate) type Body = BoxBody<Bytes, hyper::Error>;
pub(crate) type Request = hyper::Request<Body>;
pub(crate) type Response = hyper::Response<Body>;

/// What a client speaks.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Dialect {
    /// The end of its input cancels its request.
    Http1,
    /// It may end its input after a request, as nc does.
    Http1WithHalfClose,
    /// With what it may send ahead on the connection.
    Http2 { window_bytes: u32 },
}

/// Owns all that serves the connection. Dropping it ends that.
pub(crate) struct Session {
    tasks: Mutex<TaskSet>,
    /// Limits the tasks of a group of sessions.
    budget: Arc<Semaphore>,
    /// The client's and the server's side.
    websocket: Mutex<Option<(OnUpgrade, OnUpgrade)>>,
    is_closing: watch::Sender<bool>,
}

impl Session {
    pub(crate) fn new(budget: Arc<Semaphore>) -> Arc<Session> {
        let tasks = Mutex::new(TaskSet::new(&TASK));
        Arc::new(Session { tasks, budget, websocket: Mutex::default(), is_closing: watch::Sender::default() })
    }

    /// Tells the client to use another connection for further requests. Those that it has sent are served.
    pub(crate) fn close_gracefully(&self) {
        self.is_closing.send_replace(true);
    }

    async fn closing(&self) {
        let _never_closed = self.is_closing.subscribe().wait_for(|is_closing| *is_closing).await.is_ok();
    }

    pub(crate) fn scope(self: &Arc<Session>) -> Scope {
        Scope(Arc::downgrade(self))
    }

    /// An error of `handle` resets the request's stream or connection.
    pub(crate) async fn serve<F: Future<Output = io::Result<Response>> + Send + 'static>(
        self: &Arc<Session>,
        client: Box<dyn Stream>,
        dialect: Dialect,
        handle: impl Fn(Request) -> F + Send,
    ) -> io::Result<()> {
        let service = hyper::service::service_fn(move |request: hyper::Request<Incoming>| {
            // Closing an idle connection of HTTP/1 could cross a request, so its next response ends it.
            let is_last = *self.is_closing.borrow() && request.version() != Version::HTTP_2;
            handle(request.map(BodyExt::boxed))
                .map_ok(move |response| if is_last { as_last(response) } else { response })
        });
        if let Dialect::Http2 { window_bytes } = dialect {
            let streams = Streams { scope: self.scope(), begun: watch::Sender::default() };
            let connection = server::conn::http2::Builder::new(streams.clone())
                .max_concurrent_streams(STREAMS_MAX)
                .max_header_list_size(HEAD_BYTES_MAX)
                .max_send_buf_size(BUFFER_BYTES)
                .initial_connection_window_size(window_bytes)
                .initial_stream_window_size(window_bytes / 4 * 3)
                .serve_connection(TokioIo::new(client), service);
            let mut connection = pin!(connection);
            // The second round is for a client that ignores the request to close.
            for limit in [HEAD_TIMEOUT, HANDSHAKE_TIMEOUT] {
                tokio::select! {
                    ended = connection.as_mut() => return ended.map_err(io::Error::other),
                    () = streams.idle_for(limit) => connection.as_mut().graceful_shutdown(),
                    () = self.closing(), if limit == HEAD_TIMEOUT => connection.as_mut().graceful_shutdown(),
                }
            }
            return Err(io::ErrorKind::TimedOut.into());
        }
        let connection = server::conn::http1::Builder::new()
            .timer(TokioTimer::new())
            .half_close(dialect == Dialect::Http1WithHalfClose)
            .header_read_timeout(HEAD_TIMEOUT)
            .max_buf_size(HEAD_BYTES_MAX as usize)
            .preserve_header_case(true)
            .serve_connection(TokioIo::new(client), service);
        connection.with_upgrades().await.map_err(io::Error::other)?;
        let Some((client, server)) = self.websocket.lock().take() else { return Ok(()) };
        let (client, server) = futures::future::try_join(client, server).await.map_err(io::Error::other)?;
        relay(TokioIo::new(client), TokioIo::new(server)).await
    }
}

fn as_last(mut response: Response) -> Response {
    if response.status() != StatusCode::SWITCHING_PROTOCOLS {
        response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
    }
    response
}

/// Runs hyper's tasks in a session. A task beyond the budget is dropped, which fails its request.
#[derive(Clone)]
pub(crate) struct Scope(Weak<Session>);

impl<F: Future + Send + 'static> hyper::rt::Executor<F> for Scope {
    fn execute(&self, work: F) {
        let Some(session) = self.0.upgrade() else { return };
        let Ok(permit) = session.budget.clone().try_acquire_owned() else { return };
        let mut tasks = session.tasks.lock();
        while let Some(Some(_ended)) = tasks.join_next().now_or_never() {}
        tasks.spawn(work.map(|_| drop(permit)));
    }
}

/// Runs the requests of an HTTP/2 connection, for which hyper has no idle timeout.
#[derive(Clone)]
struct Streams {
    scope: Scope,
    /// Their number so far. Each that is in progress has a receiver.
    begun: watch::Sender<u64>,
}

impl Streams {
    async fn idle_for(&self, limit: Duration) {
        loop {
            self.begun.closed().await;
            let before = *self.begun.borrow();
            tokio::time::sleep(limit).await;
            if *self.begun.borrow() == before {
                return;
            }
        }
    }
}

impl<F: Future + Send + 'static> hyper::rt::Executor<F> for Streams {
    fn execute(&self, work: F) {
        self.begun.send_modify(|count| *count += 1);
        let in_progress = self.begun.subscribe();
        self.scope.execute(work.map(|_| drop(in_progress)));
    }
}

/// A connection to a server.
pub(crate) enum Upstream {
    Http1(client::conn::http1::SendRequest<Body>),
    Http2(client::conn::http2::SendRequest<Body>),
}

impl Upstream {
    pub(crate) async fn new(scope: &Scope, server: Box<dyn Stream>, is_http2: bool) -> io::Result<Upstream> {
        use hyper::rt::Executor;
        if is_http2 {
            let mut builder = client::conn::http2::Builder::new(scope.clone());
            builder
                .max_header_list_size(HEAD_BYTES_MAX)
                .max_send_buf_size(BUFFER_BYTES)
                .initial_connection_window_size(SERVER_WINDOW_BYTES)
                .initial_stream_window_size(SERVER_WINDOW_BYTES / 2);
            let (sender, connection) = builder.handshake(TokioIo::new(server)).await.map_err(io::Error::other)?;
            scope.execute(connection);
            return Ok(Upstream::Http2(sender));
        }
        let mut builder = client::conn::http1::Builder::new();
        builder.preserve_header_case(true).title_case_headers(true).max_buf_size(2 * BUFFER_BYTES);
        let (sender, connection) = builder.handshake(TokioIo::new(server)).await.map_err(io::Error::other)?;
        scope.execute(connection.with_upgrades());
        Ok(Upstream::Http1(sender))
    }

    /// Waits until it can take a request. False if it has closed.
    pub(crate) async fn ready(&mut self) -> bool {
        match self {
            Upstream::Http1(sender) => sender.ready().await.is_ok(),
            Upstream::Http2(sender) => sender.ready().await.is_ok(),
        }
    }

    pub(crate) fn send(
        &mut self,
        scope: Scope,
        mut request: Request,
    ) -> impl Future<Output = io::Result<Response>> + use<> {
        let headers = request.headers_mut();
        if headers.contains_key(header::TRANSFER_ENCODING) {
            // A server that prefers the length would find a second, unchecked request in the body.
            headers.remove(header::CONTENT_LENGTH);
        }
        let is_websocket = is_websocket(headers);
        if !is_websocket {
            // An upgrade to h2c would carry unchecked requests too.
            headers.remove(header::UPGRADE);
        }
        let client = is_websocket.then(|| hyper::upgrade::on(&mut request));
        let response = match self {
            Upstream::Http1(sender) => sender.send_request(request).boxed(),
            Upstream::Http2(sender) => sender.send_request(request).boxed(),
        };
        async move {
            let mut response = response.await.map_err(io::Error::other)?;
            if response.status() == StatusCode::SWITCHING_PROTOCOLS {
                let (client, session) = client.zip(scope.0.upgrade()).ok_or(io::ErrorKind::InvalidData)?;
                *session.websocket.lock() = Some((client, hyper::upgrade::on(&mut response)));
            }
            Ok(response.map(BodyExt::boxed))
        }
    }
}

pub(crate) fn is_websocket(headers: &hyper::HeaderMap) -> bool {
    matches!(
        *Vec::from_iter(headers.get_all(header::UPGRADE)),
        [protocol] if protocol.as_bytes().eq_ignore_ascii_case(b"websocket")
    )
}

/// The one name that a request is for. None if it has none or several, or asks for a tunnel.
pub(crate) fn host_of<B>(request: &hyper::Request<B>) -> Option<String> {
    let in_headers = request.headers().get_all(header::HOST).iter().map(HeaderValue::as_bytes);
    let in_target = request.uri().authority().map(|authority| authority.as_str().as_bytes());
    let mut names = in_headers.chain(in_target).map(name_in);
    let name = names.next()??;
    (request.method() != Method::CONNECT && names.all(|other| other.as_ref() == Some(&name))).then_some(name)
}

fn name_in(authority: &[u8]) -> Option<String> {
    let parsed = Authority::try_from(authority).ok()?;
    // Servers disagree on where the name is in anything else.
    let is_plain = !authority.contains(&b'@') && (parsed.port().is_some() || parsed.host() == parsed.as_str());
    host::normalize(parsed.host()).filter(|_| is_plain)
}

/// An answer of one line.
pub(crate) fn page(status: StatusCode, text: impl std::fmt::Display) -> Response {
    plain(status, format!("{text}\n"))
}

/// An answer of the gateway itself.
pub(crate) fn plain(status: StatusCode, text: String) -> Response {
    let mut response = Response::new(Full::from(text).map_err(|never| match never {}).boxed());
    *response.status_mut() = status;
    response.headers_mut().extend([
        (header::CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8")),
        (header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff")),
        (header::CACHE_CONTROL, HeaderValue::from_static("no-store")),
    ]);
    response
}

pub(crate) fn server_config(key: Arc<CertifiedKey>, protocols: &[&[u8]]) -> io::Result<Arc<ServerConfig>> {
    let builder = ServerConfig::builder_with_provider(Arc::new(default_provider()));
    let builder = builder.with_safe_default_protocol_versions().map_err(io::Error::other)?;
    let mut config = builder.with_no_client_auth().with_cert_resolver(Arc::new(SingleCertAndKey::from(key)));
    config.alpn_protocols = protocols.iter().map(|protocol| protocol.to_vec()).collect();
    Ok(Arc::new(config))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn host(target: &str, headers: &[&str]) -> Option<String> {
        let request = headers.iter().fold(hyper::Request::get(target), |request, host| request.header("host", *host));
        host_of(&request.body(()).ok()?)
    }

    #[test]
    fn a_request_has_exactly_one_name() {
        assert_eq!(host("https://a.example/", &["A.example.:443"]).unwrap(), "a.example");
        assert_eq!(host("http://b.example/", &["a.example"]), None);
        for headers in
            [&[][..], &["a.example", "b.example"], &["b.example@a.example"], &["a.example:b.example"], &["[::1]"]]
        {
            assert_eq!(host("/", headers), None, "{headers:?}");
        }
    }

    proptest! {
        #[test]
        fn fuzzed_hosts_are_a_name_and_a_port(text in r"[aB1.:@\[\]%/ ,]{0,10}") {
            if let Some(name) = host("/", &[&text]) {
                let rest = text.to_lowercase().strip_prefix(&name).unwrap().to_owned();
                prop_assert!(rest.chars().all(|c| ".:1".contains(c)), "{rest}");
            }
        }
    }
}
