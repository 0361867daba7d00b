//! Changes to a VM's name, owner, spec and address.

use super::boot::{check_boot, check_image_change};
use super::device::nic::set_nics;
use super::image_names::refers_to_image;
use super::service::{attach_mounts, change_image, check_secrets};
use super::start_order::check_no_cycle;
use super::uploads::check_uploads;
use super::verbs::add_disk;
use super::{VmTransition, check_not_active};
use crate::attr_table::Heir;
use crate::backup::owners::record_new_owner;
use crate::call::deferred::check_nothing_deferred;
use crate::family::inherit;
use crate::hostdev::assign::set_hostdevs;
use crate::job::spec::syntax::check_env_rules;
use crate::network::attachment::check_publishable;
use crate::network::{check_low_ports, check_service_ports, named_hosts};
use crate::operation::admit::admit;
use crate::scheduler::compatibility::check_live_features;
use crate::scheduler::vm_placement::check_disk_resize;
use crate::transaction::Transaction;
use crate::volume::location::check_storage;
use crate::volume::named::attach::{attach_missing, check_volume_failover};
use crate::volume::{snapshot, storage_id};
use crate::{
    AccessTarget, ActualState, EventKind, ObjectKind, OperationKind, Permission, PortForward, Reply, SpecChanges,
    State, TreeAccess, Usage, Vm, VmDraft, VmSpec,
};
use blixard_text::Refusal;
use std::net::IpAddr;
use std::sync::Arc;

pub(crate) fn set_vm(
    tx: &mut Transaction<'_>,
    vm: &mut VmDraft,
    vm_name: Option<&str>,
    changes: &SpecChanges,
) -> Result<VmTransition, Refusal> {
    let name = match vm_name {
        Some("") => None,
        Some(vm_name) => {
            blixard_text::name::check(vm_name)?;
            tx.for_confined(tx.state.vms.check_name(vm_name, Some(vm.id)), "that name already exists")?;
            Some(vm_name.into())
        }
        None => vm.name.clone(),
    };
    let spec = Arc::new(vm.spec.with_changes(&*changes.resolved(&vm.spec)?));
    prepare_spec(tx, vm, &spec, changes.publish.as_deref().unwrap_or_default(), changes.force)?;
    check_no_cycle(tx.state, vm.id, &vm.owner, name.as_deref(), &spec)?;
    if vm.name.is_some() && vm.name != name && tx.rules().records_evidence_for_warnings() {
        vm.former_name = vm.name.clone();
    }
    let mut change = vm.set(name, spec)?;
    vm.forget_revoked_secrets(tx.state);
    if changes.service.mounts.is_some() && !has_mounted_volumes(vm) {
        attach_mounts(tx, vm)?;
        change = VmTransition::Changed(EventKind::Set);
    }
    // Even the same value starts the time again.
    if changes.expires_ms.is_some() || changes.unsets("expires") {
        vm.expires_at_ms = vm.spec.expiry_ms(tx.cx.now);
        change = VmTransition::Changed(EventKind::Set);
    }
    let Some(owner) = changes.owner.as_deref().filter(|owner| **owner != *vm.owner) else { return Ok(change) };
    change_owner(tx, vm, owner).map(|()| VmTransition::Changed(EventKind::Set))
}

/// Gives a VM a whole new spec. Values that the cluster chooses, and its protection, stay unless they are given.
pub(crate) fn redefine(
    tx: &mut Transaction<'_>,
    old: &Vm,
    given: &VmSpec,
    owner: Option<&str>,
) -> Result<Reply, Refusal> {
    tx.check_vm_permission(old.id, Permission::Control)?;
    check_nothing_deferred(tx.state, old)?;
    // An admin who adds a line may not know that a user has a VM of that name.
    let is_of_admin = tx.state.may(&old.owner, AccessTarget::Cluster, Permission::Administer);
    if owner.is_none() && *old.owner != *tx.user() && !is_of_admin {
        let (name, owner) = (old.display_name(), &old.owner);
        return Err(Refusal::exists(format!("{name} exists, and is another user's; add owner={owner} to change it")));
    }
    let current = storage_id::name_of(old.volume.shared_storage.as_deref());
    if let Some(wanted) = given.storage.as_ref().filter(|wanted| !old.spec.is_diskless() && *wanted != current) {
        return Err(Refusal::invalid(format!(
            "invalid storage={wanted}: its disk is on '{current}'; use 'move' first"
        )));
    }
    tx.edit_vm(old.id, |tx, vm| {
        if given.pool() != old.spec.pool() || given.ip.is_some() {
            change_address(tx, vm, Some(given.pool()), given.ip)?;
        }
        let spec = Arc::new(redefined_spec(&vm.spec, given));
        let new_owner = owner.filter(|owner| **owner != *old.owner);
        let has_volumes = given.volumes.iter().all(|name| tx.state.volumes.is_attached(name, old));
        if spec == old.spec && new_owner.is_none() && has_volumes && has_mounted_volumes(old) {
            return Ok(VmTransition::Unchanged);
        }
        prepare_spec(tx, vm, &spec, if spec.publish == old.spec.publish { &[] } else { &spec.publish }, false)?;
        check_no_cycle(tx.state, vm.id, &vm.owner, old.name.as_deref(), &spec)?;
        vm.set(old.name.clone(), spec)?;
        vm.forget_revoked_secrets(tx.state);
        vm.fit_change_to_memory(tx.rules())?;
        if vm.spec.expires_ms != old.spec.expires_ms {
            vm.expires_at_ms = vm.spec.expiry_ms(tx.cx.now);
        }
        if let Some(owner) = new_owner {
            change_owner(tx, vm, owner)?;
        }
        attach_missing(tx, vm, &given.volumes)?;
        attach_mounts(tx, vm)?;
        check_quota(tx.state, vm, vm.usage())?;
        Ok(VmTransition::Changed(EventKind::Set))
    })
}

