//! The kinds of value that only VM attributes have.

use crate::attr_table::syntax::check_count;
use crate::attr_table::syntax::{Duration, Form, Number, Printer, Syntax, Word};
use crate::network::{PORT_FORWARDS_MAX, PUBLISHED_PORTS_MAX, PortForward};
use crate::vm::device::{LAYOUT_LATEST, Mac};
use crate::vm::health_check::{CHECKS_MAX, HealthCheck};
use blixard_text::{Refusal, attrs::shown, ssh_key};
use serde_json::Value;
use std::fmt;

/// The most SSH keys of one VM.
const SSH_KEYS_MAX: usize = 32;

const CPU_MODEL_BYTES_MAX: usize = 64;
/// The longest DNS name, with a port.
const HOST_HEADER_BYTES_MAX: usize = 253 + ":65535".len();
const NOTE_BYTES_MAX: usize = 1_024;

pub(super) struct Note;

impl Syntax<String> for Note {
    fn form(&self) -> Form {
        Form::new("TEXT")
    }

    fn parse(&self, word: Word<'_>) -> Result<String, Refusal> {
        Ok(word.text.to_owned())
    }

    fn check(&self, name: &str, note: &String) -> Result<(), Refusal> {
        match note.len() {
            ..=NOTE_BYTES_MAX => Ok(()),
            bytes => Err(Refusal::invalid(format!(
                "invalid {name}=: it has {bytes} bytes, and the limit is {NOTE_BYTES_MAX}"
            ))),
        }
    }

    fn print(&self, note: &String, line: &mut Printer<'_>) -> fmt::Result {
        line.text(note)
    }

    fn json(&self, note: &String) -> Value {
        note.as_str().into()
    }
}

pub(super) struct MacAddress;

impl Syntax<Mac> for MacAddress {
    fn form(&self) -> Form {
        Form::new("MAC")
    }

    fn parse(&self, word: Word<'_>) -> Result<Mac, Refusal> {
        word.parse_with(str::parse)
    }

    fn check(&self, _name: &str, mac: &Mac) -> Result<(), Refusal> {
        mac.check()
    }

    fn print(&self, mac: &Mac, line: &mut Printer<'_>) -> fmt::Result {
        line.value(mac)
    }

    fn json(&self, mac: &Mac) -> Value {
        mac.to_string().into()
    }
}

/// An SMBIOS UUID. Parsing makes it lower case, as QEMU reports it.
pub(super) struct Uuid;

impl Syntax<String> for Uuid {
    fn form(&self) -> Form {
        Form::new("UUID")
    }

    fn parse(&self, word: Word<'_>) -> Result<String, Refusal> {
        let uuid = word.text.to_ascii_lowercase();
        self.check(word.name, &uuid).map(|()| uuid)
    }

    fn check(&self, name: &str, uuid: &String) -> Result<(), Refusal> {
        let has_groups = uuid.split('-').map(str::len).eq([8, 4, 4, 4, 12]);
        let digits = uuid.replace('-', "");
        let reason = if !has_groups || !digits.bytes().all(|digit| matches!(digit, b'0'..=b'9' | b'a'..=b'f')) {
            "expected one like 1b4e28ba-2fa1-41d2-883f-0016d3cca427"
        } else if digits.trim_matches('0').is_empty() || digits.trim_matches('f').is_empty() {
            "in SMBIOS, that value means that there is no UUID"
        } else {
            return Ok(());
        };
        Err(Refusal::invalid(format!("invalid {name}={}: {reason}", shown(uuid))))
    }

    fn print(&self, uuid: &String, line: &mut Printer<'_>) -> fmt::Result {
        line.text(uuid)
    }

    fn json(&self, uuid: &String) -> Value {
        uuid.as_str().into()
    }
}

/// The name of a CPU model. It goes on QEMU's command line, where a comma would add properties.
pub(super) struct CpuModel;

impl Syntax<String> for CpuModel {
    fn form(&self) -> Form {
        Form::new("NAME")
    }

    fn parse(&self, word: Word<'_>) -> Result<String, Refusal> {
        Ok(word.text.to_owned())
    }

    fn check(&self, name: &str, model: &String) -> Result<(), Refusal> {
        let is_legal = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
        if (1..=CPU_MODEL_BYTES_MAX).contains(&model.len()) && model.bytes().all(is_legal) {
            return Ok(());
        }
        Err(Refusal::invalid(format!(
            "invalid {name}=: expected 1 to {CPU_MODEL_BYTES_MAX} letters, digits, '-', '_' and '.', such as baseline"
        )))
    }

