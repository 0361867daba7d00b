//! Removes the values that a request was given from its response, because a server may repeat them.

use super::url;
use crate::proxy::{HANDSHAKE_TIMEOUT, Response};
use http_body_util::{BodyExt, Full, Limited};
use hyper::HeaderMap;
use hyper::body::Body;
use hyper::ext::ReasonPhrase;
use hyper::header::{CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_TYPE, HeaderValue, TRANSFER_ENCODING};
use std::borrow::Cow;
use tokio::time::timeout;

/// A shorter value would occur in the headers of a response by chance.
pub(super) const MASKED_BYTES_MIN: usize = 8;
/// A URL in the query of another is encoded once more, as in a redirect to a login.
const ENCODINGS_MAX: usize = 4;
/// Of an error or a redirect, which is checked as a whole.
const PAGE_BYTES_MAX: usize = 64 << 10;
const PAGE_WITHHELD: &str = "blixard: the server's text is withheld, because it may quote the key in the URL\n";

/// The texts that were sent for one request, each with the placeholder that masks it.
#[derive(Default)]
pub(super) struct Masks {
    values: Vec<(Vec<u8>, String)>,
    /// As they were written in the URL.
    in_url: Vec<(String, String)>,
}

impl Masks {
    pub(super) fn add(&mut self, value: &[u8], placeholder: &str) {
        if value.len() >= MASKED_BYTES_MIN {
            self.values.push((value.to_vec(), placeholder.to_owned()));
        }
    }

    pub(super) fn add_in_url(&mut self, encoded: String, placeholder: &str) {
        self.in_url.push((encoded, placeholder.to_owned()));
    }

    pub(super) async fn apply(&self, mut response: Response) -> Response {
        if self.values.is_empty() {
            return response;
        }
        self.mask_headers(response.headers_mut());
        response.extensions_mut().remove::<ReasonPhrase>();
        // Many servers quote the URL in the text of a redirect or an error.
        let may_quote_url = !self.in_url.is_empty() && response.status().as_u16() >= 300;
        if may_quote_url && !response.body().is_end_stream() {
            return self.mask_page(response).await;
        }
        response
    }

    pub(super) fn mask_headers(&self, headers: &mut HeaderMap) {
        for header in headers.values_mut() {
            let restored = self.restore_url(header.as_bytes());
            let masked = self.placeholder_for(&restored).map_or(&*restored, str::as_bytes);
            if masked != header.as_bytes() {
                *header = HeaderValue::from_bytes(masked).unwrap_or(HeaderValue::from_static(""));
            }
        }
    }

    async fn mask_page(&self, response: Response) -> Response {
        let (mut head, body) = response.into_parts();
        let is_compressed = head.headers.get_all(CONTENT_ENCODING).iter().any(|encoding| encoding != "identity");
        let mut page = None;
        if !is_compressed
            && let Ok(Ok(whole)) = timeout(HANDSHAKE_TIMEOUT, Limited::new(body, PAGE_BYTES_MAX).collect()).await
        {
            page = Some(self.restore_url(&whole.to_bytes()).into_owned());
        }
        head.headers.remove(CONTENT_LENGTH);
        head.headers.remove(TRANSFER_ENCODING);
        let page = match page {
            Some(page) if self.placeholder_for(&page).is_none() => page,
            _ => {
                head.headers.remove(CONTENT_ENCODING);
                head.headers.insert(CONTENT_TYPE, HeaderValue::from_static("text/plain"));
                PAGE_WITHHELD.into()
            }
        };
        Response::from_parts(head, Full::from(page).map_err(|never| match never {}).boxed())
    }

    /// Puts the placeholder back into each exact copy, so that the guest can follow a redirect or a link.
    fn restore_url<'t>(&self, text: &'t [u8]) -> Cow<'t, [u8]> {
        let mut text = Cow::Borrowed(text);
        for (encoded, placeholder) in &self.in_url {
            text = replace_all(&text, encoded.as_bytes(), placeholder.as_bytes()).into();
        }
        text
    }

    /// That of a value which the text has, in any case and with any percent-encoding.
    fn placeholder_for(&self, text: &[u8]) -> Option<&str> {
        let mut text = Cow::Borrowed(text);
        for _ in 0..=ENCODINGS_MAX {
            for (value, placeholder) in &self.values {
                if text.windows(value.len()).any(|window| is_same(window, value)) {
                    return Some(placeholder);
                }
            }
            if !text.contains(&b'%') {
                break;
            }
            text = url::decode(&text).into();
        }
        None
    }
}

/// A form encodes a space as a plus, and a server may decode a plus as a space.
fn is_same(one: &[u8], other: &[u8]) -> bool {
    let folded = |byte: &u8| if *byte == b'+' { b' ' } else { byte.to_ascii_lowercase() };
    one.iter().map(folded).eq(other.iter().map(folded))
}

fn replace_all(mut text: &[u8], old: &[u8], new: &[u8]) -> Vec<u8> {
    let mut replaced = Vec::with_capacity(text.len());
    while let [first, rest @ ..] = text {
        if let Some(after) = text.strip_prefix(old).filter(|_| !old.is_empty()) {
            replaced.extend(new);
            text = after;
        } else {
            replaced.push(*first);
            text = rest;
        }
    }
    replaced
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proxy;
    use hyper::StatusCode;
    use hyper::header::LOCATION;

    fn masks() -> Masks {
        let mut masks = Masks::default();
        masks.add(b"open/sesame 1+", "KEY");
        masks.add_in_url("open%2Fsesame%201%2B".to_owned(), "KEY");
        masks
    }

    #[test]
    fn a_location_loses_the_value_in_every_encoding() {
        for (sent, expected) in [
            ("/a/?key=open%2Fsesame%201%2B&q=open%2Fsesame%201%2B", "/a/?key=KEY&q=KEY"),
            ("/a/?key=open/sesame 1+", "KEY"),
            ("/a/?key=open%2fsesame+1%2b", "KEY"),
            ("/a/?key=%4FPEN/%73esame%201%20", "KEY"),
            ("/login?next=%2F%3Fkey%3Dopen%252Fsesame%25201%252B", "KEY"),
            ("/a/?key=open%2Fsesame%201%2B&raw=open/sesame 1+", "KEY"),
            ("/open/sesame?100%", "/open/sesame?100%"),
        ] {
            let mut headers = HeaderMap::from_iter([(LOCATION, sent.parse().unwrap())]);
            masks().mask_headers(&mut headers);
            assert_eq!(headers[LOCATION], expected, "{sent}");
        }
    }

    #[tokio::test]
    async fn an_error_page_loses_the_value_or_is_withheld() {
        for (page, encoding, expected) in [
            ("no such chat", "identity", "no such chat"),
            ("Cannot GET /botopen%2Fsesame%201%2B/x", "identity", "Cannot GET /botKEY/x"),
            ("Cannot GET /botopen/sesame 1+/x", "identity", PAGE_WITHHELD),
            ("unreadable", "gzip", PAGE_WITHHELD),
            (&"x".repeat(PAGE_BYTES_MAX + 1), "identity", PAGE_WITHHELD),
        ] {
            let mut response = proxy::plain(StatusCode::NOT_FOUND, page.to_owned());
            response.headers_mut().insert(CONTENT_ENCODING, encoding.parse().unwrap());
            response.extensions_mut().insert(ReasonPhrase::from_static(b"open/sesame 1+"));
            let (head, body) = masks().apply(response).await.into_parts();
            assert!(head.status == StatusCode::NOT_FOUND && head.extensions.is_empty());
            assert_eq!(body.collect().await.unwrap().to_bytes(), expected);
        }
    }
}
