//! The keys: one row each. What a key is called, what it takes, and how its text becomes a value.

use super::error::ConfigSource;
use super::{Config, Hypervisor, VARIABLE_PREFIX};
use crate::text::dial::UNIX_PATH_BYTES_MAX;
use crate::text::{Dial, duration, log_filter, name, nearest, percent, size, unknown};
use std::net::{IpAddr, SocketAddr};
use std::ops::RangeInclusive;
use std::path::PathBuf;

/// Guest memory of a node, in bytes: at least one small guest's.
const MEMORY_BYTES: RangeInclusive<u64> = 32 << 20..=1 << 50;
/// Virtual CPUs of a node.
const CPUS: RangeInclusive<u32> = 1..=65_536;
/// A lease in milliseconds: one that is shorter is over whenever a disk is slow, and with one that is longer nobody would wait for the end.
const LEASE_MS: RangeInclusive<u64> = 1_000..=600_000;
/// Difference of clocks in speed, in hundredths: where no time service slews, crystals differ by far less than one.
const LEASE_DRIFT_PERCENT: RangeInclusive<u32> = 1..=100;
/// What is waited besides, in milliseconds: below that a fence that is a little late is too late.
const LEASE_GRACE_MS: RangeInclusive<u64> = 1_000..=600_000;
/// Clock drift in milliseconds: more than a minute would make times useless to people.
const DRIFT_MS: RangeInclusive<u64> = 1..=60_000;
/// Heartbeats in milliseconds: more often, and a disk that is slow for a moment ends a leader; more rarely, and an election takes as long as leases.
const HEARTBEAT_MS: RangeInclusive<u64> = 50..=500;
/// Entries of Raft's log: fewer, and a node that is started again would need a snapshot; with more the disk is full of them.
const LOG_KEEP: RangeInclusive<u64> = 1_000..=10_000_000;

/// What a key takes in the file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ValueKind {
    /// A string.
    Text,
    /// A string or an integer.
    Number,
    /// `true` or `false`.
    Bool,
}

/// A text that somebody gave, and where.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct RawValue {
    pub(super) text: String,
    pub(super) source: ConfigSource,
}

/// What is wrong, and where.
type ValueErrors = Vec<(ConfigSource, String)>;

/// One key.
pub(super) struct ConfigKey {
    /// As in the file: `trace.level` is `level` in `[trace]`.
    pub(super) name: &'static str,
    /// The flag, if there is one.
    pub(super) flag: Option<&'static str>,
    /// What it takes in the file.
    pub(super) kind: ValueKind,
    /// A list in the file; several flags; words in the variable.
    pub(super) is_list: bool,
    /// What is allowed, with an example, for the sentences.
    pub(super) allowed: &'static str,
    /// Sets the value; what is wrong leaves it as it was.
    pub(super) set: fn(&mut Config, &[RawValue]) -> ValueErrors,
    /// The value as text.
    pub(super) get: fn(&Config) -> String,
}

