//! VM specs. An attribute is a field here, with its default, and a row in `table.rs`.

mod boot_settings;
mod file;
mod lists;
mod os;
mod service;
mod serving;
mod syntax;
mod table;
#[cfg(test)]
mod tests;

pub use crate::support::guest_path::FilePlace;
pub use boot_settings::BootSettings;
pub(super) use boot_settings::PassedChecks;
pub use file::GuestFile;
pub use lists::ListEdit;
pub use os::Os;
pub use service::{Mount, ServiceChanges, ServiceSpec};
pub use serving::{ServingChanges, ServingSpec};

use super::constraints::{ConstraintChanges, Constraints, PlacementPolicy};
use super::device::{BootOrder, DiskBus, Display, Mac, NicModel, NicSpec, layout_since};
use crate::attr_table::syntax::{Number, Size, check_range};
use crate::attr_table::{Table, spec_and_changes};
use crate::job::spec::secrets::secrets_since;
use crate::network::EgressRule;
use crate::rules::{RULES_CALLS, RULES_SWEEPS, RULES_VOLUME_LIFECYCLE, RULES_VOLUMES, Rules};
use crate::support::keyword_enum::words;
use crate::support::rare::Rare;
use crate::{
    Allocation, AllowRule, DEFAULT_POOL, ENTRY_FORMAT_MIN, Firmware, HealthCheck, OnUnhealthy, PortForward, TreeAccess,
};
use blixard_text::Attr;
use blixard_text::{Refusal, attrs::quote, duration, size, ssh_key};
use blixard_util::added;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use std::fmt;
use std::net::IpAddr;
use std::ops::RangeInclusive;

const CPUS: RangeInclusive<u32> = 1..=64;
const MEMORY_BYTES: RangeInclusive<u64> = 32 << 20..=1 << 40;
pub(crate) const DISK_SIZE: Size = Size { range: 1 << 20..=16 << 40, unit: UNIT_BYTES };
pub(crate) const IOPS: Number<u32> = Number(0..=10_000_000);
/// Bytes per second.
pub(crate) const BANDWIDTH: Size = Size { range: 0..=1 << 40, unit: 1 << 10 };
/// How long a stop may wait for the guest to power off.
pub const GRACE_MS: RangeInclusive<u64> = 0..=3_600_000;
const CHECK_EVERY_MS: RangeInclusive<u64> = 1_000..=3_600_000;
const CHECK_TIMEOUT_MS: RangeInclusive<u64> = 100..=60_000;
const CHECK_GRACE_MS: RangeInclusive<u64> = 0..=3_600_000;
/// The bounds of `check-rise=` and `check-fall=`.
const CHECK_ROUNDS: RangeInclusive<u8> = 1..=100;
const EXPIRES_MS: RangeInclusive<u64> = 0..=365 * 86_400_000;
const MAX_LOSS_MS: RangeInclusive<u64> = 1_000..=365 * 86_400_000;
const RESTORE_AFTER_MS: RangeInclusive<u64> = 0..=86_400_000;
/// A server with much memory takes several minutes to reboot.
const RESTORE_AFTER_DEFAULT_MS: u64 = 600_000;
const SNAPSHOT_EVERY_MS: RangeInclusive<u64> = 0..=365 * 86_400_000;
/// It is below the limit of the chain, because a new snapshot is taken before the oldest is removed.
const SNAPSHOT_KEEP: RangeInclusive<u8> = 1..=30;
/// The granularity of guest memory and disk sizes.
pub const UNIT_BYTES: u64 = 1 << 20;
/// The default memory of a VM with a disk image. Stock distributions do not boot with the default for kernel images.
pub const DISK_IMAGE_MEMORY_BYTES: u64 = 1 << 30;
/// The default `grace=` of a new VM with `os=windows`, which installs updates while it shuts down.
pub const WINDOWS_GRACE_MS: u64 = 600_000;

