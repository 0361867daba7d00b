//! Replaces a secret's placeholder in the headers of a request, and its value in those of the response. Pure.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use hyper::HeaderMap;
use hyper::header::{HeaderName, HeaderValue};
use std::io;

/// Servers refuse longer headers.
pub const VALUE_BYTES_MAX: usize = 8 << 10;
/// The headers of one request that get a value. A guest could otherwise inflate its request.
const HEADERS_MAX: usize = 8;
/// A shorter value would occur in the headers of a response by chance.
const MASKED_BYTES_MIN: usize = 8;
/// Parts of the names of headers that carry credentials.
const CREDENTIAL_WORDS: [&str; 6] = ["auth", "cookie", "key", "password", "secret", "token"];
const BASIC: &[u8] = b"Basic ";

/// What a guest gets in place of the value. It need not be secret: the gateway knows a guest by its socket.
pub fn of(secret: &str) -> String {
    format!("blixard_{secret}_placeholder")
}

pub(super) fn occurs(secret: &str, headers: &HeaderMap) -> bool {
    let placeholder = of(secret);
    headers
        .iter()
        .any(|(name, header)| is_for_credentials(name) && substituted(header.as_bytes(), &placeholder, b"").is_some())
}

/// Servers quote other headers in their errors, such as a version that they do not know.
fn is_for_credentials(name: &HeaderName) -> bool {
    CREDENTIAL_WORDS.iter().any(|word| name.as_str().contains(word)) && !name.as_str().contains("idempotency")
}

/// The texts that were sent for one request, each with the placeholder that masks it.
#[derive(Default)]
pub(super) struct Substitutions(Vec<(Vec<u8>, String)>);

impl Substitutions {
    pub(super) fn insert(&mut self, secret: &str, value: &[u8], headers: &mut HeaderMap) -> io::Result<()> {
        let placeholder = of(secret);
        for (_, header) in headers.iter_mut().filter(|(name, _)| is_for_credentials(name)) {
            let Some(text) = substituted(header.as_bytes(), &placeholder, value) else { continue };
            if self.0.len() >= HEADERS_MAX {
                return Err(io::Error::other(format!("more than {HEADERS_MAX} headers have a placeholder")));
            }
            let sent = if basic_credentials(header.as_bytes()).is_some() { text.get(BASIC.len()..) } else { None };
            self.0.push((sent.unwrap_or(value).to_vec(), placeholder.clone()));
            *header = HeaderValue::try_from(text)
                .map_err(|_| io::Error::other(format!("secret '{secret}' must be one line of text")))?;
            // HTTP/2 then leaves it out of its compression, whose lengths would reveal it.
            header.set_sensitive(true);
        }
        Ok(())
    }

    /// A server may repeat a header in its reply.
    pub(super) fn undo(&self, headers: &mut HeaderMap) {
        for (sent, placeholder) in self.0.iter().filter(|(sent, _)| sent.len() >= MASKED_BYTES_MIN) {
            for header in headers.values_mut() {
                // Some change the case.
                if header.as_bytes().windows(sent.len()).any(|window| window.eq_ignore_ascii_case(sent)) {
                    *header = HeaderValue::try_from(placeholder).unwrap_or(HeaderValue::from_static(""));
                }
            }
        }
    }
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

    fn headers(text: &str) -> HeaderMap {
        HeaderMap::from_iter([(hyper::header::AUTHORIZATION, text.parse().unwrap())])
    }

    #[test]
    fn a_value_cannot_add_a_header() {
        assert!(Substitutions::default().insert("gh", b"a\r\nHost: b", &mut headers(&of("gh"))).is_err());
        assert!(!occurs("gh", &HeaderMap::from_iter([(hyper::header::ACCEPT, of("gh").parse().unwrap())])));
        assert!(!occurs("g", &headers(&of("gh"))));
    }

    proptest! {
        #[test]
        fn fuzzed_headers_get_the_value_and_their_echo_loses_it(
            before in "(Basic )?[ -~]{0,9}", after in "[ -~]{0,9}", is_basic: bool,
        ) {
            let with = |middle: &str| {
                let text = format!("{before}{middle}{after}");
                headers(&if is_basic { format!("Basic {}", STANDARD.encode(text)) } else { text })
            };
            let mut request = with(&of("gh"));
            let mut substitutions = Substitutions::default();
            prop_assert!(occurs("gh", &request));
            substitutions.insert("gh", VALUE.as_bytes(), &mut request).unwrap();
            prop_assert_eq!(&request, &with(VALUE));
            substitutions.undo(&mut request);
            prop_assert_eq!(request, headers(&of("gh")));
        }
    }
}