/// All keys, in the order in which they are printed.
pub(super) const KEYS: &[ConfigKey] = &[
    ConfigKey {
        name: "name",
        flag: Some("--name"),
        kind: ValueKind::Text,
        is_list: false,
        allowed: "a name, as \"alpha\"",
        set: |config, texts| set_scalar(&mut config.name, texts, parse_node_name),
        get: |config| config.name.clone(),
    },
    ConfigKey {
        name: "data",
        flag: Some("--data"),
        kind: ValueKind::Text,
        is_list: false,
        allowed: "a folder, as \"/var/lib/blixard\"",
        set: |config, texts| set_scalar(&mut config.data_dir, texts, parse_path),
        get: |config| config.data_dir.display().to_string(),
    },
    ConfigKey {
        name: "mount",
        flag: Some("--mount"),
        kind: ValueKind::Text,
        is_list: false,
        allowed: "a folder, as \"/n/blixard\"",
        set: |config, texts| set_scalar(&mut config.mount, texts, parse_path),
        get: |config| config.mount.display().to_string(),
    },
    ConfigKey {
        name: "listen",
        flag: Some("--listen"),
        kind: ValueKind::Text,
        is_list: true,
        allowed: "a list of dial strings, as [\"unix!/run/blixard/sock\", \"tls!*!5640\", \"tcp!127.0.0.1!564\"]",
        set: |config, texts| set_list(&mut config.listen, texts, parse_dial),
        get: |config| format_dials(&config.listen),
    },
    ConfigKey {
        name: "insecure_listen",
        flag: Some("--insecure-listen"),
        kind: ValueKind::Text,
        is_list: true,
        allowed: "a list of tcp! dial strings, as [\"tcp!*!564\"]",
        set: |config, texts| set_list(&mut config.insecure_listen, texts, parse_insecure_dial),
        get: |config| format_dials(&config.insecure_listen),
    },
    ConfigKey {
        name: "hypervisor",
        flag: Some("--hypervisor"),
        kind: ValueKind::Text,
        is_list: false,
        allowed: "\"qemu\" or \"simulated\"",
        set: |config, texts| set_scalar(&mut config.hypervisor, texts, parse_hypervisor),
        get: |config| config.hypervisor.name().to_owned(),
    },
    ConfigKey {
        name: "images",
        flag: Some("--images"),
        kind: ValueKind::Text,
        is_list: false,
        allowed: "a folder, as \"/var/lib/blixard/images\"",
        set: |config, texts| set_scalar(&mut config.images, texts, parse_path),
        get: |config| config.images.display().to_string(),
    },
    ConfigKey {
        name: "guest_agent",
        flag: None,
        kind: ValueKind::Text,
        is_list: false,
        allowed: "a file, as \"/usr/lib/blixard/blixard-guest.gz\"",
        set: |config, texts| set_scalar(&mut config.guest_agent, texts, |text| parse_path(text).map(Some)),
        get: |config| config.guest_agent_path().display().to_string(),
    },
    ConfigKey {
        name: "trace.level",
        flag: Some("--trace"),
        kind: ValueKind::Text,
        is_list: false,
        allowed: "a level, as \"info\" or \"warn,blixard::fs=debug\"",
        set: |config, texts| set_scalar(&mut config.trace.level, texts, parse_log_filter),
        get: |config| config.trace.level.clone(),
    },
    ConfigKey {
        name: "trace.json",
        flag: Some("--json"),
        kind: ValueKind::Bool,
        is_list: false,
        allowed: "true or false",
        set: |config, texts| set_scalar(&mut config.trace.json, texts, parse_bool),
        get: |config| config.trace.json.to_string(),
    },
    ConfigKey {
        name: "limits.memory",
        flag: None,
        kind: ValueKind::Number,
        is_list: false,
        allowed: "a size from 32M to 1P, as \"8G\"",
        set: |config, texts| set_scalar(&mut config.limits.memory_bytes, texts, |text| parse_memory(text).map(Some)),
        get: |config| config.limits.memory_bytes.map(size::print).unwrap_or_default(),
    },
    ConfigKey {
        name: "limits.cpus",
        flag: None,
        kind: ValueKind::Number,
        is_list: false,
        allowed: "a number from 1 to 65536",
        set: |config, texts| set_scalar(&mut config.limits.cpus, texts, |text| parse_cpus(text).map(Some)),
        get: |config| config.limits.cpus.map(|n| n.to_string()).unwrap_or_default(),
    },
    ConfigKey {
        name: "limits.drift",
        flag: None,
        kind: ValueKind::Text,
        is_list: false,
        allowed: "a duration from 1ms to 1m, as \"500ms\"",
        set: |config, texts| {
            set_scalar(&mut config.limits.drift_max_ms, texts, |text| parse_duration_in(text, DRIFT_MS))
        },
        get: |config| duration::print(config.limits.drift_max_ms),
    },
    ConfigKey {
        name: "lease.length",
        flag: None,
        kind: ValueKind::Text,
        is_list: false,
        allowed: "a duration from 1s to 10m, as \"10s\"",
        set: |config, texts| set_scalar(&mut config.lease.length_ms, texts, |text| parse_duration_in(text, LEASE_MS)),
        get: |config| duration::print(config.lease.length_ms),
    },
    ConfigKey {
        name: "lease.drift",
        flag: None,
        kind: ValueKind::Text,
        is_list: false,
        allowed: "a difference in speed from 1% to 100%, as \"20%\"",
        set: |config, texts| set_scalar(&mut config.lease.drift_percent, texts, parse_drift_percent),
        get: |config| percent::print(config.lease.drift_percent),
    },
    ConfigKey {
        name: "lease.grace",
        flag: None,
        kind: ValueKind::Text,
        is_list: false,
        allowed: "a duration from 1s to 10m, as \"2s\"",
        set: |config, texts| {
            set_scalar(&mut config.lease.grace_ms, texts, |text| parse_duration_in(text, LEASE_GRACE_MS))
        },
        get: |config| duration::print(config.lease.grace_ms),
    },
    ConfigKey {
        name: "limits.log_keep",
        flag: None,
        kind: ValueKind::Number,
        is_list: false,
        allowed: "a number from 1000 to 10000000",
        set: |config, texts| set_scalar(&mut config.limits.log_keep, texts, parse_log_keep),
        get: |config| config.limits.log_keep.to_string(),
    },
    ConfigKey {
        name: "limits.heartbeat",
        flag: None,
        kind: ValueKind::Text,
        is_list: false,
        allowed: "a duration from 50ms to 500ms, as \"100ms\"",
        set: |config, texts| {
            set_scalar(&mut config.limits.heartbeat_ms, texts, |text| parse_duration_in(text, HEARTBEAT_MS))
        },
        get: |config| duration::print(config.limits.heartbeat_ms),
    },
    ConfigKey {
        name: "network.dns_upstream",
        flag: None,
        kind: ValueKind::Text,
        is_list: true,
        allowed: "a list of addresses, as [\"192.0.2.53\", \"[2001:db8::53]:5353\"]",
        set: |config, texts| set_list(&mut config.dns_upstream, texts, parse_name_server),
        get: |config| config.dns_upstream.iter().map(SocketAddr::to_string).collect::<Vec<_>>().join(","),
    },
];

