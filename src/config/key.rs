//! The table of configuration keys: each key's name, type, parser and printer.

use super::error::ConfigSource;
use super::{Config, Hypervisor, VARIABLE_PREFIX};
use blixard_text::dial::UNIX_PATH_BYTES_MAX;
use blixard_text::{Dial, duration, log_filter, name, nearest, percent, size, unknown, yes_no};
use std::net::{IpAddr, SocketAddr};
use std::ops::RangeInclusive;
use std::path::PathBuf;

/// Total guest memory of a node. The minimum fits one small guest.
const MEMORY_BYTES: RangeInclusive<u64> = 32 << 20..=1 << 50;
/// Virtual CPUs of a node.
const CPUS: RangeInclusive<u32> = 1..=65_536;
/// A shorter lease would expire whenever a disk is slow; a longer one would make failover uselessly slow.
const LEASE_MS: RangeInclusive<u64> = 1_000..=600_000;
/// The difference in rate between clocks. Without slewing by a time service, crystals differ by far less than 1%.
const LEASE_DRIFT_PERCENT: RangeInclusive<u32> = 1..=100;
/// With a shorter grace period, a slightly late fence would be too late.
const LEASE_GRACE_MS: RangeInclusive<u64> = 1_000..=600_000;
/// A clock offset of more than a minute would make timestamps useless to readers.
const DRIFT_MS: RangeInclusive<u64> = 1..=60_000;
/// With a shorter interval, a brief disk stall deposes the leader; with a longer one, an election takes as long as a
/// lease.
const HEARTBEAT_MS: RangeInclusive<u64> = 50..=500;
/// With fewer Raft log entries, a restarted node would need a snapshot; more would fill the disk.
const LOG_KEEP: RangeInclusive<u64> = 1_000..=10_000_000;

/// The TOML type of a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ValueKind {
    /// A string.
    Text,
    /// A string or an integer.
    Number,
    /// A boolean, or a string or an integer that spells one.
    Bool,
}

/// An unparsed value and its source.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct RawValue {
    pub(super) text: String,
    pub(super) source: ConfigSource,
}

/// Error messages, each with the source of the bad value.
type ValueErrors = Vec<(ConfigSource, String)>;

