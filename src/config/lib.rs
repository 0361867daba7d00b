//! Node configuration, read from a TOML file, the environment and flags, in increasing precedence.
//!
//! Each key is one row of the `KEYS` table. Every value is validated, even if it is overridden. All errors are reported
//! together, each with its location, its key and the allowed values.

#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

mod error;
mod file;
mod job_paths;
mod key;
mod oidc;
mod path_checks;
mod value;

pub use error::{ConfigError, ConfigErrors, ConfigSource};
pub use job_paths::JobPath;
pub use oidc::{OidcConfig, TokenAuthMethod};

use blixard_text::dial::UNIX_PATH_BYTES_MAX;
use blixard_text::{Dial, columns::Table, duration, name};
use blixard_util::clock::DRIFT_MAX_MS;
use key::{ConfigKey, KEYS};
use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use value::RawValue;

/// The file that is read, if it exists, when no other is given.
pub const DEFAULT_FILE: &str = "/etc/blixard.toml";
const DEFAULT_DATA: &str = "/var/lib/blixard";
const DEFAULT_MOUNT: &str = "/n/blixard";
const DEFAULT_IMAGES: &str = "/var/lib/blixard/images";
const PACKAGED_PROGRAM: &str = "/usr/bin/blixard";
const PACKAGED_GUEST_AGENT: &str = "/usr/lib/blixard/blixard-guest";
/// With these values a dead node is replaced after 14 s, and a lease survives two lost renewals out of three and a
/// leader change.
///
/// A time service slews by at most one twelfth (83,333 ppm, chrony's `maxslewrate`), so two hosts that slew in opposite
/// directions differ by 1.083 / 0.917. The grace period covers a late fence on a busy host and the time that a killed
/// process takes to exit.
const DEFAULT_LEASE: LeaseConfig = LeaseConfig { length_ms: 10_000, drift_percent: 20, grace_ms: 2_000 };
/// The socket of a node with the default data directory. With another data directory it is DATA/sock.
pub const DEFAULT_SOCKET: &str = "/run/blixard/sock";
/// The prefix of environment variables: `trace.level` is BLIXARD_TRACE_LEVEL.
const VARIABLE_PREFIX: &str = "BLIXARD_";
/// The environment variable equivalent to `--config`.
const FILE_VARIABLE: &str = "BLIXARD_CONFIG";

/// The hypervisor that runs VMs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Hypervisor {
    Qemu,
    /// A simulation that runs no real VMs.
    Simulated,
    /// The node is a witness: it votes and can hold backups, but has no VMs, volumes or jobs.
    None,
}

impl Hypervisor {
    const NAMES: &[&str] = &["qemu", "simulated", "none"];

    /// `qemu`, `simulated` or `none`.
    pub fn name(self) -> &'static str {
        match self {
            Hypervisor::Qemu => "qemu",
            Hypervisor::Simulated => "simulated",
            Hypervisor::None => "none",
        }
    }
}

/// Logging settings.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogConfig {
    /// The log filter, such as `info` or `warn,blixard::fs=debug`.
    pub level: String,
    /// Log one JSON object per line.
    pub json: bool,
}

/// Enough for a node to be down for minutes, at hundreds of commits per second, and catch up without a snapshot.
const DEFAULT_LOG_KEEP: u64 = 100_000;
/// Longer than a round trip across a continent.
const DEFAULT_HEARTBEAT_MS: u64 = 100;

/// The `[limits]` section.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LimitsConfig {
    /// Total memory for this node's guests; `None` uses the host's spare memory.
    pub memory_bytes: Option<u64>,
    /// Total virtual CPUs for this node's guests; `None` is unlimited, and they share the host's CPUs.
    pub cpus: Option<u32>,
    /// How far another node's timestamp may be ahead of this host's clock.
    pub drift_max_ms: u64,
    /// The number of Raft log entries retained for lagging nodes.
    pub log_keep: u64,
    /// The Raft heartbeat interval, which is also the longest supported round trip between members.
    pub heartbeat_ms: u64,
    /// The most templates of job VMs.
    pub job_templates: u8,
}

/// The minimum lease length, in heartbeats.
const LEASE_HEARTBEATS_MIN: u64 = 20;

/// The length of this node's lease, and the margins for expiring other nodes' leases.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LeaseConfig {
    pub length_ms: u64,
    /// The largest assumed difference in rate between two hosts' clocks.
    pub drift_percent: u32,
    /// An extra delay before another node's lease is considered expired.
    pub grace_ms: u64,
}

