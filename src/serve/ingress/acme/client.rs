//! The HTTP client for an ACME server. Unlike that of instant-acme, it can use a proxy, and notes `Retry-After`.

use blixard_engine_state::ClusterSettings;
use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use http_body_util::{BodyExt, Limited};
use hyper::header::RETRY_AFTER;
use hyper::{HeaderMap, Request, Response, StatusCode};
use instant_acme::{BodyWrapper, BytesResponse, HttpClient};
use parking_lot::Mutex;
use reqwest::redirect::Policy;
use reqwest::{Body, Proxy, Url};
use std::error::Error;
use std::io;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
const BODY_BYTES_MAX: usize = 1 << 20;
/// The longest of Let's Encrypt's limits lasts a week.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(8 * 86_400);

#[derive(Clone)]
pub(in crate::ingress) struct Client {
    http: reqwest::Client,
    pause: Arc<Mutex<Option<Duration>>>,
}

impl Client {
    pub(in crate::ingress) fn new(settings: &ClusterSettings) -> io::Result<Client> {
        let mut builder = reqwest::Client::builder()
            .user_agent(concat!("blixard/", env!("CARGO_PKG_VERSION")))
            .timeout(REQUEST_TIMEOUT)
            .https_only(true)
            .redirect(Policy::none())
            // Any node may be the leader, so the environment of this one does not count.
            .no_proxy();
        if let Some(address) = &settings.proxy {
            let proxy = Url::parse(&format!("http://{address}")).map_err(explain)?;
            let exceptions = settings.no_proxy.clone();
            builder = builder.proxy(Proxy::custom(move |url| {
                let name = url.host_str()?;
                let is_direct = name == "localhost" || exceptions.iter().any(|exception| exception.matches_name(name));
                (!is_direct).then(|| proxy.clone())
            }));
        }
        Ok(Client { http: builder.build().map_err(explain)?, pause: Arc::default() })
    }

    /// How long the server wants no further request, if it has refused one for that reason.
    pub(in crate::ingress) fn pause(&self) -> Option<Duration> {
        *self.pause.lock()
    }

    /// For the resources that need no account.
    pub(super) async fn get(&self, url: &str) -> io::Result<(HeaderMap, serde_json::Value)> {
        let request = Request::get(url).body(Body::from(Bytes::new())).map_err(explain)?;
        let (head, body) = self.send(request).await?.into_parts();
        if !head.status.is_success() {
            return Err(io::Error::other(format!("the CA answered {}", head.status)));
        }
        Ok((head.headers, serde_json::from_slice(&body)?))
    }

    async fn send(&self, request: Request<Body>) -> io::Result<Response<Bytes>> {
        let response = self.http.execute(request.try_into().map_err(explain)?).await.map_err(explain)?;
        let (head, body) = Response::<Body>::from(response).into_parts();
        if matches!(head.status, StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE) {
            *self.pause.lock() = Some(retry_after(&head.headers, SystemTime::now()).unwrap_or_default());
        }
        let body = Limited::new(body, BODY_BYTES_MAX).collect().await.map_err(io::Error::other)?;
        Ok(Response::from_parts(head, body.to_bytes()))
    }
}

impl HttpClient for Client {
    fn request(
        &self,
        request: Request<BodyWrapper<Bytes>>,
    ) -> BoxFuture<'static, Result<BytesResponse, instant_acme::Error>> {
        let client = self.clone();
        let sent = async move {
            let response = client.send(request.map(Body::wrap)).await;
            let (parts, body) = response.map_err(|error| instant_acme::Error::Other(error.into()))?.into_parts();
            Ok(BytesResponse { parts, body: Box::new(body) })
        };
        sent.boxed()
    }
}

pub(super) fn retry_after(headers: &HeaderMap, now: SystemTime) -> Option<Duration> {
    let text = headers.get(RETRY_AFTER)?.to_str().ok()?;
    let delay = match text.parse() {
        Ok(seconds) => Duration::from_secs(seconds),
        Err(_) => httpdate::parse_http_date(text).ok()?.duration_since(now).ok()?,
    };
    Some(delay.min(RETRY_AFTER_MAX))
}

/// The message for a failed connection does not have its cause.
pub(super) fn explain(error: impl Error) -> io::Error {
    let causes = std::iter::successors(error.source(), |&cause| cause.source());
    io::Error::other(causes.last().map_or(error.to_string(), |cause| format!("{error}: {cause}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retry_after_is_seconds_or_a_date_and_has_a_limit() {
        for (text, seconds) in [
            ("7", Some(7)),
            ("Thu, 01 Jan 1970 00:01:00 GMT", Some(60)),
            ("18446744073709551615", Some(RETRY_AFTER_MAX.as_secs())),
            ("soon", None),
        ] {
            let headers = HeaderMap::from_iter([(RETRY_AFTER, text.parse().unwrap())]);
            assert_eq!(retry_after(&headers, SystemTime::UNIX_EPOCH), seconds.map(Duration::from_secs), "{text}");
        }
    }
}
