//! Web origins (RFC 6454), as `cors=` lists them.

use blixard_text::Refusal;
use blixard_text::host::{self, HTTP_PORT, HTTPS_PORT};
use std::net::{Ipv4Addr, Ipv6Addr};
use std::num::NonZeroU16;

/// Returns the form that a browser sends in the header `Origin`, so that the gateway can compare bytes.
pub(crate) fn parse_origin(text: &str) -> Result<String, Refusal> {
    // A URL may contain a password, so the message does not repeat it.
    normalize(&text.to_ascii_lowercase()).ok_or_else(|| {
        Refusal::invalid(
            "invalid origin: give a scheme and a host without '*' or a path, such as https://app.example or \
             http://localhost:5173",
        )
    })
}

fn normalize(text: &str) -> Option<String> {
    let (scheme, rest) = text.split_once("://")?;
    let default_port = match scheme {
        "http" => HTTP_PORT,
        "https" => HTTPS_PORT,
        _ => return None,
    };
    // A browser's address bar shows an origin with a slash.
    let authority = rest.strip_suffix('/').unwrap_or(rest);
    let (host, port) = match authority.rsplit_once(':') {
        Some((host, port)) if !authority.ends_with(']') => (host, port.parse::<NonZeroU16>().ok()?.get()),
        _ => (authority, default_port),
    };
    let host = normalize_host(host)?;
    Some(if port == default_port { format!("{scheme}://{host}") } else { format!("{scheme}://{host}:{port}") })
}

fn normalize_host(text: &str) -> Option<String> {
    if let Some(bracketed) = text.strip_prefix('[') {
        let address: Ipv6Addr = bracketed.strip_suffix(']')?.parse().ok()?;
        return Some(format!("[{address}]"));
    }
    if let Ok(address) = text.parse::<Ipv4Addr>() {
        return Some(address.to_string());
    }
    host::normalize(text)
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
                   ftp://a.example https://a.example:0 https://a.example: http://::1";
        for text in bad.split(' ') {
            assert!(parse_origin(text).is_err(), "{text}");
        }
    }
}