/// The `[http]` section.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct HttpConfig {
    /// `None` if the node serves no HTTP.
    pub listen: Option<std::net::SocketAddr>,
    /// A PEM file with the chain to present instead of the node's certificate, absolute.
    pub certificate: Option<PathBuf>,
    /// A PEM file with the private key of `certificate`, absolute.
    pub key: Option<PathBuf>,
    /// A DNS name of this node, for logins. Without `certificate`, the cluster gets one for it.
    pub name: Option<String>,
    /// The port on which a reverse proxy serves `name` with TLS.
    pub proxy_port: Option<u16>,
}

/// The `[ingress]` section.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct IngressConfig {
    /// `None` if the node does not serve the names of VMs.
    pub listen: Option<std::net::SocketAddr>,
    /// A further address, for clients that come with plain HTTP.
    pub redirect: Option<std::net::SocketAddr>,
    /// PEM files with the chain and the private key for the cluster's domain, absolute.
    pub certificate: Option<PathBuf>,
    pub key: Option<PathBuf>,
}

/// The validated configuration of a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Config {
    pub name: String,
    /// The data directory, absolute.
    pub data_dir: PathBuf,
    /// Where the tree is mounted, absolute.
    pub mount: PathBuf,
    /// The 9P listen addresses. They always include a Unix socket, which the CLI needs.
    pub listen: Vec<Dial>,
    /// Additional plain TCP addresses. Their clients are unauthenticated and act as `nobody`.
    pub insecure_listen: Vec<Dial>,
    pub hypervisor: Hypervisor,
    /// The image directory, absolute.
    pub images: PathBuf,
    /// The `blixard-guest` executable for cloud-init seeds and `tiny`, absolute. None: it is searched for.
    pub guest_agent: Option<PathBuf>,
    pub trace: LogConfig,
    pub limits: LimitsConfig,
    pub lease: LeaseConfig,
    /// The resolvers that guests' DNS queries are forwarded to. Empty means the host's.
    pub dns_upstream: Vec<std::net::SocketAddr>,

    pub http: HttpConfig,
    pub oidc: OidcConfig,
    pub ingress: IngressConfig,
    /// The directory for disks that this node shares with others, absolute.
    pub shared_dir: Option<PathBuf>,
    /// What sandboxed jobs may read besides the host's programs.
    pub job_paths: Vec<JobPath>,
    /// The source of each key that was set.
    sources: BTreeMap<&'static str, ConfigSource>,
}

/// The unparsed values of the command-line flags.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ConfigFlags {
    /// `--config FILE`
    pub config: Option<PathBuf>,
    /// `--name NODE`
    pub name: Option<String>,
    /// `--data DIR`
    pub data: Option<String>,
    /// `--mount DIR`
    pub mount: Option<String>,
    /// `--listen DIAL`, repeatable
    pub listen: Vec<String>,
    /// `--insecure-listen DIAL`, repeatable
    pub insecure_listen: Vec<String>,
    /// `--http ADDRESS:PORT`
    pub http: Option<String>,
    /// `--hypervisor qemu|simulated|none`
    pub hypervisor: Option<String>,
    /// `--images DIR`
    pub images: Option<String>,
    /// `--trace LEVEL`
    pub trace: Option<String>,
    /// `--json`: log in JSON
    pub json: bool,
}

impl ConfigFlags {
    /// The values given for a key, if any.
    fn values_for(&self, key: &ConfigKey) -> Option<Vec<String>> {
        let one = |text: &Option<String>| text.clone().map(|t| vec![t]);
        match key.name {
            "name" => one(&self.name),
            "data" => one(&self.data),
            "mount" => one(&self.mount),
            "listen" => (!self.listen.is_empty()).then(|| self.listen.clone()),
            "insecure_listen" => (!self.insecure_listen.is_empty()).then(|| self.insecure_listen.clone()),
            "http.listen" => one(&self.http),
            "hypervisor" => one(&self.hypervisor),
            "images" => one(&self.images),
            "trace.level" => one(&self.trace),
            "trace.json" => self.json.then(|| vec!["true".to_owned()]),
            _ => None,
        }
    }
}

/// A key with its values from one source.
struct Setting {
    key: &'static ConfigKey,
    source: ConfigSource,
    values: Vec<RawValue>,
}