impl ConfigKey {
    /// The environment variable.
    pub(super) fn variable(&self) -> String {
        format!("{VARIABLE_PREFIX}{}", self.name.replace('.', "_").to_uppercase())
    }
}

/// The variable that one of an unknown name was probably meant to be.
pub(super) fn nearest_variable(variable: &str) -> Option<String> {
    let word = variable.strip_prefix(VARIABLE_PREFIX)?.to_lowercase().replace('_', ".");
    let names: Vec<&str> = KEYS.iter().map(|key| key.name).collect();
    let near = nearest(&word, &names)?;
    KEYS.iter().find(|key| key.name == near).map(ConfigKey::variable)
}

/// The key that a path of the file was probably meant to be: by its whole path, or by its last part in another section.
pub(super) fn nearest_key(path: &str) -> Option<&'static str> {
    let names: Vec<&str> = KEYS.iter().map(|key| key.name).collect();
    let last = |path: &'static str| path.rsplit('.').next().unwrap_or(path);
    let last_components: Vec<&str> = names.iter().map(|name| last(name)).collect();
    let by_last = || {
        let near = nearest(path.rsplit('.').next()?, &last_components)?;
        names.iter().copied().find(|name| last(name) == near)
    };
    nearest(path, &names).or_else(by_last)
}

fn set_scalar<T>(into: &mut T, values: &[RawValue], parse: impl Fn(&RawValue) -> Result<T, String>) -> ValueErrors {
    let mut errors = Vec::new();
    for text in values {
        match parse(text) {
            Ok(value) => *into = value,
            Err(message) => errors.push((text.source.clone(), message)),
        }
    }
    errors
}

fn set_list<T>(into: &mut Vec<T>, values: &[RawValue], parse: impl Fn(&RawValue) -> Result<T, String>) -> ValueErrors {
    into.clear();
    let mut errors = Vec::new();
    for text in values {
        match parse(text) {
            Ok(value) => into.push(value),
            Err(message) => errors.push((text.source.clone(), message)),
        }
    }
    errors
}

fn parse_node_name(text: &RawValue) -> Result<String, String> {
    name::check(&text.text).map(|()| text.text.clone()).map_err(|refusal| refusal.message)
}

/// A path, made absolute: in a variable or flag it may be relative to the working folder, in a file it may not, as
/// nobody could say to what.
fn parse_path(text: &RawValue) -> Result<PathBuf, String> {
    let shown = text.text.escape_debug();
    if text.text.is_empty() {
        return Err("invalid folder: it is empty; a folder is as /var/lib/blixard".to_owned());
    }
    if text.text.contains('\0') {
        return Err(format!("invalid folder '{shown}': it has a NUL byte"));
    }
    if matches!(text.source, ConfigSource::File { .. }) && !text.text.starts_with('/') {
        return Err(format!("invalid folder '{shown}': in a file it must be absolute, beginning with '/'"));
    }
    std::path::absolute(&text.text)
        .map_err(|e| format!("invalid folder '{shown}': the working folder can't be found: {e}"))
}

fn format_dials(dials: &[Dial]) -> String {
    dials.iter().map(Dial::to_string).collect::<Vec<_>>().join(",")
}

fn parse_insecure_dial(text: &RawValue) -> Result<Dial, String> {
    match text.text.parse::<Dial>().map_err(|refusal| refusal.message)? {
        dial @ Dial::Tcp { .. } => Ok(dial),
        dial => Err(format!("invalid dial string '{dial}': only tcp! can be insecure; give it as --listen {dial}")),
    }
}

