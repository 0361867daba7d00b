//! Applies the commands of VMs: creation, verbs and reports.

use super::VmTransition;
use super::boot::{check_boot, check_image_change, resolve_boot};
use super::disk::check_failover;
use super::lifecycle::{OnNoCapacity, apply_vm_change, store_vm};
use super::migration::apply as migration;
use super::snapshot;
use crate::network::attachment::check_publishable;
use crate::network::{check_low_ports, check_service_ports};
use crate::scheduler::capacity::capacity_freed;
use crate::scheduler::vm_placement::{check_disk_resize, place};
use crate::transaction::Transaction;
use crate::{
    AccessTarget, ActualState, Conditions, DesiredState, EventKind, Node, ObjectKind, Operation, Reply, SpecChanges,
    Vm, VmId, VmReport, VmSpec, VmVerb,
};
use blixard_text::Refusal;
use blixard_util::mutants::{Mutant, injected};
use std::net::IpAddr;
use std::sync::Arc;

pub(crate) fn create_vm(tx: &mut Transaction<'_>, vm_name: Option<&str>, spec: &VmSpec) -> Result<Reply, Refusal> {
    let vm = admit_vm(tx, vm_name, spec)?;
    let reply = Reply::Created(vm.id.0);
    store_vm(tx, vm, EventKind::Created);
    Ok(reply)
}

/// Checks a new VM against the rules and its owner's quota, and allocates its id and address. The caller stores it.
pub(super) fn admit_vm(tx: &mut Transaction<'_>, vm_name: Option<&str>, spec: &VmSpec) -> Result<Vm, Refusal> {
    spec.check()?;
    let shared_storage = tx.state.nodes.shared_storage();
    check_failover(spec, shared_storage.as_ref())?;
    if let Some(vm_name) = vm_name {
        tx.state.vms.check_name(vm_name, None)?;
    }
    tx.state.images.check_ready(&spec.image)?;
    let (spec, boot) = resolve_boot(&tx.state.images, spec)?;
    check_boot(&tx.state.images, &spec, boot.as_ref())?;
    // The defaults taken from the image must be within bounds too.
    spec.check()?;
    check_failover(&spec, shared_storage.as_ref())?;
    snapshot::check_schedule(&spec)?;
    let id = tx.state.vms.next_id()?;
    check_low_ports(tx.state, tx.user(), &spec.publish, &[])?;
    tx.state.vms.check_ports_free(id, &spec.publish)?;
    check_service_ports(tx.state, &spec.publish)?;
    check_publishable(tx.state, &spec)?;
    let ip = tx.state.ipam.allocate(spec.pool(), id.0, spec.ip, tx.cx.now, tx.cx.seq)?;
    tx.cx.touch(ObjectKind::Pool);
    let vm = Vm {
        boot: boot.map(Arc::new),
        shared_storage: shared_storage.filter(|_| spec.disk_bytes.is_some()),
        ..Vm::new(id, vm_name, &spec, tx.user(), ip, tx.cx.now)
    };
    tx.state.check_user_quota(&vm.owner, vm.usage())?;
    Ok(vm)
}

