//! The gateway's questions about the names of VMs.

use serde::{Deserialize, Serialize};
use std::time::Duration;

/// The longest that the daemon takes to wake a VM and connect to it, unless the VM is being updated.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(120);
/// The longest in any case. With default checks, an update may take 150 s to fail, and as long to check its rollback.
/// Each of the two also stops the VM, takes a snapshot and boots.
pub const UPDATE_WAIT_MAX: Duration = Duration::from_secs(600);
/// A connection to a guest ends after this long without data.
pub const SILENCE_TIMEOUT: Duration = Duration::from_secs(300);
/// The path under every name to which the dashboard returns a browser.
pub const LOGIN_PATH: &str = "/.blixard/login";

#[derive(Debug, Serialize, Deserialize)]
pub enum Question {
    /// The `Credentials` for a handshake.
    Certificate { host: String, is_challenge: bool },
    /// A [`Decision`]. The daemon keeps the call open, and answers a second time when the decision no longer holds.
    Visit(Visitor),
    /// A `Result<`[`Route`]`, `[`Obstacle`]`>`. After a route, the daemon passes a socket to the guest's server.
    Connect(Visitor),
    /// Takes over the call of a direct route that an earlier daemon has opened. The answer is `()`.
    Hold { visitor: Visitor, generation: u64 },
    /// The `Option<String>` with the URL of a dashboard.
    Dashboard,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Visitor {
    pub host: String,
    pub proof: Option<Proof>,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Proof {
    Token {
        user_id: u64,
        sha256: [u8; 32],
    },
    /// What `visit` in `/login` has issued, and the hash of the browser's own secret.
    Pass {
        pass: String,
        browser: String,
    },
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Decision {
    pub verdict: Verdict,
    /// None for an unknown name.
    pub target: Option<Target>,
    /// The origins in the VM's `cors=`.
    #[serde(default)]
    pub cors: Vec<String>,
}

/// Where a name leads.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Target {
    pub vm: u64,
    pub port: u16,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Route {
    /// A TCP connection to a guest of this node. The VM stays awake while the call is open. A second answer says that
    /// this run of the VM has ended or left.
    Direct { generation: u64 },
    /// A Unix socket, which the daemon relays. A second answer says that the server has closed the connection, and
    /// that it was not cut.
    Relayed,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Verdict {
    UnknownName,
    /// The proof is missing or not valid.
    NeedsLogin,
    Forbidden {
        user: String,
    },
    Admitted {
        user: Option<String>,
    },
}

/// Why a guest's server cannot be reached. Anyone may be told, so it has no details.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Obstacle {
    #[error("The VM is not running.")]
    NotRunning,
    #[error("The VM is asleep, and there is no room to wake it. Its status has the reason.")]
    NoRoom,
    #[error("The VM is asleep, and cannot be woken now.")]
    CannotWake,
    #[error("The node of the VM cannot be reached.")]
    NodeUnreachable,
    #[error("The VM has too many connections.")]
    TooBusy,
    #[error("The server in the VM does not answer.")]
    NoAnswer,
}
