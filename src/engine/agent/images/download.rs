//! Downloads over HTTP and HTTPS, with timeouts, a redirect limit, and a guard against metadata services.

use super::source::{Chunk, Source};
use blixard_engine_state::image::public_url;
use blixard_text::Refusal;
use blixard_text::attrs::shown;
use futures::stream::{self, StreamExt};
use reqwest::dns::{Addrs, Name, Resolve, Resolving};
use reqwest::redirect::{Action, Attempt, Policy};
use reqwest::{Client, Response, StatusCode, Url};
use std::error::Error;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a server may send nothing.
const READ_TIMEOUT: Duration = Duration::from_secs(60);
const REDIRECTS_MAX: usize = 10;
/// The largest checksum file.
const TEXT_BYTES_MAX: usize = 1 << 20;
/// Metadata services of cloud providers that are outside the link-local ranges.
const METADATA_ADDRESSES: [IpAddr; 4] = [
    IpAddr::V4(Ipv4Addr::new(100, 100, 100, 200)),
    IpAddr::V4(Ipv4Addr::new(168, 63, 129, 16)),
    IpAddr::V6(Ipv6Addr::new(0xfd00, 0xec2, 0, 0, 0, 0, 0, 0x254)),
    IpAddr::V6(Ipv6Addr::new(0xfd20, 0xce, 0, 0, 0, 0, 0, 0x254)),
];

/// Parses a URL that a node may download from.
///
/// # Errors
/// EINVAL with the reason.
pub fn parse_url(text: &str) -> Result<Url, Refusal> {
    let url = Url::parse(text).map_err(|error| Refusal::invalid(format!("invalid URL '{}': {error}", shown(text))))?;
    check_url(&url).map_err(|reason| Refusal::invalid(format!("invalid URL: {reason}")))?;
    Ok(url)
}

fn check_url(url: &Url) -> Result<(), String> {
    if !["http", "https"].contains(&url.scheme()) {
        return Err("it must start with http:// or https://".to_owned());
    }
    if !url.username().is_empty() || url.password().is_some() {
        return Err("a user name or password would be stored in the log; download the file and upload it".to_owned());
    }
    literal_address(url).map_or(Ok(()), check_address)
}

fn literal_address(url: &Url) -> Option<IpAddr> {
    url.host_str()?.trim_matches(['[', ']']).parse().ok()
}

/// Private and loopback addresses are allowed: mirrors are there, and only admins choose URLs.
fn check_address(address: IpAddr) -> Result<(), String> {
    let address = address.to_canonical();
    let is_link_local = match address {
        IpAddr::V4(address) => address.is_link_local(),
        IpAddr::V6(address) => address.is_unicast_link_local(),
    };
    if is_link_local || address.is_unspecified() || address.is_multicast() || METADATA_ADDRESSES.contains(&address) {
        return Err(format!("{address} is a link-local, metadata, multicast or unspecified address"));
    }
    Ok(())
}

fn check_redirect(previous: &[Url], next: &Url) -> Result<(), String> {
    if previous.len() > REDIRECTS_MAX {
        return Err(format!("more than {REDIRECTS_MAX} redirects"));
    }
    if next.scheme() == "http" && previous.iter().any(|url| url.scheme() == "https") {
        return Err("a redirect from HTTPS to HTTP".to_owned());
    }
    check_url(next)
}

fn redirect(attempt: Attempt<'_>) -> Action {
    match check_redirect(attempt.previous(), attempt.url()) {
        Ok(()) => attempt.follow(),
        Err(reason) => attempt.error(reason),
    }
}

/// Checks the resolved addresses, so that a host name cannot bypass the guard.
struct GuardedResolver;

impl Resolve for GuardedResolver {
    fn resolve(&self, name: Name) -> Resolving {
        Box::pin(async move {
            let addresses: Vec<SocketAddr> = tokio::net::lookup_host((name.as_str(), 0)).await?.collect();
            addresses.iter().try_for_each(|address| check_address(address.ip()))?;
            Ok(Box::new(addresses.into_iter()) as Addrs)
        })
    }
}