impl Config {
    /// Loads the configuration from flags, environment variables and the file that they name, or else [`DEFAULT_FILE`]
    /// if it exists. Returns all errors, not only the first.
    pub fn load(
        options: &ConfigFlags,
        variables: impl IntoIterator<Item = (OsString, OsString)>,
    ) -> Result<Config, ConfigErrors> {
        let mut errors = Vec::new();
        let variables = EnvSettings::read(variables, &mut errors);
        let mut settings = match (&options.config, variables.file) {
            (Some(path), _) => file::read(path, &ConfigSource::Flag("--config"), &mut errors),
            (None, Some(path)) => file::read(&path, &ConfigSource::Variable(FILE_VARIABLE.to_owned()), &mut errors),
            (None, None) => file::read_if_exists(Path::new(DEFAULT_FILE), &mut errors),
        };
        settings.extend(variables.settings);
        settings.extend(flag_settings(options));
        let mut config = Config::defaults();
        for Setting { key, source, values } in settings {
            let wrong = (key.set)(&mut config, &values);
            errors.extend(wrong.into_iter().map(|(source, message)| ConfigError::new(source, key.name, message)));
            config.sources.insert(key.name, source);
        }
        config.finalize(&mut errors);
        job_paths::check(&config, &mut errors);
        ConfigErrors::check_empty(errors)?;
        Ok(config)
    }

    fn defaults() -> Config {
        Config {
            name: String::new(),
            data_dir: DEFAULT_DATA.into(),
            mount: DEFAULT_MOUNT.into(),
            listen: Vec::new(),
            insecure_listen: Vec::new(),
            hypervisor: Hypervisor::Qemu,
            images: DEFAULT_IMAGES.into(),
            guest_agent: None,
            trace: LogConfig { level: "info".to_owned(), json: false },
            limits: LimitsConfig {
                memory_bytes: None,
                cpus: None,
                drift_max_ms: DRIFT_MAX_MS,
                log_keep: DEFAULT_LOG_KEEP,
                job_templates: 8,
                heartbeat_ms: DEFAULT_HEARTBEAT_MS,
            },
            lease: DEFAULT_LEASE,
            dns_upstream: Vec::new(),

            http: HttpConfig::default(),
            oidc: OidcConfig::default(),
            ingress: IngressConfig::default(),
            shared_dir: None,
            job_paths: Vec::new(),
            sources: BTreeMap::new(),
        }
    }

    /// The guest agent that is configured, or the one that guest-image/make-tiny installs.
    pub fn guest_agent_path(&self) -> PathBuf {
        self.guest_agent.clone().unwrap_or_else(|| self.images.join(".blixard-guest.gz"))
    }

    /// The places of the guest agent, in order of preference. A configured path has no alternative, which would hide a
    /// mistake in it.
    pub fn guest_agent_candidates(&self) -> Vec<PathBuf> {
        self.guest_agent_candidates_of(&std::env::current_exe().unwrap_or_else(|_| PACKAGED_PROGRAM.into()))
    }

    fn guest_agent_candidates_of(&self, program: &Path) -> Vec<PathBuf> {
        let (path, packaged) = (self.guest_agent_path(), PathBuf::from(PACKAGED_GUEST_AGENT));
        if self.guest_agent.is_some() {
            vec![path]
        } else if program == Path::new(PACKAGED_PROGRAM) {
            // An upgrade replaces this agent, but not one that ./run has left in the images directory.
            vec![packaged, path]
        } else {
            // `cargo install` puts both programs into one directory, so that agent is of the same release.
            vec![path, program.with_file_name("blixard-guest"), packaged]
        }
    }

    /// Where the value of a key came from.
    pub fn source(&self, key: &str) -> ConfigSource {
        self.sources.get(key).cloned().unwrap_or(ConfigSource::Default)
    }

    /// A table with each key's value and source.
    pub fn print(&self) -> String {
        let mut table = Table::new(&["key", "value", "from"]);
        for key in KEYS {
            table.row([key.name.to_owned(), (key.get)(self), self.source(key.name).to_string()]);
        }
        table.print()
    }

    /// Checks that the current user can use the configured directories. Call this before creating anything. If a
    /// default is inaccessible, the error suggests flags.
    pub fn check_paths(&self) -> Result<(), ConfigErrors> {
        ConfigErrors::check_empty(path_checks::check(self, &|path, mode| rustix::fs::access(path, mode)))
    }

    /// What is probably a mistake, but does not stop the node.
    pub fn warnings(&self) -> Vec<String> {
        job_paths::warnings(self)
    }