fn redefined_spec(kept: &VmSpec, given: &VmSpec) -> VmSpec {
    VmSpec {
        pool: kept.pool.clone(),
        storage: given.storage.clone().or(kept.storage.clone()),
        disk_bytes: given.disk_bytes.or(kept.disk_bytes),
        firmware: given.firmware.or(kept.firmware),
        hardware: given.hardware.filter(|layout| *layout != kept.hardware.unwrap_or_default()).or(kept.hardware),
        ejected: given.ejected.or(kept.ejected),
        mac: given.mac.or(kept.mac),
        uuid: given.uuid.clone().or(kept.uuid.clone()),
        // Unlike no value, `none` unmounts the tree in a running guest.
        tree: given.tree.or(kept.tree.and(Some(TreeAccess::None))),
        protect: given.protect.filter(|protect| *protect != kept.is_protected()).or(kept.protect),
        volumes: Vec::new(),
        ..given.clone()
    }
}

impl State {
    /// True only if this user's declaration of the VM would be accepted and change nothing. It is much cheaper than a
    /// rehearsal, to which it leaves the rarer cases.
    pub fn is_as_declared(&self, user: &str, vm: &Vm, given: &VmSpec, owner: Option<&str>) -> bool {
        let needed = if *vm.owner == *user { Permission::Create } else { Permission::Administer };
        let is_allowed = self.may(user, AccessTarget::Cluster, needed)
            && self.may(user, AccessTarget::Vm(vm.id), Permission::Control);
        let is_busy = vm.power.actual == ActualState::Deleting || check_nothing_deferred(self, vm).is_err();
        if !is_allowed || owner.unwrap_or(user) != &*vm.owner || is_busy {
            return false;
        }
        let keeps_address = given.pool() == vm.spec.pool() && (given.ip.is_none() || given.ip == vm.ip);
        let keeps_disks = given.storage.is_none() && given.volumes.is_empty() && has_mounted_volumes(vm);
        keeps_address && keeps_disks && redefined_spec(&vm.spec, given) == *vm.spec
    }
}

fn has_mounted_volumes(vm: &Vm) -> bool {
    vm.spec.service.mounts.iter().all(|mount| vm.devices.has_serial(&mount.volume))
}

fn change_owner(tx: &mut Transaction<'_>, vm: &mut VmDraft, owner: &str) -> Result<(), Refusal> {
    tx.check_permission(AccessTarget::Cluster, Permission::Administer, "owner=")?;
    tx.state.users.existing(owner)?;
    let spec = VmSpec::ATTRIBUTES.inherited(&vm.spec, Heir::NewOwner);
    if spec != *vm.spec {
        vm.set(vm.name.clone(), spec.into())?;
        vm.forget_revoked_secrets(tx.state);
        vm.check_fits_memory(tx.rules())?;
    }
    vm.owner = owner.into();
    record_new_owner(tx, vm.owner_entry());
    Ok(())
}