    fn print(&self, model: &String, line: &mut Printer<'_>) -> fmt::Result {
        line.text(model)
    }

    fn json(&self, model: &String) -> Value {
        model.as_str().into()
    }
}

/// A name or an address, perhaps with a port. It goes into a request, where white space could add headers.
pub(super) struct HostHeader;

impl Syntax<String> for HostHeader {
    fn form(&self) -> Form {
        Form::new("HOST")
    }

    fn parse(&self, word: Word<'_>) -> Result<String, Refusal> {
        Ok(word.text.to_owned())
    }

    fn check(&self, name: &str, host: &String) -> Result<(), Refusal> {
        let is_legal = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.:[]".contains(&byte);
        if (1..=HOST_HEADER_BYTES_MAX).contains(&host.len()) && host.bytes().all(is_legal) {
            return Ok(());
        }
        Err(Refusal::invalid(format!(
            "invalid {name}=: give one name in ASCII, such as shop.example or localhost:8000, without a scheme or path"
        )))
    }

    fn print(&self, host: &String, line: &mut Printer<'_>) -> fmt::Result {
        line.text(host)
    }

    fn json(&self, host: &String) -> Value {
        host.as_str().into()
    }
}

/// A layout's number. `latest` is resolved here, so that it does not change its meaning in the log.
pub(super) struct HardwareVersion;

impl Syntax<u8> for HardwareVersion {
    fn form(&self) -> Form {
        let versions: String = (0..=LAYOUT_LATEST).map(|version| format!("{version}|")).collect();
        Form::new(&format!("{versions}latest"))
    }

    fn parse(&self, Word { name, text }: Word<'_>) -> Result<u8, Refusal> {
        let version = if text == "latest" { Ok(LAYOUT_LATEST) } else { text.parse() };
        version.map_err(|_| {
            Refusal::invalid(format!("invalid {name}={}: expected latest, or 0 to {LAYOUT_LATEST}", shown(text)))
        })
    }

    fn check(&self, name: &str, version: &u8) -> Result<(), Refusal> {
        Number(0..=LAYOUT_LATEST).check(name, version)
    }

    fn print(&self, version: &u8, line: &mut Printer<'_>) -> fmt::Result {
        line.value(version)
    }

    fn json(&self, version: &u8) -> Value {
        (*version).into()
    }
}

/// Public keys. A value may be a whole authorized_keys file. `none` adds none; an empty value is refused, because it
/// usually comes from a mistyped path.
pub(super) struct SshKeys;

impl Syntax<Vec<String>> for SshKeys {
    fn form(&self) -> Form {
        Form { is_repeatable: true, ..Form::list("PUBLIC-KEY", SSH_KEYS_MAX) }
    }

    fn parse(&self, word: Word<'_>) -> Result<Vec<String>, Refusal> {
        if word.text == "none" { Ok(Vec::new()) } else { ssh_key::parse_file(word.text) }
    }

    fn merge(&self, keys: &mut Vec<String>, more: Vec<String>) {
        keys.extend(more);
    }

    fn check(&self, name: &str, keys: &Vec<String>) -> Result<(), Refusal> {
        check_count(name, keys.len(), SSH_KEYS_MAX)?;
        keys.iter().try_for_each(|key| ssh_key::check(key))
    }

    fn print(&self, keys: &Vec<String>, line: &mut Printer<'_>) -> fmt::Result {
        keys.iter().try_for_each(|key| line.text(key))
    }

    fn json(&self, keys: &Vec<String>) -> Value {
        keys.as_slice().into()
    }
}

/// Port forwards, one per value. An empty value adds none, so `set publish=` removes them all.
pub(super) struct PortForwards;

impl Syntax<Vec<PortForward>> for PortForwards {
    fn form(&self) -> Form {
        Form { is_repeatable: true, ..Form::list("[ADDRESS:]HOSTPORT:GUESTPORT[/udp]", PORT_FORWARDS_MAX) }
    }

    fn parse(&self, word: Word<'_>) -> Result<Vec<PortForward>, Refusal> {
        Ok(if word.text.is_empty() { Vec::new() } else { vec![word.parse_with(str::parse)?] })
    }

    fn merge(&self, forwards: &mut Vec<PortForward>, more: Vec<PortForward>) {
        forwards.extend(more);
    }

