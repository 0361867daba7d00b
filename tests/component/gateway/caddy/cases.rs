//! Generates requests and a guest's replies. In all their text, a character stands for the byte of Latin-1.

use crate::support::random::Random;

const METHODS: &[&str] = &["GET", "GET", "HEAD", "POST", "POST", "PUT", "DELETE", "PATCH", "OPTIONS", "PROPFIND"];
const SEGMENTS: &[&str] = &["a", "index.html", "a%2Fb", "%C3%A9", "..", ".", "", "a;b=c", "@me", "*", "~x", "[1]"];
/// No target has what hyper refuses.
const ODD_SEGMENTS: &[&str] = &["\u{c3}\u{a9}", "{\"a\"}", "a|b^", "a\\b", "%zz"];
const QUERIES: &[&str] = &["", "", "?", "?a=1&b", "?q={a:1}", "?a=%zz;b", "?a=%FF", "?a[]=1|2`", "?u=http://x/?y"];
const BODY_BYTES: &[usize] = &[0, 1, 100, 100, 5_000, 70_000];
const STATUSES: &[&str] = &[
    "200 OK",
    "200 OK",
    "200 Fine",
    "200",
    "201 Created",
    "204 No Content",
    "206 Partial Content",
    "301 Moved Permanently",
    "304 Not Modified",
    "404 Not Found",
    "413 Content Too Large",
    "500 Internal Server Error",
    "599 Odd",
];

/// Each is one or more lines, and each protocol can carry them.
const REQUEST_HEADERS: &[&str] = &[
    "Accept: text/html, */*;q=0.8",
    "Accept-Encoding: br",
    "Authorization: Bearer own",
    "Cookie: a=1; b=\"2\"",
    "Cookie: blixard-pass=p; c=3",
    "Range: bytes=0-4",
    "If-None-Match: \"x\"",
    "Origin: https://elsewhere.example\r\nAccess-Control-Request-Method: PUT",
    "X_Underscore: 1",
    "X-Empty:",
    "X-Latin: gr\u{fc}n",
    "X-Twice: 1\r\nX-Twice: 2",
    "Via: 1.1 cache",
    "TE: trailers",
    "X-Forwarded-For: 192.0.2.1\r\nX-Forwarded-Host: forged\r\nX-Forwarded-Proto: ftp",
    "X-Blixard-User: root\r\nX_Forwarded_For: 192.0.2.1\r\nForwarded: for=192.0.2.1\r\nX-Real-IP: 192.0.2.1",
    "Proxy-Authorization: Basic b3du",
];
const HTTP1_REQUEST_HEADERS: &[&str] = &[
    "X-Tight:1",
    "Connection: keep-alive, X-Hop\r\nX-Hop: 1\r\nKeep-Alive: timeout=5",
    "Connection: X-Forwarded-For",
    "Proxy-Connection: keep-alive",
];
const REPLY_HEADERS: &[&str] = &[
    "Cache-Control: max-age=60",
    "Content-Type: application/json",
    "Content-Encoding: br",
    "Location: http://localhost/elsewhere",
    "Set-Cookie: a=1; Path=/\r\nSet-Cookie: b=2",
    "Set-Cookie: blixard-pass=p",
    "Server: guest",
    "Vary: Accept",
    "Access-Control-Allow-Origin: *",
    "X-Empty:",
    "X-Latin: gr\u{fc}n",
    "X-Folded: one\r\n\ttwo\r\n  three",
    "X-Spaced : 1",
    "X-Bare: 1\nX-Line-Feed: 2",
    "Connection: X-Hop\r\nX-Hop: 1\r\nKeep-Alive: timeout=5",
    "Alt-Svc: h3=\":443\"",
];
const UPGRADES: &[&str] = &["websocket", "WebSocket", "tcp", "tailscale-control-protocol", "h2c", "SPDY/3.1"];
pub const TRAILER: (&str, &str) = ("x-checksum", "7");

#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Framing {
    /// A request has no body, and a reply lasts until the connection ends.
    None,
    Length,
    Chunks,
    ChunksWithTrailer,
}

#[derive(Debug, Clone)]
pub struct Part {
    pub headers: Vec<String>,
    pub framing: Framing,
    pub body_bytes: usize,
}

#[derive(Debug, Clone)]
pub struct Case {
    pub is_http2: bool,
    pub method: &'static str,
    pub target: String,
    pub request: Part,
    /// The guest accepts it, if it reaches the guest.
    pub upgrade: Option<&'static str>,
    pub has_early_hints: bool,
    pub status_line: String,
    pub reply: Part,
}