    /// Fills in derived defaults and checks the constraints between keys.
    fn finalize(&mut self, errors: &mut Vec<ConfigError>) {
        if !self.sources.contains_key("name") {
            let host = rustix::system::uname().nodename().to_string_lossy().into_owned();
            match node_name_from_host(&host) {
                Some(name) => self.name = name,
                None => {
                    let message = format!(
                        "invalid name: cannot derive a node name from the host name '{host}'; set name = 'NODE', or \
                         use the flag"
                    );
                    errors.push(self.error_for("name", message));
                }
            }
        }
        let min_ms = LEASE_HEARTBEATS_MIN * self.limits.heartbeat_ms;
        if self.lease.length_ms < min_ms {
            let (length, min) = (duration::print(self.lease.length_ms), duration::print(min_ms));
            let message = format!(
                "invalid duration {length}: must be at least {min}, {LEASE_HEARTBEATS_MIN} heartbeats \
                 (limits.heartbeat), or every election would expire all leases"
            );
            errors.push(self.error_for("lease.length", message));
        }
        for (key, other) in [
            ("http.certificate", "http.key"),
            ("http.key", "http.certificate"),
            ("http.name", "http.listen"),
            ("http.proxy_port", "http.name"),
            ("oidc.issuer", "http.listen"),
            ("oidc.issuer", "oidc.client_id"),
            ("oidc.client_id", "oidc.issuer"),
            ("ingress.certificate", "ingress.key"),
            ("ingress.key", "ingress.certificate"),
            ("ingress.key", "ingress.listen"),
            ("ingress.redirect", "ingress.listen"),
        ] {
            if self.sources.contains_key(key) && !self.sources.contains_key(other) {
                errors.push(self.error_for(key, format!("invalid setting: it needs {other}; set both or neither")));
            }
        }
        if self.oidc.issuer.is_some() && !self.oidc.has_groups() && !self.oidc.has_emails() {
            let message = "invalid setting: nobody could log in; name groups in oidc.admins, operators or viewers, or \
                           addresses in oidc.admin_emails, operator_emails or viewer_emails";
            errors.push(self.error_for("oidc.issuer", message.to_owned()));
        }
        if !self.oidc.scopes.is_empty() && !self.oidc.exact_scopes.is_empty() {
            let message = "invalid setting: oidc.exact_scopes replaces it; list all scopes there";
            errors.push(self.error_for("oidc.scopes", message.to_owned()));
        }
        if let Some(dir) = self.shared_dir.as_ref().filter(|dir| dir.starts_with(&self.data_dir)) {
            let message = format!("invalid directory {}: it must be outside the data directory", dir.display());
            errors.push(self.error_for("storage.shared", message));
        }
        let named = |key| move |dial| (key, dial);
        let all =
            self.listen.iter().map(named("listen")).chain(self.insecure_listen.iter().map(named("insecure_listen")));
        let all: Vec<_> = all.collect();
        for (index, (key, dial)) in all.iter().enumerate() {
            if all.iter().take(index).any(|(_, before)| before == dial) {
                errors.push(self.error_for(key, format!("invalid dial string '{dial}': it is given twice")));
            }
        }
        if !self.listen.iter().any(|dial| matches!(dial, Dial::Unix(_))) {
            let socket = self.default_socket();
            if socket.as_os_str().len() > UNIX_PATH_BYTES_MAX {
                let message = format!(
                    "invalid socket {}: the path exceeds the limit of {UNIX_PATH_BYTES_MAX} bytes; give --listen \
                     unix!PATH with a shorter one",
                    socket.display()
                );
                errors.push(self.error_for("data", message));
            }
            // Clients look for the host's node there, wherever its data is.
            if socket != Path::new(DEFAULT_SOCKET) && self.is_hosts_own_node() {
                self.listen.insert(0, Dial::Unix(DEFAULT_SOCKET.into()));
            }
            self.listen.insert(0, Dial::Unix(socket));
        }
        // If the data directory is hidden by the mount, do not also report the socket inside it.
        let data_hidden = self.data_dir.starts_with(&self.mount);
        let should_report =
            |key: &str, path: &Path| key != "listen" || !data_hidden || !path.starts_with(&self.data_dir);
        for (key, path) in
            self.own_paths().filter(|(key, path)| path.starts_with(&self.mount) && should_report(key, path))
        {
            let (path, mount) = (path.display(), self.mount.display());
            let message =
                format!("invalid directory {path}: it would be hidden by the tree mounted on {mount} (mount)");
            errors.push(self.error_for(key, message));
        }
    }