    fn check(&self, name: &str, forwards: &Vec<PortForward>) -> Result<(), Refusal> {
        check_count(name, forwards.len(), PORT_FORWARDS_MAX)?;
        let ports: usize = forwards.iter().map(|forward| forward.host_ports().len()).sum();
        if ports > PUBLISHED_PORTS_MAX {
            return Err(Refusal::invalid(format!(
                "invalid {name}=: it has {ports} ports, and the limit is {PUBLISHED_PORTS_MAX}; use a bridged pool"
            )));
        }
        for (position, forward) in forwards.iter().enumerate() {
            if let Some(earlier) = forwards.iter().take(position).find(|earlier| earlier.conflicts_with(forward)) {
                let message = format!("invalid {name}={forward}: {name}={earlier} has the same host port");
                return Err(Refusal::invalid(message));
            }
        }
        Ok(())
    }

    fn print(&self, forwards: &Vec<PortForward>, line: &mut Printer<'_>) -> fmt::Result {
        forwards.iter().try_for_each(|forward| line.value(forward))
    }

    fn json(&self, forwards: &Vec<PortForward>) -> Value {
        forwards.iter().map(ToString::to_string).collect()
    }
}

/// A duration, or a word that stands for one.
pub(super) struct DurationOrWord(pub(super) Duration, pub(super) &'static [(&'static str, &'static str)]);

/// A plain `0`, which has no unit, turns the attribute off.
pub(super) const ZERO_IS_OFF: &[(&str, &str)] = &[("0", "0s")];
pub(super) const INTERVALS: &[(&str, &str)] = &[
    ("0", "0s"),
    ("never", "0s"),
    ("off", "0s"),
    ("hourly", "1h"),
    ("@hourly", "1h"),
    ("daily", "1d"),
    ("@daily", "1d"),
    ("weekly", "7d"),
    ("@weekly", "7d"),
];

impl Syntax<u64> for DurationOrWord {
    fn form(&self) -> Form {
        self.0.form()
    }

    fn parse(&self, word: Word<'_>) -> Result<u64, Refusal> {
        match self.1.iter().find(|(name, _)| *name == word.text) {
            Some((_, text)) => self.0.parse(Word { text, ..word }),
            None => self.0.parse(word),
        }
    }

    fn check(&self, name: &str, ms: &u64) -> Result<(), Refusal> {
        self.0.check(name, ms)
    }

    fn print(&self, ms: &u64, line: &mut Printer<'_>) -> fmt::Result {
        self.0.print(ms, line)
    }

    fn json(&self, ms: &u64) -> Value {
        self.0.json(ms)
    }
}

/// Names separated by commas, up to this many.
pub(super) struct NameList(pub(super) usize);

impl Syntax<Vec<String>> for NameList {
    fn form(&self) -> Form {
        Form::list("NAME,...", self.0)
    }

    fn parse(&self, word: Word<'_>) -> Result<Vec<String>, Refusal> {
        Ok(word.text.split_terminator(',').map(str::to_owned).collect())
    }

    fn check(&self, name: &str, names: &Vec<String>) -> Result<(), Refusal> {
        check_count(name, names.len(), self.0)?;
        names.iter().try_for_each(|one| blixard_text::name::check(one))
    }

    fn print(&self, names: &Vec<String>, line: &mut Printer<'_>) -> fmt::Result {
        line.list(names, ",")
    }

    fn json(&self, names: &Vec<String>) -> Value {
        names.as_slice().into()
    }
}

/// Health checks, one per value. An empty value adds none, so `set check=` removes them all.
pub(super) struct HealthChecks;

impl Syntax<Vec<HealthCheck>> for HealthChecks {
    fn form(&self) -> Form {
        Form { is_repeatable: true, ..Form::list("CHECK", CHECKS_MAX) }
    }

    fn parse(&self, word: Word<'_>) -> Result<Vec<HealthCheck>, Refusal> {
        Ok(if word.text.is_empty() { Vec::new() } else { vec![word.text.parse()?] })
    }

    fn merge(&self, checks: &mut Vec<HealthCheck>, more: Vec<HealthCheck>) {
        checks.extend(more);
    }

    fn check(&self, name: &str, checks: &Vec<HealthCheck>) -> Result<(), Refusal> {
        check_count(name, checks.len(), CHECKS_MAX)?;
        checks.iter().try_for_each(HealthCheck::validate)
    }

    fn print(&self, checks: &Vec<HealthCheck>, line: &mut Printer<'_>) -> fmt::Result {
        checks.iter().try_for_each(|check| line.text(&check.to_string()))
    }

    fn json(&self, checks: &Vec<HealthCheck>) -> Value {
        checks.iter().map(ToString::to_string).collect()
    }
}