/// Checks that the VM can take the spec, and prepares its volume for it.
fn prepare_spec(
    tx: &mut Transaction<'_>,
    vm: &mut VmDraft,
    spec: &VmSpec,
    new_ports: &[PortForward],
    force: bool,
) -> Result<(), Refusal> {
    check_boot(tx.state, spec, vm.boot.image.as_deref())?;
    check_env_rules(&spec.service.env, tx.rules())?;
    spec.check()?;
    tx.check_spec_rights(Some(&vm.spec), spec)?;
    inherit::check_change(tx.state, vm.id, spec)?;
    check_secrets(tx, &vm.owner, Some(&vm.spec), spec)?;
    check_uploads(tx, Some(&vm.spec), spec)?;
    named_hosts::check_vm(tx.state, Some(&vm.spec), spec)?;
    if let Some(mac) = spec.mac.filter(|mac| *mac != vm.mac()) {
        check_not_active(vm, "its MAC address can be changed")?;
        tx.for_confined(tx.state.vms.check_mac_free(mac), "mac=: that address exists already")?;
    }
    let adds_disk = vm.spec.is_diskless() && spec.disk_bytes.is_some();
    if adds_disk {
        vm.volume.shared_storage = tx.state.storage_id(spec.storage.as_deref())?;
    }
    check_storage(spec, vm.volume.shared_storage.as_ref())?;
    snapshot::check_schedule(spec)?;
    if spec.image != vm.spec.image {
        vm.check_not_in(OperationKind::Update)?;
        // A VM can go back to an absent version, because its own disk has that.
        let is_absent = tx.state.images.named(&spec.image).is_some_and(|image| image.is_absent());
        if !is_absent || !refers_to_image(vm, &spec.image) {
            tx.check_image_ready(&spec.image)?;
        }
        if vm.boot.is_container() && tx.rules().has_container_services() {
            change_image(tx.state, vm, &spec.image, force)?;
        } else {
            check_image_change(&tx.state.images, vm, &spec.image)?;
        }
    }
    prepare_devices(tx, vm, spec)?;
    check_low_ports(tx.state, tx.user(), &spec.publish, &vm.spec.publish)?;
    let ports = tx.state.vms.check_ports_free(vm.id, &spec.publish);
    tx.for_confined(ports, "publish=: a port exists already on another VM; choose another host port")?;
    check_service_ports(tx.state, new_ports)?;
    check_publishable(tx.state, spec)?;
    if spec.disk_bytes != vm.spec.disk_bytes {
        admit(tx.state, vm, OperationKind::GrowDisk)?;
    }
    check_disk_resize(tx.state, vm, spec.disk_bytes)?;
    if adds_disk {
        add_disk(vm)?;
        // The VM may have had a disk after the backup that this cluster was restored from.
        if tx.rules().tracks_disk_contents() {
            vm.volume.id = vm.volume.id.successor(tx.cx.now);
        }
    }
    Ok(())
}

fn prepare_devices(tx: &mut Transaction<'_>, vm: &mut VmDraft, spec: &VmSpec) -> Result<(), Refusal> {
    tx.state.volumes.attached_to(vm).try_for_each(|volume| check_volume_failover(spec, volume))?;
    check_live_features(tx.state, vm, spec)?;
    // The name may have passed to another image.
    if vm.spec.is_ejected() && !spec.is_ejected() {
        return Err(Refusal::invalid("invalid ejected=no: an ISO goes back into a drive with cdrom= or 'insert'"));
    }
    if (spec.iops, spec.bandwidth) != (vm.spec.iops, vm.spec.bandwidth) {
        vm.request_device_settings(tx.cx.seq)?;
    }
    set_hostdevs(tx.state, vm, &spec.hostdevs)?;
    if spec.nics == vm.spec.nics { Ok(()) } else { set_nics(tx, vm, &spec.nics) }
}

pub(super) fn change_address(
    tx: &mut Transaction<'_>,
    vm: &mut VmDraft,
    pool: Option<&str>,
    ip: Option<IpAddr>,
) -> Result<VmTransition, Refusal> {
    let matches_current = pool.is_none_or(|pool| pool == vm.spec.pool()) && ip.is_none_or(|ip| vm.ip == Some(ip));
    // A request with neither pool nor address asks for a different address.
    if matches_current && (pool, ip) != (None, None) && vm.power.actual != ActualState::Deleting {
        if ip.is_none_or(|ip| vm.spec.ip == Some(ip)) {
            return Ok(VmTransition::Unchanged);
        }
        vm.spec = Arc::new(VmSpec { ip, ..VmSpec::clone(&vm.spec) });
        return Ok(VmTransition::Changed(EventKind::Set));
    }
    check_not_active(vm, "its address can be changed")?;
    let pool = pool.map_or_else(|| vm.spec.pool.clone(), |pool| Some(pool.to_owned()));
    let spec = VmSpec { pool, ip, ..VmSpec::clone(&vm.spec) };
    spec.check_nics()?;
    tx.check_spec_rights(Some(&vm.spec), &spec)?;
    check_publishable(tx.state, &spec)?;
    named_hosts::check_vm(tx.state, Some(&vm.spec), &spec)?;
    // The old address is quarantined, so it is not allocated again here.
    tx.state.ipam.release(vm.spec.pool(), vm.id.0, tx.cx.now, tx.cx.seq);
    vm.ip = Some(tx.state.ipam.allocate(spec.pool(), vm.id.0, ip, tx.cx.now, tx.cx.seq)?);
    vm.spec = Arc::new(spec);
    tx.cx.touch(ObjectKind::Pool);
    Ok(VmTransition::Changed(EventKind::Set))
}

/// Checks what a changed VM needs beyond what its owner is charged for it already.
pub(crate) fn check_quota(state: &State, vm: &Vm, needed: Usage) -> Result<(), Refusal> {
    let charged = state.vms.get(vm.id).filter(|stored| stored.owner == vm.owner).map(|stored| stored.usage());
    state.check_user_quota(&vm.owner, needed.minus(charged.unwrap_or_default()))
}
