//! Dial strings, as in Plan 9's dial(3): `tcp!127.0.0.1!564`, `tls!alpha!5640`, `unix!/run/blixard/sock`.

use super::{Refusal, attrs::shown};
use serde::{Deserialize, Serialize};
use std::net::Ipv6Addr;
use std::path::PathBuf;
use std::str::FromStr;

/// The longest Unix socket path: `sun_path` of unix(7) without its NUL.
pub const UNIX_PATH_BYTES_MAX: usize = 107;

/// The IANA port for 9P.
pub const NINEP_PORT: u16 = 564;

/// The default port for 9P over TLS.
pub const TLS_PORT: u16 = 5640;

/// The wildcard host, which listens on all local addresses.
pub const ANY_HOST: &str = "*";

/// A server's address.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub enum Dial {
    /// Plain TCP.
    Tcp {
        /// A host name or IP address.
        host: String,
        /// When listening, 0 lets the kernel choose.
        port: u16,
    },
    /// TLS over TCP.
    Tls {
        /// A host name or IP address.
        host: String,
        /// When listening, 0 lets the kernel choose.
        port: u16,
    },
    /// The path of a Unix socket.
    Unix(PathBuf),
}

/// Parses a port number. dial(3)'s service names for 9P give `default_port`.
fn parse_port(text: &str, default_port: u16) -> Option<u16> {
    match text {
        "9fs" | "9pfs" => Some(default_port),
        // parse() alone would also accept "+564".
        number if number.bytes().all(|b| b.is_ascii_digit()) => number.parse().ok(),
        _ => None,
    }
}

/// Rejects `alpha:5640`, which would be looked up as a host name. An IPv6 address may have a zone, as in
/// `fe80::1%eth0`.
fn is_host(text: &str) -> bool {
    let address = text.split('%').next().unwrap_or(text);
    !text.contains(':') || address.parse::<Ipv6Addr>().is_ok()
}

impl FromStr for Dial {
    type Err = Refusal;

    fn from_str(text: &str) -> Result<Dial, Refusal> {
        let invalid = |reason: &str| {
            let form = "expected a form such as tcp!127.0.0.1!564, tls!alpha!5640 or unix!/run/blixard/sock";
            Refusal::invalid(format!("invalid dial string '{}': {reason}; {form}", shown(text)))
        };
        match text.split_once('!') {
            Some(("unix", path)) if path.len() > UNIX_PATH_BYTES_MAX => {
                Err(invalid(&format!("the path has {} bytes, and the limit for a socket is 107", path.len())))
            }
            Some(("unix", "")) => Err(invalid("the path is missing")),
            Some(("unix", path)) if path.contains('\0') => Err(invalid("the path has a NUL byte")),
            Some(("unix", path)) => Ok(Dial::Unix(path.into())),
            Some((network @ ("tcp" | "tls"), rest)) => {
                let default_port = if network == "tls" { TLS_PORT } else { NINEP_PORT };
                let (host, text) = rest.split_once('!').unwrap_or((rest, "9fs"));
                let port =
                    parse_port(text, default_port).ok_or_else(|| invalid("the port must be a number up to 65535"))?;
                match (network, host) {
                    (_, "") => Err(invalid("the host is missing")),
                    (_, host) if !is_host(host) => Err(invalid(
                        "':' is only for IPv6 addresses, written without brackets; put the port after a '!'",
                    )),
                    ("tls", host) => Ok(Dial::Tls { host: host.to_owned(), port }),
                    (_, host) => Ok(Dial::Tcp { host: host.to_owned(), port }),
                }
            }
            Some((network, _)) => Err(invalid(&format!("the network '{}' is unknown", shown(network)))),
            None => Err(invalid("it has no '!'")),
        }
    }
}

impl std::fmt::Display for Dial {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Dial::Tcp { host, port } => write!(f, "tcp!{host}!{port}"),
            Dial::Tls { host, port } => write!(f, "tls!{host}!{port}"),
            Dial::Unix(path) => write!(f, "unix!{}", path.display()),
        }
    }
}

impl TryFrom<String> for Dial {
    type Error = Refusal;
    fn try_from(text: String) -> Result<Dial, Refusal> {
        text.parse()
    }
}

impl From<Dial> for String {
    fn from(dial: Dial) -> String {
        dial.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dial_strings() {
        for text in [
            "tcp!127.0.0.1!564",
            "unix!/run/blixard/sock",
            "tcp!::1!5640",
            "tcp!fe80::1%eth0!1",
            "tls!alpha!1",
            "tcp!*!564",
        ] {
            assert_eq!(text.parse::<Dial>().unwrap().to_string(), text);
        }
        assert_eq!("tcp!alpha".parse::<Dial>().unwrap(), Dial::Tcp { host: "alpha".into(), port: 564 });
        assert_eq!("tls!alpha".parse::<Dial>().unwrap(), Dial::Tls { host: "alpha".into(), port: 5640 });
        assert_eq!("tls!alpha!9fs".parse::<Dial>().unwrap(), Dial::Tls { host: "alpha".into(), port: 5640 });
        for invalid in [
            "",
            "tcp",
            "tls",
            "tls!!1",
            "tls!h!65536",
            "tcp!",
            "tcp!h!70000",
            "tcp!h!+1",
            "tcp!h!",
            "tcp!h!1!2",
            "tls!alpha:5640",
            "tls![fd00::1]!5640",
            "udp!h!1",
            "unix!/a\0b",
            "unix!",
            "/run/sock",
            &format!("unix!/{}", "x".repeat(200)),
        ] {
            assert!(invalid.parse::<Dial>().is_err(), "{invalid}");
        }
    }
}
