//! The HTTP client of one hook. It reuses its connection, follows no redirects, and uses no proxy, which would resolve
//! the host out of the guard's sight.

use super::destination::{check_public, parse_url};
use super::error::{LocalError, SendError, TransportError};
use super::payload::{Payload, SigningKey};
use super::retry::parse_retry_after;
use blixard_engine_state::hook::HookSpec;
use blixard_util::blocking;
use reqwest::dns::{Addrs, Name, Resolve, Resolving};
use reqwest::redirect::Policy;
use reqwest::{Client, Url, header};
use std::net::SocketAddr;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// A response is read only to keep the connection. A longer one closes it.
const RESPONSE_BYTES_MAX: usize = 64 << 10;

/// Checks the addresses that the connection uses, so that a name cannot change its address after a check.
struct PublicResolver;

impl Resolve for PublicResolver {
    fn resolve(&self, name: Name) -> Resolving {
        Box::pin(async move {
            let addresses: Vec<SocketAddr> = tokio::net::lookup_host((name.as_str(), 0)).await?.collect();
            addresses.iter().try_for_each(|address| check_public(address.ip()))?;
            Ok(Box::new(addresses.into_iter()) as Addrs)
        })
    }
}

pub(super) struct HookClient {
    client: Client,
    url: Url,
    key: Option<SigningKey>,
    timeout_ms: u64,
}

impl HookClient {
    pub(super) async fn new(spec: &HookSpec, key: Option<SigningKey>) -> Result<HookClient, LocalError> {
        let url = parse_url(&spec.url, spec.allow_private)?;
        let mut builder = Client::builder()
            .user_agent(concat!("blixard/", env!("CARGO_PKG_VERSION")))
            .timeout(Duration::from_millis(spec.timeout_ms))
            .redirect(Policy::none())
            .pool_max_idle_per_host(1)
            .no_proxy();
        if !spec.allow_private {
            builder = builder.dns_resolver(PublicResolver);
        }
        if url.scheme() == "http" {
            builder = builder.tls_certs_only(std::iter::empty::<reqwest::Certificate>());
        }
        // This reads the host's root certificates.
        let built = blocking::run(move || builder.build()).await.map_err(LocalError::Task)?;
        let client = built.map_err(|error| LocalError::BuildClient(error.without_url()))?;
        Ok(HookClient { client, url, key, timeout_ms: spec.timeout_ms })
    }

    /// Makes one attempt.
    pub(super) async fn post(&self, id: &str, Payload { headers, body }: Payload) -> Result<(), SendError> {
        let unix_seconds = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
        let mut request =
            self.client.post(self.url.clone()).header("webhook-id", id).header("webhook-timestamp", unix_seconds);
        for (name, value) in headers {
            request = request.header(name, value);
        }
        if let Some(key) = &self.key {
            request = request.header("webhook-signature", key.sign(id, unix_seconds, &body));
        }
        let mut response = request.body(body).send().await.map_err(|error| self.transport_error(error))?;
        let mut bytes = 0;
        while bytes <= RESPONSE_BYTES_MAX
            && let Ok(Some(chunk)) = response.chunk().await
        {
            bytes += chunk.len();
        }
        let status = response.status();
        if status.is_success() {
            return Ok(());
        }
        let retry_after = response.headers().get(header::RETRY_AFTER).and_then(|value| value.to_str().ok());
        let retry_after = retry_after.and_then(|value| parse_retry_after(value, SystemTime::now()));
        Err(SendError::Status { status, retry_after })
    }

    fn transport_error(&self, error: reqwest::Error) -> TransportError {
        if error.is_timeout() {
            TransportError::RequestTimeout { timeout_ms: self.timeout_ms }
        } else {
            TransportError::Request(error.without_url())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::TcpListener;

    #[tokio::test]
    async fn a_name_that_resolves_to_loopback_is_not_connected_to() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        listener.set_nonblocking(true).unwrap();
        let url = format!("http://localhost:{}/", listener.local_addr().unwrap().port());
        let client = HookClient::new(&HookSpec { url, ..HookSpec::default() }, None).await.unwrap();
        let message =
            client.post("id", Payload { headers: Vec::new(), body: Vec::new() }).await.unwrap_err().to_string();
        assert!(message.contains("allow-private=yes"), "{message}");
        assert_eq!(listener.accept().unwrap_err().kind(), std::io::ErrorKind::WouldBlock);
    }
}
