//! Requests over HTTP and HTTPS, with timeouts, a redirect limit, and a guard against metadata services.

use blixard_text::attrs::shown;
use blixard_text::{Refusal, duration, one_line};
use reqwest::dns::{Addrs, Name, Resolve, Resolving};
use reqwest::header::{AUTHORIZATION, HeaderMap, LOCATION, RETRY_AFTER};
use reqwest::redirect::Policy;
use reqwest::{Client, Method, Response, StatusCode, Url};
use serde_json::Value;
use std::error::Error;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::str::FromStr;
use std::time::Duration;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a server may send nothing.
const READ_TIMEOUT: Duration = Duration::from_secs(60);
/// For the body of an error.
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(5);
const REFUSAL_BYTES_MAX: usize = 16 << 10;
const QUOTED_CHARS_MAX: usize = 300;
const REDIRECTS_MAX: usize = 10;
/// Metadata services of cloud providers that are outside the link-local ranges.
const METADATA_ADDRESSES: [IpAddr; 4] = [
    IpAddr::V4(Ipv4Addr::new(100, 100, 100, 200)),
    IpAddr::V4(Ipv4Addr::new(168, 63, 129, 16)),
    IpAddr::V6(Ipv6Addr::new(0xfd00, 0xec2, 0, 0, 0, 0, 0, 0x254)),
    IpAddr::V6(Ipv6Addr::new(0xfd20, 0xce, 0, 0, 0, 0, 0, 0x254)),
];

/// Why a node may not download from a URL.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum UrlError {
    #[error("it must start with http:// or https://")]
    NotHttp,
    #[error("a user name or password would be stored in the log; download the file and upload it")]
    Credentials,
    #[error("{0} is a link-local, metadata, multicast or unspecified address")]
    ForbiddenAddress(IpAddr),
}

/// Why a redirect is not followed.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum RedirectError {
    #[error(transparent)]
    ParseLocation(<Url as FromStr>::Err),
    #[error("more than {REDIRECTS_MAX} redirects")]
    TooMany,
    #[error("a redirect from HTTPS to HTTP")]
    Downgrade,
    #[error(transparent)]
    Target(UrlError),
}

/// Parses a URL that a node may download from.
///
/// # Errors
/// EINVAL with the reason.
pub fn parse_url(text: &str) -> Result<Url, Refusal> {
    let url = Url::parse(text).map_err(|error| Refusal::invalid(format!("invalid URL '{}': {error}", shown(text))))?;
    check_url(&url).map_err(|reason| Refusal::invalid(format!("invalid URL: {reason}")))?;
    Ok(url)
}

fn check_url(url: &Url) -> Result<(), UrlError> {
    if !["http", "https"].contains(&url.scheme()) {
        return Err(UrlError::NotHttp);
    }
    if !url.username().is_empty() || url.password().is_some() {
        return Err(UrlError::Credentials);
    }
    literal_address(url).map_or(Ok(()), check_address)
}

fn literal_address(url: &Url) -> Option<IpAddr> {
    url.host_str()?.trim_matches(['[', ']']).parse().ok()
}

/// Private and loopback addresses are allowed: mirrors are there, and only admins choose URLs.
fn check_address(address: IpAddr) -> Result<(), UrlError> {
    let address = address.to_canonical();
    let is_link_local = match address {
        IpAddr::V4(address) => address.is_link_local(),
        IpAddr::V6(address) => address.is_unicast_link_local(),
    };
    if is_link_local || address.is_unspecified() || address.is_multicast() || METADATA_ADDRESSES.contains(&address) {
        return Err(UrlError::ForbiddenAddress(address));
    }
    Ok(())
}

