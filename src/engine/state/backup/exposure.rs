//! The recovery point of a VM: what it would lose if the host of its local disks died now.

use super::{BackupRecord, Plan};
use crate::{ActualState, DiskJobEvent, EventKind, NamedVolume, NodeId, OperationKind, SnapshotId, State, Vm};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// A VM's last backup by one plan.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecoveryPoint {
    /// The cluster time of its data, which is older than the end of the backup.
    pub taken_ms: u64,
    /// None if the plan has kept no snapshot.
    snapshot: Option<SnapshotId>,
    /// False if the VM had never started.
    has_first_disk: bool,
    /// Their identities, which outlast a restore.
    volumes: Vec<String>,
    /// The plan's `node=` and `dir=` at the time. A recovery looks only where they point now.
    node: String,
    dir: String,
}

impl RecoveryPoint {
    /// The backup that the plan has just completed, for the round that was requested at this time.
    pub(super) fn of(state: &State, plan: &Plan, vm: &Vm, requested_ms: u64) -> RecoveryPoint {
        let base = vm.volume.snapshots.iter().rfind(|snapshot| snapshot.base_of == Some(plan.id));
        let base = base.filter(|base| base.created.millis() >= requested_ms);
        let mut volumes = Vec::new();
        for volume in state.volumes.attached_to(vm) {
            let is_in_snapshot = base.is_none_or(|base| volume.layer(vm.id, base.id).is_some());
            if is_in_snapshot && !volume.settings.skips_backups {
                volumes.push(volume.identity());
            }
        }
        RecoveryPoint {
            taken_ms: base.map_or(requested_ms, |base| base.created.millis()),
            snapshot: base.map(|base| base.id),
            has_first_disk: !vm.spec.is_diskless() && vm.power.actual != ActualState::Defined,
            volumes,
            node: plan.spec.node.clone(),
            dir: plan.spec.dir.clone(),
        }
    }

    fn has(&self, volume: &NamedVolume) -> bool {
        self.volumes.contains(&volume.identity())
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Exposure {
    /// The time of the data in its newest backup on another node.
    pub recovery_point_ms: Option<u64>,
    /// How long it has been able to write since then. None if that backup has none of its local disks.
    pub loss_ms: Option<u64>,
    pub is_first_disk_unsaved: bool,
    /// The names of the local volumes that the backup lacks.
    pub unsaved_volumes: Vec<Arc<str>>,
}

impl Exposure {
    pub fn has_unsaved_disks(&self) -> bool {
        self.is_first_disk_unsaved || !self.unsaved_volumes.is_empty()
    }
}

impl State {
    /// None if the VM has no local data, or if its backup was made under rules that did not record enough.
    pub fn exposure(&self, vm: &Vm, now_ms: u64) -> Option<Exposure> {
        let hosts = self.hosts_of_local_data(vm);
        if hosts.is_empty() {
            return None;
        }
        let mut newest: Option<&RecoveryPoint> = None;
        let mut has_unknown_backup = false;
        for record in &vm.recovery.backups {
            let Some(plan) = self.plans.get(record.plan) else { continue };
            if !self.is_apart_from(plan, &hosts) || self.is_plan_lost(plan) {
                // A recovery could not read it.
                continue;
            }
            has_unknown_backup |= record.last_success_ms.is_some() && record.point.is_none();
            if let Some(point) = record.point_in(plan)
                && newest.is_none_or(|other| other.taken_ms < point.taken_ms)
            {
                newest = Some(point);
            }
        }
        if newest.is_none() && has_unknown_backup {
            return None;
        }

        let has_first_disk = has_local_first_disk(vm);
        let is_first_disk_saved = has_first_disk && newest.is_some_and(|point| point.has_first_disk);
        let (saved, unsaved): (Vec<_>, Vec<_>) =
            self.local_volumes(vm).partition(|volume| newest.is_some_and(|point| point.has(volume)));
        let useful = newest.filter(|_| is_first_disk_saved || !saved.is_empty());
        let until_ms = hosts.iter().find_map(|host| self.writes_ended_ms(vm, *host)).unwrap_or(now_ms);
        let loss_ms = useful.map(|point| match last_write_ms(vm, point, &saved) {
            // The cluster's time advances in steps, so a later write can have the time of the snapshot.
            Some(written_ms) => written_ms.min(until_ms).saturating_sub(point.taken_ms).max(1),
            None => 0,
        });
        Some(Exposure {
            recovery_point_ms: useful.map(|point| point.taken_ms),
            loss_ms,
            is_first_disk_unsaved: has_first_disk && !is_first_disk_saved,
            unsaved_volumes: unsaved.iter().map(|volume| volume.name.clone()).collect(),
        })
    }

    /// The VMs with a local disk on the plan's own node, which the plan saves and no plan on another node does.
    pub fn vms_beside<'a>(&'a self, plan: &Plan) -> Vec<&'a Vm> {
        let Some(node) = self.nodes.named(&plan.spec.node) else { return Vec::new() };
        let mut found = Vec::new();
        for vm in self.vms.iter().filter(|vm| plan.selects(self, vm)) {
            let hosts = self.hosts_of_local_data(vm);
            let saves_elsewhere = |other: &Plan| self.is_apart_from(other, &hosts) && other.selects(self, vm);
            if hosts.contains(&node.id) && !self.plans.iter().any(saves_elsewhere) {
                found.push(&**vm);
            }
        }
        found
    }

