//! Protection against cross-site request forgery and DNS rebinding. A browser adds cached basic-auth credentials to the
//! requests of any site's pages, and cookies to those from any port of the host. But it also states where each request
//! comes from and which name it was sent to, in headers that a page cannot set.

use axum::http::header::{HOST, ORIGIN};
use axum::http::uri::Authority;
use axum::http::{HeaderMap, Method};
use blixard_ninep::tls::https::HttpsAcceptor;
use blixard_text::{Refusal, attrs::shown};
use std::net::IpAddr;

use super::proxy::Proxy;

/// Rejects a write that a page of another origin has sent.
pub(super) fn check(method: &Method, headers: &HeaderMap) -> Result<(), Refusal> {
    if method.is_safe() || is_same_origin(headers) {
        return Ok(());
    }
    Err(Refusal::denied("no permission: a page of another site cannot write here (see Origin and Sec-Fetch-Site)"))
}

/// The check of logins, cookies and websockets. It covers reads too, because a read of a pipe consumes its data, and it
/// rejects any name that a stranger could have pointed at this node.
pub(super) fn check_strictly(
    headers: &HeaderMap,
    tls: Option<&HttpsAcceptor>,
    proxy: Option<&Proxy>,
) -> Result<(), Refusal> {
    if !is_same_origin(headers) && !proxy.is_some_and(|proxy| proxy.is_origin_of(headers)) {
        return Err(Refusal::denied(
            "no permission: this request is from another site (see Origin and Sec-Fetch-Site)",
        ));
    }
    let host = authority(headers).map(|authority| authority.host().to_ascii_lowercase()).unwrap_or_default();
    let is_address = host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok();
    // Browsers resolve these names themselves, to loopback.
    let is_local = host == "localhost" || host.ends_with(".localhost");
    let is_proxy = proxy.is_some_and(|proxy| proxy.name == host);
    if is_address || is_local || is_proxy || tls.is_some_and(|tls| tls.is_valid_for(&host)) {
        return Ok(());
    }
    Err(Refusal::denied(format!(
        "no permission: '{}' is not a name of this node; use localhost, an IP address or a name in its certificate; \
         behind a proxy, set name and proxy_port under [http]",
        shown(&host)
    )))
}

/// The `Host` header.
pub(super) fn authority(headers: &HeaderMap) -> Option<Authority> {
    Authority::try_from(headers.get(HOST)?.as_bytes()).ok()
}

/// Whether a page's script has sent the request. A websocket's may have only `Origin`.
pub(super) fn is_from_script(headers: &HeaderMap) -> bool {
    headers.get("sec-fetch-mode").map_or(headers.contains_key(ORIGIN), |mode| mode != "navigate")
}

/// Clients other than browsers send neither header, and pass.
fn is_same_origin(headers: &HeaderMap) -> bool {
    let is_own_host = |origin: &[u8]| {
        let host = origin.strip_prefix(b"https://").or_else(|| origin.strip_prefix(b"http://"));
        host.zip(headers.get(HOST)).is_some_and(|(host, own)| host.eq_ignore_ascii_case(own.as_bytes()))
    };
    match (headers.get("sec-fetch-site"), headers.get(ORIGIN)) {
        // `none` is the user's own action. `same-site` is not enough: it includes every other port of the host.
        (Some(site), _) => site == "same-origin" || site == "none",
        (None, Some(origin)) => is_own_host(origin.as_bytes()),
        (None, None) => true,
    }
}
