//! Configuration of the HTTP server.

use super::limits::Limits;
use super::provider::Provider;
use super::proxy::Proxy;
use blixard_fs_tree::logins::Endpoint;
use blixard_fs_tree::sessions::Sessions;
use blixard_ninep::tls::https::HttpsAcceptor;
use std::net::SocketAddr;
use std::sync::Arc;

#[derive(Clone, Default)]
pub struct ServerOptions {
    /// `None` serves plain HTTP, which is allowed only on loopback.
    pub tls: Option<HttpsAcceptor>,
    /// The registry of connections, through which a revocation closes them.
    pub sessions: Arc<Sessions>,
    pub limits: Limits,
    pub proxy: Option<Proxy>,
    pub provider: Option<Arc<dyn Provider>>,
}

impl ServerOptions {
    pub(super) fn scheme(&self) -> &'static str {
        if self.tls.is_some() { "https" } else { "http" }
    }

    /// Where a browser finds the server that is bound to `address`.
    pub(super) fn endpoint(&self, address: SocketAddr) -> Endpoint {
        let code_lifetime = self.limits.code_lifetime;
        if let Some(Proxy { name, port }) = self.proxy.clone() {
            return Endpoint { scheme: "https", host: Some(name), port, code_lifetime };
        }
        let name = self.tls.as_ref().and_then(HttpsAcceptor::configured_name);
        let host = name.or_else(|| (!address.ip().is_unspecified()).then(|| address.ip().to_string()));
        Endpoint { scheme: self.scheme(), host, port: address.port(), code_lifetime }
    }
}
