//! Downloads that survive passing failures: they are retried, and go on where they broke.

use super::http::{self, HttpError};
use super::source::{Chunk, Source};
use blixard_engine_state::image::public_url;
use blixard_text::{Code, Refusal};
use blixard_util::backoff::Backoff;
use futures::future::BoxFuture;
use futures::stream::{self, StreamExt, TryStreamExt};
use reqwest::header::{CONTENT_RANGE, ETAG, HeaderMap, HeaderValue, IF_RANGE, LAST_MODIFIED, RANGE, WWW_AUTHENTICATE};
use reqwest::{Response, StatusCode, Url};
use std::time::Duration;
use xxhash_rust::xxh3::Xxh3;

/// The largest checksum file.
const TEXT_BYTES_MAX: usize = 1 << 20;
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(16));
/// The retries without progress. Until the first byte has arrived, a mistyped URL is the likelier cause.
const RETRIES_MAX: u32 = 6;
const FIRST_RETRIES_MAX: u32 = 3;

/// Gets new headers when the server no longer accepts their credentials.
pub(super) type Renew = Box<dyn Fn() -> BoxFuture<'static, Result<HeaderMap, Refusal>> + Send + Sync>;

/// Starts the download of an image.
pub(super) async fn open(url: &str) -> Result<Source, Refusal> {
    open_with(url, HeaderMap::new(), None).await
}

/// A redirect to another server drops the credentials among the headers.
pub(super) async fn open_with(url: &str, headers: HeaderMap, renew: Option<Renew>) -> Result<Source, Refusal> {
    let url = http::parse_url(url)?;
    let mut download = Box::new(Download {
        url,
        headers,
        renew,
        response: None,
        version: None,
        total_bytes: None,
        delivered: Prefix::default(),
        repeated: None,
    });
    let first = download.next().await?;
    let total_bytes = download.total_bytes;
    let rest = stream::try_unfold(download, |mut download| async move {
        Ok(download.next().await?.map(|chunk| (chunk, download)))
    });
    Ok(Source { chunks: stream::iter(first.map(Ok)).chain(rest).boxed(), total_bytes, checksum: None })
}

/// The `WWW-Authenticate` header with which a server answers a request without credentials.
pub(super) async fn challenge(url: &Url) -> Result<String, Refusal> {
    let mut backoff = RETRY_BACKOFF;
    let mut retries = FIRST_RETRIES_MAX;
    loop {
        let error = match http::get(url, HeaderMap::new()).await {
            Ok(response) if HttpError::Status(response.status(), String::new()).may_pass() => {
                HttpError::refusal(response).await
            }
            Ok(response) => {
                return Ok(response
                    .headers()
                    .get(WWW_AUTHENTICATE)
                    .and_then(|value| value.to_str().ok())
                    .unwrap_or_default()
                    .to_owned());
            }
            Err(error) => error,
        };
        if retries == 0 || !error.may_pass() {
            return Err(Refusal::again(format!("cannot reach {url}: {error}")));
        }
        retries -= 1;
        tokio::time::sleep(backoff.next_delay()).await;
    }
}

/// Downloads a small text file.
pub(super) async fn text(url: &str) -> Result<String, Refusal> {
    let bytes = whole(url, HeaderMap::new(), TEXT_BYTES_MAX).await?;
    let text = blixard_text::decode(&bytes);
    text.map(String::from).map_err(|error| Refusal::invalid(format!("invalid file {}: {error}", public_url(url))))
}

pub(super) async fn whole(url: &str, headers: HeaderMap, bytes_max: usize) -> Result<Vec<u8>, Refusal> {
    let mut chunks = open_with(url, headers, None).await?.chunks;
    let mut text = Vec::new();
    while let Some(chunk) = chunks.try_next().await? {
        text.extend_from_slice(&chunk.data);
        if text.len() > bytes_max {
            let url = public_url(url);
            return Err(Refusal::invalid(format!("invalid file {url}: it exceeds {bytes_max} bytes")));
        }
    }
    Ok(text)
}

