//! The cookie of a browser login.

use super::cross_site;
use super::proxy::Proxy;
use axum::http::HeaderMap;
use axum::http::header::COOKIE;
use std::time::Duration;

/// The cookie that belongs to the origin of a request.
pub(super) struct LoginCookie<'r> {
    name: String,
    is_tls: bool,
    /// Its value in the request.
    pub(super) secret: Option<&'r str>,
}

impl<'r> LoginCookie<'r> {
    /// All ports of a host share their cookies, so the name includes the port. That is the port in `Host`, because
    /// tunnels may lead to the same port of several nodes. The prefix keeps other hosts of the domain from setting it.
    pub(super) fn of(headers: &'r HeaderMap, is_tls: bool, proxy: Option<&Proxy>) -> LoginCookie<'r> {
        if let Some(proxy) = proxy {
            let cookie = LoginCookie::for_port(headers, true, proxy.port);
            // A login has an `Origin`, but a later read may not.
            if proxy.is_origin_of(headers) || cookie.secret.is_some() {
                return cookie;
            }
        }
        let default_port = if is_tls { 443 } else { 80 };
        let port = cross_site::authority(headers).and_then(|host| host.port_u16()).unwrap_or(default_port);
        LoginCookie::for_port(headers, is_tls, port)
    }

    fn for_port(headers: &'r HeaderMap, is_tls: bool, port: u16) -> LoginCookie<'r> {
        let prefix = if is_tls { "__Host-" } else { "" };
        let name = format!("{prefix}blixard-{port}");
        // The cookies of other programs need not be text.
        let pairs = headers.get_all(COOKIE).into_iter().flat_map(|line| line.as_bytes().split(|byte| *byte == b';'));
        let mut pairs = pairs.filter_map(|pair| str::from_utf8(pair).ok()?.trim().split_once('='));
        let secret = pairs.find(|(key, _)| *key == name).map(|(_, value)| value);
        LoginCookie { name, is_tls, secret }
    }

    /// The value of `Set-Cookie`. A lifetime of zero deletes the cookie.
    pub(super) fn set(&self, secret: &str, lifetime: Duration) -> String {
        let secure = if self.is_tls { "; Secure" } else { "" };
        format!("{}={secret}; Path=/; Max-Age={}; HttpOnly; SameSite=Strict{secure}", self.name, lifetime.as_secs())
    }
}
