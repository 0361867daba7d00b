//! `egress=none|NETWORK[:PORT[/udp]]|NAME[:PORT]`: a destination that a VM may reach while all others are blocked.

use super::allow_rule::parse_network;
use super::{Protocol, port_range};
use blixard_text::host::HostPattern;
use blixard_text::{Refusal, attrs::shown};
use ipnetwork::IpNetwork;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::ops::RangeInclusive;
use std::str::FromStr;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum EgressRule {
    /// It allows nothing, and so only turns the filter on.
    None,
    /// Without ports, all protocols are allowed.
    To { network: IpNetwork, ports: Option<(Protocol, RangeInclusive<u16>)> },
    /// The gateway enforces it.
    Host(HostPattern),
}

impl EgressRule {
    pub fn host(&self) -> Option<&HostPattern> {
        match self {
            EgressRule::Host(host) => Some(host),
            EgressRule::None | EgressRule::To { .. } => None,
        }
    }
}

/// True if the text is meant as an address, even a malformed one.
fn is_numeric(text: &str) -> bool {
    let is_ipv6 = text.starts_with('[') || text.matches(':').count() > 1 && !text.contains("://");
    is_ipv6 || text.chars().take_while(|c| !":/".contains(*c)).all(|c| c.is_ascii_digit() || c == '.')
}

impl FromStr for EgressRule {
    type Err = Refusal;

    fn from_str(text: &str) -> Result<EgressRule, Refusal> {
        let invalid = |reason: &str| Refusal::invalid(format!("invalid destination '{}': {reason}", shown(text)));
        let with_port = match text.strip_prefix('[') {
            _ if text == "none" => return Ok(EgressRule::None),
            _ if !is_numeric(text) => return text.parse().map(EgressRule::Host),
            Some(rest) => rest.split_once("]:"),
            None => text.split_once(':').filter(|(_, rest)| !rest.contains(':')),
        };
        let (network, service) = with_port.unzip();
        let ports = |service: &str| {
            let (range, protocol) = service.split_once('/').unwrap_or((service, "tcp"));
            let malformed = || invalid("a port is a number from 1 to 65535, or FIRST-LAST");
            let (first, further) = port_range::parse(range).ok_or_else(malformed)?;
            Ok::<_, Refusal>((protocol.parse()?, port_range::of(first, further)))
        };
        let network = parse_network(network.unwrap_or(text)).map_err(|reason| invalid(&reason))?;
        Ok(EgressRule::To { network, ports: service.map(ports).transpose()? })
    }
}

impl fmt::Display for EgressRule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (network, ports) = match self {
            EgressRule::None => return f.write_str("none"),
            EgressRule::Host(host) => return host.fmt(f),
            EgressRule::To { network, ports } => (network, ports),
        };
        let text = if *network == network.ip().into() { network.ip().to_string() } else { network.to_string() };
        let Some((protocol, range)) = ports else { return f.write_str(&text) };
        if network.is_ipv6() { write!(f, "[{text}]:") } else { write!(f, "{text}:") }?;
        port_range::print(f, range.clone())?;
        f.write_str(if *protocol == Protocol::Udp { "/udp" } else { "" })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rules_read_back_and_ambiguous_ones_are_refused() {
        for text in [
            "none",
            "beef.de:22",
            "10.0.0.0/8",
            "192.0.2.7:443",
            "0.0.0.0/0:50-53/udp",
            "2001:db8::1",
            "[2001:db8::/32]:22",
        ] {
            assert_eq!(text.parse::<EgressRule>().unwrap().to_string(), text);
        }
        for text in ["all", "10.0.0.1/8", "10.0.0.0/8:0", "10.0.0.1:", "2001:db8::/32:22", "10.0.0.1:53/icmp"] {
            assert!(text.parse::<EgressRule>().is_err(), "{text}");
        }
    }
}
