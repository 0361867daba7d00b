//! Replaces a secret's placeholder in the headers and the URL of a request. Pure.

use super::masking::{MASKED_BYTES_MIN, Masks};
use super::url;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use blixard_text::url_place::UrlPlace;
use hyper::header::{ACCEPT_ENCODING, HeaderName, HeaderValue};
use hyper::{HeaderMap, Method, Request};
use std::io;

/// Servers refuse longer headers.
pub const VALUE_BYTES_MAX: usize = 8 << 10;
/// The headers of one request that get a secret's value. A guest could otherwise inflate its request.
const HEADERS_MAX: usize = 8;
/// Parts of the names of headers that carry credentials.
const CREDENTIAL_WORDS: [&str; 6] = ["auth", "cookie", "key", "password", "secret", "token"];
const BASIC: &[u8] = b"Basic ";

/// What a guest gets in place of the value. It need not be secret: the gateway knows a guest by its socket.
pub fn of(secret: &str) -> String {
    format!("blixard_{secret}_placeholder")
}

/// Whether the placeholder is anywhere in the URL or the headers.
pub(super) fn is_in<B>(secret: &str, request: &Request<B>) -> bool {
    let placeholder = of(secret);
    url::target(request.uri()).contains(&placeholder)
        || request.headers().values().any(|header| count(header, &placeholder) > 0)
}

pub(super) fn is_in_credentials(secret: &str, headers: &HeaderMap) -> bool {
    let placeholder = of(secret);
    headers.iter().any(|(name, header)| is_for_credentials(name) && count(header, &placeholder) > 0)
}

/// Servers quote other headers in their errors, such as a version that they do not know.
fn is_for_credentials(name: &HeaderName) -> bool {
    CREDENTIAL_WORDS.iter().any(|word| name.as_str().contains(word)) && !name.as_str().contains("idempotency")
}

/// For a request that has the placeholder, and goes to one of the secret's hosts. None if no placeholder will be left.
pub(super) fn why_left<B>(secret: &str, place: Option<&UrlPlace>, request: &Request<B>) -> Option<String> {
    if request.method() == Method::TRACE {
        return Some("TRACE would repeat the value".to_owned());
    }
    let placeholder = of(secret);
    let in_url = url::target(request.uri()).matches(&placeholder).count();
    let is_in_place = place.is_some_and(|place| url::find(request.uri(), place, &placeholder).is_some());
    if in_url > usize::from(is_in_place) {
        return Some(match place {
            Some(place) => format!("in a URL it is replaced only once, and only at {place}"),
            None => "it is in the URL; the secret's owner can allow that with query=NAME or path=/PREFIX".to_owned(),
        });
    }
    for (name, header) in request.headers() {
        match count(header, &placeholder) {
            0 => {}
            _ if !is_for_credentials(name) => return Some(format!("the header {name} is not for credentials")),
            1 => {}
            _ => return Some(format!("the header {name} has it more than once")),
        }
    }
    None
}

/// Puts the value into the headers for credentials, and into `place` in the URL.
pub(super) fn insert<B>(
    secret: &str,
    value: &[u8],
    place: Option<&UrlPlace>,
    request: &mut Request<B>,
    masks: &mut Masks,
) -> io::Result<()> {
    let placeholder = of(secret);
    masks.add(value, &placeholder);
    if let Some(place) = place {
        if value.len() < MASKED_BYTES_MIN {
            return Err(io::Error::other(format!(
                "secret '{secret}' is too short for a URL: a redirect can be masked only with {MASKED_BYTES_MIN} bytes \
                 or more"
            )));
        }
        let encoded = url::encode(value, place);
        *request.uri_mut() = url::replace(request.uri(), place, &placeholder, &encoded)
            .ok_or_else(|| io::Error::other(format!("secret '{secret}' does not fit into the URL")))?;
        // An error page often quotes the URL, and can be checked only if it is not compressed.
        request.headers_mut().insert(ACCEPT_ENCODING, HeaderValue::from_static("identity"));
        masks.add_in_url(encoded, &placeholder);
    }
    let mut replaced = 0;
    for (_, header) in request.headers_mut().iter_mut().filter(|(name, _)| is_for_credentials(name)) {
        let Some(text) = substituted(header.as_bytes(), &placeholder, value) else { continue };
        replaced += 1;
        if replaced > HEADERS_MAX {
            return Err(io::Error::other(format!("more than {HEADERS_MAX} headers have a placeholder")));
        }
        if basic_credentials(header.as_bytes()).is_some() {
            masks.add(text.get(BASIC.len()..).unwrap_or_default(), &placeholder);
        }
        *header = HeaderValue::try_from(text)
            .map_err(|_| io::Error::other(format!("secret '{secret}' must be one line of text")))?;
        // HTTP/2 then leaves it out of its compression, whose lengths would reveal it.
        header.set_sensitive(true);
    }
    Ok(())
}

