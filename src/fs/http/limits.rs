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
    /// The body of a write to the tree, which is held in memory.
    pub body_bytes_max: usize,
    /// The time from the connection, or from the end of a response, to the end of the next request's headers. It closes
    /// both idle and slow connections.
    pub header_timeout: Duration,
    /// The time from the headers to the end of the body.
    pub body_timeout: Duration,
    /// The body that is an OpenTofu state, and the time for it.
    pub state_bytes_max: usize,
    pub state_timeout: Duration,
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
        }
    }
}