/// One row of the key table.
pub(super) struct ConfigKey {
    /// The dotted name: `trace.level` is `level` in `[trace]`.
    pub(super) name: &'static str,
    pub(super) flag: Option<&'static str>,
    pub(super) kind: ValueKind,
    /// The key takes a list: a TOML array, a repeated flag, or a space-separated variable.
    pub(super) is_list: bool,
    /// The allowed values, with an example, for error messages.
    pub(super) allowed: &'static str,
    /// Parses and stores the value. Invalid values are not stored.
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
        allowed: "a name, such as \"alpha\"",
        set: |config, texts| set_scalar(&mut config.name, texts, parse_node_name),
        get: |config| config.name.clone(),
    },
    ConfigKey {
        name: "data",
        flag: Some("--data"),
        kind: ValueKind::Text,
        is_list: false,
        allowed: "a directory, such as \"/var/lib/blixard\"",
        set: |config, texts| set_scalar(&mut config.data_dir, texts, parse_path),
        get: |config| config.data_dir.display().to_string(),
    },
    ConfigKey {
        name: "mount",
        flag: Some("--mount"),
        kind: ValueKind::Text,
        is_list: false,
        allowed: "a directory, such as \"/n/blixard\"",
        set: |config, texts| set_scalar(&mut config.mount, texts, parse_path),
        get: |config| config.mount.display().to_string(),
    },
    ConfigKey {
        name: "listen",
        flag: Some("--listen"),
        kind: ValueKind::Text,
        is_list: true,
        allowed: "a list of dial strings, such as [\"unix!/run/blixard/sock\", \"tls!*!5640\", \"tcp!127.0.0.1!564\"]",
        set: |config, texts| set_list(&mut config.listen, texts, parse_dial),
        get: |config| format_dials(&config.listen),
    },
    ConfigKey {
        name: "insecure_listen",
        flag: Some("--insecure-listen"),
        kind: ValueKind::Text,
        is_list: true,
        allowed: "a list of tcp! dial strings, such as [\"tcp!*!564\"]",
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
        allowed: "a directory, such as \"/var/lib/blixard/images\"",
        set: |config, texts| set_scalar(&mut config.images, texts, parse_path),
        get: |config| config.images.display().to_string(),
    },
    ConfigKey {
        name: "guest_agent",
        flag: None,
        kind: ValueKind::Text,
        is_list: false,
        allowed: "a file, such as \"/usr/lib/blixard/blixard-guest.gz\"",
        set: |config, texts| set_scalar(&mut config.guest_agent, texts, |text| parse_path(text).map(Some)),
        get: |config| config.guest_agent_path().display().to_string(),
    },
    ConfigKey {
        name: "trace.level",
        flag: Some("--trace"),
        kind: ValueKind::Text,
        is_list: false,
        allowed: "a log level, such as \"info\" or \"warn,blixard::fs=debug\"",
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
        allowed: "a size from 32M to 1P, such as \"8G\"",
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
        allowed: "a duration from 1ms to 1m, such as \"500ms\"",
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
        allowed: "a duration from 1s to 10m, such as \"10s\"",
        set: |config, texts| set_scalar(&mut config.lease.length_ms, texts, |text| parse_duration_in(text, LEASE_MS)),
        get: |config| duration::print(config.lease.length_ms),
    },
    ConfigKey {
        name: "lease.drift",
        flag: None,
        kind: ValueKind::Text,
        is_list: false,
        allowed: "a percentage from 1% to 100%, such as \"20%\"",
        set: |config, texts| set_scalar(&mut config.lease.drift_percent, texts, parse_drift_percent),
        get: |config| percent::print(config.lease.drift_percent),
    },
    ConfigKey {
        name: "lease.grace",
        flag: None,
        kind: ValueKind::Text,
        is_list: false,
        allowed: "a duration from 1s to 10m, such as \"2s\"",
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
        allowed: "a duration from 50ms to 500ms, such as \"100ms\"",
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
        allowed: "a list of addresses, such as [\"192.0.2.53\", \"[2001:db8::53]:5353\"]",
        set: |config, texts| set_list(&mut config.dns_upstream, texts, parse_name_server),
        get: |config| config.dns_upstream.iter().map(SocketAddr::to_string).collect::<Vec<_>>().join(","),
    },
    ConfigKey {
        name: "limits.job_templates",
        flag: None,
        kind: ValueKind::Number,
        is_list: false,
        allowed: "a number from 0 to 255",
        set: |config, texts| set_scalar(&mut config.limits.job_templates, texts, parse_template_count),
        get: |config| config.limits.job_templates.to_string(),
    },
    ConfigKey {
        name: "http.listen",
        flag: Some("--http"),
        kind: ValueKind::Text,
        is_list: false,
        allowed: "an address and a port, such as \"127.0.0.1:5680\" or \"[::]:5680\"",
        set: |config, texts| set_scalar(&mut config.http.listen, texts, |text| parse_http_address(text).map(Some)),
        get: |config| config.http.listen.map(|address| address.to_string()).unwrap_or_default(),
    },
    ConfigKey {
        name: "http.certificate",
        flag: None,
        kind: ValueKind::Text,
        is_list: false,
        allowed: "a PEM file, such as \"/etc/blixard/fullchain.pem\"",
        set: |config, texts| set_scalar(&mut config.http.certificate, texts, |text| parse_path(text).map(Some)),
        get: |config| config.http.certificate.as_ref().map(|path| path.display().to_string()).unwrap_or_default(),
    },
    ConfigKey {
        name: "http.key",
        flag: None,
        kind: ValueKind::Text,
        is_list: false,
        allowed: "a PEM file, such as \"/etc/blixard/privkey.pem\"",
        set: |config, texts| set_scalar(&mut config.http.key, texts, |text| parse_path(text).map(Some)),
        get: |config| config.http.key.as_ref().map(|path| path.display().to_string()).unwrap_or_default(),
    },
    ConfigKey {
        name: "http.name",
        flag: None,
        kind: ValueKind::Text,
        is_list: false,
        allowed: "a DNS name, such as \"admin.example.org\"",
        set: |config, texts| set_scalar(&mut config.http.name, texts, |text| parse_dns_name(text).map(Some)),
        get: |config| config.http.name.clone().unwrap_or_default(),
    },
    ConfigKey {
        name: "ingress.listen",
        flag: None,
        kind: ValueKind::Text,
        is_list: false,
        allowed: "an address and a port, such as \"[::]:443\"",
        set: |config, texts| set_scalar(&mut config.ingress.listen, texts, |text| parse_http_address(text).map(Some)),
        get: |config| config.ingress.listen.map(|address| address.to_string()).unwrap_or_default(),
    },
    ConfigKey {
        name: "ingress.redirect",
        flag: None,
        kind: ValueKind::Text,
        is_list: false,
        allowed: "an address and a port, such as \"[::]:80\"",
        set: |config, texts| set_scalar(&mut config.ingress.redirect, texts, |text| parse_http_address(text).map(Some)),
        get: |config| config.ingress.redirect.map(|address| address.to_string()).unwrap_or_default(),
    },
    ConfigKey {
        name: "ingress.certificate",
        flag: None,
        kind: ValueKind::Text,
        is_list: false,
        allowed: "a PEM file, such as \"/etc/blixard/wildcard.pem\"",
        set: |config, texts| set_scalar(&mut config.ingress.certificate, texts, |text| parse_path(text).map(Some)),
        get: |config| config.ingress.certificate.as_ref().map(|path| path.display().to_string()).unwrap_or_default(),
    },
    ConfigKey {
        name: "ingress.key",
        flag: None,
        kind: ValueKind::Text,
        is_list: false,
        allowed: "a PEM file, such as \"/etc/blixard/wildcard.key\"",
        set: |config, texts| set_scalar(&mut config.ingress.key, texts, |text| parse_path(text).map(Some)),
        get: |config| config.ingress.key.as_ref().map(|path| path.display().to_string()).unwrap_or_default(),
    },
    ConfigKey {
        name: "storage.shared",
        flag: None,
        kind: ValueKind::Text,
        is_list: false,
        allowed: "a directory, such as \"/srv/blixard\"",
        set: |config, texts| set_scalar(&mut config.shared_dir, texts, |text| parse_path(text).map(Some)),
        get: |config| config.shared_dir.as_ref().map(|path| path.display().to_string()).unwrap_or_default(),
    },
];

