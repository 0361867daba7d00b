//! `publish=[ADDRESS:]HOSTPORT:GUESTPORT[/udp]`: a host port, or a range of them, that is forwarded to a guest.

use super::port_range;
use crate::support::keyword_enum::words;
use blixard_text::{Refusal, attrs::shown};
use blixard_util::added;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::str::FromStr;

/// The most mappings of one VM.
pub const PORT_FORWARDS_MAX: usize = 64;
/// The most ports in them. Each takes a socket and a rule on the host.
pub const PUBLISHED_PORTS_MAX: usize = 1_024;

words!(
    /// The transport protocol of a published or allowed port.
    Protocol: "protocol" {
        Tcp = "tcp",
        Udp = "udp",
    }
);

/// One published port or range.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct PortForward {
    /// The host address; None or a wildcard: every address of the host in the guest's family.
    pub address: Option<IpAddr>,
    pub host_port: u16,
    pub guest_port: u16,
    pub protocol: Protocol,
    /// The ports of a range after its first.
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    pub further_ports: u16,
}

impl PortForward {
    pub fn host_ports(&self) -> RangeInclusive<u16> {
        port_range::of(self.host_port, self.further_ports)
    }

    pub fn guest_ports(&self) -> RangeInclusive<u16> {
        port_range::of(self.guest_port, self.further_ports)
    }

    /// The address, if it is `0.0.0.0` or `::`.
    pub fn wildcard(&self) -> Option<IpAddr> {
        self.address.filter(IpAddr::is_unspecified)
    }

    /// The address, unless it is a wildcard.
    pub fn only_address(&self) -> Option<IpAddr> {
        self.address.filter(|address| !address.is_unspecified())
    }

    /// True if both would receive the same packet.
    pub fn conflicts_with(&self, other: &PortForward) -> bool {
        let same_address = self.only_address().zip(other.only_address()).is_none_or(|(own, other)| own == other);
        let overlaps = self.host_ports().contains(&other.host_port) || other.host_ports().contains(&self.host_port);
        same_address && overlaps && self.protocol == other.protocol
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
        let range =
            |text| port_range::parse(text).ok_or_else(|| invalid("a port is a number from 1 to 65535, or FIRST-LAST"));
        let (host_port, further_ports) = range(host)?;
        let (guest_port, further_guest_ports) = range(guest)?;
        if further_ports != further_guest_ports {
            return Err(invalid("both ranges must have the same length, as in 8000-8009:80-89"));
        }
        let address = |text: &str| {
            let bare = text.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(text);
            bare.parse::<IpAddr>().map_err(|_| invalid("the address must look like 192.0.2.1 or [2001:db8::1]"))
        };
        Ok(PortForward {
            address: parts.next().map(address).transpose()?,
            host_port,
            guest_port,
            further_ports,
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
        port_range::print(f, self.host_ports())?;
        f.write_str(":")?;
        port_range::print(f, self.guest_ports())?;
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
        for text in ["8080:80", "65530-65535:10-15/udp", "192.0.2.1:53:53/udp", "[2001:db8::1]:443:8443"] {
            assert_eq!(forward(text).to_string(), text);
        }
        assert_eq!(forward("80-80:80/TCP").to_string(), "80:80");
        for text in ["80", "80-81:80", "81-80:81-80", "0:80", "80:65536", "host:80:80", "80:80/sctp", ":80", ""] {
            text.parse::<PortForward>().unwrap_err();
        }
    }

    #[test]
    fn ports_conflict_unless_address_or_protocol_differs() {
        assert!(forward("80:80").conflicts_with(&forward("192.0.2.1:80:8080")));
        assert!(!forward("192.0.2.2:80:80").conflicts_with(&forward("192.0.2.1:80:80")));
        assert!(forward("85:1").conflicts_with(&forward("[::]:80-89:80-89")));
        assert!(!forward("70-79:70-79").conflicts_with(&forward("80-89:80-89")));
        assert!(!forward("53:53").conflicts_with(&forward("53:53/udp")));
    }
}