pub(crate) fn vm_verb(
    tx: &mut Transaction<'_>,
    id: VmId,
    verb: &VmVerb,
    conditions: &Conditions,
) -> Result<Reply, Refusal> {
    let mut vm = tx.state.vms.existing(id)?;
    tx.check_permission(AccessTarget::Vm(id), Operation::Control, format_args!("vm {id}"))?;
    conditions.check_version(format_args!("vm {id}"), vm.version)?;
    let charged = vm.usage();
    // After the restore of a cluster backup a shared disk has no node, and only a node can remove its files.
    if matches!(verb, VmVerb::Delete | VmVerb::RemoveSnapshot { .. }) && vm.node.is_none() && vm.generation > 0 {
        let has_disk = |node: &&Node| vm.shared_storage.is_some() && node.platform.shared_storage == vm.shared_storage;
        vm.node = tx.state.nodes.iter().filter(has_disk).max_by_key(|node| node.is_live()).map(|node| node.id);
    }
    let change = match verb {
        VmVerb::Start => vm.start(),
        VmVerb::Stop { grace_ms } => {
            let grace_ms = grace_ms.unwrap_or(vm.spec.grace_ms);
            VmSpec::check_grace(grace_ms)?;
            vm.stop(grace_ms)
        }
        VmVerb::Kill => vm.stop(0),
        VmVerb::Restart => vm.restart(),
        VmVerb::Pause => vm.check_not_migrating().and_then(|()| vm.pause()),
        VmVerb::Resume => vm.resume(),
        VmVerb::Delete => snapshot::check_not_read(tx.state, &vm, None).and_then(|()| vm.delete()),
        VmVerb::Set { name, changes } => set_vm(tx, &mut vm, name.as_deref(), changes),
        VmVerb::Address { pool, ip } => change_address(tx, &mut vm, pool.as_deref(), *ip),
        VmVerb::Userdata { text } => vm.set_userdata(text),
        VmVerb::PlaceDisk => place_disk(tx, &mut vm),
        VmVerb::Snapshot { name, origin } => snapshot::take(tx, &mut vm, name.as_deref(), *origin),
        VmVerb::Clone { snapshot: from, name } => return snapshot::clone_vm(tx, &vm, from, name.as_deref()),
        VmVerb::Revert { name } => snapshot::revert(&mut vm, name),
        VmVerb::RemoveSnapshot { name } => snapshot::remove(tx.state, &mut vm, name),
        VmVerb::Migrate { node, bandwidth } => migration::migrate(tx, &mut vm, node.as_deref(), *bandwidth),
        VmVerb::MigrateCancel => migration::cancel(tx.state, &mut vm),
    }?;
    let needed = if change == VmTransition::Start { vm.running_usage() } else { vm.usage() };
    tx.state.check_user_quota(&vm.owner, needed.minus(charged))?;
    apply_vm_change(tx, vm, change, OnNoCapacity::Refuse)
}

fn set_vm(
    tx: &Transaction<'_>,
    vm: &mut Vm,
    vm_name: Option<&str>,
    changes: &SpecChanges,
) -> Result<VmTransition, Refusal> {
    let name = match vm_name {
        Some("") => None,
        Some(vm_name) => {
            tx.state.vms.check_name(vm_name, Some(vm.id))?;
            Some(vm_name.into())
        }
        None => vm.name.clone(),
    };
    let spec = Arc::new(vm.spec.with_changes(changes));
    check_boot(&tx.state.images, &spec, vm.boot.as_deref())?;
    spec.check()?;
    let adds_disk = vm.is_diskless() && spec.disk_bytes.is_some();
    if adds_disk {
        vm.shared_storage = tx.state.nodes.shared_storage();
    }
    check_failover(&spec, vm.shared_storage.as_ref())?;
    snapshot::check_schedule(&spec)?;
    if spec.image != vm.spec.image {
        tx.state.images.check_ready(&spec.image)?;
        check_image_change(&tx.state.images, vm, &spec.image)?;
    }
    check_low_ports(tx.state, tx.user(), &spec.publish, &vm.spec.publish)?;
    tx.state.vms.check_ports_free(vm.id, &spec.publish)?;
    check_service_ports(tx.state, changes.publish.as_deref().unwrap_or_default())?;
    check_publishable(tx.state, &spec)?;
    if vm.disk_move.is_some() && spec.disk_bytes != vm.spec.disk_bytes {
        return Err(Refusal::busy(format!(
            "vm {} is busy: its disk is being moved to another node; wait for the move to finish",
            vm.id
        )));
    }
    if spec.disk_bytes != vm.spec.disk_bytes {
        vm.check_no_disk_job()?;
        vm.check_not_migrating()?;
    }
    check_disk_resize(tx.state, vm, spec.disk_bytes)?;
    if adds_disk {
        vm.add_disk()?;
    }
    vm.set(name, spec)
}