// Both structs are stored, so a field is never renamed, removed or moved. `=> Type` is the field in `SpecChanges`.
spec_and_changes! {
    /// A VM's requested configuration.
    #[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
    pub struct VmSpec {
        /// The image's name.
        pub image: String = "tiny".to_owned() => Option<String>,
        pub cpus: u32 = 1 => Option<u32>,
        pub memory_bytes: u64 = 256 << 20 => Option<u64>,
        /// The size of the root disk of a disk image, or of the data disk of a kernel image.
        pub disk_bytes: Option<u64> = None => Option<u64>,
        /// The pool that its address comes from; defaults to [`DEFAULT_POOL`].
        pub pool: Option<String> = None,
        /// A static address in that pool.
        pub ip: Option<IpAddr> = None,
        pub restart: RestartPolicy = RestartPolicy::default() => Option<RestartPolicy>,
        /// How long a stop waits for the guest before killing it.
        pub grace_ms: u64 = 30_000 => Option<u64>,
        pub ha: HaPolicy = HaPolicy::default() => Option<HaPolicy>,
        pub constraints: Constraints = Constraints::default() => ConstraintChanges,
        pub place: PlacementPolicy = PlacementPolicy::default() => Option<PlacementPolicy>,
        /// Among VMs that wait for capacity, a higher priority starts first.
        pub priority: u8 = 5 => Option<u8>,
        /// The firmware that boots a disk image. None for a kernel image; in a command, None also selects the
        /// image's default.
        #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
        pub firmware: Option<Firmware> = None => Option<Firmware>,
        /// The name of an ISO image to attach.
        #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
        pub cdrom: Option<String> = None => Option<String>,
        /// Public keys that cloud-init authorises for the default user.
        #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
        pub ssh_keys: Vec<String> = Vec::new(),
        /// Host ports that are forwarded to the guest.
        #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
        pub publish: Vec<PortForward> = Vec::new() => Option<Vec<PortForward>>,
        /// The guest's open incoming ports. Without a rule, all are open.
        #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
        pub allow: Vec<AllowRule> = Vec::new() => Option<Vec<AllowRule>>,
        /// The health checks. [`VmSpec::health_policy`] has the defaults of the following fields.
        #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
        pub checks: Vec<HealthCheck> = Vec::new() => Option<Vec<HealthCheck>>,
        /// The interval between rounds of checks.
        #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
        pub check_every_ms: Option<u64> = None => Option<u64>,
        /// The timeout of each check.
        #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
        pub check_timeout_ms: Option<u64> = None => Option<u64>,
        /// How long after a boot failures do not count.
        #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
        pub check_grace_ms: Option<u64> = None => Option<u64>,
        /// The consecutive passes that make it healthy.
        #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
        pub check_rise: Option<u8> = None => Option<u8>,
        /// The consecutive failures that make it unhealthy.
        #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
        pub check_fall: Option<u8> = None => Option<u8>,
        /// The policy for an unhealthy VM.
        #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
        pub on_unhealthy: Option<OnUnhealthy> = None => Option<OnUnhealthy>,
        /// The interval between scheduled snapshots; 0 turns them off.
        #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
        pub snapshot_every_ms: Option<u64> = None => Option<u64>,
        /// How many scheduled snapshots are kept.
        #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
        pub snapshot_keep: Option<u8> = None => Option<u8>,
        /// A CPU model of QEMU; None gives the guest its host's CPU.
        #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
        pub cpu_model: Option<String> = None => Option<String>,
        /// The VM cannot be deleted, and its volume cannot be replaced.
        #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
        pub protect: Option<bool> = None => Option<bool>,
        /// The layout of its devices. None means 0, except in `new`, where it selects the latest.
        #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
        pub hardware: Option<u8> = None => Option<u8>,
        /// A MAC address that a user chose.
        #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
        pub mac: Option<Mac> = None => Option<Mac>,
        #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
        pub tags: Vec<String> = Vec::new() => Option<Vec<String>>,
        /// The users that it is shared with.
        #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
        pub users: Vec<String> = Vec::new() => Option<Vec<String>>,
        #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
        pub note: Option<String> = None => Option<String>,
        /// The limits of the first disk; 0 is none.
        #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
        pub iops: Option<u32> = None => Option<u32>,
        #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
        pub bandwidth: Option<u64> = None => Option<u64>,
        /// The limit of the first NIC; 0 is none.
        #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
        pub nic_bandwidth: Option<u64> = None => Option<u64>,
        /// The NICs after the first.
        #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
        pub nics: Vec<NicSpec> = Vec::new() => Option<Vec<NicSpec>>,
        /// The guest's allowed destinations. Without a rule, all are.
        #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
        pub egress: Vec<EgressRule> = Vec::new() => Option<Vec<EgressRule>>,
        #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
        pub display: Option<Display> = None => Option<Display>,
        #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
        pub tpm: Option<bool> = None => Option<bool>,
        #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
        pub secure_boot: Option<bool> = None => Option<bool>,
        /// Its image is an ISO that is in no drive, and may have been deleted.
        #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
        pub ejected: Option<bool> = None => Option<bool>,
        #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
        pub boot_order: Option<BootOrder> = None => Option<BootOrder>,
        #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
        pub disk_bus: Option<DiskBus> = None => Option<DiskBus>,
        #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
        pub nic_model: Option<NicModel> = None => Option<NicModel>,
        /// The storage that was chosen for its first disk.
        #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
        pub storage: Option<String> = None,
        /// The time until its deletion, counted from when this was set; 0 is never.
        #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
        pub expires_ms: Option<u64> = None => Option<u64>,
        /// The copies of volumes that were made for it are deleted with it.
        #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
        pub expire_volumes: Option<bool> = None => Option<bool>,
        /// The volumes to attach. Only a command has them; a stored VM has plugs.
        #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
        pub volumes: Vec<String> = Vec::new(),
        #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
        pub service: Rare<ServiceSpec> = Rare::default() => Rare<ServiceChanges>,
        #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
        pub tree: Option<TreeAccess> = None => Option<TreeAccess>,
        #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
        pub serving: Rare<ServingSpec> = Rare::default() => Rare<ServingChanges>,
        #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
        pub os: Option<Os> = None => Option<Os>,
        /// The UUID that its firmware reports, if a user chose one.
        #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
        pub uuid: Option<String> = None => Option<String>,
        #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
        pub hostdevs: Vec<String> = Vec::new() => Option<Vec<String>>,
        /// The greatest age, at the loss of its node, of a backup that `ha=restore` may use.
        #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
        pub max_loss_ms: Option<u64> = None => Option<u64>,
        /// See [`VmSpec::restore_wait_ms`].
        #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
        pub restore_after_ms: Option<u64> = None => Option<u64>,
        /// The `Host` header of its HTTP checks; None is its address and the port.
        #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
        pub check_host: Option<String> = None => Option<String>,
    }

    /// Changes to a [`VmSpec`] made by `set`. None keeps a value, and an empty string removes it.
    #[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
    pub struct SpecChanges {
        ..,
        #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
        pub ssh_keys: Option<Vec<String>>,
        /// `disk=+SIZE`.
        #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
        pub added_disk_bytes: Option<u64>,
        #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
        pub owner: Option<String>,
        /// Change the image although that leaves data behind.
        #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
        pub force: bool,
        #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
        pub list_edits: Vec<ListEdit>,
        /// The attributes that go back to their defaults.
        #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
        pub unset: Vec<String>,
    }
}

