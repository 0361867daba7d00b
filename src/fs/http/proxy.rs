//! A reverse proxy that terminates TLS in front of this node.

use axum::http::HeaderMap;
use axum::http::header::ORIGIN;
use blixard_text::host::HTTPS_PORT;

/// Where browsers find it.
#[derive(Debug, Clone)]
pub struct Proxy {
    pub name: String,
    pub port: u16,
}

impl Proxy {
    /// Whether the request is from a page that the proxy has served. `Host` cannot tell, because nginx replaces it.
    pub(super) fn is_origin_of(&self, headers: &HeaderMap) -> bool {
        let own = match self.port {
            HTTPS_PORT => format!("https://{}", self.name),
            port => format!("https://{}:{port}", self.name),
        };
        headers.get(ORIGIN).is_some_and(|origin| *origin == own)
    }
}
