//! The 9P dialects. Tversion negotiates the dialect of a session.

use std::fmt;

/// One of the three supported dialects.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Dialect {
    /// 9P2000, the original Plan 9 protocol.
    Plain,
    /// 9P2000.u: the same messages, some with extra fields for Unix features.
    U,
    /// 9P2000.L: Linux's system calls as messages.
    L,
}

impl Dialect {
    pub const ALL: [Dialect; 3] = [Dialect::Plain, Dialect::U, Dialect::L];

    /// The version string in Tversion and Rversion.
    pub const fn name(self) -> &'static str {
        match self {
            Dialect::Plain => "9P2000",
            Dialect::U => "9P2000.u",
            Dialect::L => "9P2000.L",
        }
    }

    /// The dialect to use with a client that requests `version`. For None the reply is "unknown".
    ///
    /// By version(5), a server may reply without the variant that follows a period, and may answer 9Pnnnn with any
    /// number that is not larger. lib9p does the same, and Linux's client and 9pserve then continue in 9P2000.
    pub fn negotiate(version: &str) -> Option<Dialect> {
        if let Some(exact) = Dialect::ALL.into_iter().find(|dialect| dialect.name() == version) {
            return Some(exact);
        }
        let (protocol, _variant) = version.split_once('.').unwrap_or((version, ""));
        let year = protocol.strip_prefix("9P").filter(|digits| digits.len() == 4)?;
        let is_number = year.bytes().all(|digit| digit.is_ascii_digit());
        (is_number && year >= "2000").then_some(Dialect::Plain)
    }
}

impl fmt::Display for Dialect {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(self.name())
    }
}

/// The dialects in which a message exists.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum DialectSet {
    Everywhere,
    /// 9P2000.L only.
    InL,
    /// 9P2000 and 9P2000.u.
    NotInL,
}

impl DialectSet {
    pub(super) const fn includes(self, dialect: Dialect) -> bool {
        match self {
            DialectSet::Everywhere => true,
            DialectSet::InL => matches!(dialect, Dialect::L),
            DialectSet::NotInL => !matches!(dialect, Dialect::L),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn version_negotiation_picks_the_dialect() {
        for (version, expected) in [
            ("9P2000", Some(Dialect::Plain)),
            ("9P2000.u", Some(Dialect::U)),
            ("9P2000.L", Some(Dialect::L)),
            ("9P2000.e", Some(Dialect::Plain)),
            ("9P2000.Lx", Some(Dialect::Plain)),
            ("9P2000.L.x", Some(Dialect::Plain)),
            ("9P2000.", Some(Dialect::Plain)),
            ("9P2001", Some(Dialect::Plain)),
            ("9P2020.L", Some(Dialect::Plain)),
            ("9P1999", None),
            ("9P", None),
            ("9P20000", None),
            ("9P200", None),
            ("9P2O00", None),
            ("9p2000.L", None),
            ("10P2000", None),
            ("", None),
            ("unknown", None),
        ] {
            assert_eq!(Dialect::negotiate(version), expected, "{version}");
        }
    }
}
