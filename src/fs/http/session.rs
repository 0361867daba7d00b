//! `/session`: exchanges a one-time code or a token for the cookie of a browser login, and ends that login.

use super::auth::Peer;
use super::limits::Limits;
use super::request_body::receive;
use super::response::HttpError;
use axum::Extension;
use axum::body::Body;
use axum::extract::State;
use axum::http::header::SET_COOKIE;
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use blixard_fs_tree::Credential;
use blixard_fs_tree::logins::{self, Grant};
use blixard_text::Refusal;
use blixard_util::token;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

/// More than any code or token. The sender is not authenticated yet.
const BODY_BYTES_MAX: usize = 1 << 10;
/// A stalled disk must not keep users from the dashboard.
const SAVE_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) async fn log_in(
    State(limits): State<Limits>,
    Extension(peer): Extension<Arc<Peer>>,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, HttpError> {
    peer.check_site(&headers)?;
    let body = receive(body, BODY_BYTES_MAX, limits.body_timeout).await?;
    let reject = |refusal| peer.reject(refusal).without_prompt();
    let code_or_token = String::from_utf8_lossy(body.trim_ascii());
    let grant = match token::parse(&code_or_token) {
        Some((user_id, sha256)) => Grant::of_token(user_id, sha256),
        None => peer.sessions.logins().redeem_code(&code_or_token).map_err(reject)?,
    };
    start(&peer, &headers, grant, limits.login_lifetime).await.map_err(reject)
}

pub(super) async fn log_out(Extension(peer): Extension<Arc<Peer>>, headers: HeaderMap) -> Result<Response, HttpError> {
    peer.check_site(&headers)?;
    let cookie = peer.cookie(&headers);
    if cookie.secret.is_some_and(|secret| peer.sessions.logins().end(secret)) {
        apply_changes(&peer).await;
    }
    Ok((StatusCode::NO_CONTENT, [(SET_COOKIE, cookie.set("", Duration::ZERO))]).into_response())
}

/// Starts a login in place of the browser's earlier one, and returns the response with its cookie.
pub(super) async fn start(
    peer: &Peer,
    headers: &HeaderMap,
    grant: Grant,
    lifetime: Duration,
) -> Result<Response, Refusal> {
    let registry = peer.sessions.logins();
    // This comes first, so that an invalid token cannot displace its user's oldest login.
    peer.tree.admit(&grant.credential)?;
    let secret = registry.start(grant, lifetime)?;
    if let Err(refusal) = peer.tree.admit(&logins::credential(&secret)) {
        registry.end(&secret);
        return Err(refusal);
    }
    let cookie = peer.cookie(headers);
    if let Some(replaced) = cookie.secret {
        registry.end(replaced);
    }
    apply_changes(peer).await;
    Ok((StatusCode::NO_CONTENT, [(SET_COOKIE, cookie.set(&secret, lifetime))]).into_response())
}

/// Saves the logins, and then closes the connections of those that have ended, which may include this one.
async fn apply_changes(peer: &Peer) {
    let sessions = peer.sessions.clone();
    if timeout(SAVE_TIMEOUT, spawn_blocking(move || sessions.logins().save())).await.is_err() {
        blixard_util::warn!("saving the browser logins is slow, and continues in the background");
    }
    peer.sessions.terminate_matching(|session| match &session.identity.credential {
        Credential::Browser { sha256 } => peer.sessions.logins().find(sha256).err().map(|refusal| refusal.message),
        _ => None,
    });
}
