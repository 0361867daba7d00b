//! The health checks that a user can set on a VM, and their limits.

use crate::support::keyword_enum::words;
use blixard_text::Refusal;
use blixard_text::attrs::shown;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::str::FromStr;

/// The most checks of one VM.
pub const CHECKS_MAX: usize = 8;
/// The longest path or command of a check.
pub const CHECK_TEXT_BYTES_MAX: usize = 1_024;
/// The characters of a path and query, besides letters and digits (RFC 3986).
const PATH_PUNCTUATION: &str = "/?%-._~!$&'()*+,;=:@";

words!(
    /// `on-unhealthy=`: the policy for a VM that fails its checks.
    OnUnhealthy: "policy" {
        Nothing = "nothing",
        Restart = "restart",
    }
);

/// One `check=`. It names no host: a check goes only to its own VM.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum HealthCheck {
    /// The port accepts a connection.
    Tcp { port: u16 },
    /// A GET of the path returns a status from 200 to 399.
    Http { port: u16, path: String },
    /// The shell command exits with code 0 in the guest.
    Exec { command: String },
    /// The guest agent responds.
    Agent,
    /// The `HEALTHCHECK` of its container image passes.
    Image,
}

impl HealthCheck {
    /// The guest's TCP port that it connects to.
    pub fn port(&self) -> Option<u16> {
        match self {
            HealthCheck::Tcp { port } | HealthCheck::Http { port, .. } => Some(*port),
            HealthCheck::Exec { .. } | HealthCheck::Agent | HealthCheck::Image => None,
        }
    }

    /// The check without its command, which may hold a secret. An `exec:` in this form is not valid.
    #[must_use]
    pub fn redacted(&self) -> HealthCheck {
        match self {
            HealthCheck::Exec { .. } => HealthCheck::Exec { command: String::new() },
            other => other.clone(),
        }
    }

    /// Checks the port, path and command (EINVAL). The message ends up in the audit trail, so it quotes no command.
    pub(super) fn validate(&self) -> Result<(), Refusal> {
        let is_path_character = |c: char| c.is_ascii_alphanumeric() || PATH_PUNCTUATION.contains(c);
        let reason = match self {
            _ if self.port() == Some(0) => "the port must be between 1 and 65535".to_owned(),
            HealthCheck::Http { path: text, .. } | HealthCheck::Exec { command: text }
                if text.len() > CHECK_TEXT_BYTES_MAX =>
            {
                format!("the path or command exceeds the limit of {CHECK_TEXT_BYTES_MAX} bytes")
            }
            HealthCheck::Http { path, .. } if !path.starts_with('/') || !path.chars().all(is_path_character) => {
                format!("a path consists of letters, digits and {PATH_PUNCTUATION}; write other characters as %XX")
            }
            HealthCheck::Exec { command } if command.trim().is_empty() || command.contains('\0') => {
                "exec: needs a shell command, as in check='exec:pidof nginx'".to_owned()
            }
            _ => return Ok(()),
        };
        Err(Refusal::invalid(format!("invalid check: {reason}")))
    }
}

impl FromStr for HealthCheck {
    type Err = Refusal;

    fn from_str(text: &str) -> Result<HealthCheck, Refusal> {
        let port = |digits: &str| digits.parse::<u16>().ok().filter(|_| digits.bytes().all(|b| b.is_ascii_digit()));
        let check = match text.split_once(':') {
            None if text == "agent" => Some(HealthCheck::Agent),
            None if text == "image" => Some(HealthCheck::Image),
            Some(("tcp", digits)) => port(digits).map(|port| HealthCheck::Tcp { port }),
            Some(("http", target)) => {
                let (digits, path) = target.split_once('/').unwrap_or((target, ""));
                port(digits).map(|port| HealthCheck::Http { port, path: format!("/{path}") })
            }
            Some(("exec", command)) => Some(HealthCheck::Exec { command: command.to_owned() }),
            _ => None,
        };
        let check = check.ok_or_else(|| {
            Refusal::invalid(format!(
                "invalid check '{}': use tcp:PORT, http:PORT/PATH, exec:COMMAND, agent or image, with a port between \
                 1 and 65535 and no host",
                shown(text)
            ))
        })?;
        check.validate().map(|()| check)
    }
}

impl fmt::Display for HealthCheck {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            HealthCheck::Tcp { port } => write!(f, "tcp:{port}"),
            HealthCheck::Http { port, path } => write!(f, "http:{port}{path}"),
            HealthCheck::Exec { command } => write!(f, "exec:{command}"),
            HealthCheck::Agent => f.write_str("agent"),
            HealthCheck::Image => f.write_str("image"),
        }
    }
}
