//! The attributes that give a VM its names, and let it sleep.

use crate::attr_table::spec_and_changes;
use crate::attr_table::syntax::{Form, Printer, Syntax, Word, check_count};
use crate::ingress::{parse_host, parse_origin};
use crate::support::rare::shared_default;
use blixard_text::{Refusal, comma_list};
use blixard_util::added;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::fmt;
use std::num::NonZeroU16;
use std::ops::RangeInclusive;

pub(super) const IDLE_MS: RangeInclusive<u64> = 0..=30 * 86_400_000;
/// The interval of a node's usage samples.
const IDLE_MS_MIN: u64 = 10_000;
const PORTS_MAX: usize = 16;
const HOSTS_MAX: usize = 8;
/// The daemon sends the whole list to the gateway with each decision about a visitor.
const ORIGINS_MAX: usize = 8;

spec_and_changes! {
    #[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
    pub struct ServingSpec {
        /// The ports of its web servers. A name without a port leads to the first.
        pub http: Vec<NonZeroU16> = Vec::new() => Option<Vec<NonZeroU16>>,
        pub public: Option<bool> = None => Option<bool>,
        pub hosts: Vec<String> = Vec::new() => Option<Vec<String>>,
        /// 0 is never.
        pub idle_ms: Option<u64> = None => Option<u64>,
        pub reserve: Option<bool> = None => Option<bool>,
        /// The origins whose pages may call its names.
        #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
        pub cors: Vec<String> = Vec::new() => Option<Vec<String>>,
    }

    #[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
    pub struct ServingChanges { .. }
}

shared_default!(ServingSpec);
shared_default!(ServingChanges);

impl ServingSpec {
    pub(super) fn check(&self) -> Result<(), Refusal> {
        if self.sleeps_after_ms().is_some_and(|idle_ms| idle_ms < IDLE_MS_MIN) {
            return Err(Refusal::invalid("invalid idle=: give at least 10s, or 0 for never"));
        }
        Ok(())
    }

    pub fn is_public(&self) -> bool {
        self.public == Some(true)
    }

    pub fn sleeps_after_ms(&self) -> Option<u64> {
        self.idle_ms.filter(|idle_ms| *idle_ms > 0)
    }
}

pub(super) struct Ports;

impl Syntax<Vec<NonZeroU16>> for Ports {
    fn form(&self) -> Form {
        Form::list("PORT,...", PORTS_MAX)
    }

    fn parse(&self, word: Word<'_>) -> Result<Vec<NonZeroU16>, Refusal> {
        let invalid = |_| Refusal::invalid("invalid port: give the guest's ports, from 1 to 65535, as in 80,8080");
        word.parse_with(|text| comma_list::parse(text, |port| port.parse().map_err(invalid)))
    }

    fn check(&self, name: &str, ports: &Vec<NonZeroU16>) -> Result<(), Refusal> {
        check_count(name, ports.len(), PORTS_MAX)
    }

    fn print(&self, ports: &Vec<NonZeroU16>, line: &mut Printer<'_>) -> fmt::Result {
        line.list(&Vec::from_iter(ports.iter().map(ToString::to_string)), ",")
    }

    fn json(&self, ports: &Vec<NonZeroU16>) -> Value {
        ports.iter().map(|port| port.get()).collect()
    }
}

pub(super) struct Hosts;

impl Syntax<Vec<String>> for Hosts {
    fn form(&self) -> Form {
        Form::list("HOST,...", HOSTS_MAX)
    }

    fn parse(&self, word: Word<'_>) -> Result<Vec<String>, Refusal> {
        let parse_one = |text: &str| match parse_host(text)? {
            host if host.contains('.') => Ok(host),
            _ => Err(Refusal::invalid("invalid name: give a full DNS name; node= chooses the VM's node")),
        };
        word.parse_with(|text| comma_list::parse(text, parse_one))
    }

    fn check(&self, name: &str, hosts: &Vec<String>) -> Result<(), Refusal> {
        check_count(name, hosts.len(), HOSTS_MAX)
    }

    fn print(&self, hosts: &Vec<String>, line: &mut Printer<'_>) -> fmt::Result {
        line.list(hosts, ",")
    }

    fn json(&self, hosts: &Vec<String>) -> Value {
        hosts.as_slice().into()
    }
}

pub(super) struct Origins;

impl Syntax<Vec<String>> for Origins {
    fn form(&self) -> Form {
        Form::list("ORIGIN,...", ORIGINS_MAX)
    }

    fn parse(&self, word: Word<'_>) -> Result<Vec<String>, Refusal> {
        word.parse_with(|text| comma_list::parse(text, parse_origin))
    }

    fn check(&self, name: &str, origins: &Vec<String>) -> Result<(), Refusal> {
        check_count(name, origins.len(), ORIGINS_MAX)
    }

    fn print(&self, origins: &Vec<String>, line: &mut Printer<'_>) -> fmt::Result {
        line.list(origins, ",")
    }

    fn json(&self, origins: &Vec<String>) -> Value {
        origins.as_slice().into()
    }
}