struct Download {
    url: Url,
    headers: HeaderMap,
    renew: Option<Renew>,
    response: Option<Response>,
    /// The file's ETag or date. Without one, a range could come from another version of it.
    version: Option<HeaderValue>,
    total_bytes: Option<u64>,
    delivered: Prefix,
    /// What a response that has started over has sent of the delivered part.
    repeated: Option<Prefix>,
}

/// The length and hash of the start of a file.
#[derive(Default)]
struct Prefix {
    bytes: u64,
    hash: Xxh3,
}

impl Prefix {
    fn add(&mut self, data: &[u8]) {
        self.bytes += data.len() as u64;
        self.hash.update(data);
    }
}

impl Download {
    async fn next(&mut self) -> Result<Option<Chunk>, Refusal> {
        let mut backoff = RETRY_BACKOFF;
        let mut retries = if self.delivered.bytes == 0 { FIRST_RETRIES_MAX } else { RETRIES_MAX };
        loop {
            match self.try_next().await {
                Ok(chunk) => return Ok(chunk),
                Err(error) if error.may_pass() && retries > 0 => retries -= 1,
                Err(HttpError::Status(StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN, _))
                    if let Some(renew) = self.renew.as_ref().filter(|_| retries > 0) =>
                {
                    self.headers = renew().await?;
                    retries -= 1;
                }
                Err(error) => {
                    let code = match error {
                        HttpError::Status(StatusCode::NOT_FOUND, _) => Code::NotFound,
                        HttpError::Status(StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN, _) => Code::Denied,
                        _ => Code::Again,
                    };
                    return Err(Refusal::new(
                        code,
                        format!("cannot download {}: {error}", public_url(self.url.as_str())),
                    ));
                }
            }
            tokio::time::sleep(backoff.next_delay()).await;
        }
    }

    async fn try_next(&mut self) -> Result<Option<Chunk>, HttpError> {
        let mut response = match self.response.take() {
            Some(response) => response,
            None => self.request().await?,
        };
        let offset = self.delivered.bytes;
        while let Some(mut data) = response.chunk().await? {
            if let Some(repeated) = &mut self.repeated {
                let missing = usize::try_from(offset - repeated.bytes).unwrap_or(usize::MAX);
                repeated.add(&data.split_to(missing.min(data.len())));
            }
            let caught_up = self.repeated.take_if(|repeated| repeated.bytes == offset);
            if caught_up.is_some_and(|repeated| repeated.hash.digest128() != self.delivered.hash.digest128()) {
                return Err(HttpError::Changed);
            }
            if !data.is_empty() {
                self.delivered.add(&data);
                self.response = Some(response);
                return Ok(Some(Chunk { offset, data, verdict: None }));
            }
        }
        let is_complete = self.repeated.is_none() && self.total_bytes.is_none_or(|total| offset >= total);
        if is_complete { Ok(None) } else { Err(HttpError::Incomplete) }
    }

    async fn request(&mut self) -> Result<Response, HttpError> {
        let offset = self.delivered.bytes;
        let mut headers = self.headers.clone();
        if let (Some(version), Ok(range), 1..) = (&self.version, format!("bytes={offset}-").parse(), offset) {
            headers.extend([(IF_RANGE, version.clone()), (RANGE, range)]);
        }
        let response = http::get(&self.url, headers).await?;
        let header = |name| response.headers().get(name);
        let version = header(ETAG).filter(|tag| !tag.as_bytes().starts_with(b"W/")).or(header(LAST_MODIFIED)).cloned();
        let continues = header(CONTENT_RANGE)
            .is_some_and(|range| range.as_bytes().starts_with(format!("bytes {offset}-").as_bytes()));
        match response.status() {
            StatusCode::OK => {
                self.version = version;
                self.total_bytes = response.content_length();
                self.repeated = (offset > 0).then(Prefix::default);
            }
            StatusCode::PARTIAL_CONTENT
                if continues && self.repeated.is_none() && (version.is_none() || version == self.version) => {}
            StatusCode::PARTIAL_CONTENT | StatusCode::RANGE_NOT_SATISFIABLE => {
                // The next attempt starts over.
                self.version = None;
                return Err(HttpError::Incomplete);
            }
            _ => return Err(HttpError::refusal(response).await),
        }
        Ok(response)
    }
}