impl ConfigKey {
    /// The name of the key's environment variable.
    pub(super) fn variable(&self) -> String {
        format!("{VARIABLE_PREFIX}{}", self.name.replace('.', "_").to_uppercase())
    }
}

/// The known variable closest to an unknown one.
pub(super) fn nearest_variable(variable: &str) -> Option<String> {
    let word = variable.strip_prefix(VARIABLE_PREFIX)?.to_lowercase().replace('_', ".");
    let names: Vec<&str> = KEYS.iter().map(|key| key.name).collect();
    let near = nearest(&word, &names)?;
    KEYS.iter().find(|key| key.name == near).map(ConfigKey::variable)
}

/// The known key closest to an unknown one, by its full path or else by its last component.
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

/// Parses a path and makes it absolute. A variable or flag may be relative to the working directory. A path in a file
/// must be absolute, because its base would be ambiguous.
fn parse_path(text: &RawValue) -> Result<PathBuf, String> {
    let shown = text.text.escape_debug();
    if text.text.is_empty() {
        return Err("invalid path: it is empty; expected a path such as /var/lib/blixard".to_owned());
    }
    if text.text.contains('\0') {
        return Err(format!("invalid path '{shown}': it contains a NUL byte"));
    }
    if matches!(text.source, ConfigSource::File { .. }) && !text.text.starts_with('/') {
        return Err(format!("invalid path '{shown}': paths in a configuration file must be absolute"));
    }
    std::path::absolute(&text.text)
        .map_err(|e| format!("invalid path '{shown}': cannot determine the working directory: {e}"))
}

fn format_dials(dials: &[Dial]) -> String {
    dials.iter().map(Dial::to_string).collect::<Vec<_>>().join(",")
}

