//! What may be asked of a VM: its attributes, their bounds and defaults.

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

/// Virtual CPUs of one VM.
pub const CPUS: RangeInclusive<u32> = 1..=64;
/// Guest memory, in bytes.
pub const MEMORY_BYTES: RangeInclusive<u64> = 32 << 20..=1 << 40;
/// A data disk, in bytes.
pub const DISK_BYTES: RangeInclusive<u64> = 1 << 20..=16 << 40;
/// How long a stop may wait for the guest, in milliseconds.
pub const GRACE_MS: RangeInclusive<u64> = 0..=3_600_000;
/// The unit of guest memory and disks, in bytes.
pub const UNIT_BYTES: u64 = 1 << 20;
/// The most SSH keys of one VM.
pub const SSH_KEYS_MAX: usize = 32;

/// What was asked for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VmSpec {
    /// The image's name.
    pub image: String,
    /// Virtual CPUs, within [`CPUS`].
    pub cpus: u32,
    /// Guest memory in bytes, within [`MEMORY_BYTES`], a multiple of [`UNIT_BYTES`].
    pub memory_bytes: u64,
    /// The size of the root disk of a disk image, or of the data disk of a kernel image: within [`DISK_BYTES`], a multiple of [`UNIT_BYTES`].
    pub disk_bytes: Option<u64>,
    /// The pool that its address comes from; None: [`super::DEFAULT_POOL`].
    pub pool: Option<String>,
    /// A static address in that pool.
    pub ip: Option<IpAddr>,
    /// What to do when it ends by itself.
    pub restart: RestartPolicy,
    /// How long a stop waits for the guest before it is by force, in milliseconds, within [`GRACE_MS`].
    pub grace_ms: u64,
    /// What happens to it when its node is lost.
    pub ha: HaPolicy,
    /// Which nodes will do.
    pub constraints: Constraints,
    /// Which of them.
    pub place: PlacementPolicy,
    /// Who goes first when several wait for room: the higher, at most [`PRIORITY_MAX`].
    pub priority: u8,
    /// What boots a disk image. None for a kernel image, and in a command for the image's default.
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

/// What `set` changes; None: as it was. What the machine is made of takes effect at the next start.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SpecChanges {
    /// See [`VmSpec::image`]; at the next start.
    pub image: Option<String>,
    /// See [`VmSpec::cpus`]; at the next start.
    pub cpus: Option<u32>,
    /// See [`VmSpec::memory_bytes`]; at the next start.
    pub memory_bytes: Option<u64>,
    /// See [`VmSpec::disk_bytes`]. It only grows: a root disk at once, a data disk at the next start.
    pub disk_bytes: Option<u64>,
    /// See [`VmSpec::restart`]; at once.
    pub restart: Option<RestartPolicy>,
    /// See [`VmSpec::grace_ms`]; at once.
    pub grace_ms: Option<u64>,
    /// See [`VmSpec::ha`]; at the next start.
    pub ha: Option<HaPolicy>,
    /// See [`VmSpec::constraints`]; at the next start.
    pub constraints: ConstraintChanges,
    /// See [`VmSpec::place`]; at the next start.
    pub place: Option<PlacementPolicy>,
    /// See [`VmSpec::priority`]; at once.
    pub priority: Option<u8>,
    /// See [`VmSpec::firmware`]; at the next start.
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    pub firmware: Option<Firmware>,
    /// See [`VmSpec::cdrom`]; at the next start. An empty name removes it.
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    pub cdrom: Option<String>,
    /// See [`VmSpec::publish`]; replaces the whole list.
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
    /// `restart=`: what happens when a VM that should run has ended.
    #[derive(Default)]
    RestartPolicy: "restart policy" {
        /// It stays `failed` or `stopped`.
        Never = "never",
        /// A crash starts it again, with a growing pause; its own power-off stops it.
        #[default]
        OnFailure = "on-failure",
        /// It is started again whatever ended it, unless a user stopped it.
        Always = "always",
    }
);

words!(
    /// `ha=`: what happens to a VM whose node can't be heard any more.
    #[derive(Default)]
    HaPolicy: "ha policy" {
        /// It runs on wherever it is, and is started nowhere else before its node says that it has ended.
        #[default]
        Stay = "stay",
        /// Its node ends it when it can't renew its lease, and it is started on another one.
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
    /// Are all attributes within their bounds?
    ///
    /// # Errors
    /// EINVAL: which is not, and what is allowed.
    pub fn check(&self) -> Result<(), Refusal> {
        name::check(&self.image).map_err(|r| Refusal::invalid(format!("image: {}", r.message)))?;
        name::check(self.pool()).map_err(|r| Refusal::invalid(format!("pool: {}", r.message)))?;
        check_range("cpus", self.cpus, &CPUS, |cpus| cpus.to_string())?;
        check_bytes("memory", self.memory_bytes, &MEMORY_BYTES)?;
        if let Some(disk_bytes) = self.disk_bytes {
            check_bytes("disk", disk_bytes, &DISK_BYTES)?;
            if self.ha == HaPolicy::Restart {
                return Err(Refusal::invalid(
                    "invalid ha=restart: a disk is on one node and can't be had elsewhere when that is lost; leave out disk=, or ha=",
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

    /// Is this grace within [`GRACE_MS`]?
    ///
    /// # Errors
    /// EINVAL: what is allowed.
    pub fn check_grace(grace_ms: u64) -> Result<(), Refusal> {
        check_range("grace", grace_ms, &GRACE_MS, duration::print)
    }

    /// The pool's name.
    pub fn pool(&self) -> &str {
        self.pool.as_deref().unwrap_or(crate::engine::state::DEFAULT_POOL)
    }

    /// With these changes.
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

/// Is a value within its bounds? `print`: as people write it.
///
/// # Errors
/// EINVAL: what is allowed.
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
    Err(Refusal::invalid(format!("invalid {key}={given}: {min} to {max} is allowed")))
}