    fn error_for(&self, key: &str, message: String) -> ConfigError {
        ConfigError::new(self.source(key), key, message)
    }

    /// True if the host's configuration file names the data directory. Only root can create the default socket.
    fn is_hosts_own_node(&self) -> bool {
        let is_configured = matches!(self.source("data"), ConfigSource::File { path, .. } if path == *DEFAULT_FILE);
        is_configured && rustix::process::geteuid().is_root()
    }

    fn default_socket(&self) -> PathBuf {
        if self.data_dir == Path::new(DEFAULT_DATA) { DEFAULT_SOCKET.into() } else { self.data_dir.join("sock") }
    }

    /// The paths that the node uses, other than the mount point, each with its key.
    fn own_paths(&self) -> impl Iterator<Item = (&'static str, &Path)> {
        let sockets = self.listen.iter().filter_map(|dial| match dial {
            Dial::Unix(path) => Some(("listen", path.as_path())),
            Dial::Tcp { .. } | Dial::Tls { .. } => None,
        });
        let shared = self.shared_dir.as_deref().map(|dir| ("storage.shared", dir));
        [("data", self.data_dir.as_path()), ("images", self.images.as_path())].into_iter().chain(sockets).chain(shared)
    }
}

/// The settings from the environment.
struct EnvSettings {
    settings: Vec<Setting>,
    file: Option<PathBuf>,
}

impl EnvSettings {
    fn read(variables: impl IntoIterator<Item = (OsString, OsString)>, errors: &mut Vec<ConfigError>) -> EnvSettings {
        let mut read = EnvSettings { settings: Vec::new(), file: None };
        for (variable, value) in variables {
            let Some(variable) = variable.to_str().filter(|v| v.starts_with(VARIABLE_PREFIX)) else { continue };
            let source = ConfigSource::Variable(variable.to_owned());
            let mut wrong = |message: &str| errors.push(ConfigError::new(source.clone(), "", message.to_owned()));
            let key = KEYS.iter().find(|key| key.variable() == variable);
            match (key, value.to_str()) {
                (None, _) if variable == FILE_VARIABLE => read.file = Some(value.into()),
                (None, _) => {
                    // Other programs, including our scripts, use this prefix too. Report only a name that is close to a
                    // key's.
                    if let Some(near) = key::nearest_variable(variable) {
                        wrong(&format!("invalid variable: unknown name; did you mean {near}?"));
                    }
                }
                (Some(_), None) => wrong("invalid value: it is not UTF-8"),
                (Some(key), Some(value)) => read.settings.push(Setting::from_variable(key, value, source)),
            }
        }
        read
    }
}

impl Setting {
    /// Parses an environment variable. List values are separated by whitespace.
    fn from_variable(key: &'static ConfigKey, value: &str, source: ConfigSource) -> Setting {
        let text = |text: &str| RawValue { text: text.to_owned(), source: source.clone() };
        let values = if key.is_list { value.split_whitespace().map(text).collect() } else { vec![text(value)] };
        Setting { key, source, values }
    }
}

fn flag_settings(options: &ConfigFlags) -> impl Iterator<Item = Setting> {
    KEYS.iter().filter_map(|key| {
        let source = ConfigSource::Flag(key.flag?);
        let values =
            options.values_for(key)?.into_iter().map(|text| RawValue { text, source: source.clone() }).collect();
        Some(Setting { key, source, values })
    })
}

/// Derives a node name from a host name: the first label in lower case, with `-` for illegal characters, and the prefix
/// `node-` if it is all digits.
fn node_name_from_host(host: &str) -> Option<String> {
    let label = host.split('.').next().unwrap_or_default().to_lowercase();
    let letter = |c: char| if c.is_ascii_lowercase() || c.is_ascii_digit() { c } else { '-' };
    let legal: String = label.chars().map(letter).take(name::NAME_BYTES_MAX).collect();
    let legal = legal.trim_matches('-');
    let named = if legal.bytes().all(|b| b.is_ascii_digit()) && !legal.is_empty() {
        format!("node-{legal}").chars().take(name::NAME_BYTES_MAX).collect()
    } else {
        legal.to_owned()
    };
    name::check(&named).is_ok().then_some(named)
}

#[cfg(test)]
mod tests;
