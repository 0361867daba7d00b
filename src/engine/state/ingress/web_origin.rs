//! Web origins (RFC 6454), as `cors=` lists them.

use blixard_text::{Refusal, host};
use url::Url;

/// Returns the form that a browser sends in the header `Origin`, so that the gateway can compare bytes.
pub(crate) fn parse_origin(text: &str) -> Result<String, Refusal> {
    // A URL may contain a password, so the message does not repeat it.
    normalize(text).ok_or_else(|| {
        Refusal::invalid(
            "invalid origin: give a scheme and a host without '*' or a path, such as https://app.example or \
             http://localhost:5173",
        )
    })
}

fn normalize(text: &str) -> Option<String> {
    let mut url = Url::parse(text).ok()?;
    if let Some(name) = url.domain() {
        url.set_host(Some(&host::normalize(name)?)).ok()?;
    }
    let origin = url.origin().ascii_serialization();
    // A browser's address bar shows an origin with a slash.
    let is_only_origin = url.as_str().strip_suffix('/') == Some(&origin);
    let is_web = matches!(url.scheme(), "http" | "https") && url.port() != Some(0);
    (is_only_origin && is_web).then_some(origin)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_origin_is_stored_as_a_browser_sends_it() {
        for (text, stored) in [
            ("HTTPS://App.example:443/", "https://app.example"),
            ("http://app.example:443", "http://app.example:443"),
            ("http://localhost:5173", "http://localhost:5173"),
            ("http://127.0.0.1:80", "http://127.0.0.1"),
            ("http://[0::1]", "http://[::1]"),
            ("http://[::1]:3000", "http://[::1]:3000"),
        ] {
            assert_eq!(parse_origin(text).unwrap(), stored);
        }
        let bad = "* null a.example https:// https://*.example https://a.example/x https://u:p@a.example \
                   ftp://a.example https://a.example:0 https://a.example/?x http://::1";
        for text in bad.split(' ') {
            assert!(parse_origin(text).is_err(), "{text}");
        }
    }
}
