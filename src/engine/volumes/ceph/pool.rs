//! Runs Ceph's programs with the storage's key and a deadline, and probes the pool.

use crate::error::{Result, VolumeError};
use blixard_engine_host::HostError;
use blixard_engine_host::sandbox::{SandboxError, Sandboxed, read_prefix, spawn_unconfined};
use blixard_engine_state::storage::{CephSpec, PoolUsage, parse_monitor};
use blixard_text::Refusal;
use futures::future::BoxFuture;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::AsyncWriteExt;
use tokio::process::ChildStdout;
use tokio::sync::{Mutex, Semaphore};

/// The time for a command that copies no data. It is longer than the 30 s for which a dead client keeps a lock.
pub(super) const TIMEOUT: Duration = Duration::from_secs(45);
const PROBE_TIMEOUT: Duration = Duration::from_secs(10);
const EXIT_COMMAND_NOT_FOUND: i32 = 127;
/// This bounds the processes that a hung cluster holds.
const COMMANDS_MAX: usize = 16;
const NO_CONNECTION: &str = "cannot connect to the monitors";
const OUTPUT_BYTES_MAX: u64 = 32 << 20;
/// Ten years. A frozen client that outlasted its entry in the blocklist would overwrite its successor.
pub(super) const BLOCKLIST_SECONDS: &str = "315360000";
/// A day is enough for a client that has been killed, or whose image is removed.
pub(super) const BRIEF_SECONDS: &str = "86400";
/// Without the first, a wrong key is retried for 30 s. Clones across namespaces need format 2.
const OPTIONS: &str = "--no-mon-config --keyring=/dev/null --client-mount-timeout=8 --err-to-stderr=false \
                       --log-to-stderr=false --rbd-default-clone-format=2";

/// An `aes` key has 40 characters.
const AES256K_KEY_CHARS: usize = 60;
const AES256K_REMEDY: &str = "which needs the client libraries of Ceph 19.2.6, 20.2.4 or later; install them on this \
                              node, or have Ceph issue aes keys: 'ceph mon set auth_preferred_cipher aes'";

pub(super) fn copy_timeout(disk_bytes: u64) -> Duration {
    TIMEOUT * 3 + Duration::from_secs(disk_bytes >> 20)
}

/// Gives the value of the storage's secret.
pub type FetchKey = Box<dyn Fn() -> BoxFuture<'static, std::result::Result<String, Refusal>> + Send + Sync>;

pub struct Pool {
    /// The storage's name.
    pub name: String,
    pub spec: CephSpec,
    pub key: FetchKey,
    /// Ends the name of each namespace, because other clusters and storages may use the same pool.
    pub suffix: String,
    /// Identifies this node in this boot of its host.
    pub host: String,
    /// Why this node's last probe has failed.
    pub problem: Option<String>,
    pub limits: Arc<PoolLimits>,
}

/// One for each storage.
pub struct PoolLimits {
    commands: Semaphore,
    pub(crate) image_upload: Mutex<()>,
}

impl Default for PoolLimits {
    fn default() -> PoolLimits {
        PoolLimits { commands: Semaphore::new(COMMANDS_MAX), image_upload: Mutex::new(()) }
    }
}

impl std::fmt::Debug for Pool {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.name)
    }
}

impl Pool {
    /// Spares the caller a timeout if the pool is known not to respond.
    pub(crate) fn check_usable(&self) -> Result<()> {
        self.problem.as_ref().map_or(Ok(()), |problem| Err(self.unavailable(problem)))
    }

    pub(super) fn unavailable(&self, reason: &str) -> VolumeError {
        VolumeError::PoolUnavailable { name: self.name.clone(), reason: reason.to_owned() }
    }

    pub(super) fn monitors(&self) -> Vec<(String, u16)> {
        self.spec.monitors.split(',').filter_map(parse_monitor).map(|(host, port)| (host.to_owned(), port)).collect()
    }

    /// A command on the objects that hold the records.
    pub(super) fn rados<'a>(&'a self, command: &[&'a str]) -> Vec<&'a str> {
        [&["rados", "--pool", &self.spec.pool, "--namespace", "blixard"], command].concat()
    }

    /// The key is in the environment, which other users cannot read.
    pub(crate) async fn spawn(&self, command: &[&str], stdin: Stdio) -> Result<(Sandboxed, ChildStdout)> {
        let key = (self.key)().await.map_err(|refusal| self.unavailable(&refusal.message))?;
        let key = key.trim();
        // Ceph would print a key that it cannot decode.
        if key.len() < 40
            || !key.starts_with('A')
            || !key.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"+/=".contains(&byte))
        {
            return Err(
                self.unavailable(&format!("secret '{}' must hold the output of 'ceph auth get-key'", self.spec.secret))
            );
        }
        let CephSpec { monitors, user, .. } = &self.spec;
        let options = format!(
            "{OPTIONS} --rbd-blocklist-expire-seconds={BLOCKLIST_SECONDS} --mon-host={monitors} --id={user} --key={key}"
        );
        let (program, arguments) = command.split_first().unwrap_or((&"", &[]));
        Ok(spawn_unconfined(program, arguments, &[("CEPH_CONF", "/dev/null"), ("CEPH_ARGS", &options)], stdin).await?)
    }