impl VmSpec {
    /// The attributes of `vms/new` and of the verb `set`.
    pub const ATTRIBUTES: Table<VmSpec, SpecChanges> = Table(table::ROWS);

    /// Checks that all attributes are within their bounds (EINVAL).
    pub fn check(&self) -> Result<(), Refusal> {
        VmSpec::ATTRIBUTES.check(self)?;
        self.service.check()?;
        self.serving.check()?;
        self.check_expiry()?;
        if self.ha == HaPolicy::Restore && self.max_loss_ms.is_none() {
            return Err(Refusal::invalid(
                "invalid ha=restore: it leaves behind the writes since the last backup; add max-loss=, such as \
                 max-loss=10m, for the oldest backup that it may use",
            ));
        }
        self.check_nics()
    }

    /// How long `ha=restore` waits for a lost node.
    pub fn restore_wait_ms(&self) -> u64 {
        self.restore_after_ms.unwrap_or(RESTORE_AFTER_DEFAULT_MS)
    }

    /// Checks that a grace period is within [`GRACE_MS`] (EINVAL).
    pub fn check_grace(grace_ms: u64) -> Result<(), Refusal> {
        check_range("grace", grace_ms, &GRACE_MS, duration::print)
    }

    /// The rules that this spec needs.
    pub(crate) fn since(&self) -> u8 {
        let values = values_since(&self.publish, &self.allow, &self.ssh_keys).max(layout_since(self.hardware));
        VmSpec::ATTRIBUTES
            .since(self, ENTRY_FORMAT_MIN)
            .max(values)
            .max(ha_since(self.ha))
            .max(checks_since(&self.checks))
            .max(egress_since(&self.egress))
            .max(secrets_since(&self.service.secrets))
            .max(file::files_since(&self.service.files))
    }

