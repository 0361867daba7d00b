//! Where the gateway is meant to differ from Caddy.

use super::cases::{Case, Framing};
use super::exchange::Facts;

/// One fact on which the two proxies disagree.
#[derive(Debug)]
pub struct Difference<'d> {
    pub case: &'d Case,
    pub fact: &'d str,
    pub ours: Option<&'d str>,
    pub caddys: Option<&'d str>,
}

pub struct Intended {
    pub reason: &'static str,
    pub applies: fn(&Difference<'_>) -> bool,
}

/// A request to which Caddy reacts so differently that the two exchanges cannot be compared. The gateway must treat it
/// as Caddy treats an ordinary request.
pub struct Divergence {
    pub reason: &'static str,
    /// That ordinary request. None if the case is not of this kind.
    pub ordinary_case: fn(&Case) -> Option<Case>,
    /// Recognises what Caddy does with the original.
    pub is_caddys_reaction: fn(&Facts) -> bool,
}

/// In the order in which Caddy looks at a request.
pub const DIVERGENCES: &[Divergence] = &[
    Divergence {
        reason: "Caddy refuses a path with an invalid escape, which is for the guest to judge",
        ordinary_case: |case| {
            let (path, query) = split_target(&case.target);
            path.contains("%zz").then(|| Case { target: path.replace("%zz", "zz") + query, ..case.clone() })
        },
        // It resets a stream of HTTP/2, and may reset a connection whose request it has not read to the end.
        is_caddys_reaction: |facts| {
            !facts.contains_key("request method") && facts.get("reply status").is_none_or(|status| status == "400")
        },
    },
    Divergence {
        reason: "h2c and SPDY would carry requests that nobody checks, so the guest gets a plain request",
        ordinary_case: |case| {
            if !matches!(case.upgrade, Some("h2c" | "SPDY/3.1")) {
                return None;
            }
            let mut plain = Case { upgrade: None, ..case.clone() };
            plain.request.headers.retain(|lines| !lines.starts_with("Connection: Upgrade"));
            Some(plain)
        },
        is_caddys_reaction: |facts| facts.get("reply status").is_some_and(|status| status == "101"),
    },
];

pub const INTENDED: &[Intended] = &[
    // Security.
    Intended {
        reason: "a client must not forge an identity or an address, in any spelling",
        applies: |seen| {
            seen.is_request_header(&["x-blixard-user", "x_forwarded_for", "forwarded", "x-real-ip"])
                && seen.ours.is_none()
        },
    },
    Intended {
        reason: "a guest neither sees nor sets Blixard's cookies, and gets the others in one header",
        applies: |seen| {
            let is_cookie = seen.is_request_header(&["cookie"]) || seen.is_reply_header(&["set-cookie"]);
            is_cookie && cookies(seen.ours).eq(cookies(seen.caddys).filter(|pair| !pair.starts_with("blixard-")))
        },
    },
    // The gateway passes more than Caddy.
    Intended {
        reason: "Proxy-Authorization is the guest's, unless it has a token of Blixard's",
        applies: |seen| seen.is_request_header(&["proxy-authorization"]) && seen.caddys.is_none(),
    },
    Intended {
        reason: "Caddy removes Alt-Svc, because it announces its own HTTP/3",
        applies: |seen| seen.is_reply_header(&["alt-svc"]) && seen.caddys.is_none(),
    },
    Intended {
        reason: "Caddy drops a header with a space before its colon; RFC 9112 asks a proxy to remove the space",
        applies: |seen| seen.is_reply_header(&["x-spaced"]) && seen.ours == Some("1"),
    },
    Intended {
        reason: "Caddy drops the trailers of a request",
        applies: |seen| {
            let is_trailer = seen.fact.starts_with("request trailer") || seen.is_request_header(&["trailer"]);
            is_trailer && seen.caddys.is_none()
        },
    },
    Intended {
        reason: "Caddy drops the Content-Type of a 304",
        applies: |seen| {
            seen.is_reply_header(&["content-type"]) && seen.caddys.is_none() && seen.case.status_line.contains(" 304")
        },
    },
    // Caddy adds or rewrites.
    Intended {
        reason: "Caddy adds its name, and guesses a missing Content-Type",
        applies: |seen| {
            let is_guess = seen.is_reply_header(&["content-type"]) && seen.ours.is_none();
            let without_caddy = seen.caddys.map(|names| names.trim_start_matches("Caddy").trim());
            is_guess || seen.is_reply_header(&["server"]) && without_caddy == Some(seen.ours.unwrap_or_default())
        },
    },
    Intended {
        reason: "Caddy asks for gzip if the client has named no encoding",
        applies: |seen| {
            seen.is_request_header(&["accept-encoding"]) && (seen.ours, seen.caddys) == (None, Some("gzip"))
        },
    },
    Intended {
        reason: "Caddy writes the protocol of an upgrade in lower case",
        applies: |seen| seen.fact.ends_with(" header upgrade") && seen.ours.is_some() && seen.ours == seen.case.upgrade,
    },
    Intended {
        reason: "Caddy leaves a header that Connection names if the guest also closes the connection",
        applies: |seen| seen.is_reply_header(&["x-hop"]) && seen.ours.is_none(),
    },
    // The same message in another form.
    Intended {
        reason: "Caddy escapes what Go refuses in a path",
        applies: |seen| seen.fact == "request target" && seen.ours == Some(&seen.case.target),
    },
    Intended {
        reason: "each proxy frames a body in its own way; the bodies are compared",
        applies: |seen| {
            let Case { method, request, reply, .. } = seen.case;
            if seen.is_request_header(&["content-length", "transfer-encoding"]) {
                // Many servers need the length.
                return request.framing != Framing::Length || request.body_bytes == 0;
            }
            if seen.is_reply_header(&["content-length", "transfer-encoding"]) {
                // The reply to HEAD has nothing but its length.
                return seen.ours.is_some() || *method != "HEAD" || reply.framing != Framing::Length;
            }
            seen.is_reply_header(&["trailer"]) && !seen.case.has_reply_body()
        },
    },
    // The gateway passes less, because of hyper.
    Intended {
        reason: "hyper cannot send 103 Early Hints, which a client never needs",
        applies: |seen| seen.fact == "reply early hints" && seen.ours.is_none(),
    },
    Intended {
        reason: "hyper answers Expect itself, once the visitor is admitted and the guest is connected",
        applies: |seen| seen.is_request_header(&["expect"]) && seen.ours.is_none(),
    },
    Intended {
        reason: "hyper sends trailers over HTTP/1 only to a client with TE: trailers",
        applies: |seen| {
            let is_asked_for = seen.case.is_http2 || seen.case.request.header("TE").is_some();
            seen.fact.starts_with("reply trailer") && seen.ours.is_none() && !is_asked_for
        },
    },
];

impl Difference<'_> {
    fn is_request_header(&self, names: &[&str]) -> bool {
        self.fact.strip_prefix("request header ").is_some_and(|name| names.contains(&name))
    }

    fn is_reply_header(&self, names: &[&str]) -> bool {
        self.fact.strip_prefix("reply header ").is_some_and(|name| names.contains(&name))
    }
}

fn cookies(header: Option<&str>) -> impl Iterator<Item = &str> {
    header.into_iter().flat_map(|lines| lines.split([';', '\n'])).map(str::trim)
}

/// The path, and the query with its `?`.
fn split_target(target: &str) -> (&str, &str) {
    target.split_at(target.find('?').unwrap_or(target.len()))
}
