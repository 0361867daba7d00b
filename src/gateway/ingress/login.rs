//! Sends a browser through the dashboard's login, from which it returns with a pass for one name.
//!
//! A pass works only with a secret cookie that the browser got on its way there. So a URL with a pass logs nobody else
//! in, whether it was stolen or planted.

use super::daemon::Daemon;
use super::headers::{self, BROWSER_COOKIE, Origin, PASS_COOKIE};
use super::protocol::{LOGIN_PATH, Verdict, Visitor};
use crate::proxy::{Request, Response, page, plain};
use base64::Engine;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use blixard_text::hex;
use hyper::StatusCode;
use hyper::header::{self, HeaderName};
use rustix::rand::{GetRandomFlags, getrandom};
use sha2::{Digest, Sha256};
use std::io;

const SEND_TOKEN: &str =
    "This name is private. Send a token as 'Authorization: Bearer TOKEN' or 'Blixard-Token: TOKEN'.";
const NO_DASHBOARD: &str = "This name is private, and you can reach no dashboard to log in at; see [http] listen.";
/// After a login, a browser that asked for a longer URL gets the root.
const TARGET_BYTES_MAX: usize = 2_048;
/// Only the browser knows the fragment of its URL.
const FOLLOW_LINK: &str = "location.replace(document.links[0].href + location.hash)";

/// Answers a request that has no valid proof.
pub(super) async fn begin(
    daemon: &Daemon,
    origin: &Origin,
    request: &Request,
    client: std::net::IpAddr,
) -> io::Result<Response> {
    if !headers::is_navigation(request) && !headers::is_worker_navigation(request) {
        // git sends a password only after a challenge for Basic, at which a browser would open a dialog.
        let is_browser =
            request.headers().contains_key("sec-fetch-site") || request.headers().contains_key(header::ORIGIN);
        let challenge = if is_browser { "Bearer" } else { "Basic realm=\"Blixard\"" };
        return with_header(page(StatusCode::UNAUTHORIZED, SEND_TOKEN), header::WWW_AUTHENTICATE, challenge);
    }
    // One without TLS is on the loopback.
    let reachable = daemon.dashboard().await?.filter(|url| url.starts_with("https:") || client.is_loopback());
    let Some(dashboard) = reachable else { return Ok(page(StatusCode::UNAUTHORIZED, NO_DASHBOARD)) };
    // Several tabs may be logging in at once.
    let secret = match origin.cookie(request.headers(), BROWSER_COOKIE) {
        Some(secret) => secret.to_owned(),
        None => {
            let mut random = [0; 32];
            getrandom(&mut random, GetRandomFlags::empty())?;
            hex(random)
        }
    };
    let back = way_back(request);
    let (host, port, browser) = (&origin.host, origin.effective_port(), headers::browser_id(&secret));
    let url = format!("{dashboard}/#visit={host}&port={port}&browser={browser}&back={back}&fragment=");
    with_cookie(forward_tab(&url)?, origin, BROWSER_COOKIE, &secret)
}

/// Answers a navigation from another origin that may be that of a frame. A tab repeats it from the name's own origin,
/// and so with its cookie.
pub(super) fn reopen(origin: &Origin, request: &Request) -> io::Result<Response> {
    // A link to the same URL with a fragment would load nothing.
    forward_tab(&format!("{origin}{LOGIN_PATH}?back={}", way_back(request)))
}

fn way_back(request: &Request) -> String {
    let target = headers::target(request);
    URL_SAFE_NO_PAD.encode(if target.len() <= TARGET_BYTES_MAX { target } else { "/" })
}

/// A page that goes on to this URL, with the current fragment appended. In a frame, the browser does not load it.
fn forward_tab(url: &str) -> io::Result<Response> {
    let link = url.replace('&', "&amp;").replace('"', "&quot;");
    let html = format!(
        "<!doctype html><title>Log in</title><a href=\"{link}\">Continue to log in</a><script>{FOLLOW_LINK}</script>\n"
    );
    let script_hash = STANDARD.encode(Sha256::digest(FOLLOW_LINK));
    let policy = format!("default-src 'none'; script-src 'sha256-{script_hash}'; frame-ancestors 'none'");
    let response = with_header(plain(StatusCode::UNAUTHORIZED, html), header::WWW_AUTHENTICATE, "Bearer")?;
    let response = with_header(response, header::CONTENT_TYPE, "text/html; charset=utf-8")?;
    with_header(response, header::CONTENT_SECURITY_POLICY, &policy)
}

/// Turns the pass in the query into a cookie. The redirect has no fragment, so the browser keeps its own.
pub(super) async fn finish(daemon: &Daemon, origin: &Origin, request: &Request) -> io::Result<Response> {
    let parameter = |prefix: &str| request.uri().query()?.split('&').find_map(|pair| pair.strip_prefix(prefix));
    let back = URL_SAFE_NO_PAD.decode(parameter("back=").unwrap_or_default()).unwrap_or_default();
    // Anything else could change the host.
    let target = str::from_utf8(&back).ok().filter(|target| target.starts_with('/')).unwrap_or("/");
    let onward = redirect(StatusCode::FOUND, &format!("{origin}{target}"))?;
    // It comes from `reopen`, and the browser has its cookie already, or will be sent to the login.
    let Some(pass) = parameter("pass=") else { return Ok(onward) };
    let visitor = Visitor { host: origin.host.clone(), proof: headers::pass_proof(request.headers(), origin, pass) };
    if !matches!(daemon.visit(visitor).await?.decision.verdict, Verdict::Admitted { user: Some(_) }) {
        return Ok(page(
            StatusCode::FORBIDDEN,
            format!("The login has failed. Allow cookies, and open {origin} again."),
        ));
    }
    with_cookie(onward, origin, PASS_COOKIE, pass)
}

/// It also clears the pass, so that the browser can come back as another user.
pub(super) fn forbid(origin: &Origin, user: &str) -> io::Result<Response> {
    with_cookie(page(StatusCode::FORBIDDEN, format!("User '{user}' may not use this VM.")), origin, PASS_COOKIE, "")
}

pub(super) fn redirect(status: StatusCode, location: &str) -> io::Result<Response> {
    with_header(page(status, format!("See {location}")), header::LOCATION, location)
}

fn with_cookie(response: Response, origin: &Origin, name: &str, value: &str) -> io::Result<Response> {
    let secure = if origin.is_tls { "; Secure" } else { "" };
    let cookie = format!("{}{name}={value}; Path=/; HttpOnly; SameSite=Lax{secure}", origin.cookie_prefix());
    with_header(response, header::SET_COOKIE, &cookie)
}

fn with_header(mut response: Response, name: HeaderName, value: &str) -> io::Result<Response> {
    response.headers_mut().insert(name, value.parse().map_err(io::Error::other)?);
    Ok(response)
}
