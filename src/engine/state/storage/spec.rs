//! The attributes of a Ceph storage.

use crate::attr_table::syntax::{Text, check_required};
use crate::attr_table::{Attribute, Storage, Table, row, settable, spec_and_changes};
use blixard_text::{Refusal, attrs::all_bytes};
use serde::{Deserialize, Serialize};
use std::net::Ipv6Addr;

/// That of Ceph's messenger v2.
const MONITOR_PORT: u16 = 3300;

spec_and_changes! {
    #[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
    pub struct CephSpec {
        pub driver: String = "rbd".to_owned() => Option<String>,
        pub pool: String = String::new() => Option<String>,
        pub monitors: String = String::new() => Option<String>,
        pub user: String = "blixard".to_owned() => Option<String>,
        pub secret: String = String::new() => Option<String>,
    }

    #[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
    pub struct CephChanges { .. }
}

const DRIVER: Text = Text { form: "rbd", is_valid: |text| text == "rbd" };
const WORD: Text = Text { form: "WORD", is_valid: is_word };
const MONITORS: Text =
    Text { form: "HOST[:PORT],...", is_valid: |text| text.split(',').all(|one| parse_monitor(one).is_some()) };

const ROWS: &[Attribute<CephSpec, CephChanges>] = &[
    row("name", Storage::External { form: "NAME", is_settable: false }, "its name in storage=; required"),
    row("driver", settable!(CephSpec, CephChanges, driver, DRIVER), "the kind of storage"),
    row("pool", settable!(CephSpec, CephChanges, pool, WORD), "an existing pool; required"),
    row("monitors", settable!(CephSpec, CephChanges, monitors, MONITORS), "Ceph's monitors; required"),
    row("user", settable!(CephSpec, CephChanges, user, WORD), "a Ceph user, without 'client.'"),
    row("secret", settable!(CephSpec, CephChanges, secret, Text::NAME), "the secret with that user's key; required"),
];

impl CephSpec {
    pub const ATTRIBUTES: Table<CephSpec, CephChanges> = Table(ROWS);

    pub(super) fn check(&self) -> Result<(), Refusal> {
        CephSpec::ATTRIBUTES.check(self)?;
        let CephSpec { driver, pool, monitors, user, secret } = self;
        check_required(&[
            ("driver", driver),
            ("pool", pool),
            ("monitors", monitors),
            ("user", user),
            ("secret", secret),
        ])
    }
}

/// It needs no quoting in an option or a capability.
fn is_word(text: &str) -> bool {
    text.starts_with(|first: char| first.is_ascii_alphanumeric())
        && all_bytes(text, |byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte))
}

/// The host and the port. An IPv6 address is written in brackets.
pub fn parse_monitor(text: &str) -> Option<(&str, u16)> {
    let (host, port) = match text.rsplit_once(':').filter(|_| !text.ends_with(']')) {
        Some((host, port)) => (host, port.parse().ok()?),
        None => (text, MONITOR_PORT),
    };
    match host.strip_prefix('[').and_then(|host| host.strip_suffix(']')) {
        Some(address) => address.parse::<Ipv6Addr>().is_ok().then_some((address, port)),
        None => is_word(host).then_some((host, port)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_field_has_a_row() {
        let mut spec = CephSpec::default();
        let line = blixard_text::attrs::parse_line("pool=vms monitors=a,[fd00::1]:6789 user=u secret=key").unwrap();
        CephSpec::ATTRIBUTES.parse(&mut spec, &line).unwrap();
        assert_eq!(spec.fields_at_default(), ["driver"]);
        let mut changes = CephChanges::default();
        CephSpec::ATTRIBUTES.parse_given(&mut changes, &line).unwrap();
        assert_eq!(changes.fields_at_default(), ["driver"]);
    }

    #[test]
    fn a_monitor_cannot_carry_an_option() {
        assert_eq!(parse_monitor("[fd00::1]"), Some(("fd00::1", 3300)));
        for text in ["", "a --key=x", "-a", "a:", "a:99999", "fd00::1", "[a]"] {
            assert_eq!(parse_monitor(text), None, "{text}");
        }
    }
}
