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
    let secret = start(&peer, String::from_utf8_lossy(&body).trim(), limits.login_lifetime)
        .map_err(|refusal| peer.reject(refusal).without_prompt())?;
    let cookie = peer.cookie(&headers);
    if let Some(replaced) = cookie.secret {
        peer.sessions.logins().end(replaced);
    }
    apply_changes(&peer).await;
    Ok((StatusCode::NO_CONTENT, [(SET_COOKIE, cookie.set(&secret, limits.login_lifetime))]).into_response())
}

pub(super) async fn log_out(Extension(peer): Extension<Arc<Peer>>, headers: HeaderMap) -> Result<Response, HttpError> {
    peer.check_site(&headers)?;
    let cookie = peer.cookie(&headers);
    if cookie.secret.is_some_and(|secret| peer.sessions.logins().end(secret)) {
        apply_changes(&peer).await;
    }
    Ok((StatusCode::NO_CONTENT, [(SET_COOKIE, cookie.set("", Duration::ZERO))]).into_response())
}

/// Starts a login, and returns the secret for its cookie.
fn start(peer: &Peer, code_or_token: &str, lifetime: Duration) -> Result<String, Refusal> {
    let registry = peer.sessions.logins();
    let grant = match token::parse(code_or_token) {
        Some((user_id, sha256)) => {
            Grant { user_id, issuer_id: user_id, credential: Credential::Token { user_id, sha256 } }
        }
        None => registry.redeem_code(code_or_token)?,
    };
    // This comes first, so that an invalid token cannot displace its user's oldest login.
    peer.tree.admit(&grant.credential)?;
    let secret = registry.start(grant, lifetime)?;
    if let Err(refusal) = peer.tree.admit(&logins::credential(&secret)) {
        registry.end(&secret);
        return Err(refusal);
    }
    Ok(secret)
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