    /// The memory and CPUs that a start needs.
    pub(crate) fn size(&self) -> Allocation {
        Allocation { memory_bytes: self.memory_bytes, cpus: self.cpus.into(), disk_bytes: 0 }
    }

    pub fn is_diskless(&self) -> bool {
        self.disk_bytes.is_none()
    }

    pub fn is_protected(&self) -> bool {
        self.protect == Some(true)
    }

    pub fn expires_volumes(&self) -> bool {
        self.expire_volumes == Some(true)
    }

    pub fn has_tree(&self) -> bool {
        self.tree > Some(TreeAccess::None)
    }

    pub fn has_secure_boot(&self) -> bool {
        self.secure_boot == Some(true)
    }

    pub fn is_ejected(&self) -> bool {
        self.ejected == Some(true)
    }

    pub fn pool(&self) -> &str {
        self.pool.as_deref().unwrap_or(DEFAULT_POOL)
    }

    /// Returns a copy with the changes applied.
    #[must_use]
    pub fn with_changes(&self, changes: &SpecChanges) -> VmSpec {
        let mut spec = self.clone();
        if changes.service.cmd.is_some() || changes.service.argv.is_some() {
            // They are two forms of one setting.
            spec.service.cmd = None;
            spec.service.argv.clear();
        }
        changes.unset.iter().for_each(|name| VmSpec::ATTRIBUTES.reset(&mut spec, name));
        if changes.unsets("tree") && self.tree.is_some() {
            // Unlike no value, this unmounts the tree in a running guest.
            spec.tree = Some(TreeAccess::None);
        }
        VmSpec::ATTRIBUTES.apply(&mut spec, changes);
        if let Some(added) = changes.added_disk_bytes {
            spec.disk_bytes = Some(spec.disk_bytes.unwrap_or_default().saturating_add(added));
        }
        spec
    }

    /// The attributes of `next` that a VM running with this spec gets at its next start, if any.
    pub fn pending_changes(&self, next: &VmSpec, rules: Rules) -> Option<String> {
        let mut text = String::new();
        // Older rules take a default that is written out for a change.
        if !rules.ignores_written_out_defaults() {
            VmSpec::ATTRIBUTES.print_pending(self, next, &mut text).ok()?;
        } else if self != next {
            VmSpec::ATTRIBUTES.print_pending(&self.with_defaults(), &next.with_defaults(), &mut text).ok()?;
        }
        Some(text).filter(|text| !text.is_empty())
    }

    /// The same virtual hardware, with its defaults written out.
    fn with_defaults(&self) -> VmSpec {
        VmSpec {
            hardware: self.hardware.or(Some(0)),
            os: self.os.or(Some(Os::Linux)),
            display: Some(self.display()),
            tpm: Some(self.has_tpm()),
            secure_boot: Some(self.has_secure_boot()),
            ejected: Some(self.is_ejected()),
            boot_order: self.boot_order.or(Some(BootOrder::DiskFirst)),
            disk_bus: Some(self.disk_bus()),
            nic_model: Some(self.nic_model()),
            ..self.clone()
        }
    }

    /// The `spec` object of a VM's `json`.
    pub fn to_json(&self) -> Map<String, Value> {
        let mut object = VmSpec::ATTRIBUTES.json(self);
        // Unlike the text, the JSON also names the default pool.
        object.insert("pool".to_owned(), self.pool().into());
        object
    }
}

/// The contents of `spec`: every attribute on one line, in the syntax of `new`.
impl fmt::Display for VmSpec {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        VmSpec::ATTRIBUTES.print(self, f)
    }
}

/// Every VM has a value for these, which the cluster has chosen if the user gave none.
pub const NEVER_UNSET: [&str; 4] = ["disk", "firmware", "hardware", "mac"];

