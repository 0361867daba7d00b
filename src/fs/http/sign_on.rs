//! `/oidc`: the login page's requests for single sign-on.
//!
//! The provider sends the browser back to the page, which posts the answer together with the secret that it got at the
//! start. So an attempt needs no memory here, and no cookie that other ports of the host would see.

use super::auth::Peer;
use super::limits::Limits;
use super::provider::{Answer, Provider};
use super::request_body::receive;
use super::response::HttpError;
use super::session;
use axum::Extension;
use axum::body::Body;
use axum::extract::State;
use axum::http::HeaderMap;
use axum::http::header::ORIGIN;
use axum::response::{IntoResponse, Response};
use blixard_fs_tree::logins::random_secret;
use blixard_text::Refusal;
use std::sync::Arc;

pub(super) const CALLBACK_PATH: &str = "/oidc/callback";
const BODY_BYTES_MAX: usize = 16 << 10;

/// Empty if there is no provider.
pub(super) async fn issuer(Extension(peer): Extension<Arc<Peer>>) -> String {
    peer.provider.as_ref().map(|provider| provider.issuer()).unwrap_or_default()
}

pub(super) async fn start(Extension(peer): Extension<Arc<Peer>>, headers: HeaderMap) -> Result<String, HttpError> {
    let secret = random_secret()?;
    let url = provider(&peer)?.authorization_url(&redirect_url(&peer, &headers)?, &secret).await?;
    Ok(serde_json::json!({ "url": url, "secret": secret }).to_string())
}

pub(super) async fn finish(
    State(limits): State<Limits>,
    Extension(peer): Extension<Arc<Peer>>,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, HttpError> {
    let provider = provider(&peer)?;
    let redirect_url = redirect_url(&peer, &headers)?;
    let body = receive(body, BODY_BYTES_MAX, limits.body_timeout).await?;
    let answer: Answer =
        serde_json::from_slice(&body).map_err(|error| Refusal::invalid(format!("invalid answer: {error}")))?;
    let reject = |refusal| peer.reject(refusal).without_prompt();
    if let Some(request) = &answer.signing_request {
        return Ok(provider.certify(&redirect_url, &answer, request).await.map_err(reject)?.into_response());
    }
    let grant = provider.log_in(&redirect_url, &answer).await.map_err(reject)?;
    let lifetime = peer.tree.time_left(&grant.credential).unwrap_or(limits.login_lifetime);
    session::start(&peer, &headers, grant, lifetime).await.map_err(reject)
}

fn provider(peer: &Peer) -> Result<&dyn Provider, Refusal> {
    peer.provider.as_deref().ok_or_else(|| Refusal::not_found("not found: this node has no [oidc] section"))
}

/// The provider accepts only those that are registered there.
fn redirect_url(peer: &Peer, headers: &HeaderMap) -> Result<String, Refusal> {
    peer.check_site(headers)?;
    match headers.get(ORIGIN).map(|origin| origin.to_str()) {
        Some(Ok(origin)) => Ok(format!("{origin}{CALLBACK_PATH}")),
        _ => Err(Refusal::invalid("invalid request: it has no Origin; log in with a browser")),
    }
}