    /// The same for detached volumes.
    pub fn volumes_beside<'a>(&'a self, plan: &Plan) -> Vec<&'a NamedVolume> {
        let Some(node) = self.nodes.named(&plan.spec.node) else { return Vec::new() };
        let mut found: Vec<&NamedVolume> = Vec::new();
        for volume in self.volumes.iter().filter(|volume| plan.selects_detached(volume)) {
            let saves_elsewhere =
                |other: &Plan| self.is_apart_from(other, &[node.id]) && other.selects_detached(volume);
            if volume.is_local() && volume.node == Some(node.id) && !self.plans.iter().any(saves_elsewhere) {
                found.push(volume);
            }
        }
        found
    }

    /// In doubt it is true.
    pub fn has_unsaved_writes(&self, vm: &Vm) -> bool {
        let is_saved = self.exposure(vm, self.now().millis()).is_some_and(|exposure| exposure.loss_ms == Some(0));
        !is_saved && !self.hosts_of_local_data(vm).is_empty()
    }

    pub fn is_plan_lost(&self, plan: &Plan) -> bool {
        self.nodes.named(&plan.spec.node).is_none_or(|node| node.lease.expired)
    }

    /// Whether the loss of its host now would cost more than its `max-loss=` allows.
    pub fn exceeds_max_loss(&self, vm: &Vm, now_ms: u64) -> bool {
        let Some(limit_ms) = vm.spec.max_loss_ms.filter(|_| vm.power.actual != ActualState::Deleting) else {
            return false;
        };
        let Some(exposure) = self.exposure(vm, now_ms) else { return false };
        exposure.has_unsaved_disks() || exposure.loss_ms.is_none_or(|loss_ms| loss_ms > limit_ms)
    }

    /// The plans that could save the VM now, on another node than its own.
    pub fn plans_for_final_save<'a>(&'a self, vm: &'a Vm) -> impl Iterator<Item = &'a Plan> {
        self.plans.iter().filter(move |plan| {
            let node = self.nodes.named(&plan.spec.node);
            let is_usable = node.is_some_and(|node| node.is_live() && Some(node.id) != vm.power.node);
            is_usable && !plan.is_paused && plan.rounds.is_some() && plan.selects(self, vm)
        })
    }

    fn is_apart_from(&self, plan: &Plan, hosts: &[NodeId]) -> bool {
        self.nodes.named(&plan.spec.node).is_some_and(|node| !hosts.contains(&node.id))
    }

    fn local_volumes<'a>(&'a self, vm: &'a Vm) -> impl Iterator<Item = &'a NamedVolume> {
        self.volumes.attached_to(vm).filter(|volume| volume.is_local() && volume.node.is_some())
    }

    /// There are several only while its disks move.
    fn hosts_of_local_data(&self, vm: &Vm) -> Vec<NodeId> {
        let mut hosts = Vec::from_iter(self.local_volumes(vm).filter_map(|volume| volume.node));
        if has_local_first_disk(vm) {
            hosts.extend(vm.disk_node());
        }
        hosts
    }

    /// None unless the host is lost.
    fn writes_ended_ms(&self, vm: &Vm, host: NodeId) -> Option<u64> {
        let node = self.nodes.get(host).filter(|node| node.lease.expired)?;
        Some(if vm.power.may_run_on(host) { node.lost_ms() } else { node.fenced_ms() })
    }
}

impl BackupRecord {
    pub(super) fn is_on(&self, node: &str) -> bool {
        self.point.as_ref().is_some_and(|point| point.node == node)
    }

    fn point_in(&self, plan: &Plan) -> Option<&RecoveryPoint> {
        self.point.as_deref().filter(|point| point.node == plan.spec.node && point.dir == plan.spec.dir)
    }
}

fn has_local_first_disk(vm: &Vm) -> bool {
    vm.has_local_disk() && vm.disk_node().is_some() && !vm.volume.is_missing()
}

/// The latest time at which the VM's data may have changed, if that was after the backup.
fn last_write_ms(vm: &Vm, point: &RecoveryPoint, volumes: &[&NamedVolume]) -> Option<u64> {
    if vm.power.is_active() {
        return Some(u64::MAX);
    }
    let mut last_ms = None;
    for (index, (seq, at, kind)) in vm.history.iter().enumerate() {
        // A snapshot's id is the entry that requested it, or higher in a restored cluster.
        let is_later = at.millis() > point.taken_ms || point.snapshot.is_some_and(|snapshot| seq > snapshot.0);
        // The oldest event stands for those that have been dropped.
        if is_later && (index == 0 || !leaves_data_alone(&kind)) {
            last_ms = Some(at.millis());
        }
    }
    for volume in volumes {
        // A write to a volume needs the removal of its layers, and another VM needs it detached.
        let layer = point.snapshot.and_then(|snapshot| volume.layer(vm.id, snapshot));
        if layer.is_none_or(|layer| layer.was_detached) {
            last_ms = last_ms.max(Some(volume.changed.millis()));
        }
    }
    last_ms
}

/// True for an event that neither writes a disk nor ends a process. In doubt it is false, which overstates the loss.
fn leaves_data_alone(event: &EventKind) -> bool {
    match event {
        // A suspend also takes a snapshot.
        EventKind::DiskJob(DiskJobEvent::Taking | DiskJobEvent::Taken, name) => name.starts_with("backup-"),
        EventKind::DiskJob(DiskJobEvent::Removing | DiskJobEvent::Removed, _) => true,
        EventKind::OperationDone(kind) | EventKind::OperationFailed(kind, _) => {
            // The merge of a volume's layer after a backup counts as a change of devices.
            matches!(kind, OperationKind::Backup | OperationKind::Devices | OperationKind::Recover)
        }
        // Only `Recovered` changes the disks.
        EventKind::Recovering(_) => true,
        EventKind::Set | EventKind::Plan(..) | EventKind::Moving(_) | EventKind::DiskMoved => true,
        _ => false,
    }
}
