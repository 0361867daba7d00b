//! `publish=[ADDRESS:]HOSTPORT:GUESTPORT[/udp]`: a host port that is forwarded to a guest.

use crate::support::keyword_enum::words;
use blixard_text::{Refusal, attrs::shown};
use serde::{Deserialize, Serialize};
use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

/// The most ports that one VM publishes.
pub const PORT_FORWARDS_MAX: usize = 64;

words!(
    /// The transport protocol of a published or allowed port.
    Protocol: "protocol" {
        Tcp = "tcp",
        Udp = "udp",
    }
);

/// One published port.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct PortForward {
    /// The host address; None: every address of the host.
    pub address: Option<IpAddr>,
    pub host_port: u16,
    pub guest_port: u16,
    pub protocol: Protocol,
}

impl PortForward {
    /// True if both would receive the same packet.
    pub fn conflicts_with(&self, other: &PortForward) -> bool {
        let same_address = self.address.zip(other.address).is_none_or(|(own, other)| own == other);
        same_address && (self.host_port, self.protocol) == (other.host_port, other.protocol)
    }
}

impl FromStr for PortForward {
    type Err = Refusal;

    fn from_str(text: &str) -> Result<PortForward, Refusal> {
        let invalid = |reason: &str| Refusal::invalid(format!("invalid port mapping '{}': {reason}", shown(text)));
        let (ports, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
        let mut parts = ports.rsplitn(3, ':');
        let (Some(guest), Some(host)) = (parts.next(), parts.next()) else {
            return Err(invalid("the form is [ADDRESS:]HOSTPORT:GUESTPORT[/udp], as in 8080:80"));
        };
        let port = |text: &str| {
            text.parse().ok().filter(|port| *port != 0).ok_or_else(|| invalid("a port is a number from 1 to 65535"))
        };
        let address = |text: &str| {
            let bare = text.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(text);
            bare.parse::<IpAddr>().map_err(|_| invalid("the address must look like 192.0.2.1 or [2001:db8::1]"))
        };
        Ok(PortForward {
            address: parts.next().map(address).transpose()?.filter(|address| !address.is_unspecified()),
            host_port: port(host)?,
            guest_port: port(guest)?,
            protocol: protocol.to_ascii_lowercase().parse()?,
        })
    }
}

impl fmt::Display for PortForward {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.address {
            Some(IpAddr::V4(address)) => write!(f, "{address}:")?,
            Some(IpAddr::V6(address)) => write!(f, "[{address}]:")?,
            None => {}
        }
        write!(f, "{}:{}", self.host_port, self.guest_port)?;
        match self.protocol {
            Protocol::Tcp => Ok(()),
            Protocol::Udp => f.write_str("/udp"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn forward(text: &str) -> PortForward {
        text.parse().unwrap()
    }

    #[test]
    fn mappings_print_in_canonical_form() {
        for text in ["8080:80", "192.0.2.1:53:53/udp", "[2001:db8::1]:443:8443"] {
            assert_eq!(forward(text).to_string(), text);
        }
        assert_eq!(forward("0.0.0.0:80:80/TCP").to_string(), "80:80");
        for text in ["80", "0:80", "80:65536", "host:80:80", "80:80/sctp", ":80", ""] {
            text.parse::<PortForward>().unwrap_err();
        }
    }

    #[test]
    fn ports_conflict_unless_address_or_protocol_differs() {
        assert!(forward("80:80").conflicts_with(&forward("192.0.2.1:80:8080")));
        assert!(!forward("192.0.2.2:80:80").conflicts_with(&forward("192.0.2.1:80:80")));
        assert!(!forward("53:53").conflicts_with(&forward("53:53/udp")));
    }
}