fn change_address(
    tx: &mut Transaction<'_>,
    vm: &mut Vm,
    pool: Option<&str>,
    ip: Option<IpAddr>,
) -> Result<VmTransition, Refusal> {
    let matches_current = pool.is_none_or(|pool| pool == vm.spec.pool()) && ip.is_none_or(|ip| vm.ip == Some(ip));
    // A request with neither pool nor address asks for a different address.
    if matches_current && (pool, ip) != (None, None) && vm.actual != ActualState::Deleting {
        if ip.is_none_or(|ip| vm.spec.ip == Some(ip)) {
            return Ok(VmTransition::Unchanged);
        }
        vm.spec = Arc::new(VmSpec { ip, ..VmSpec::clone(&vm.spec) });
        return Ok(VmTransition::Changed(EventKind::Set));
    }
    vm.check_not_active("its address can be changed")?;
    let pool = pool.map_or_else(|| vm.spec.pool.clone(), |pool| Some(pool.to_owned()));
    let spec = VmSpec { pool, ip, ..VmSpec::clone(&vm.spec) };
    check_publishable(tx.state, &spec)?;
    // The old address is quarantined, so it is not allocated again here.
    tx.state.ipam.release_holder(vm.id.0, tx.cx.now, tx.cx.seq);
    vm.ip = Some(tx.state.ipam.allocate(spec.pool(), vm.id.0, ip, tx.cx.now, tx.cx.seq)?);
    vm.spec = Arc::new(spec);
    tx.cx.touch(ObjectKind::Pool);
    Ok(VmTransition::Changed(EventKind::Set))
}

/// Chooses a node for a disk that has none, so that it can be written before the VM starts.
fn place_disk(tx: &Transaction<'_>, vm: &mut Vm) -> Result<VmTransition, Refusal> {
    if vm.disk_node().is_some() {
        return Ok(VmTransition::Unchanged);
    }
    vm.check_disk_writable()?;
    let placed = place(tx.state, vm, None).or_else(|_no_capacity| place(tx.state, &vm.as_disk_only(), None))?;
    (vm.node, vm.placement_reason) = (Some(placed.node), Some("its disk was written there".into()));
    // Only a VM that has had a generation can have files on a node.
    (vm.desired, vm.actual, vm.generation) = (DesiredState::Stopped, ActualState::Stopped, vm.generation.max(1));
    Ok(VmTransition::Changed(EventKind::Stopped))
}

pub(crate) fn vm_report(
    tx: &mut Transaction<'_>,
    id: VmId,
    generation: u64,
    report: &VmReport,
) -> Result<Reply, Refusal> {
    let mut vm = tx.state.vms.existing(id)?;
    if let VmReport::DiskWrite(write) = report {
        let change = vm.disk_write_reported(tx.cx.node, write)?;
        // The write tied a shared disk to its node.
        if vm.shared_storage.is_some() {
            capacity_freed(tx);
        }
        return apply_vm_change(tx, vm, change, OnNoCapacity::Wait);
    }
    if let VmReport::Migration { id, report } = report {
        return migration::reported(tx, vm, *id, report);
    }
    if vm.node != Some(tx.cx.node) {
        return Err(Refusal::denied(format!("no permission: vm {id} is not placed on node {}", tx.cx.node)));
    }
    if let VmReport::DiskJob { job, outcome } = report {
        let change = snapshot::job_reported(tx.state, &mut vm, *job, outcome);
        // A drain, or a start on another node, may have been waiting for the job.
        capacity_freed(tx);
        return apply_vm_change(tx, vm, change, OnNoCapacity::Wait);
    }
    if generation != vm.generation && !injected(Mutant::Generation) {
        let message =
            format!("vm {id} is at generation {}, but the report is for generation {generation}", vm.generation);
        return Err(Refusal::stale(message));
    }
    // The VMs of a node that is down or lost have no known health, whatever was in flight.
    if matches!(report, VmReport::Health { .. }) && !tx.state.nodes.get(tx.cx.node).is_some_and(|node| node.is_live()) {
        return Ok(Reply::Unchanged);
    }
    let change = match report {
        VmReport::SnapshotDue { due_ms } => snapshot::snapshot_due(tx, &mut vm, *due_ms),
        VmReport::Hardware(hardware) => {
            hardware.check()?;
            tx.state.vms.annotate(tx.cx, Vm { hardware: Some(Arc::new(hardware.clone())), ..vm });
            return Ok(Reply::Done);
        }
        _ => vm.report(report, tx.cx.now)?,
    };
    apply_vm_change(tx, vm, change, OnNoCapacity::Wait)
}
