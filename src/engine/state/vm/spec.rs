//! VM specs: a VM's attributes, with their bounds and defaults.

use super::constraints::{ConstraintChanges, Constraints, PRIORITY_MAX, PlacementPolicy};
use crate::engine::state::keyword_enum::words;
use crate::engine::state::network::PORT_FORWARDS_MAX;
use crate::engine::state::rules::RULES_DISK_IMAGES;
use crate::engine::state::{ENTRY_FORMAT_MIN, Firmware, PortForward};
use crate::text::{Refusal, duration, name, size, ssh_key};
use crate::util::added;
use serde::{Deserialize, Serialize};
use std::net::IpAddr;
use std::ops::RangeInclusive;

pub const CPUS: RangeInclusive<u32> = 1..=64;
pub const MEMORY_BYTES: RangeInclusive<u64> = 32 << 20..=1 << 40;
pub const DISK_BYTES: RangeInclusive<u64> = 1 << 20..=16 << 40;
/// How long a stop may wait for the guest to power off.
pub const GRACE_MS: RangeInclusive<u64> = 0..=3_600_000;
/// The granularity of guest memory and disk sizes.
pub const UNIT_BYTES: u64 = 1 << 20;
/// The most SSH keys of one VM.
pub const SSH_KEYS_MAX: usize = 32;

/// A VM's requested configuration.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VmSpec {
    /// The image's name.
    pub image: String,
    /// Virtual CPUs, within [`CPUS`].
    pub cpus: u32,
    /// Within [`MEMORY_BYTES`], and a multiple of [`UNIT_BYTES`].
    pub memory_bytes: u64,
    /// The size of the root disk of a disk image, or of the data disk of a kernel image: within [`DISK_BYTES`], a
    /// multiple of [`UNIT_BYTES`].
    pub disk_bytes: Option<u64>,
    /// The pool that its address comes from; defaults to [`super::DEFAULT_POOL`].
    pub pool: Option<String>,
    /// A static address in that pool.
    pub ip: Option<IpAddr>,
    pub restart: RestartPolicy,
    /// How long a stop waits for the guest before killing it, within [`GRACE_MS`].
    pub grace_ms: u64,
    pub ha: HaPolicy,
    pub constraints: Constraints,
    pub place: PlacementPolicy,
    /// Among VMs that wait for capacity, a higher priority starts first. At most [`PRIORITY_MAX`].
    pub priority: u8,
    /// The firmware that boots a disk image. None for a kernel image; in a command, None also selects the image's
    /// default.
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    pub firmware: Option<Firmware>,
    /// The name of an ISO image to attach.
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    pub cdrom: Option<String>,
    /// Public keys that cloud-init authorises for the default user.
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    pub ssh_keys: Vec<String>,
    /// Host ports that are forwarded to the guest.
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    pub publish: Vec<PortForward>,
}

/// Changes to a [`VmSpec`] made by `set`; None keeps a value. Changes to the virtual hardware take effect at the next
/// start.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SpecChanges {
    /// Takes effect at the next start.
    pub image: Option<String>,
    /// Takes effect at the next start.
    pub cpus: Option<u32>,
    /// Takes effect at the next start.
    pub memory_bytes: Option<u64>,
    /// Can only grow: a root disk immediately, a data disk at the next start.
    pub disk_bytes: Option<u64>,
    /// Takes effect immediately.
    pub restart: Option<RestartPolicy>,
    /// Takes effect immediately.
    pub grace_ms: Option<u64>,
    /// Takes effect at the next start.
    pub ha: Option<HaPolicy>,
    /// Take effect at the next start.
    pub constraints: ConstraintChanges,
    /// Takes effect at the next start.
    pub place: Option<PlacementPolicy>,
    /// Takes effect immediately.
    pub priority: Option<u8>,
    /// Takes effect at the next start.
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    pub firmware: Option<Firmware>,
    /// Takes effect at the next start. An empty name removes the CD-ROM.
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    pub cdrom: Option<String>,
    /// Replaces the whole list.
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    pub publish: Option<Vec<PortForward>>,
}

impl SpecChanges {
    /// The rules that these changes need.
    pub(crate) fn since(&self) -> u8 {
        newest_rules([
            (self.firmware.is_some(), RULES_DISK_IMAGES),
            (self.cdrom.is_some(), RULES_DISK_IMAGES),
            (self.publish.is_some(), RULES_DISK_IMAGES),
        ])
    }
}

/// The highest rules among the attributes that are used. Each pair is (is it used, the rules that it needs).
fn newest_rules<const N: usize>(attributes: [(bool, u8); N]) -> u8 {
    attributes.into_iter().filter(|(is_used, _)| *is_used).map(|(_, rules)| rules).max().unwrap_or(ENTRY_FORMAT_MIN)
}

words!(
    /// `restart=`: the policy for a VM that exits while it should be running.
    #[derive(Default)]
    RestartPolicy: "restart policy" {
        /// It stays `failed` or `stopped`.
        Never = "never",
        /// Restart after a crash, with exponential backoff. A guest that powers itself off stays stopped.
        #[default]
        OnFailure = "on-failure",
        /// Restart after any exit, unless a user stopped it.
        Always = "always",
    }
);

words!(
    /// `ha=`: the policy for a VM whose node is lost.
    #[derive(Default)]
    HaPolicy: "ha policy" {
        /// It keeps running, and is not started elsewhere until its node reports that it has stopped.
        #[default]
        Stay = "stay",
        /// Its node kills it on failing to renew the lease, and it is started on another node.
        Restart = "restart",
    }
);

