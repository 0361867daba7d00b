//! The routes and their handlers.

use super::auth::{Access, DIALECT};
use super::files::{self, ReadOptions};
use super::limits::Limits;
use super::request_body::receive;
use super::response::{HttpError, add_security_headers};
use super::{assets, events, session, sign_on, socket, tofu};
use axum::Router;
use axum::body::Body;
use axum::extract::{FromRef, Path, Request, State};
use axum::http::header::CONTENT_TYPE;
use axum::http::{HeaderValue, Method, StatusCode, Uri};
use axum::middleware::map_response;
use axum::response::Response;
use axum::routing::{any, get, post};
use blixard_fs_tree::{Credential, Tree};
use blixard_text::{Refusal, attrs::shown};
use std::sync::Arc;

/// Prometheus's text exposition format.
const METRICS_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

#[derive(Clone)]
struct RouteState {
    tree: Arc<dyn Tree>,
    limits: Limits,
}

impl FromRef<RouteState> for Limits {
    fn from_ref(state: &RouteState) -> Limits {
        state.limits
    }
}

pub(super) fn router(tree: Arc<dyn Tree>, limits: Limits) -> Router {
    Router::new()
        .route("/", get(assets::page))
        .route("/assets/{*path}", get(assets::asset))
        .route("/events", get(events::serve))
        .route("/socket/{*path}", get(socket::upgrade))
        .route("/healthz", get(healthz))
        .route("/metrics", get(metrics))
        .route("/tree", get(read).post(write))
        .route("/tree/", get(read).post(write))
        .route("/tree/{*path}", get(read).post(write))
        .method_not_allowed_fallback(unknown_method)
        .route("/session", post(session::log_in).delete(session::log_out))
        .route("/oidc", get(sign_on::issuer))
        .route("/oidc/start", post(sign_on::start))
        .route(sign_on::CALLBACK_PATH, get(assets::page))
        .route("/oidc/finish", post(sign_on::finish))
        .route("/tofu", any(state_backend))
        .route("/tofu/", any(state_backend))
        .route("/tofu/{*path}", any(state_backend))
        .fallback(unknown_path)
        .layer(map_response(add_security_headers))
        .with_state(RouteState { tree, limits })
}

/// Succeeds while this node has a quorum, and so can serve writes and current reads.
async fn healthz(State(RouteState { tree, .. }): State<RouteState>) -> Result<&'static str, HttpError> {
    let caller = tree.caller(&Credential::Unknown, "none", DIALECT);
    match files::read_status(&*tree, &caller).await?.lines().any(|line| line == "quorum yes") {
        true => Ok("ok\n"),
        false => Err(Refusal::again("no quorum").into()),
    }
}

async fn metrics(access: Access) -> Result<Response, HttpError> {
    let mut response = files::read(access, "metrics", ReadOptions::default()).await?;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(METRICS_TYPE));
    Ok(response)
}

async fn read(access: Access, method: Method, uri: Uri, path: Option<Path<String>>) -> Result<Response, HttpError> {
    let options = ReadOptions { nonblock: is_nonblocking(&uri)?, is_head: method == Method::HEAD };
    let path = path.map(|Path(path)| path).unwrap_or_default();
    Ok(files::read(access, &path, options).await?)
}

async fn write(
    State(limits): State<Limits>,
    access: Access,
    uri: Uri,
    path: Option<Path<String>>,
    body: Body,
) -> Result<Response, HttpError> {
    let (nonblock, path) = (is_nonblocking(&uri)?, path.map(|Path(path)| path).unwrap_or_default());
    let data = receive(body, limits.body_bytes_max, limits.body_timeout).await?;
    Ok(files::write(access, &path, data, nonblock).await?)
}

async fn state_backend(State(limits): State<Limits>, access: Access, request: Request) -> Result<Response, HttpError> {
    tofu::serve(access, limits, request).await
}

fn is_nonblocking(uri: &Uri) -> Result<bool, Refusal> {
    match uri.query().unwrap_or_default() {
        "" => Ok(false),
        "nonblock" => Ok(true),
        other => Err(Refusal::invalid(format!("invalid query '{}': the only one is ?nonblock", shown(other)))),
    }
}

async fn unknown_method() -> HttpError {
    let message = "invalid method: GET reads, and POST writes a file below /tree/";
    HttpError::new(StatusCode::METHOD_NOT_ALLOWED, message)
}

async fn unknown_path() -> HttpError {
    let message = "not found: the paths are /, /events, /healthz, /metrics, /socket/PATH, /tofu/NAME and /tree/PATH";
    HttpError::new(StatusCode::NOT_FOUND, message)
}