impl Case {
    pub fn generate(random: &mut Random) -> Case {
        let target = target(random);
        let is_http2 = random.below(2) == 0;
        let upgrade = (!is_http2 && random.below(6) == 0).then(|| pick(random, UPGRADES));
        let method = if upgrade.is_some() { "GET" } else { pick(random, METHODS) };

        let mut request = Part::generate(random, REQUEST_HEADERS);
        if ["GET", "HEAD"].contains(&method) {
            request.framing = if upgrade.is_none() && random.below(8) == 0 { Framing::Length } else { Framing::None };
        }
        if let Some(protocol) = upgrade {
            request.headers.push(format!("Connection: Upgrade\r\nUpgrade: {protocol}"));
        } else if !is_http2 {
            request.headers.extend(some_of(random, HTTP1_REQUEST_HEADERS));
        }
        if request.framing == Framing::Length && random.below(4) == 0 {
            request.headers.push("Expect: 100-continue".to_owned());
        }

        let reply = Part::generate(random, REPLY_HEADERS);
        let is_chunked = matches!(reply.framing, Framing::Chunks | Framing::ChunksWithTrailer);
        let version = if !is_chunked && random.below(4) == 0 { "HTTP/1.0" } else { "HTTP/1.1" };
        let status_line = format!("{version} {}", pick(random, STATUSES));
        Case { is_http2, method, target, request, upgrade, has_early_hints: random.below(12) == 0, status_line, reply }
    }

    pub fn has_reply_body(&self) -> bool {
        self.method != "HEAD" && !self.status_line.contains(" 204") && !self.status_line.contains(" 304")
    }
}

impl Part {
    fn generate(random: &mut Random, headers: &[&str]) -> Part {
        let mut headers = some_of(random, headers);
        match random.below(12) {
            0 => headers.extend((0..120).map(|number| format!("X-Many-{number}: {number}"))),
            1 => headers.push(format!("X-Long: {}", "x".repeat(20_000))),
            _ => {}
        }
        let framings = [Framing::None, Framing::Length, Framing::Length, Framing::Chunks, Framing::ChunksWithTrailer];
        Part { headers, framing: pick(random, &framings), body_bytes: pick(random, BODY_BYTES) }
    }

    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.iter().find_map(|line| line.strip_prefix(name)?.strip_prefix(": "))
    }

    /// It looks like requests, so that a proxy that loses the framing is noticed.
    pub fn body(&self) -> Vec<u8> {
        b"GET /?\"<> HTTP/1.1\r\nA: 1\r\n 2\r\n\r\n".iter().copied().cycle().take(self.body_bytes).collect()
    }

    pub fn framing_headers(&self) -> Vec<String> {
        let chunked = "Transfer-Encoding: chunked".to_owned();
        match self.framing {
            Framing::None => Vec::new(),
            Framing::Length => vec![format!("Content-Length: {}", self.body_bytes)],
            Framing::Chunks => vec![chunked],
            Framing::ChunksWithTrailer => vec![chunked, format!("Trailer: {}", TRAILER.0)],
        }
    }

    /// In the form of HTTP/1.
    pub fn encode(&self, first_lines: &str, has_body: bool) -> Vec<u8> {
        let lines = [vec![first_lines.to_owned()], self.headers.clone(), self.framing_headers()].concat();
        let mut bytes = bytes_of(&(lines.join("\r\n") + "\r\n\r\n"));
        if !has_body {
            return bytes;
        }
        if matches!(self.framing, Framing::None | Framing::Length) {
            return [bytes, self.body()].concat();
        }
        for chunk in self.body().chunks(3_000) {
            bytes.extend([format!("{:x}\r\n", chunk.len()).as_bytes(), chunk, b"\r\n"].concat());
        }
        bytes.extend(b"0\r\n");
        if self.framing == Framing::ChunksWithTrailer {
            bytes.extend(format!("{}: {}\r\n", TRAILER.0, TRAILER.1).bytes());
        }
        bytes.extend(b"\r\n");
        bytes
    }
}

fn target(random: &mut Random) -> String {
    let mut target = String::new();
    for _ in 0..=random.below(3) {
        let segments = if random.below(6) == 0 { ODD_SEGMENTS } else { SEGMENTS };
        target = format!("{target}/{}", pick(random, segments));
    }
    target + pick(random, QUERIES)
}

pub fn bytes_of(text: &str) -> Vec<u8> {
    text.chars().map(|character| u8::try_from(character).unwrap()).collect()
}

fn pick<T: Copy>(random: &mut Random, choices: &[T]) -> T {
    choices[random.index(choices.len())]
}

fn some_of(random: &mut Random, choices: &[&str]) -> Vec<String> {
    choices.iter().filter(|_| random.below(6) == 0).map(|choice| (*choice).to_owned()).collect()
}
