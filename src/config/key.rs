//! The table of configuration keys: each key's name, type, parser and printer.

use super::error::ConfigSource;
use super::job_paths;
use super::value::{
    RawValue, format_dials, parse_bool, parse_cpus, parse_dial, parse_dns_name, parse_drift_percent, parse_duration_in,
    parse_email_pattern, parse_http_address, parse_hypervisor, parse_insecure_dial, parse_issuer, parse_line,
    parse_log_filter, parse_log_keep, parse_memory, parse_name_server, parse_node_name, parse_path, parse_port,
    parse_template_count, parse_token_auth_method,
};
use super::{Config, VARIABLE_PREFIX};
use blixard_text::{duration, nearest, percent, size};
use std::net::SocketAddr;
use std::ops::RangeInclusive;

/// A shorter lease would expire whenever a disk is slow; a longer one would make failover uselessly slow.
const LEASE_MS: RangeInclusive<u64> = 1_000..=600_000;
/// With a shorter grace period, a slightly late fence would be too late.
const LEASE_GRACE_MS: RangeInclusive<u64> = 1_000..=600_000;
/// A clock offset of more than a minute would make timestamps useless to readers.
const DRIFT_MS: RangeInclusive<u64> = 1..=60_000;
/// With a shorter interval, a brief disk stall deposes the leader; with a longer one, an election takes as long as a
/// lease.
const HEARTBEAT_MS: RangeInclusive<u64> = 50..=500;
/// A user who has left the provider keeps a login for this long.
const LOGIN_MS: RangeInclusive<u64> = 60_000..=7 * 86_400_000;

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
        allowed: "\"qemu\", \"simulated\" or \"none\"",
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
        name: "http.proxy_port",
        flag: None,
        kind: ValueKind::Number,
        is_list: false,
        allowed: "a port, such as 443",
        set: |config, texts| set_scalar(&mut config.http.proxy_port, texts, |text| parse_port(text).map(Some)),
        get: |config| config.http.proxy_port.map(|port| port.to_string()).unwrap_or_default(),
    },
    ConfigKey {
        name: "oidc.issuer",
        flag: None,
        kind: ValueKind::Text,
        is_list: false,
        allowed: "a URL, such as \"https://id.example.org\"",
        set: |config, texts| set_scalar(&mut config.oidc.issuer, texts, |text| parse_issuer(text).map(Some)),
        get: |config| config.oidc.issuer.clone().unwrap_or_default(),
    },
    ConfigKey {
        name: "oidc.client_id",
        flag: None,
        kind: ValueKind::Text,
        is_list: false,
        allowed: "the ID from the provider, such as \"blixard\"",
        set: |config, texts| set_scalar(&mut config.oidc.client_id, texts, parse_line),
        get: |config| config.oidc.client_id.clone(),
    },
    ConfigKey {
        name: "oidc.client_secret_file",
        flag: None,
        kind: ValueKind::Text,
        is_list: false,
        allowed: "a file, such as \"/etc/blixard/oidc-secret\"",
        set: |config, texts| set_scalar(&mut config.oidc.client_secret_file, texts, |text| parse_path(text).map(Some)),
        get: |config| {
            config.oidc.client_secret_file.as_ref().map(|path| path.display().to_string()).unwrap_or_default()
        },
    },
    ConfigKey {
        name: "oidc.scopes",
        flag: None,
        kind: ValueKind::Text,
        is_list: true,
        allowed: "a list of scopes, such as [\"roles\"]",
        set: |config, texts| set_list(&mut config.oidc.scopes, texts, parse_line),
        get: |config| config.oidc.scopes.join(","),
    },
    ConfigKey {
        name: "oidc.exact_scopes",
        flag: None,
        kind: ValueKind::Text,
        is_list: true,
        allowed: "a list of scopes, such as [\"openid\", \"profile\"]",
        set: |config, texts| set_list(&mut config.oidc.exact_scopes, texts, parse_line),
        get: |config| config.oidc.exact_scopes.join(","),
    },
    ConfigKey {
        name: "oidc.token_auth_method",
        flag: None,
        kind: ValueKind::Text,
        is_list: false,
        allowed: "\"client_secret_basic\" or \"client_secret_post\"",
        set: |config, texts| {
            set_scalar(&mut config.oidc.token_auth_method, texts, |text| parse_token_auth_method(text).map(Some))
        },
        get: |config| config.oidc.token_auth_method.map(|method| method.name().to_owned()).unwrap_or_default(),
    },
    ConfigKey {
        name: "oidc.groups_claim",
        flag: None,
        kind: ValueKind::Text,
        is_list: false,
        allowed: "a claim, such as \"groups\" or \"realm_access.roles\"",
        set: |config, texts| set_scalar(&mut config.oidc.groups_claim, texts, parse_line),
        get: |config| config.oidc.groups_claim.clone(),
    },
    ConfigKey {
        name: "oidc.admins",
        flag: None,
        kind: ValueKind::Text,
        is_list: true,
        allowed: "a list of groups, such as [\"ops\"]",
        set: |config, texts| set_list(&mut config.oidc.admins, texts, parse_line),
        get: |config| config.oidc.admins.join(","),
    },
    ConfigKey {
        name: "oidc.operators",
        flag: None,
        kind: ValueKind::Text,
        is_list: true,
        allowed: "a list of groups, such as [\"developers\"]",
        set: |config, texts| set_list(&mut config.oidc.operators, texts, parse_line),
        get: |config| config.oidc.operators.join(","),
    },
    ConfigKey {
        name: "oidc.viewers",
        flag: None,
        kind: ValueKind::Text,
        is_list: true,
        allowed: "a list of groups, such as [\"staff\"]",
        set: |config, texts| set_list(&mut config.oidc.viewers, texts, parse_line),
        get: |config| config.oidc.viewers.join(","),
    },
    ConfigKey {
        name: "oidc.admin_emails",
        flag: None,
        kind: ValueKind::Text,
        is_list: true,
        allowed: "a list of addresses and domains, such as [\"ann@example.org\", \"@example.org\"]",
        set: |config, texts| set_list(&mut config.oidc.admin_emails, texts, parse_email_pattern),
        get: |config| config.oidc.admin_emails.join(","),
    },
    ConfigKey {
        name: "oidc.operator_emails",
        flag: None,
        kind: ValueKind::Text,
        is_list: true,
        allowed: "a list of addresses and domains, such as [\"ann@example.org\", \"@example.org\"]",
        set: |config, texts| set_list(&mut config.oidc.operator_emails, texts, parse_email_pattern),
        get: |config| config.oidc.operator_emails.join(","),
    },
    ConfigKey {
        name: "oidc.viewer_emails",
        flag: None,
        kind: ValueKind::Text,
        is_list: true,
        allowed: "a list of addresses and domains, such as [\"ann@example.org\", \"@example.org\"]",
        set: |config, texts| set_list(&mut config.oidc.viewer_emails, texts, parse_email_pattern),
        get: |config| config.oidc.viewer_emails.join(","),
    },
    ConfigKey {
        name: "oidc.lifetime",
        flag: None,
        kind: ValueKind::Text,
        is_list: false,
        allowed: "a duration from 1m to 7d, such as \"12h\"",
        set: |config, texts| set_scalar(&mut config.oidc.lifetime_ms, texts, |text| parse_duration_in(text, LOGIN_MS)),
        get: |config| duration::print(config.oidc.lifetime_ms),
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
    ConfigKey {
        name: job_paths::KEY,
        flag: None,
        kind: ValueKind::Text,
        is_list: true,
        allowed: "a list of directories and files, such as [\"/opt\"]",
        set: |config, texts| set_list(&mut config.job_paths, texts, job_paths::parse),
        get: |config| config.job_paths.iter().map(|added| added.path.to_string_lossy()).collect::<Vec<_>>().join(","),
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