    /// Returns the output, or None if the object that the command names does not exist.
    pub(crate) async fn run_within(&self, limit: Duration, command: &[&str], input: &[u8]) -> Result<Option<Vec<u8>>> {
        let run = async {
            let (mut process, stdout) = self.spawn(command, Stdio::piped()).await?;
            let mut stdin = process.take_input()?;
            let write = async move { stdin.write_all(input).await };
            // The exit status explains a write that has failed.
            let (_written, output, ended) =
                tokio::join!(write, read_prefix(Some(stdout), OUTPUT_BYTES_MAX), process.wait());
            ended.map(|()| Some(output)).or_else(|error| self.classify(error).map_or(Ok(None), Err))
        };
        self.within(limit, run).await
    }

    pub(super) async fn within<T>(&self, limit: Duration, work: impl Future<Output = Result<T>>) -> Result<T> {
        let timed_out = |_| self.unavailable(&format!("Ceph did not respond within {}s", limit.as_secs()));
        tokio::time::timeout(limit, work).await.map_err(timed_out)?
    }

    /// Like [`Pool::run_within`], for a command that copies no data.
    pub(crate) async fn try_run(&self, command: &[&str]) -> Result<Option<Vec<u8>>> {
        let _slot = self.within(TIMEOUT, async { Ok(self.limits.commands.acquire().await) }).await?;
        self.run_within(TIMEOUT, command, &[]).await
    }

    pub(crate) async fn run(&self, command: &[&str]) -> Result<Vec<u8>> {
        self.try_run(command).await?.ok_or_else(|| missing(command))
    }

    /// Runs a command whose time depends on the size of a disk.
    pub(crate) async fn run_long(&self, disk_bytes: u64, command: &[&str]) -> Result<Vec<u8>> {
        self.run_within(copy_timeout(disk_bytes), command, &[]).await?.ok_or_else(|| missing(command))
    }

    pub(crate) async fn json<T: DeserializeOwned>(&self, command: &[&str]) -> Result<Option<T>> {
        self.try_run(&[command, &["--format=json"]].concat()).await?.map(|output| parse(&output)).transpose()
    }

    /// None if an object does not exist. The programs report the cause only as text.
    fn classify(&self, error: SandboxError) -> Option<VolumeError> {
        let SandboxError::Failed { program, status, stderr } = &error else { return Some(error.into()) };
        let has = |parts: &[&str]| parts.iter().any(|part| stderr.contains(part));
        let CephSpec { pool, user, monitors, .. } = &self.spec;
        let reason = if status.code() == Some(EXIT_COMMAND_NOT_FOUND) {
            format!("{program} was not found: apt-get install ceph-common qemu-block-extra")
        } else if has(&["error opening pool"]) {
            format!("Ceph has no pool '{pool}'")
        } else if has(&["Permission denied", "permission denied", "not permitted", "access denied"]) {
            format!("Ceph rejects the key or the rights of user '{user}': {stderr}")
        } else if has(&["couldn't connect", "error connecting", "of monitors", "no monitors"]) {
            let reason = format!("{NO_CONNECTION} {monitors}: {stderr}");
            return Some(VolumeError::NoMonitor { name: self.name.clone(), reason });
        } else if has(&["No such", "does not exist"]) {
            return None;
        } else {
            return Some(error.into());
        };
        Some(self.unavailable(&reason))
    }

    /// Why this node cannot use the pool. It takes no slot, so that it is not held up by the commands that hang.
    pub async fn probe(&self) -> Option<String> {
        // This is a write, and leaves nothing behind.
        let written = self.run_within(PROBE_TIMEOUT, &self.rados(&["rm", "probe"]), &[]).await;
        Some(match written.err()? {
            VolumeError::NoMonitor { .. } if self.has_aes256k_key().await => {
                format!("{NO_CONNECTION} with a key of the type aes256k, {AES256K_REMEDY}")
            }
            // A wrong key looks like a timeout.
            VolumeError::NoMonitor { .. } if self.has_listening_monitor().await => {
                format!("Ceph rejects the key of user '{}', or its monitors have no quorum", self.spec.user)
            }
            VolumeError::NoMonitor { reason, .. } => reason,
            // A full pool blocks its clients.
            _ if self.is_full().await == Some(true) => {
                format!("pool '{}' is full; add space, or raise its quota", self.spec.pool)
            }
            VolumeError::PoolUnavailable { reason, .. } => reason,
            other => other.to_string(),
        })
    }

    async fn has_aes256k_key(&self) -> bool {
        (self.key)().await.is_ok_and(|key| key.trim().len() == AES256K_KEY_CHARS)
    }