pub(super) fn check_redirect(previous: &[Url], next: &Url) -> Result<(), RedirectError> {
    if previous.len() > REDIRECTS_MAX {
        return Err(RedirectError::TooMany);
    }
    if next.scheme() == "http" && previous.iter().any(|url| url.scheme() == "https") {
        return Err(RedirectError::Downgrade);
    }
    check_url(next).map_err(RedirectError::Target)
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

#[derive(Debug, thiserror::Error)]
pub(super) enum HttpError {
    #[error("{}{}", with_causes(.0), remedy(.0))]
    Request(reqwest::Error),
    #[error("error following redirect: {0}")]
    Redirect(RedirectError),
    /// With the server's explanation, which may be empty.
    #[error("the server answered {0}{1}")]
    Status(StatusCode, String),
    #[error("the server did not send the rest of the file")]
    Incomplete,
    #[error("the file changed on the server during the download; import it again")]
    Changed,
}

impl From<reqwest::Error> for HttpError {
    fn from(error: reqwest::Error) -> HttpError {
        HttpError::Request(error.without_url())
    }
}

impl HttpError {
    pub(super) async fn refusal(mut response: Response) -> HttpError {
        let retry_after = response.headers().get(RETRY_AFTER).and_then(|value| value.to_str().ok()?.parse().ok());
        let mut body = Vec::new();
        let reading = async {
            while let Ok(Some(chunk)) = response.chunk().await
                && body.len() < REFUSAL_BYTES_MAX
            {
                body.extend(chunk);
            }
        };
        let _has_only_a_status = tokio::time::timeout(REFUSAL_TIMEOUT, reading).await;
        HttpError::Status(response.status(), explanation(&body, retry_after))
    }

    /// Whether a retry could succeed.
    pub(super) fn may_pass(&self) -> bool {
        match self {
            HttpError::Request(error) => !error.is_builder() && remedy(error).is_empty(),
            HttpError::Status(StatusCode::REQUEST_TIMEOUT | StatusCode::TOO_MANY_REQUESTS, _)
            | HttpError::Incomplete => true,
            HttpError::Status(status, _) => status.is_server_error(),
            HttpError::Changed | HttpError::Redirect(_) => false,
        }
    }
}

/// Quotes only an error of a registry or of its token service. Any other page may be long, or private to the node.
fn explanation(body: &[u8], retry_after_s: Option<u64>) -> String {
    let reply: Value = serde_json::from_slice(body).unwrap_or_default();
    let message = ["/errors/0/message", "/details"].into_iter().find_map(|path| reply.pointer(path)?.as_str());
    let mut text = String::new();
    if let Some(message) = message {
        text = format!(": \"{}\"", one_line(&String::from_iter(message.chars().take(QUOTED_CHARS_MAX))));
    }
    if let Some(seconds) = retry_after_s {
        text += &format!("; it asks for a retry after {}", duration::print(seconds.saturating_mul(1_000)));
    }
    text
}

/// reqwest hides the type of a TLS error, so this goes by the names of rustls's variants.
fn remedy(error: &reqwest::Error) -> &'static str {
    let causes = format!("{error:?}");
    if causes.contains("InvalidContentType") {
        "; the server has no TLS: use http://, or oci+http:// for a registry"
    } else if causes.contains("UnknownIssuer") {
        "; to trust a private CA, put its .crt file into /usr/local/share/ca-certificates on the node, and run \
         update-ca-certificates"
    } else if causes.contains("CaUsedAsEndEntity") {
        "; give the server a certificate with CA:FALSE, and trust its issuer with update-ca-certificates on the node"
    } else {
        ""
    }
}

/// reqwest's own message omits the causes.
fn with_causes(error: &(dyn Error + 'static)) -> String {
    std::iter::successors(Some(error), |&error| error.source()).map(ToString::to_string).collect::<Vec<_>>().join(": ")
}

/// Follows redirects. Only the first server gets the credentials; reqwest would send them with a second redirect.
pub(super) async fn get(url: &Url, mut headers: HeaderMap) -> Result<Response, HttpError> {
    let mut visited = Vec::new();
    let mut next = url.clone();
    loop {
        let response = request(Method::GET, &next, headers.clone()).await?;
        let Some(location) = response.headers().get(LOCATION).filter(|_| response.status().is_redirection()) else {
            return Ok(response);
        };
        let target = next.join(&String::from_utf8_lossy(location.as_bytes()));
        visited.push(next);
        next = target.map_err(|error| HttpError::Redirect(RedirectError::ParseLocation(error)))?;
        check_redirect(&visited, &next).map_err(HttpError::Redirect)?;
        if next.origin() != url.origin() {
            headers.remove(AUTHORIZATION);
        }
    }
}

/// Follows no redirect.
pub(super) async fn request(method: Method, url: &Url, headers: HeaderMap) -> Result<Response, HttpError> {
    let mut client = Client::builder()
        .user_agent(concat!("blixard/", env!("CARGO_PKG_VERSION")))
        .connect_timeout(CONNECT_TIMEOUT)
        .read_timeout(READ_TIMEOUT)
        .redirect(Policy::none())
        .referer(false)
        .dns_resolver(GuardedResolver);
    if url.host_str() == Some("localhost") || literal_address(url).is_some_and(|address| address.is_loopback()) {
        client = client.no_proxy();
    }
    Ok(client.build()?.request(method, url.clone()).headers(headers).send().await?)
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
    fn only_a_registrys_refusal_is_quoted() {
        let limit = br#"{"errors": [{"code": "TOOMANYREQUESTS", "message": "pull rate\nlimit"}]}"#;
        assert_eq!(explanation(limit, Some(120)), ": \"pull rate limit\"; it asks for a retry after 2m");
        assert_eq!(explanation(b"<html>an internal page</html>", None), "");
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
