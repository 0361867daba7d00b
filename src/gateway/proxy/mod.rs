//! An HTTP proxy for one client's connection. Bodies pass as streams, and upgraded connections as bytes.

mod activity;
pub(crate) mod upgrade;
mod upload;

use crate::socket::{BUFFER_BYTES, Stream, relay};
use activity::Activity;
use blixard_text::host;
use blixard_util::task::{TaskKind, TaskSet};
use bytes::Bytes;
use futures::{FutureExt, TryFutureExt};
use http_body_util::combinators::BoxBody;
use http_body_util::{BodyExt, Full};
use hyper::body::{Body as _, Incoming};
use hyper::header::{self, HeaderValue};
use hyper::http::uri::Authority;
use hyper::service::service_fn;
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
use upgrade::Protocols;
use upload::Uploads;

static TASK: TaskKind = TaskKind::new("proxy");

// The names in TLS's ALPN.
pub(crate) const HTTP1: &[u8] = b"http/1.1";
/// `curl --http1.0` offers only this name, and rustls refuses a client with which it shares none.
pub(crate) const HTTP1_0: &[u8] = b"http/1.0";
pub(crate) const HTTP2: &[u8] = b"h2";

/// For each step of setting up a connection.
pub(crate) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(20);
/// For the head of the next request, and so also for an idle connection.
pub(crate) const HEAD_TIMEOUT: Duration = Duration::from_secs(60);
const HEAD_BYTES_MAX: u32 = 64 << 10;
/// In one head of HTTP/1. hyper allows 100 by default, and reserves room for all in each message.
const HEADERS_MAX: usize = 1_000;
/// The requests in progress on one HTTP/2 connection.
pub(crate) const STREAMS_MAX: u32 = 100;
/// What a server may send ahead on one HTTP/2 connection.
const SERVER_WINDOW_BYTES: u32 = 1 << 20;
/// How long an HTTP/2 connection may be full without progress before it counts as stalled.
const STALL_TIME: Duration = Duration::from_secs(3);
const STALLED_STREAMS_MIN: usize = STREAMS_MAX as usize / 4 * 3;
/// One stream can take only three quarters of the connection's window.
const STALLED_UPLOADS_MIN: usize = 2;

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
    upgraded: Mutex<Option<(OnUpgrade, OnUpgrade)>>,
    is_closing: watch::Sender<bool>,
    /// The requests of HTTP/2.
    streams: Activity,
    uploads: Activity,
}

impl Session {
    pub(crate) fn new(budget: Arc<Semaphore>) -> Arc<Session> {
        Arc::new(Session {
            tasks: Mutex::new(TaskSet::new(&TASK)),
            budget,
            upgraded: Mutex::default(),
            is_closing: watch::Sender::default(),
            streams: Activity::default(),
            uploads: Activity::default(),
        })
    }

    /// Tells the client to use another connection for further requests. Those that it has sent are served.
    pub(crate) fn close_gracefully(&self) {
        self.is_closing.send_replace(true);
    }

    async fn closing(&self) {
        let _never_closed = self.is_closing.subscribe().wait_for(|is_closing| *is_closing).await.is_ok();
    }

    /// Resolves when requests that make no progress hold most streams of an HTTP/2 connection, or may hold its whole
    /// window. Further requests on it would then wait for those.
    pub(crate) async fn stalled(&self) {
        tokio::select! {
            () = self.streams.stalled_for(STALLED_STREAMS_MIN, STALL_TIME) => {}
            () = self.uploads.stalled_for(STALLED_UPLOADS_MIN, STALL_TIME) => {}
        }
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
        let (uploads, discard_rests) = Uploads::new(self.uploads.clone());
        let handle = move |request: hyper::Request<Incoming>| {
            // Closing an idle connection of HTTP/1 could cross a request, so its next response ends it.
            let is_last = *self.is_closing.borrow() && request.version() != Version::HTTP_2;
            handle(uploads.adopt(request)).map_ok(move |response| if is_last { as_last(response) } else { response })
        };
        let serve_requests = async {
            match dialect {
                Dialect::Http2 { window_bytes } => self.serve_http2(client, window_bytes, handle).await,
                _ => self.serve_http1(client, dialect == Dialect::Http1WithHalfClose, handle).await,
            }
        };
        tokio::select! {
            biased;
            served = serve_requests => served,
            never = discard_rests.then(|()| std::future::pending()) => never,
        }
    }

