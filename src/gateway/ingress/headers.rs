//! Reads a client's credentials from a request, and rewrites what passes between the client and a guest. Pure.

use super::protocol::Proof;
use crate::proxy::upgrade::Protocols;
use crate::proxy::{self, Request, Response};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use blixard_text::hex;
use blixard_text::host::{HTTP_PORT, HTTPS_PORT};
use blixard_util::token;
use hyper::header::{self, HeaderMap, HeaderName, HeaderValue};
use hyper::http::uri::Authority;
use hyper::{Method, StatusCode, Version};
use sha2::{Digest, Sha256};
use std::net::IpAddr;
use std::{fmt, io};

pub(super) const PASS_COOKIE: &str = "blixard-pass";
pub(super) const BROWSER_COOKIE: &str = "blixard-browser";
/// With it, no other host of the domain can set a cookie. It needs TLS.
const HOST_PREFIX: &str = "__Host-";
/// For an application that needs `Authorization` itself.
const TOKEN_HEADER: &str = "blixard-token";
/// The beginnings of the headers that a guest may trust, or must not see.
const RESERVED_HEADERS: [&str; 5] = ["x-blixard-", "blixard-", "x-forwarded-", "forwarded", "x-real-ip"];
const HOP_HEADERS: [&str; 6] = ["connection", "keep-alive", "proxy-connection", "te", "upgrade", "expect"];
/// `Connection` must not remove these.
const FRAMING_HEADERS: [&str; 3] = ["content-length", "transfer-encoding", "upgrade"];
const PASS_BYTES_MAX: usize = 1_024;

/// Where a client has sent its request.
pub(super) struct Origin {
    pub(super) is_tls: bool,
    pub(super) host: String,
    pub(super) port: Option<u16>,
}

impl Origin {
    pub(super) fn of(request: &Request, is_tls: bool) -> Option<Origin> {
        let port = match request.headers().get(header::HOST) {
            Some(authority) => Authority::try_from(authority.as_bytes()).ok()?.port_u16(),
            None => request.uri().port_u16(),
        };
        Some(Origin { is_tls, host: proxy::host_of(request)?, port })
    }

    fn scheme(&self) -> &'static str {
        if self.is_tls { "https" } else { "http" }
    }

    fn authority(&self) -> String {
        self.port.map_or_else(|| self.host.clone(), |port| format!("{}:{port}", self.host))
    }

    pub(super) fn effective_port(&self) -> u16 {
        self.port.unwrap_or(if self.is_tls { HTTPS_PORT } else { HTTP_PORT })
    }

    pub(super) fn cookie_prefix(&self) -> &'static str {
        if self.is_tls { HOST_PREFIX } else { "" }
    }

    pub(super) fn cookie<'h>(&self, headers: &'h HeaderMap, name: &str) -> Option<&'h str> {
        let mut pairs = cookies(headers).filter_map(|pair| str::from_utf8(pair).ok());
        pairs.find_map(|pair| pair.strip_prefix(self.cookie_prefix())?.strip_prefix(name)?.strip_prefix('='))
    }
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}://{}", self.scheme(), self.authority())
    }
}

/// The path and the query.
pub(super) fn target(request: &Request) -> &str {
    request.uri().path_and_query().map_or("/", |target| target.as_str())
}

fn cookies(headers: &HeaderMap) -> impl Iterator<Item = &[u8]> {
    let lines = headers.get_all(header::COOKIE).into_iter();
    lines.flat_map(|line| line.as_bytes().split(|byte| *byte == b';')).map(<[u8]>::trim_ascii)
}

/// The dashboard's cookies have such names too.
fn is_own_cookie(pair: &[u8]) -> bool {
    pair.strip_prefix(HOST_PREFIX.as_bytes()).unwrap_or(pair).starts_with(b"blixard-")
}

/// True if a browser opens the URL in a tab, whose contents no other page can read.
pub(super) fn is_navigation(request: &Request) -> bool {
    request.method() == Method::GET && request.headers().get("sec-fetch-dest").is_some_and(|kind| kind == "document")
}

/// True if a service worker passes on a navigation. The browser then does not say whether that is of a tab or a frame.
pub(super) fn is_worker_navigation(request: &Request) -> bool {
    let has = |name: &str, wanted: &str| request.headers().get(name).is_some_and(|value| value == wanted);
    request.method() == Method::GET && has("sec-fetch-mode", "navigate") && has("sec-fetch-dest", "empty")
}

/// All VMs are one site, so a browser adds the cookies of one to the requests of another's page.
pub(super) fn is_from_other_origin(request: &Request, own: &Origin) -> bool {
    match (request.headers().get("sec-fetch-site"), request.headers().get(header::ORIGIN)) {
        _ if is_navigation(request) => false,
        (Some(site), _) => site != "same-origin" && site != "none",
        // A websocket has only this.
        (None, Some(origin)) => !origin.as_bytes().eq_ignore_ascii_case(own.to_string().as_bytes()),
        (None, None) => false,
    }
}