/// Includes the error's causes, which reqwest's own message omits.
fn failed(url: &str, error: reqwest::Error) -> Refusal {
    let error = error.without_url();
    let causes = std::iter::successors(Some(&error as &dyn Error), |&error| error.source());
    let causes: Vec<String> = causes.map(ToString::to_string).collect();
    Refusal::again(format!("cannot download {}: {}", public_url(url), causes.join(": ")))
}

async fn get(text: &str) -> Result<Response, Refusal> {
    let url = parse_url(text)?;
    let mut client = Client::builder()
        .user_agent(concat!("blixard/", env!("CARGO_PKG_VERSION")))
        .connect_timeout(CONNECT_TIMEOUT)
        .read_timeout(READ_TIMEOUT)
        .redirect(Policy::custom(redirect))
        .referer(false)
        .dns_resolver(GuardedResolver);
    if url.host_str() == Some("localhost") || literal_address(&url).is_some_and(|address| address.is_loopback()) {
        client = client.no_proxy();
    }
    let client = client.build().map_err(|error| failed(text, error))?;
    let response = client.get(url).send().await.map_err(|error| failed(text, error))?;
    match response.status() {
        StatusCode::OK => Ok(response),
        status => Err(Refusal::again(format!("cannot download {}: the server answered {status}", public_url(text)))),
    }
}

/// Starts the download of an image.
pub(super) async fn open(url: &str) -> Result<Source, Refusal> {
    let response = get(url).await?;
    let total_bytes = response.content_length();
    let chunks = stream::try_unfold((response, 0, url.to_owned()), |(mut response, offset, url)| async move {
        let Some(data) = response.chunk().await.map_err(|error| failed(&url, error))? else { return Ok(None) };
        let next = offset + data.len() as u64;
        Ok(Some((Chunk { offset, data }, (response, next, url))))
    });
    Ok(Source { chunks: chunks.boxed(), total_bytes, checksum: None })
}

/// Downloads a small text file.
pub(super) async fn text(url: &str) -> Result<String, Refusal> {
    let (mut response, mut text) = (get(url).await?, Vec::new());
    while let Some(data) = response.chunk().await.map_err(|error| failed(url, error))? {
        text.extend_from_slice(&data);
        if text.len() > TEXT_BYTES_MAX {
            return Err(Refusal::invalid(format!("invalid checksum file {url}: it exceeds {TEXT_BYTES_MAX} bytes")));
        }
    }
    Ok(String::from_utf8_lossy(&text).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_are_checked_without_a_connection() {
        for allowed in ["https://example.org/a.qcow2?signature=1", "http://127.0.0.1:8/a", "http://[fd12::1]/a"] {
            assert!(parse_url(allowed).is_ok(), "{allowed}");
        }
        let refused = [
            "http://169.254.169.254/a",
            "http://0xa9fea9fe/a",
            "http://[::ffff:169.254.169.254]/a",
            "http://[fe80::1]/a",
            "http://[fd00:ec2::254]/a",
            "http://0.0.0.0/a",
            "https://ann:secret@example.org/a",
            "file:///a",
            "a.qcow2",
        ];
        for url in refused {
            let message = parse_url(url).unwrap_err().message;
            assert!(message.starts_with("invalid URL") && !message.contains("secret"), "{message}");
        }
    }

    #[test]
    fn a_redirect_is_checked_like_the_first_url() {
        let url = |text| Url::parse(text).unwrap();
        let (secure, plain) = (url("https://example.org/a"), url("http://example.org/a"));
        assert_eq!(check_redirect(std::slice::from_ref(&plain), &secure), Ok(()));
        assert!(check_redirect(std::slice::from_ref(&secure), &plain).is_err());
        assert!(check_redirect(&[plain], &url("http://169.254.0.1/")).is_err());
        assert!(check_redirect(&vec![secure.clone(); REDIRECTS_MAX + 1], &secure).is_err());
    }
}
