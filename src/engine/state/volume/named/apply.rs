//! The verbs of named volumes.

use super::NamedVolume;
use super::placement::check_fits;
use super::settle::{remove_volume, store_volume};
use crate::attr_table::syntax::Syntax;
use crate::rules::{RULES_VOLUME_LIFECYCLE, RULES_VOLUMES};
use crate::transaction::Transaction;
use crate::vm::spec::{BANDWIDTH, DISK_SIZE, IOPS, Mount};
use crate::{AccessTarget, Conditions, EventKind, Permission, Reply, State, VmTransition, VolumeId};
use blixard_text::attrs::quote;
use blixard_text::{Message, Refusal, message, size, yes_no};
use blixard_util::added;
use serde::{Deserialize, Serialize};
use std::fmt;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum VolumeVerb {
    Set(VolumeChanges),
    Delete,
    /// Asks the nodes again for a missing volume.
    Search,
}

/// The attributes of `new` and `set`. None keeps a value.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeChanges {
    pub bytes: Option<u64>,
    /// `size=+SIZE`.
    pub added_bytes: Option<u64>,
    pub iops: Option<u32>,
    pub bandwidth: Option<u64>,
    pub backup: Option<bool>,
    pub owner: Option<String>,
    /// Only `new` takes it.
    #[serde(default)]
    pub storage: Option<String>,
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    pub protect: Option<bool>,
}

impl VolumeChanges {
    /// The rules that these changes need.
    pub(crate) fn since(&self) -> u8 {
        if self.protect.is_some() { RULES_VOLUME_LIFECYCLE } else { RULES_VOLUMES }
    }

    pub(crate) fn apply(&self, tx: &Transaction<'_>, volume: &mut NamedVolume) -> Result<(), Refusal> {
        if let Some(owner) = self.owner.as_deref().filter(|owner| **owner != *volume.owner) {
            tx.check_permission(AccessTarget::Cluster, Permission::Administer, "owner=")?;
            tx.state.users.existing(owner)?;
            volume.check_detached()?;
            volume.owner = owner.into();
        }
        volume.is_protected = self.protect.unwrap_or(volume.is_protected);
        let settings = &mut volume.settings;
        let bytes = self.bytes.unwrap_or(settings.bytes).saturating_add(self.added_bytes.unwrap_or_default());
        if bytes < settings.bytes {
            let current = size::print(settings.bytes);
            return Err(Refusal::invalid(format!("invalid size=: the volume is already {current} and cannot shrink")));
        }
        settings.bytes = bytes;
        settings.iops = self.iops.unwrap_or(settings.iops);
        settings.bandwidth = self.bandwidth.unwrap_or(settings.bandwidth);
        settings.skips_backups = self.backup.map_or(settings.skips_backups, |backup| !backup);
        DISK_SIZE.check("size", &settings.bytes)?;
        IOPS.check("iops", &settings.iops)?;
        BANDWIDTH.check("bandwidth", &settings.bandwidth)
    }
}

pub(crate) fn volume_verb(
    tx: &mut Transaction<'_>,
    id: VolumeId,
    verb: &VolumeVerb,
    conditions: &Conditions,
) -> Result<Reply, Refusal> {
    let mut volume = tx.state.volumes.existing(id)?;
    tx.check_permission(AccessTarget::Volume(id), Permission::Control, format_args!("volume '{}'", volume.name))?;
    conditions.check_version(format_args!("volume '{}'", volume.name), volume.version)?;
    volume.check_not_handed_over()?;
    match verb {
        VolumeVerb::Set(changes) => return set(tx, &volume, changes),
        VolumeVerb::Delete if tx.state.volumes.is_read(id) => {
            return Err(volume.busy("it is being copied; wait for that"));
        }
        VolumeVerb::Delete => {
            volume.check_not_awaiting_node(tx.state)?;
            volume.check_unprotected()?;
            check_not_mounted(tx.state, &volume)?;
            volume.check_detached()?;
            remove_volume(tx, &volume);
            record_in_snapshots(tx, &volume);
        }
        VolumeVerb::Search if volume.contents.search().is_none() => return Ok(Reply::Unchanged),
        VolumeVerb::Search => {
            volume.contents.repeat_search(tx.cx.seq);
            store_volume(tx, volume, None);
        }
    }
    Ok(Reply::Done)
}

