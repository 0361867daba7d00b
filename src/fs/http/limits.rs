//! The limits of the HTTP server.
//!
//! Connections are bounded elsewhere. Until its first valid token, a connection holds a slot of a `HandshakeLimiter`,
//! which evicts from the busiest source. From then on it is a session, and counts against its user's fair share.

use std::time::Duration;

/// The sizes and timeouts of requests.
#[derive(Debug, Clone, Copy)]
pub struct Limits {
    /// The request line and the headers together.
    pub header_bytes_max: usize,
    /// The body of a write to the tree, or a websocket's message. Each is held in memory.
    pub body_bytes_max: usize,
    /// The time from the connection, or from the end of a response, to the end of the next request's headers. It closes
    /// both idle and slow connections.
    pub header_timeout: Duration,
    /// The time from the headers to the end of the body.
    pub body_timeout: Duration,
    /// The body that is an OpenTofu state, and the time for it.
    pub state_bytes_max: usize,
    pub state_timeout: Duration,
    /// The time within which a code from `/login` must be used.
    pub code_lifetime: Duration,
    /// How long a browser login lasts. Use does not extend it.
    pub login_lifetime: Duration,
    /// The time between pings on event streams and websockets.
    pub ping_interval: Duration,
    /// How long a websocket's client may stay silent despite pings, or take to accept a message.
    pub socket_timeout: Duration,
}

impl Default for Limits {
    fn default() -> Limits {
        Limits {
            // Browsers send the cookies of every port of a host.
            header_bytes_max: 16 << 10,
            // The largest write that the other frontends pass to the tree.
            body_bytes_max: 1 << 20,
            header_timeout: Duration::from_secs(30),
            body_timeout: Duration::from_secs(30),
            // The tree's limit.
            state_bytes_max: 64 << 20,
            // Enough for the largest state at 2 Mbit/s.
            state_timeout: Duration::from_secs(300),
            // Enough to set up a tunnel first.
            code_lifetime: Duration::from_secs(300),
            // A working day.
            login_lifetime: Duration::from_secs(12 * 3_600),
            ping_interval: Duration::from_secs(10),
            socket_timeout: Duration::from_secs(60),
        }
    }
}
