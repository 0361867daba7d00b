//! `allow=PORT[/udp][@NETWORK]`: an incoming port that stays open while a VM's other ports are closed.

use super::port_forward::Protocol;
use super::port_range;
use blixard_text::{Refusal, attrs::shown};
use blixard_util::added;
use ipnetwork::IpNetwork;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::ops::RangeInclusive;
use std::str::FromStr;

/// The most rules of one VM.
pub const ALLOW_RULES_MAX: usize = 64;

/// One open port or range of a guest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct AllowRule {
    pub port: u16,
    pub protocol: Protocol,
    /// The clients that may use the port; None: all.
    pub source: Option<IpNetwork>,
    /// The ports of a range after its first.
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    pub further_ports: u16,
}

impl AllowRule {
    pub fn ports(&self) -> RangeInclusive<u16> {
        port_range::of(self.port, self.further_ports)
    }
}

impl FromStr for AllowRule {
    type Err = Refusal;

    fn from_str(text: &str) -> Result<AllowRule, Refusal> {
        let invalid = |reason: &str| Refusal::invalid(format!("invalid port rule '{}': {reason}", shown(text)));
        let (service, source) = text.split_once('@').map_or((text, None), |(service, source)| (service, Some(source)));
        let (port, protocol) = service.split_once('/').unwrap_or((service, "tcp"));
        let (port, further_ports) = port_range::parse(port).ok_or_else(|| {
            invalid("the form is PORT[/udp][@NETWORK], with a port or a range from 1 to 65535, as in 22@192.0.2.0/24")
        })?;
        let network = |text| parse_network(text).map_err(|reason| invalid(&reason));
        Ok(AllowRule {
            port,
            further_ports,
            protocol: protocol.to_ascii_lowercase().parse()?,
            source: source.map(network).transpose()?,
        })
    }
}

/// Fails with the reason.
pub fn parse_network(text: &str) -> Result<IpNetwork, String> {
    let malformed = |_| "the network must look like 192.0.2.0/24, 192.0.2.7 or 2001:db8::/32";
    let network = text.parse::<IpNetwork>().map_err(malformed)?;
    // Guessing could open a whole network where one address was meant.
    if network.ip() != network.network() {
        return Err(format!(
            "write {}/{} for the network, or {} for one address",
            network.network(),
            network.prefix(),
            network.ip()
        ));
    }
    Ok(network)
}

impl fmt::Display for AllowRule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        port_range::print(f, self.ports())?;
        if self.protocol == Protocol::Udp {
            f.write_str("/udp")?;
        }
        match self.source {
            Some(source) if source == IpNetwork::from(source.ip()) => write!(f, "@{}", source.ip()),
            Some(source) => write!(f, "@{source}"),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rules_print_in_canonical_form() {
        let printed = |text: &str| text.parse::<AllowRule>().unwrap().to_string();
        for text in
            ["22", "53-60/udp", "22@192.0.2.0/24", "22@192.0.2.7", "53/udp@2001:db8::/32", "1@::1", "1@0.0.0.0/0"]
        {
            assert_eq!(printed(text), text);
        }
        assert_eq!(printed("22/TCP@192.0.2.7/32"), "22@192.0.2.7");
    }

    #[test]
    fn a_bad_rule_is_refused_with_the_remedy() {
        for (text, remedy) in [
            ("0", "from 1 to 65535"),
            ("65536", "from 1 to 65535"),
            ("90-80", "a range"),
            ("@192.0.2.7", "PORT[/udp][@NETWORK]"),
            ("22/sctp", "udp"),
            ("22@", "must look like"),
            ("22@lan", "must look like"),
            ("22@192.0.2.0/33", "must look like"),
            ("53@192.0.2.0/24/udp", "must look like"),
            ("22@192.0.2.7/24", "write 192.0.2.0/24 for the network, or 192.0.2.7"),
        ] {
            let message = text.parse::<AllowRule>().unwrap_err().to_string();
            assert!(message.contains(remedy), "{text}: {message}");
        }
    }
}