impl SpecChanges {
    /// Parses the attributes of `set`. An empty value removes an optional one.
    pub fn parse(&mut self, attrs: &[Attr]) -> Result<(), Refusal> {
        for attr in attrs {
            let Err(refusal) = VmSpec::ATTRIBUTES.parse_given(self, std::slice::from_ref(attr)) else { continue };
            let name = attr.key.as_str();
            if attr.value.as_deref() != Some("") || !VmSpec::ATTRIBUTES.is_optional(name) {
                return Err(refusal);
            }
            if NEVER_UNSET.contains(&name) {
                return Err(Refusal::invalid(format!("invalid {name}=: a VM cannot be without it; give a value")));
            }
            self.unset.push(name.to_owned());
        }
        Ok(())
    }

    pub fn unsets(&self, attribute: &str) -> bool {
        self.unset.iter().any(|name| name == attribute)
    }

    pub(crate) fn is_users_or_expiry(&self) -> bool {
        let mut others = SpecChanges { users: None, expires_ms: None, ..self.clone() };
        others.list_edits.retain(|edit| edit.attribute != "users");
        others.unset.retain(|name| name != "expires");
        others == SpecChanges::default()
    }

    /// The rules that these changes need.
    pub(crate) fn since(&self) -> u8 {
        if !self.unset.is_empty() {
            return crate::rules::RULES_RISKS;
        }
        let attributes = VmSpec::ATTRIBUTES.given_since(self, ENTRY_FORMAT_MIN).max(layout_since(self.hardware));
        let attributes = attributes.max(checks_since(self.checks.as_deref().unwrap_or_default()));
        let attributes = attributes.max(egress_since(self.egress.as_deref().unwrap_or_default()));
        let attributes = attributes.max(secrets_since(self.service.secrets.as_deref().unwrap_or_default()));
        let attributes = attributes.max(file::files_since(self.service.files.as_deref().unwrap_or_default()));
        let attributes = attributes.max(ha_since(self.ha.unwrap_or_default()));
        if let Some(edits) = self.list_edits.iter().map(ListEdit::since).max() {
            return attributes.max(edits);
        }
        if self.force {
            return attributes.max(RULES_VOLUME_LIFECYCLE);
        }
        if self.ssh_keys.is_some() || self.added_disk_bytes.is_some() || self.owner.is_some() {
            return attributes.max(RULES_VOLUMES);
        }
        let values =
            values_since(self.publish.as_deref().unwrap_or_default(), self.allow.as_deref().unwrap_or_default(), &[]);
        attributes.max(values)
    }
}

/// The rules for the forms of value that are newer than their attributes.
fn values_since(publish: &[PortForward], allow: &[AllowRule], ssh_keys: &[String]) -> u8 {
    let is_newer = publish.iter().any(|forward| forward.further_ports > 0 || forward.wildcard().is_some())
        || allow.iter().any(|rule| rule.further_ports > 0)
        || !ssh_keys.iter().all(|key| ssh_key::is_plain(key));
    if is_newer { RULES_VOLUMES } else { ENTRY_FORMAT_MIN }
}

fn ha_since(policy: HaPolicy) -> u8 {
    if policy == HaPolicy::Restore { RULES_CALLS } else { ENTRY_FORMAT_MIN }
}

fn egress_since(rules: &[EgressRule]) -> u8 {
    if rules.iter().any(|rule| rule.vm().is_some()) {
        return RULES_SWEEPS;
    }
    if rules.iter().any(|rule| rule.host().is_some()) { RULES_VOLUME_LIFECYCLE } else { ENTRY_FORMAT_MIN }
}

fn checks_since(checks: &[HealthCheck]) -> u8 {
    if checks.contains(&HealthCheck::Image) { RULES_VOLUME_LIFECYCLE } else { ENTRY_FORMAT_MIN }
}

/// The attributes of `set`, each after a space.
impl fmt::Display for SpecChanges {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        VmSpec::ATTRIBUTES.print_changes_as(self, f, |attribute| self.key_of(attribute))?;
        self.list_edits.iter().try_for_each(|edit| edit.fmt(f))?;
        self.unset.iter().try_for_each(|name| write!(f, " {name}=''"))?;
        self.added_disk_bytes.iter().try_for_each(|bytes| write!(f, " disk=+{}", size::print(*bytes)))?;
        if self.force {
            f.write_str(" force=yes")?;
        }
        self.owner.iter().try_for_each(|owner| write!(f, " owner={}", quote(owner)))
    }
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
        /// It is killed in the same way, and after a wait its local disks are restored on another node.
        Restore = "restore",
    }
);