    async fn serve_http1<F: Future<Output = io::Result<Response>> + Send + 'static>(
        &self,
        client: Box<dyn Stream>,
        allows_half_close: bool,
        handle: impl Fn(hyper::Request<Incoming>) -> F + Send,
    ) -> io::Result<()> {
        let connection = server::conn::http1::Builder::new()
            .timer(TokioTimer::new())
            .half_close(allows_half_close)
            .header_read_timeout(HEAD_TIMEOUT)
            .max_buf_size(HEAD_BYTES_MAX as usize)
            .max_headers(HEADERS_MAX)
            .preserve_header_case(true)
            .serve_connection(TokioIo::new(client), service_fn(handle));
        connection.with_upgrades().await.map_err(io::Error::other)?;
        let Some((client, server)) = self.upgraded.lock().take() else { return Ok(()) };
        let (client, server) = futures::future::try_join(client, server).await.map_err(io::Error::other)?;
        relay(TokioIo::new(client), TokioIo::new(server)).await
    }

    async fn serve_http2<F: Future<Output = io::Result<Response>> + Send + 'static>(
        self: &Arc<Session>,
        client: Box<dyn Stream>,
        window_bytes: u32,
        handle: impl Fn(hyper::Request<Incoming>) -> F + Send,
    ) -> io::Result<()> {
        let executor = Streams { scope: self.scope(), activity: self.streams.clone() };
        let handle = move |request: hyper::Request<Incoming>| {
            let is_upload = !request.body().is_end_stream();
            let handled = handle(request);
            async move {
                let response = handled.await?;
                io::Result::Ok(if is_upload { upload::gather_refusal(response).await } else { response })
            }
        };
        let connection = server::conn::http2::Builder::new(executor)
            .max_concurrent_streams(STREAMS_MAX)
            .max_header_list_size(HEAD_BYTES_MAX)
            .max_send_buf_size(BUFFER_BYTES)
            .initial_connection_window_size(window_bytes)
            .initial_stream_window_size(window_bytes / 4 * 3)
            .serve_connection(TokioIo::new(client), service_fn(handle));
        let mut connection = pin!(connection);
        // The second round is for a client that ignores the request to close.
        for limit in [HEAD_TIMEOUT, HANDSHAKE_TIMEOUT] {
            tokio::select! {
                ended = connection.as_mut() => return ended.map_err(io::Error::other),
                () = self.streams.idle_for(limit) => connection.as_mut().graceful_shutdown(),
                () = self.closing(), if limit == HEAD_TIMEOUT => connection.as_mut().graceful_shutdown(),
            }
        }
        Err(io::ErrorKind::TimedOut.into())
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
    activity: Activity,
}

impl<F: Future + Send + 'static> hyper::rt::Executor<F> for Streams {
    fn execute(&self, work: F) {
        let in_progress = self.activity.begin();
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
        let (upstream, connection) = Upstream::http1(server).await?;
        scope.execute(connection);
        Ok(upstream)
    }

    /// The caller runs the connection. Dropping that fails the request in progress.
    pub(crate) async fn http1(server: Box<dyn Stream>) -> io::Result<(Upstream, impl Future<Output = ()> + Send)> {
        let mut builder = client::conn::http1::Builder::new();
        builder
            .preserve_header_case(true)
            .title_case_headers(true)
            .max_buf_size(2 * BUFFER_BYTES)
            .max_headers(HEADERS_MAX)
            // The client gets both in the standard form, as RFC 9112 asks of a proxy.
            .allow_obsolete_multiline_headers_in_responses(true)
            .allow_spaces_after_header_name_in_responses(true);
        let (sender, connection) = builder.handshake(TokioIo::new(server)).await.map_err(io::Error::other)?;
        Ok((Upstream::Http1(sender), connection.with_upgrades().map(drop)))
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
        let offered = Protocols::of(headers);
        if offered.is_none() {
            // An upgrade to h2c would carry unchecked requests too.
            headers.remove(header::UPGRADE);
        }
        let upgrade = offered.map(|offered| (offered, hyper::upgrade::on(&mut request)));
        let response = match self {
            Upstream::Http1(sender) => sender.send_request(request).boxed(),
            Upstream::Http2(sender) => sender.send_request(request).boxed(),
        };
        async move {
            let mut response = response.await.map_err(io::Error::other)?;
            if response.status() == StatusCode::SWITCHING_PROTOCOLS {
                let Some((_, client)) = upgrade.filter(|(offered, _)| offered.include_those_of(response.headers()))
                else {
                    return Err(io::Error::other("the server has switched to a protocol that was not offered"));
                };
                let session = scope.0.upgrade().ok_or(io::ErrorKind::ConnectionAborted)?;
                *session.upgraded.lock() = Some((client, hyper::upgrade::on(&mut response)));
            }
            Ok(response.map(BodyExt::boxed))
        }
    }
}

/// True if [`Upstream::send`] has failed because the request's body broke off.
pub(crate) fn is_clients_fault(error: &io::Error) -> bool {
    error.get_ref().and_then(|cause| cause.downcast_ref::<hyper::Error>()).is_some_and(hyper::Error::is_user)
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