/// A browser adds cookies and Basic by itself, but not this.
pub(super) fn has_explicit_token(headers: &HeaderMap) -> bool {
    let bearer = headers.get(header::AUTHORIZATION).filter(|value| value.as_bytes().starts_with(b"Bearer "));
    headers.get(TOKEN_HEADER).or(bearer).and_then(token_in).is_some()
}

pub(super) fn proof(headers: &HeaderMap, origin: &Origin) -> Option<Proof> {
    let mut candidates = headers.get(TOKEN_HEADER).into_iter().chain(headers.get_all(header::AUTHORIZATION));
    candidates.find_map(token_in).or_else(|| pass_proof(headers, origin, origin.cookie(headers, PASS_COOKIE)?))
}

/// Finds one after any scheme, and as the user or the password of Basic.
fn token_in(value: &HeaderValue) -> Option<Proof> {
    let last_word = value.to_str().ok()?.split_whitespace().next_back()?;
    let decoded = STANDARD.decode(last_word).unwrap_or_else(|_| last_word.into());
    let (user_id, sha256) = String::from_utf8_lossy(&decoded).split(':').map(str::trim).find_map(token::parse)?;
    Some(Proof::Token { user_id, sha256 })
}

pub(super) fn pass_proof(headers: &HeaderMap, origin: &Origin, pass: &str) -> Option<Proof> {
    let browser = browser_id(origin.cookie(headers, BROWSER_COOKIE)?);
    (pass.len() <= PASS_BYTES_MAX).then(|| Proof::Pass { pass: pass.to_owned(), browser })
}

pub(super) fn browser_id(secret: &str) -> String {
    hex(Sha256::digest(secret))
}

/// Makes it a request of HTTP/1.1, without Blixard's credentials and with the client's identity.
pub(super) fn prepare_request(
    request: &mut Request,
    origin: &Origin,
    client: IpAddr,
    user: Option<&str>,
) -> io::Result<()> {
    *request.uri_mut() = target(request).parse().map_err(io::Error::other)?;
    *request.version_mut() = Version::HTTP_11;
    let headers = request.headers_mut();
    let is_upgrade = Protocols::of(headers).is_some();
    let takes_trailers = items(headers, header::TE).any(|coding| coding.eq_ignore_ascii_case("trailers"));
    remove_connection_options(headers);
    // HTTP/2 has a header for each cookie.
    let cookie = Vec::from_iter(cookies(headers).filter(|pair| !is_own_cookie(pair))).join(&b"; "[..]);
    remove_where(headers, |name, value| match name {
        "cookie" => true,
        "authorization" | "proxy-authorization" => token_in(value).is_some(),
        "upgrade" => !is_upgrade,
        // hyper passes only the trailers that this announces, and some servers merge them into the headers.
        "trailer" => !announces_plain_trailers(value),
        _ => is_reserved(name) || HOP_HEADERS.contains(&name),
    });
    let (authority, client) = (origin.authority(), client.to_string());
    let added: [(&str, &[u8]); 8] = [
        ("host", authority.as_bytes()),
        ("cookie", &cookie),
        ("connection", if is_upgrade { b"Upgrade" } else { b"" }),
        ("te", if takes_trailers { b"trailers" } else { b"" }),
        ("x-forwarded-for", client.as_bytes()),
        ("x-forwarded-host", authority.as_bytes()),
        ("x-forwarded-proto", origin.scheme().as_bytes()),
        ("x-blixard-user", user.unwrap_or_default().as_bytes()),
    ];
    for (name, value) in added.into_iter().filter(|(_, value)| !value.is_empty()) {
        headers.insert(name, HeaderValue::from_bytes(value).map_err(io::Error::other)?);
    }
    Ok(())
}

/// The items of a header that is a list.
fn items(headers: &HeaderMap, name: HeaderName) -> impl Iterator<Item = &str> {
    let lines = headers.get_all(name).into_iter().filter_map(|line| line.to_str().ok());
    lines.flat_map(|line| line.split(',')).map(str::trim)
}

/// The headers that `Connection` names are only for the gateway.
fn remove_connection_options(headers: &mut HeaderMap) {
    let present = items(headers, header::CONNECTION).filter(|name| headers.contains_key(*name));
    for name in Vec::from_iter(present.map(str::to_ascii_lowercase)) {
        if !FRAMING_HEADERS.contains(&name.as_str()) {
            headers.remove(name);
        }
    }
}

