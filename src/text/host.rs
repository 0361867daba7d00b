//! DNS names of hosts, and the patterns of `egress=` and `hosts=` that match them.

use crate::Refusal;
use crate::attrs::shown;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::str::FromStr;

pub const HTTP_PORT: u16 = 80;
pub const HTTPS_PORT: u16 = 443;
/// The DNS domain of the names that guests know each other by.
pub const CLUSTER_DOMAIN: &str = "blixard";

// From RFC 1035.
const NAME_BYTES_MAX: usize = 253;
const LABEL_BYTES_MAX: usize = 63;

/// The name in lower case and without a final dot. None for an address, and for any other text.
pub fn normalize(text: &str) -> Option<String> {
    let name = text.strip_suffix('.').unwrap_or(text);
    let ends_in_word = name.rsplit('.').next()?.starts_with(|first: char| first.is_ascii_alphabetic());
    (name.len() <= NAME_BYTES_MAX && ends_in_word && name.split('.').all(is_label)).then(|| name.to_ascii_lowercase())
}

fn is_label(label: &str) -> bool {
    (1..=LABEL_BYTES_MAX).contains(&label.len())
        && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
}

/// The part of a name before this domain.
pub fn below<'n>(name: &'n str, domain: &str) -> Option<&'n str> {
    name.strip_suffix(domain)?.strip_suffix('.')
}

/// `NAME[:PORT]` or `*.NAME[:PORT]`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostPattern {
    pub name: String,
    /// It matches the names below `name`, at any depth, and not that name itself.
    pub is_wildcard: bool,
    /// None stands for HTTP and HTTPS.
    pub port: Option<u16>,
}

impl HostPattern {
    /// The name must be normalized.
    pub fn matches_name(&self, name: &str) -> bool {
        if self.is_wildcard { below(name, &self.name).is_some() } else { name == self.name }
    }

    pub fn matches_port(&self, port: u16) -> bool {
        self.port.map_or(port == HTTP_PORT || port == HTTPS_PORT, |own| own == port)
    }

    pub fn matches(&self, name: &str, port: u16) -> bool {
        self.matches_name(name) && self.matches_port(port)
    }

    /// True if some name matches both.
    pub fn shares_name_with(&self, other: &HostPattern) -> bool {
        if self.name == other.name {
            return self.is_wildcard == other.is_wildcard;
        }
        self.matches_name(&other.name) || other.matches_name(&self.name)
    }
}

impl FromStr for HostPattern {
    type Err = Refusal;

    fn from_str(text: &str) -> Result<HostPattern, Refusal> {
        if text.ends_with("/udp") {
            return Err(Refusal::invalid("invalid host: a name allows only TCP; UDP needs an address"));
        }
        let text = text.strip_suffix("/tcp").unwrap_or(text);
        if text.contains(['/', '@']) {
            // A URL may contain a password, so the message does not repeat it.
            return Err(Refusal::invalid("invalid host: give a name such as pypi.org, not a URL or a network"));
        }
        let invalid = |reason: &str| Refusal::invalid(format!("invalid host '{}': {reason}", shown(text)));
        let (pattern, port) = match text.split_once(':').map(|(pattern, port)| (pattern, port.parse())) {
            None => (text, None),
            Some((pattern, Ok(port @ 1..))) => (pattern, Some(port)),
            Some(_) => return Err(invalid("a name takes one port, from 1 to 65535")),
        };
        let domain = pattern.strip_prefix("*.");
        let Some(name) = normalize(domain.unwrap_or(pattern)).filter(|name| name.contains('.')) else {
            return Err(invalid("expected one full name in ASCII, such as pypi.org, *.github.com or github.com:22"));
        };
        if below(&name, CLUSTER_DOMAIN).is_some() {
            return Err(invalid("a VM of this cluster is allowed by its address"));
        }
        if domain.is_some() && !matches!(port, None | Some(HTTP_PORT | HTTPS_PORT)) {
            return Err(invalid("a port other than 80 and 443 needs an exact name"));
        }
        Ok(HostPattern { name, is_wildcard: domain.is_some(), port })
    }
}

impl fmt::Display for HostPattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", if self.is_wildcard { "*." } else { "" }, self.name)?;
        self.port.iter().try_for_each(|port| write!(f, ":{port}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pattern(text: &str) -> HostPattern {
        text.parse().unwrap()
    }

    #[test]
    fn patterns_read_back_and_other_texts_are_refused() {
        for text in ["pypi.org", "*.github.com", "github.com:22", "*.a.example:443", "3com.example"] {
            assert_eq!(pattern(text).to_string(), text);
        }
        assert_eq!(pattern("PyPI.org.:22/tcp").to_string(), "pypi.org:22");
        let bad = "* *.com pypi a*.b.org https://pypi.org pypi.org/x a.org:0 a.org:1-2 a.org:53/udp *.a.org:22 \
                   10.0.0.1 0x7f.1 a..org bücher.example a.org,b.org web.blixard";
        for text in bad.split(' ') {
            assert!(text.parse::<HostPattern>().is_err(), "{text}");
        }
    }

    #[test]
    fn a_pattern_matches_whole_labels_and_its_own_ports() {
        assert!(pattern("*.a.org").matches("x.y.a.org", 443) && pattern("a.org").matches("a.org", 80));
        for (text, name, port) in [
            ("*.a.org", "a.org", 443),
            ("*.a.org", "xa.org", 443),
            ("a.org", "x.a.org", 443),
            ("a.org", "a.org", 22),
            ("a.org:22", "a.org", 443),
        ] {
            assert!(!pattern(text).matches(name, port), "{text} {name} {port}");
        }
        assert!(pattern("x.a.org").shares_name_with(&pattern("*.a.org")));
        assert!(!pattern("a.org").shares_name_with(&pattern("*.a.org")));
    }
}