    /// An upgraded Ceph still accepts the storage's old key, but issues keys that QEMU's library may not know.
    pub(super) async fn check_issued_key(&self, user: &str, key: &str) -> Result<()> {
        if key.len() != AES256K_KEY_CHARS || self.has_aes256k_key().await {
            return Ok(());
        }
        let key = key.to_owned();
        let as_guest = Pool {
            name: self.name.clone(),
            spec: CephSpec { user: user.to_owned(), ..self.spec.clone() },
            key: Box::new(move || Box::pin(std::future::ready(Ok(key.clone())))),
            suffix: String::new(),
            host: String::new(),
            problem: None,
            limits: self.limits.clone(),
        };
        if as_guest.run(&["rados", "lspools"]).await.is_ok() {
            return Ok(());
        }
        Err(self.unavailable(&format!(
            "Ceph has issued a key of the type aes256k, {AES256K_REMEDY}; then 'ceph auth rm client.{user}'"
        )))
    }

    async fn has_listening_monitor(&self) -> bool {
        let connect = |monitor| tokio::time::timeout(PROBE_TIMEOUT / 5, tokio::net::TcpStream::connect(monitor));
        futures::future::join_all(self.monitors().into_iter().map(connect))
            .await
            .iter()
            .any(|tried| matches!(tried, Ok(Ok(_))))
    }

    async fn is_full(&self) -> Option<bool> {
        let output = self
            .run_within(PROBE_TIMEOUT / 2, &["ceph", "osd", "pool", "ls", "detail", "--format=json"], &[])
            .await
            .ok()??;
        let pools: Vec<Value> = parse(&output).ok()?;
        let pool = pools.iter().find(|pool| pool["pool_name"] == self.spec.pool)?;
        Some(pool["flags_names"].as_str()?.split(',').any(|flag| flag == "full"))
    }

    /// None while Ceph has no figures for the pool.
    pub async fn usage(&self) -> Result<Option<PoolUsage>> {
        #[derive(Deserialize)]
        struct Report {
            pools: Vec<Entry>,
        }
        #[derive(Deserialize)]
        struct Entry {
            name: String,
            stats: Stats,
        }
        #[derive(Deserialize)]
        struct Stats {
            stored: u64,
            max_avail: u64,
            quota_bytes: u64,
        }
        let report: Option<Report> = self.json(&["ceph", "df", "detail"]).await?;
        let health: Value = self.json(&["ceph", "health"]).await?.unwrap_or_default();
        let own = report.and_then(|report| report.pools.into_iter().find(|pool| pool.name == self.spec.pool));
        Ok(own.map(|Entry { stats, .. }| {
            let quota_left =
                if stats.quota_bytes == 0 { u64::MAX } else { stats.quota_bytes.saturating_sub(stats.stored) };
            PoolUsage {
                used_bytes: stats.stored,
                free_bytes: stats.max_avail.min(quota_left),
                is_stalled: health.pointer("/checks/PG_AVAILABILITY").is_some(),
            }
        }))
    }

    /// Cuts off the client at each address for a number of seconds.
    pub(super) async fn blocklist(&self, mut entries: Vec<(&str, &str)>) -> Result<()> {
        entries.sort_unstable();
        entries.dedup();
        if entries.is_empty() {
            return Ok(());
        }
        // The shape of this list differs between Ceph's releases.
        let listed = self.json::<Value>(&["ceph", "osd", "blocklist", "ls"]).await?.unwrap_or_default().to_string();
        let add = |(address, seconds)| {
            let is_listed = listed.contains(&format!("\"{address}\""));
            async move {
                // Ceph keeps the expiry of an existing entry, which is an hour by default.
                if is_listed {
                    self.run(&["ceph", "osd", "blocklist", "rm", address]).await?;
                }
                self.run(&["ceph", "osd", "blocklist", "add", address, seconds]).await
            }
        };
        futures::future::try_join_all(entries.into_iter().map(add)).await.map(drop)
    }

    /// The names of this storage's namespaces, without the suffix.
    pub async fn namespaces(&self) -> Result<Vec<String>> {
        self.check_usable()?;
        let all: Vec<Value> = self.json(&["rbd", "namespace", "ls", &self.spec.pool]).await?.unwrap_or_default();
        Ok(all.iter().filter_map(|one| Some(one["name"].as_str()?.strip_suffix(&self.suffix)?.to_owned())).collect())
    }
}

fn missing(command: &[&str]) -> VolumeError {
    VolumeError::Missing(format!("{}: it does not exist", command.join(" ")))
}

/// Some commands print a second value after the first.
pub(super) fn parse<T: DeserializeOwned>(output: &[u8]) -> Result<T> {
    let parsed = T::deserialize(&mut serde_json::Deserializer::from_slice(output));
    Ok(parsed.map_err(|error| HostError(format!("Ceph's reply is malformed: {error}")))?)
}