fn announces_plain_trailers(value: &HeaderValue) -> bool {
    let Ok(names) = value.to_str() else { return false };
    let is_credential = |name: &str| ["cookie", "authorization", "proxy-authorization"].contains(&name);
    !names.to_ascii_lowercase().split(',').map(str::trim).any(|name| is_reserved(name) || is_credential(name))
}

/// CGI and its heirs do not tell `-` from other punctuation.
fn is_reserved(name: &str) -> bool {
    let plain = || name.bytes().map(|byte| if byte.is_ascii_alphanumeric() { byte } else { b'-' });
    RESERVED_HEADERS.iter().any(|reserved| plain().take(reserved.len()).eq(reserved.bytes()))
}

pub(super) fn prepare_response(response: &mut Response, is_for_user: bool) {
    *response.version_mut() = Version::HTTP_11;
    let is_upgrade = response.status() == StatusCode::SWITCHING_PROTOCOLS;
    let headers = response.headers_mut();
    let is_chunked = headers.contains_key(header::TRANSFER_ENCODING);
    remove_connection_options(headers);
    remove_where(headers, |name, value| match name {
        "set-cookie" => is_own_cookie(value.as_bytes()),
        "content-length" | "transfer-encoding" => is_chunked,
        _ => HOP_HEADERS.contains(&name) && !is_upgrade,
    });
    if is_for_user {
        // Another VM's page could otherwise load it from the browser's cache.
        headers.append(header::VARY, HeaderValue::from_static("Sec-Fetch-Site"));
    }
}

fn remove_where(headers: &mut HeaderMap, is_unwanted: impl Fn(&str, &HeaderValue) -> bool) {
    let wanted = headers.iter().filter(|(name, value)| !is_unwanted(name.as_str(), value));
    *headers = wanted.map(|(name, value)| (HeaderName::clone(name), value.clone())).collect();
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(headers: &[(&str, &str)]) -> (Request, Origin) {
        let start = hyper::Request::get("https://a.example:8443/x?y");
        let request = headers.iter().fold(start, |request, (name, value)| request.header(*name, *value));
        let request = request.body(Default::default()).unwrap();
        let origin = Origin::of(&request, true).unwrap();
        (request, origin)
    }

    fn seen_by_guest(headers: &[(&str, &str)]) -> HeaderMap {
        let (mut request, origin) = request(headers);
        prepare_request(&mut request, &origin, [192, 0, 2, 1].into(), None).unwrap();
        assert_eq!(request.uri(), "/x?y");
        request.into_parts().0.headers
    }

    #[test]
    fn a_token_in_any_form_is_a_proof_that_the_guest_never_sees() {
        let (token, sha256) = token::generate(7).unwrap();
        let basic = |text: String| format!("Basic {}", STANDARD.encode(text));
        for (name, value) in [
            ("blixard-token", token.clone()),
            ("authorization", format!("bearer  {token}")),
            ("authorization", basic(format!("git:{token}"))),
            ("authorization", basic(format!("{token}:"))),
        ] {
            let (request, origin) = request(&[(name, &value)]);
            assert_eq!(proof(request.headers(), &origin), Some(Proof::Token { user_id: 7, sha256 }));
            assert_eq!(seen_by_guest(&[(name, &value)]), seen_by_guest(&[]));
        }
    }

    #[test]
    fn a_guest_gets_its_own_credentials_and_no_forged_identity() {
        for name in ["x-blixard-user", "X_Blixard.User", "x-forwarded-for", "forwarded", "connection", "trailer"] {
            assert_eq!(seen_by_guest(&[(name, "x-forwarded-for")]), seen_by_guest(&[]));
        }
        let seen = seen_by_guest(&[
            ("cookie", "a=1; __Host-blixard-pass=p"),
            ("cookie", "blixard-5680=d;b=2"),
            ("authorization", "Bearer own"),
        ]);
        assert_eq!(
            [&seen["cookie"], &seen["authorization"], &seen["host"]],
            ["a=1; b=2", "Bearer own", "a.example:8443"]
        );
    }

    #[test]
    fn another_origin_may_only_link() {
        let is_foreign = |headers: &[(&str, &str)]| {
            let (request, origin) = request(headers);
            is_from_other_origin(&request, &origin)
        };
        assert!(is_foreign(&[("sec-fetch-site", "same-site"), ("sec-fetch-dest", "iframe")]));
        let by_worker = [("sec-fetch-site", "same-site"), ("sec-fetch-mode", "navigate"), ("sec-fetch-dest", "empty")];
        assert!(is_foreign(&by_worker));
        assert!(is_foreign(&[("origin", "https://b.example:8443")]));
        assert!(!is_foreign(&[("origin", "https://a.example:8443")]));
        assert!(!is_foreign(&[("sec-fetch-site", "cross-site"), ("sec-fetch-dest", "document")]));
    }
}
