//! Which upgrades of HTTP/1 pass. After one, the gateway copies bytes and checks nothing.

use hyper::HeaderMap;
use hyper::header;

/// The beginnings of the protocols that carry further HTTP requests, or a tunnel to another host (RFC 9298).
const REQUEST_CARRIERS: [&str; 6] = ["h2", "h3", "http", "spdy", "tls", "connect-"];

/// The protocols in the header `Upgrade`, in lower case.
pub(crate) struct Protocols(Vec<String>);

impl Protocols {
    /// None if there are none, or if one of them must not pass.
    pub(crate) fn of(headers: &HeaderMap) -> Option<Protocols> {
        let mut protocols = Vec::new();
        for value in headers.get_all(header::UPGRADE) {
            protocols.extend(value.to_str().ok()?.split(',').map(|name| name.trim().to_ascii_lowercase()));
        }
        let may_pass = !protocols.is_empty() && protocols.iter().all(|protocol| may_pass(protocol));
        may_pass.then_some(Protocols(protocols))
    }

    /// True if a response with these headers has switched to what was offered.
    pub(super) fn include_those_of(&self, response: &HeaderMap) -> bool {
        Protocols::of(response).is_some_and(|chosen| chosen.0.iter().all(|protocol| self.0.contains(protocol)))
    }
}

fn may_pass(protocol: &str) -> bool {
    // A lax server could find another protocol's name behind a space, a quote or a semicolon.
    let is_plain = protocol.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._/+".contains(&byte));
    let carries_requests = protocol.contains("h2c") || REQUEST_CARRIERS.iter().any(|name| protocol.starts_with(name));
    !protocol.is_empty() && is_plain && !carries_requests
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(values: &[&str]) -> HeaderMap {
        values.iter().map(|value| (header::UPGRADE, value.parse().unwrap())).collect()
    }

    #[test]
    fn no_protocol_that_carries_requests_passes() {
        for value in ["WebSocket", "tcp", "tailscale-control-protocol", "a/1.0, b"] {
            assert!(Protocols::of(&headers(&[value])).is_some(), "{value}");
        }
        for value in
            ["", "H2C", "h2c-14", "tcp, h2c", "tcp h2", "x/h2c", "HTTP/2.0", "TLS/1.2", "SPDY/3.1", "connect-ip"]
        {
            assert!(Protocols::of(&headers(&[value])).is_none(), "{value}");
            assert!(Protocols::of(&headers(&["websocket", value])).is_none(), "{value}");
        }
    }

    #[test]
    fn a_server_must_switch_to_what_was_offered() {
        let offered = Protocols::of(&headers(&["websocket, tcp"])).unwrap();
        assert!(offered.include_those_of(&headers(&["WebSocket"])));
        for chosen in [&[][..], &["h2c"], &["derp"], &["tcp", "derp"]] {
            assert!(!offered.include_those_of(&headers(chosen)), "{chosen:?}");
        }
    }
}