/// The layers go with a deleted volume, and a later revert should say what it lacks.
fn record_in_snapshots(tx: &mut Transaction<'_>, volume: &NamedVolume) {
    if !tx.rules().records_evidence_for_warnings() {
        return;
    }
    for layer in &volume.layers {
        let Some(vm) = layer.vm else { continue };
        tx.update_vm(vm, |_, vm| {
            let Some(snapshot) = vm.volume.snapshot_mut(layer.id) else { return VmTransition::Unchanged };
            snapshot.deleted_volumes.push(volume.name.clone());
            VmTransition::Observed
        });
    }
}

pub(crate) fn set(tx: &mut Transaction<'_>, old: &NamedVolume, changes: &VolumeChanges) -> Result<Reply, Refusal> {
    let mut volume = old.clone();
    changes.apply(tx, &mut volume)?;
    if volume == *old {
        return Ok(Reply::Unchanged);
    }
    let growth = volume.settings.bytes.saturating_sub(old.settings.bytes);
    volume.nodes().try_for_each(|node| check_fits(tx.state, node, &volume, growth))?;
    let needed = if volume.owner == old.owner { volume.usage().minus(old.usage()) } else { volume.usage() };
    tx.state.check_user_quota(&volume.owner, needed)?;
    if let Some(vm) = volume.vm.and_then(|id| tx.state.vms.get(id))
        && vm.power.is_active()
    {
        tx.edit_vm(vm.id, |tx, vm| {
            vm.request_device_settings(tx.cx.seq)?;
            Ok(VmTransition::Changed(EventKind::Set))
        })?;
    }
    store_volume(tx, volume, Some(EventKind::Set));
    Ok(Reply::Done)
}

/// Detaching alone would leave a container that cannot start, so its volume needs other advice.
fn check_not_mounted(state: &State, volume: &NamedVolume) -> Result<(), Refusal> {
    let Some(vm) = volume.vm.and_then(|id| state.vms.get(id)) else { return Ok(()) };
    let is_this = |mount: &&Mount| state.volume_of_mount(vm, mount).is_some_and(|mounted| mounted.id == volume.id);
    let Some(mount) = vm.spec.service.mounts.iter().find(is_this) else { return Ok(()) };
    let unmount = Message::write(format!("vms/{}/ctl", vm.id), format!("set mount-={}", mount.volume));
    Err(volume.busy(message!("vm ", vm.id, " mounts it; delete that VM, or detach it first, after ", unmount)))
}

impl NamedVolume {
    pub fn check_detached(&self) -> Result<(), Refusal> {
        self.vm.map_or(Ok(()), |vm| Err(self.busy(message!("it is attached to vm ", vm, "; detach it first"))))
    }
}

/// Each attribute after a space.
impl fmt::Display for VolumeChanges {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let attributes = [
            ("size=", self.bytes.map(size::print)),
            ("size=+", self.added_bytes.map(size::print)),
            ("iops=", self.iops.map(|iops| iops.to_string())),
            ("bandwidth=", self.bandwidth.map(size::print)),
            ("backup=", self.backup.map(|backup| yes_no::print(backup).to_owned())),
            ("protect=", self.protect.map(|protect| yes_no::print(protect).to_owned())),
            ("storage=", self.storage.as_deref().map(|storage| quote(storage).into_owned())),
            ("owner=", self.owner.as_deref().map(|owner| quote(owner).into_owned())),
        ];
        attributes.iter().try_for_each(|(key, value)| value.iter().try_for_each(|value| write!(f, " {key}{value}")))
    }
}

impl fmt::Display for VolumeVerb {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            VolumeVerb::Set(changes) => write!(f, "set{changes}"),
            VolumeVerb::Delete => f.write_str("delete"),
            VolumeVerb::Search => f.write_str("search"),
        }
    }
}