fn count(header: &HeaderValue, placeholder: &str) -> usize {
    let credentials = basic_credentials(header.as_bytes());
    let text = credentials.as_deref().unwrap_or(header.as_bytes());
    text.windows(placeholder.len()).filter(|window| *window == placeholder.as_bytes()).count()
}

/// The header with the value in place of the first placeholder; None if it has none.
fn substituted(header: &[u8], placeholder: &str, value: &[u8]) -> Option<Vec<u8>> {
    let Some(credentials) = basic_credentials(header) else { return replace_first(header, placeholder, value) };
    Some([BASIC, STANDARD.encode(replace_first(&credentials, placeholder, value)?).as_bytes()].concat())
}

fn basic_credentials(header: &[u8]) -> Option<Vec<u8>> {
    let (_, encoded) = header.split_at_checked(BASIC.len()).filter(|(scheme, _)| scheme.eq_ignore_ascii_case(BASIC))?;
    STANDARD.decode(encoded.trim_ascii()).ok()
}

fn replace_first(text: &[u8], old: &str, new: &[u8]) -> Option<Vec<u8>> {
    let at = text.windows(old.len()).position(|window| window == old.as_bytes())?;
    Some([text.get(..at)?, new, text.get(at + old.len()..)?].concat())
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const VALUE: &str = "open-sesame-123";

    fn request(target: &str, header: &str, text: &str) -> Request<()> {
        Request::get(target).header(header, text).body(()).unwrap()
    }

    #[test]
    fn a_value_cannot_add_a_header() {
        let mut sent = request("/", "authorization", &of("gh"));
        assert!(!is_in_credentials("g", sent.headers()));
        assert!(insert("gh", b"a\r\nHost: b", None, &mut sent, &mut Masks::default()).is_err());
        assert!(!is_in_credentials("gh", request("/", "accept", &of("gh")).headers()));
    }

    #[test]
    fn a_value_that_cannot_be_masked_stays_out_of_urls() {
        let mut sent = request("/?key=blixard_gh_placeholder", "accept", "*/*");
        let place = UrlPlace::Query("key".to_owned());
        assert!(insert("gh", b"short", Some(&place), &mut sent, &mut Masks::default()).is_err());
    }

    #[test]
    fn each_placeholder_that_is_left_has_a_reason() {
        let place = UrlPlace::Query("key".to_owned());
        for (target, header, text, place, reason) in [
            ("/?key=$", "x-api-key", "$", Some(&place), None),
            ("/?key=$", "accept", "*/*", None, Some("query=NAME")),
            ("/?key=$&q=$", "accept", "*/*", Some(&place), Some("only at query=key")),
            ("/", "accept", "$", None, Some("accept is not for credentials")),
            ("/", "cookie", "a=$; b=$", None, Some("more than once")),
        ] {
            let sent = request(&target.replace('$', &of("gh")), header, &text.replace('$', &of("gh")));
            assert!(is_in("gh", &sent));
            match (why_left("gh", place, &sent), reason) {
                (Some(why), Some(reason)) => assert!(why.contains(reason), "{why}"),
                (why, reason) => assert_eq!(why.as_deref(), reason),
            }
        }
    }

    proptest! {
        #[test]
        fn fuzzed_headers_get_the_value_and_their_echo_loses_it(
            before in "(Basic )?[ -~]{0,9}", after in "[ -~]{0,9}", is_basic: bool,
        ) {
            let with = |middle: &str| {
                let text = format!("{before}{middle}{after}");
                request("/", "authorization", &if is_basic { format!("Basic {}", STANDARD.encode(text)) } else { text })
            };
            let mut sent = with(&of("gh"));
            let mut masks = Masks::default();
            prop_assert!(is_in_credentials("gh", sent.headers()));
            insert("gh", VALUE.as_bytes(), None, &mut sent, &mut masks).unwrap();
            let expected = with(VALUE);
            prop_assert_eq!(sent.headers(), expected.headers());
            masks.mask_headers(sent.headers_mut());
            prop_assert_eq!(&sent.headers()["authorization"], &of("gh"));
        }
    }
}