fn parse_insecure_dial(text: &RawValue) -> Result<Dial, String> {
    match text.text.parse::<Dial>().map_err(|refusal| refusal.message)? {
        dial @ Dial::Tcp { .. } => Ok(dial),
        dial => Err(format!("invalid dial string '{dial}': only tcp! can be insecure; use --listen {dial}")),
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
                    "invalid dial string: the socket's absolute path, {}, has {bytes} bytes; the limit is \
                     {UNIX_PATH_BYTES_MAX}",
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
            let name = if address.is_some() { "a loopback address" } else { "known to be a loopback address" };
            Err(format!(
                "invalid dial string '{}': '{}' is not {name}; plain TCP serves only loopback, because the kernel \
                 cannot identify remote users; use tls!HOST!PORT (certificates), --insecure-listen (anonymous and \
                 read-only) or tcp!127.0.0.1!{port}",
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

fn parse_dns_name(text: &RawValue) -> Result<String, String> {
    let invalid = || format!("invalid name '{}': give a DNS name without scheme or port", text.text.escape_debug());
    blixard_text::host::normalize(&text.text).ok_or_else(invalid)
}

fn parse_http_address(text: &RawValue) -> Result<SocketAddr, String> {
    let address = text.text.strip_prefix("localhost:").map_or(text.text.clone(), |port| format!("127.0.0.1:{port}"));
    address.parse().map_err(|_| {
        format!(
            "invalid address '{}': give an IP address and a port, such as 127.0.0.1:5680, or 0.0.0.0:5680 or [::]:5680 \
             for all addresses",
            text.text.escape_debug()
        )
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
    yes_no::parse(&text.text)
        .map_err(|_| format!("invalid value '{}': must be true or false", text.text.escape_debug()))
}

fn parse_memory(text: &RawValue) -> Result<u64, String> {
    let bytes = size::parse(&text.text).map_err(|refusal| refusal.message)?;
    let (min, max) = (size::print(*MEMORY_BYTES.start()), size::print(*MEMORY_BYTES.end()));
    if MEMORY_BYTES.contains(&bytes) {
        Ok(bytes)
    } else if let Some(reason) = size::missing_unit(&text.text, &MEMORY_BYTES) {
        Err(format!("invalid size '{}': {reason} It must be from {min} to {max}", text.text.escape_debug()))
    } else {
        Err(format!("invalid size '{}': must be from {min} to {max}", text.text.escape_debug()))
    }
}

fn parse_cpus(text: &RawValue) -> Result<u32, String> {
    let number = text.text.parse().ok().filter(|n| CPUS.contains(n));
    number.ok_or_else(|| {
        format!("invalid number '{}': must be from {} to {}", text.text.escape_debug(), CPUS.start(), CPUS.end())
    })
}

fn parse_log_keep(text: &RawValue) -> Result<u64, String> {
    let number = text.text.parse().ok().filter(|n| LOG_KEEP.contains(n));
    number.ok_or_else(|| {
        let (min, max) = (LOG_KEEP.start(), LOG_KEEP.end());
        format!("invalid number '{}': must be from {min} to {max}", text.text.escape_debug())
    })
}

fn parse_template_count(text: &RawValue) -> Result<u8, String> {
    text.text.parse().map_err(|_| format!("invalid number '{}': must be from 0 to 255", text.text.escape_debug()))
}

/// Parses a duration, in milliseconds, and checks its range.
fn parse_duration_in(text: &RawValue, range_ms: RangeInclusive<u64>) -> Result<u64, String> {
    let ms = duration::parse(&text.text).map_err(|refusal| refusal.message)?;
    let (min, max) = (duration::print(*range_ms.start()), duration::print(*range_ms.end()));
    if range_ms.contains(&ms) {
        Ok(ms)
    } else {
        Err(format!("invalid duration '{}': must be from {min} to {max}", text.text.escape_debug()))
    }
}

fn parse_drift_percent(text: &RawValue) -> Result<u32, String> {
    let number = percent::parse(&text.text).ok().filter(|n| LEASE_DRIFT_PERCENT.contains(n));
    number.ok_or_else(|| {
        let (min, max) = (LEASE_DRIFT_PERCENT.start(), LEASE_DRIFT_PERCENT.end());
        format!("invalid percentage '{}': must be from {min}% to {max}%", text.text.escape_debug())
    })
}
