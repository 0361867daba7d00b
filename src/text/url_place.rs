//! The one place in a URL where the gateway may insert a secret.

use crate::Refusal;
use serde::{Deserialize, Serialize};
use std::fmt;

const BYTES_MAX: usize = 128;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum UrlPlace {
    /// The whole value of the query parameter with this name.
    Query(String),
    /// The rest of the path segment that follows this prefix.
    Path(String),
}

// The text may be the secret itself, so the messages do not repeat it.
impl UrlPlace {
    pub fn parse_query(name: &str) -> Result<UrlPlace, Refusal> {
        if name.is_empty() || !is_literal(name, "[]") {
            return Err(Refusal::invalid("invalid parameter: give only its name, such as key for ?key=VALUE"));
        }
        Ok(UrlPlace::Query(name.to_owned()))
    }

    pub fn parse_path(prefix: &str) -> Result<UrlPlace, Refusal> {
        if !prefix.starts_with('/') || !is_literal(prefix, "/:@=") {
            return Err(Refusal::invalid(
                "invalid prefix: give the path up to the value, such as /bot for /botVALUE/getMe",
            ));
        }
        Ok(UrlPlace::Path(prefix.to_owned()))
    }

    pub fn query(&self) -> Option<&str> {
        if let UrlPlace::Query(name) = self { Some(name) } else { None }
    }

    pub fn path(&self) -> Option<&str> {
        if let UrlPlace::Path(prefix) = self { Some(prefix) } else { None }
    }
}

fn is_literal(text: &str, also_allowed: &str) -> bool {
    text.len() <= BYTES_MAX && text.chars().all(|c| is_unreserved(c) || also_allowed.contains(c))
}

/// Whether the character stands for itself in any part of a URL (RFC 3986).
fn is_unreserved(c: char) -> bool {
    c.is_ascii_alphanumeric() || "-._~".contains(c)
}

/// As the attribute of a secret.
impl fmt::Display for UrlPlace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            UrlPlace::Query(name) => write!(f, "query={name}"),
            UrlPlace::Path(prefix) => write!(f, "path={prefix}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_place_is_one_parameter_or_one_prefix() {
        assert_eq!(UrlPlace::parse_query("api_key").unwrap().to_string(), "query=api_key");
        assert_eq!(UrlPlace::parse_path("/v3/bot").unwrap().to_string(), "path=/v3/bot");
        for name in ["", "?key", "key=", "a&b", "a,b", "a b", "%6b"] {
            assert!(UrlPlace::parse_query(name).is_err(), "{name}");
        }
        for prefix in ["", "bot", "/bot?", "/a#", "/*", "/bot$KEY/", "https://a.org/bot"] {
            assert!(UrlPlace::parse_path(prefix).is_err(), "{prefix}");
        }
    }
}