impl Default for VmSpec {
    fn default() -> VmSpec {
        VmSpec {
            image: "tiny".to_owned(),
            cpus: 1,
            memory_bytes: 256 << 20,
            disk_bytes: None,
            pool: None,
            ip: None,
            restart: RestartPolicy::default(),
            grace_ms: 30_000,
            ha: HaPolicy::default(),
            constraints: Constraints::default(),
            place: PlacementPolicy::default(),
            priority: 5,
            firmware: None,
            cdrom: None,
            ssh_keys: Vec::new(),
            publish: Vec::new(),
        }
    }
}

impl VmSpec {
    /// Checks that all attributes are within their bounds (EINVAL).
    pub fn check(&self) -> Result<(), Refusal> {
        name::check(&self.image).map_err(|r| Refusal::invalid(format!("image: {}", r.message)))?;
        name::check(self.pool()).map_err(|r| Refusal::invalid(format!("pool: {}", r.message)))?;
        check_range("cpus", self.cpus, &CPUS, |cpus| cpus.to_string())?;
        check_bytes("memory", self.memory_bytes, &MEMORY_BYTES)?;
        if let Some(disk_bytes) = self.disk_bytes {
            check_bytes("disk", disk_bytes, &DISK_BYTES)?;
            if self.ha == HaPolicy::Restart {
                return Err(Refusal::invalid(
                    "invalid ha=restart: a disk is stored on one node and is unavailable if that node is lost; leave \
                     out disk= or ha=",
                ));
            }
        }
        self.constraints.check()?;
        check_range("priority", self.priority, &(0..=PRIORITY_MAX), |priority| priority.to_string())?;
        if let Some(cdrom) = &self.cdrom {
            name::check(cdrom).map_err(|r| Refusal::invalid(format!("cdrom: {}", r.message)))?;
        }
        check_count("ssh-key", self.ssh_keys.len(), SSH_KEYS_MAX)?;
        self.ssh_keys.iter().try_for_each(|key| ssh_key::check(key))?;
        self.check_publish()?;
        VmSpec::check_grace(self.grace_ms)
    }

    fn check_publish(&self) -> Result<(), Refusal> {
        check_count("publish", self.publish.len(), PORT_FORWARDS_MAX)?;
        for (position, forward) in self.publish.iter().enumerate() {
            if let Some(earlier) = self.publish.iter().take(position).find(|earlier| earlier.conflicts_with(forward)) {
                return Err(Refusal::invalid(format!(
                    "invalid publish={forward}: publish={earlier} has the same host port"
                )));
            }
        }
        Ok(())
    }

    /// The rules that this spec needs.
    pub(crate) fn since(&self) -> u8 {
        newest_rules([
            (self.firmware.is_some(), RULES_DISK_IMAGES),
            (self.cdrom.is_some(), RULES_DISK_IMAGES),
            (!self.ssh_keys.is_empty(), RULES_DISK_IMAGES),
            (!self.publish.is_empty(), RULES_DISK_IMAGES),
        ])
    }

    /// Checks that a grace period is within [`GRACE_MS`] (EINVAL).
    pub fn check_grace(grace_ms: u64) -> Result<(), Refusal> {
        check_range("grace", grace_ms, &GRACE_MS, duration::print)
    }

    pub fn pool(&self) -> &str {
        self.pool.as_deref().unwrap_or(crate::engine::state::DEFAULT_POOL)
    }

    /// Returns a copy with the changes applied.
    #[must_use]
    pub fn with_changes(&self, changes: &SpecChanges) -> VmSpec {
        VmSpec {
            image: changes.image.as_ref().unwrap_or(&self.image).clone(),
            cpus: changes.cpus.unwrap_or(self.cpus),
            memory_bytes: changes.memory_bytes.unwrap_or(self.memory_bytes),
            disk_bytes: changes.disk_bytes.or(self.disk_bytes),
            pool: self.pool.clone(),
            ip: self.ip,
            restart: changes.restart.unwrap_or(self.restart),
            grace_ms: changes.grace_ms.unwrap_or(self.grace_ms),
            ha: changes.ha.unwrap_or(self.ha),
            constraints: self.constraints.with_changes(&changes.constraints),
            place: changes.place.unwrap_or(self.place),
            priority: changes.priority.unwrap_or(self.priority),
            firmware: changes.firmware.or(self.firmware),
            cdrom: changes.cdrom.as_ref().or(self.cdrom.as_ref()).filter(|name| !name.is_empty()).cloned(),
            ssh_keys: self.ssh_keys.clone(),
            publish: changes.publish.as_ref().unwrap_or(&self.publish).clone(),
        }
    }
}

fn check_count(key: &str, count: usize, limit: usize) -> Result<(), Refusal> {
    if count <= limit {
        return Ok(());
    }
    Err(Refusal::invalid(format!("invalid {key}=: it is given {count} times, and the limit is {limit}")))
}

fn check_bytes(key: &str, bytes: u64, range: &RangeInclusive<u64>) -> Result<(), Refusal> {
    check_range(key, bytes, range, size::print)?;
    if bytes.is_multiple_of(UNIT_BYTES) {
        return Ok(());
    }
    let (given, unit) = (size::print(bytes), size::print(UNIT_BYTES));
    Err(Refusal::invalid(format!("invalid {key}={given}: it must be a multiple of {unit}")))
}

/// Checks that a value is within its bounds (EINVAL). `print` formats values for the error message.
pub(crate) fn check_range<T: PartialOrd + Copy>(
    key: &str,
    value: T,
    range: &RangeInclusive<T>,
    print: impl Fn(T) -> String,
) -> Result<(), Refusal> {
    if range.contains(&value) {
        return Ok(());
    }
    let (given, min, max) = (print(value), print(*range.start()), print(*range.end()));
    Err(Refusal::invalid(format!("invalid {key}={given}: it must be between {min} and {max}")))
}