fn parse_dial(text: &RawValue) -> Result<Dial, String> {
    match text.text.parse::<Dial>().map_err(|refusal| refusal.message)? {
        Dial::Unix(path) => {
            let path =
                parse_path(&RawValue { text: path.to_string_lossy().into_owned(), source: text.source.clone() })?;
            match path.as_os_str().len() {
                ..=UNIX_PATH_BYTES_MAX => Ok(Dial::Unix(path)),
                bytes => Err(format!(
                    "invalid dial string: the socket's whole path, {}, has {bytes} bytes, and {UNIX_PATH_BYTES_MAX} are \
                     the most",
                    path.display()
                )),
            }
        }
        dial @ Dial::Tls { .. } => Ok(dial),
        Dial::Tcp { host, port } => {
            let address = host.parse::<IpAddr>().ok();
            if host == "localhost" || address.is_some_and(|a| a.to_canonical().is_loopback()) {
                return Ok(Dial::Tcp { host, port });
            }
            let name = if address.is_some() { "an address of this machine alone" } else { "known to be this machine" };
            Err(format!(
                "invalid dial string '{}': '{}' is not {name}, and over plain TCP only loopback is served, because the \
                 kernel can't say who asks from elsewhere; use tls!HOST!PORT, where certificates say it, or \
                 --insecure-listen, where everybody may read and nobody may write, or tcp!127.0.0.1!{port}",
                text.text.escape_debug(),
                host.escape_debug()
            ))
        }
    }
}

fn parse_name_server(text: &RawValue) -> Result<SocketAddr, String> {
    const DNS_PORT: u16 = 53;
    let server = text.text.parse().or_else(|_| text.text.parse().map(|address| SocketAddr::new(address, DNS_PORT)));
    server.ok().filter(|server| server.port() != 0 && !server.ip().is_unspecified()).ok_or_else(|| {
        format!("invalid name server '{}': use an IP address with an optional port", text.text.escape_debug())
    })
}

fn parse_hypervisor(text: &RawValue) -> Result<Hypervisor, String> {
    match text.text.as_str() {
        "qemu" => Ok(Hypervisor::Qemu),
        "simulated" => Ok(Hypervisor::Simulated),
        other => Err(unknown("hypervisor", other, Hypervisor::NAMES).message),
    }
}

fn parse_log_filter(text: &RawValue) -> Result<String, String> {
    log_filter::check(&text.text).map(|()| text.text.clone()).map_err(|refusal| refusal.message)
}

fn parse_bool(text: &RawValue) -> Result<bool, String> {
    text.text.parse().map_err(|_| format!("invalid value '{}': it is true or false", text.text.escape_debug()))
}

fn parse_memory(text: &RawValue) -> Result<u64, String> {
    let bytes = size::parse(&text.text).map_err(|refusal| refusal.message)?;
    let (min, max) = (size::print(*MEMORY_BYTES.start()), size::print(*MEMORY_BYTES.end()));
    if MEMORY_BYTES.contains(&bytes) {
        Ok(bytes)
    } else {
        Err(format!("invalid size '{}': it is from {min} to {max}", text.text.escape_debug()))
    }
}

fn parse_cpus(text: &RawValue) -> Result<u32, String> {
    let number = text.text.parse().ok().filter(|n| CPUS.contains(n));
    number.ok_or_else(|| {
        format!("invalid number '{}': it is from {} to {}", text.text.escape_debug(), CPUS.start(), CPUS.end())
    })
}

fn parse_log_keep(text: &RawValue) -> Result<u64, String> {
    let number = text.text.parse().ok().filter(|n| LOG_KEEP.contains(n));
    number.ok_or_else(|| {
        let (min, max) = (LOG_KEEP.start(), LOG_KEEP.end());
        format!("invalid number '{}': it is from {min} to {max}", text.text.escape_debug())
    })
}

/// A duration in milliseconds.
fn parse_duration_in(text: &RawValue, range_ms: RangeInclusive<u64>) -> Result<u64, String> {
    let ms = duration::parse(&text.text).map_err(|refusal| refusal.message)?;
    let (min, max) = (duration::print(*range_ms.start()), duration::print(*range_ms.end()));
    if range_ms.contains(&ms) {
        Ok(ms)
    } else {
        Err(format!("invalid duration '{}': it is from {min} to {max}", text.text.escape_debug()))
    }
}

fn parse_drift_percent(text: &RawValue) -> Result<u32, String> {
    let number = percent::parse(&text.text).ok().filter(|n| LEASE_DRIFT_PERCENT.contains(n));
    number.ok_or_else(|| {
        let (min, max) = (LEASE_DRIFT_PERCENT.start(), LEASE_DRIFT_PERCENT.end());
        format!("invalid difference '{}': it is from {min}% to {max}%", text.text.escape_debug())
    })
}
