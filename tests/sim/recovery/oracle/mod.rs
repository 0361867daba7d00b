//! Checks each recovery against the disks and the backups that really exist, and follows the old disks until their
//! node has taken them over.

mod undo;

use super::RecoveryCounts;
use super::backups::{Backup, DiskName, plan_hosts};
use super::client::is_off;
use super::superseded::Superseded;
use crate::disks::{DiskCopy, DiskModel, Storage};
use crate::operator::id_of;
use crate::world::World;
use blixard::engine::state::recovery::{Outcome, Recovery, RecoveryReport, SavedBackup, Unsaved};
use blixard::engine::state::vm::device::PlugPhase;
use blixard::engine::state::{Command, Disk, DiskKey, Entry, HaPolicy, NodeId, State, Vm, VmId, VolumeId};
use std::collections::{BTreeMap, BTreeSet};

/// A recovery that has not ended.
struct Pending {
    began_ms: u64,
    /// The hosts of the plans whose node has not been lost since.
    plan_hosts: BTreeSet<usize>,
}

/// An old disk that its kept volume has yet to take over.
struct OldDisk {
    copy: DiskCopy,
    /// None if it was never created, or if its node may still be replacing its contents.
    last_write: Option<u64>,
}

#[derive(Default)]
pub struct RecoveryOracle {
    pub counts: RecoveryCounts,
    /// The cluster's time at which each node's lease ends unless it is renewed.
    lease_ends: BTreeMap<NodeId, u64>,
    /// The cluster's time at which each lost node was declared lost, and the wall time at which its lease had ended.
    losses: BTreeMap<NodeId, (u64, u64)>,
    /// The VMs of lost nodes for which `host-off=yes` was false.
    false_statements: BTreeSet<(NodeId, VmId)>,
    pending: BTreeMap<VmId, Pending>,
    /// By VM and former host: the last generation before the recovery.
    superseded: BTreeMap<(u64, usize), (u64, Superseded)>,
    old_disks: BTreeMap<VolumeId, OldDisk>,
    /// The disks that recoveries have made, with their `DiskId::since`.
    pub restored_disks: BTreeSet<(DiskKey, u64)>,
    /// The old disks whose kept volume was deleted before it had them. They stay for an operator.
    pub abandoned: BTreeSet<DiskCopy>,
    violations: Vec<String>,
}

/// The states around the entry that is checked.
#[derive(Clone, Copy)]
struct Step<'a> {
    world: &'a World,
    before: &'a State,
    after: &'a State,
}

fn host(node: NodeId) -> usize {
    node.0 as usize - 1
}

fn is_lost(state: &State, node: NodeId) -> bool {
    state.nodes.get(node).is_some_and(|node| node.lease.expired)
}

/// The VM's disks, each with its name in a backup.
fn disks_of(state: &State, vm: &Vm) -> Vec<(DiskName, Disk)> {
    let root = (!vm.spec.is_diskless()).then(|| (None, vm.disk()));
    let is_leaving = |id| vm.devices.plug_of(id).is_some_and(|plug| matches!(plug.phase, PlugPhase::Removing { .. }));
    let staying = state.volumes.attached_to(vm).filter(|volume| !is_leaving(volume.id));
    let volumes = staying.map(|volume| (Some(volume.identity()), volume.disk(state)));
    root.into_iter().chain(volumes).collect()
}

fn is_only_on(disk: &Disk, node: NodeId) -> bool {
    DiskCopy::of(disk).is_some_and(|copy| copy.storage == Storage::Host(host(node)))
}

fn lost_names(state: &State, vm: &Vm, node: NodeId) -> Vec<DiskName> {
    disks_of(state, vm).into_iter().filter(|(_, disk)| is_only_on(disk, node)).map(|(name, _)| name).collect()
}

impl RecoveryOracle {
    /// Follows one entry and returns the violations.
    pub fn check_entry(
        &mut self,
        world: &World,
        before: &State,
        after: &State,
        accepted: Option<&Entry>,
    ) -> Vec<String> {
        let step = Step { world, before, after };
        self.follow_nodes(step);
        for command in accepted.iter().flat_map(|entry| &entry.commands) {
            self.follow_command(step, command);
        }
        for (old, new) in after.vms.changed_since(&before.vms) {
            if let Some((old, new)) = old.zip(new) {
                self.follow_vm(step, old, new);
            }
        }
        self.follow_old_disks(step);
        std::mem::take(&mut self.violations)
    }

    /// Whether a process of this generation on this host belongs to a VM that has been recovered since.
    pub fn superseded(&self, vm: u64, host: usize, generation: u64) -> Option<Superseded> {
        let (last_generation, superseded) = self.superseded.get(&(vm, host))?;
        (generation <= *last_generation).then_some(*superseded)
    }

    /// Records a write by a superseded guest.
    pub fn write_old_disk(&mut self, disks: &mut DiskModel, copy: DiskCopy) {
        match self.old_disks.values_mut().find(|old| old.copy == copy) {
            Some(old) => old.last_write = Some(disks.write_unrecorded(copy)),
            // `unsaved=detach` has left the volume where it was.
            None => _ = disks.write(copy),
        }
    }

    fn follow_nodes(&mut self, step: Step<'_>) {
        let Step { before, after, .. } = step;
        let now_ms = after.now().millis();
        for node in after.nodes.iter() {
            if before.nodes.get(node.id).is_some_and(|old| old.lease.counter != node.lease.counter) {
                self.lease_ends.insert(node.id, now_ms.saturating_add(node.lease.length_ms));
            }
        }
        self.losses.retain(|node, _| is_lost(after, *node));
        self.false_statements.retain(|(node, _)| is_lost(after, *node));
        for node in after.nodes.iter().filter(|node| node.lease.expired) {
            let late_ms = self.lease_ends.get(&node.id).map_or(0, |end_ms| now_ms.saturating_sub(*end_ms));
            self.losses.entry(node.id).or_insert((now_ms, after.wall_ms() - late_ms));
        }
        let available = plan_hosts(after);
        for pending in self.pending.values_mut() {
            pending.plan_hosts.retain(|host| available.contains(host) && !is_lost(after, id_of(*host)));
        }
    }

    fn follow_command(&mut self, step: Step<'_>, command: &Command) {
        let Step { world, before, after } = step;
        match command {
            Command::Recover { node, .. } if !is_lost(before, *node) => {
                self.violations.push(format!("node {node} is recovered, although it is not lost"));
            }
            Command::Recover { node, request } if request.host_is_off && !is_off(world, *node) => {
                self.false_statements.extend(before.vms.iter().map(|vm| (*node, vm.id)));
            }
            Command::RecoveryReport { vm, report: RecoveryReport::Failed { reason }, .. } => {
                let has_ended = after.vms.get(*vm).is_some_and(|vm| vm.operations.recovery().is_none());
                if let Some(old) = before.vms.get(*vm).filter(|_| has_ended) {
                    self.check_failure(step, old, reason);
                }
            }
            _ => {}
        }
    }

    fn follow_vm(&mut self, step: Step<'_>, old: &Vm, new: &Vm) {
        self.follow_undo(step, old, new);
        if let Some(record) = new.recovery.record()
            && let Outcome::Done { backup, .. } = &record.outcome
            && old.recovery.record().is_none_or(|earlier| earlier.outcome != record.outcome)
        {
            self.check_commit(step, old, new, record.node, backup.as_ref());
            self.pending.remove(&new.id);
            return;
        }
        match (old.operations.recovery(), new.operations.recovery()) {
            (None, Some(recovery)) => self.begin(step, new, recovery),
            (Some(earlier), Some(recovery)) => self.counts.retargeted += u64::from(earlier.attempt != recovery.attempt),
            (Some(_), None) => {
                self.counts.failed += 1;
                self.pending.remove(&new.id);
                self.check_unchanged(step, &disks_of(step.before, old));
            }
            (None, None) => {}
        }
    }

    fn begin(&mut self, step: Step<'_>, vm: &Vm, recovery: &Recovery) {
        let Step { world, after, .. } = step;
        let live = plan_hosts(after).into_iter().filter(|host| !is_lost(after, id_of(*host)));
        self.pending.insert(vm.id, Pending { began_ms: world.now(), plan_hosts: live.collect() });
        let Some((lost_ms, _)) = self.losses.get(&recovery.from) else {
            return self.violations.push(format!("vm {} is recovered from a node that is not lost", vm.id));
        };
        let waited_ms = after.now().millis() - lost_ms;
        if recovery.is_automatic && (vm.spec.ha != HaPolicy::Restore || waited_ms < vm.spec.restore_wait_ms()) {
            self.violations.push(format!("vm {} with ha={} is restored after {waited_ms} ms", vm.id, vm.spec.ha));
        }
    }

    /// The newest backup that the target could read to its end throughout the recovery; of its own history if possible.
    fn newest_intact(&self, step: Step<'_>, vm: &Vm, from: NodeId) -> Option<Backup> {
        let pending = self.pending.get(&vm.id)?;
        let needed = lost_names(step.before, vm, from);
        let backups = step.world.backups();
        let is_available = |backup: &&Backup| {
            pending.plan_hosts.contains(&backup.host) && !backups.was_unmounted_since(backup.host, pending.began_ms)
        };
        let is_intact = |backup: &&Backup| backup.damaged.as_ref().is_none_or(|name| !needed.contains(name));
        let usable = backups.of(vm.identity()).filter(is_available).filter(is_intact);
        usable.max_by_key(|backup| backups.rank(backup)).cloned()
    }

    fn is_too_old(&self, vm: &Vm, recovery: &Recovery, backup: &SavedBackup) -> bool {
        let lost_wall_ms = self.losses.get(&recovery.from).map_or(0, |(_, wall_ms)| *wall_ms);
        recovery.is_automatic && Some(lost_wall_ms.saturating_sub(backup.taken_ms)) > vm.spec.max_loss_ms
    }

    /// A target gives up only if no backup will do, or if it has no space.
    fn check_failure(&mut self, step: Step<'_>, vm: &Vm, reason: &str) {
        let Some(recovery) = vm.operations.recovery() else { return };
        let Some(backup) = self.newest_intact(step, vm, recovery.from) else { return };
        let began_ms = self.pending.get(&vm.id).map_or(0, |pending| pending.began_ms);
        let is_complete = lost_names(step.before, vm, recovery.from).iter().all(|name| backup.disks.contains_key(name));
        if is_complete && !self.is_too_old(vm, recovery, &backup.saved) && !step.world.disks().was_full_since(began_ms)
        {
            let name = &backup.saved.name;
            self.violations.push(format!("the recovery of vm {} fails, although {name} is intact: {reason}", vm.id));
        }
    }

    fn check_unchanged(&mut self, step: Step<'_>, disks: &[(DiskName, Disk)]) {
        for (_, old) in disks {
            // The VM was deleted, or the disk was lost with a node that is forgotten.
            let Some(new) = step.after.disk(old.key).filter(|new| new.node.is_some()) else { continue };
            if (new.id, DiskCopy::of(&new)) != (old.id, DiskCopy::of(old)) {
                self.violations.push(format!("{} has changed from {old:?} to {new:?}", old.name));
            }
        }
    }

    fn check_commit(&mut self, step: Step<'_>, old: &Vm, new: &Vm, from: NodeId, saved: Option<&SavedBackup>) {
        let Step { world, before, .. } = step;
        if !is_lost(before, from) {
            self.violations.push(format!("vm {} is recovered from node {from}, which is not lost", old.id));
        }
        if (old.identity(), &old.name, old.ip) != (new.identity(), &new.name, new.ip) {
            self.violations.push(format!("vm {} has lost its identity", old.id));
        }
        self.supersede(step, old, from);
        world.backups().record_keeping(old.id, step.after.now().millis());
        let (lost, surviving): (Vec<_>, Vec<_>) =
            disks_of(before, old).into_iter().partition(|(_, disk)| is_only_on(disk, from));
        self.check_unchanged(step, &surviving);
        let backup = saved.and_then(|saved| world.backups().find(saved).cloned());
        match (&backup, old.operations.recovery()) {
            (Some(backup), Some(recovery)) => {
                self.check_choice(step, old, recovery, backup);
                if !surviving.is_empty() && !recovery.choices.allows_mixed {
                    self.violations.push(format!("vm {} has disks of two moments without mixed=yes", old.id));
                }
                self.counts.several_disks += u64::from(lost.len() > 1);
            }
            _ if saved.is_some() => self.violations.push(format!("vm {} has the unknown backup {saved:?}", old.id)),
            _ => self.counts.without_backup += 1,
        }
        for (name, disk) in &lost {
            let saved_write = backup.as_ref().and_then(|backup| backup.disks.get(name)).copied();
            self.replace_disk(step, old, disk, saved_write);
        }
    }

    fn supersede(&mut self, step: Step<'_>, old: &Vm, from: NodeId) {
        let was_stated_falsely = self.false_statements.contains(&(from, old.id));
        let superseded = Superseded { seq: step.after.seq(), was_stated_falsely };
        self.superseded.insert((old.id.0, host(from)), (old.power.generation(), superseded));
        if let Some(process) = step.world.vms().of_vm(host(from), old.id.0) {
            process.update_quietly(|status| status.superseded = Some(superseded));
            self.counts.superseded += u64::from(process.is_excused() && process.is_executing());
        }
    }

    fn check_choice(&mut self, step: Step<'_>, vm: &Vm, recovery: &Recovery, backup: &Backup) {
        let name = &backup.saved.name;
        if backup.vm != vm.identity() {
            self.violations.push(format!("vm {} gets {name}, which is another VM's", vm.id));
        }
        let newest = self.newest_intact(step, vm, recovery.from);
        let mut backups = step.world.backups();
        if recovery.is_automatic && !backups.is_of_own_history(backup) {
            self.violations.push(format!("ha=restore gives vm {} {name}, of a history that it has abandoned", vm.id));
        }
        if let Some(newest) = newest
            && backups.rank(&newest) > backups.rank(backup)
        {
            self.violations.push(format!("vm {} gets {name}, although {} is intact", vm.id, newest.saved.name));
        }
        if self.is_too_old(vm, recovery, &backup.saved) {
            self.violations.push(format!("vm {} gets {name}, which is older than its max-loss=", vm.id));
        }
        let is_newer_and_damaged = |other: &Backup| other.saved.order > backup.saved.order && other.damaged.is_some();
        self.counts.past_damage += u64::from(backups.of(backup.vm).any(is_newer_and_damaged));
        self.counts.automatic += u64::from(recovery.is_automatic);
        self.counts.restored += 1;
        backups.record_restore(backup);
    }

    /// Checks what has taken the place of a lost disk, and that the old one is kept.
    fn replace_disk(&mut self, step: Step<'_>, vm: &Vm, old: &Disk, saved_write: Option<u64>) {
        let Step { world, after, .. } = step;
        let unsaved = vm.operations.recovery().and_then(|recovery| recovery.choices.unsaved);
        let Some(new) = after.disk(old.key) else {
            return self.violations.push(format!("{} is gone", old.name));
        };
        if new.vm.is_none() && DiskCopy::of(&new) == DiskCopy::of(old) {
            if saved_write.is_some() {
                self.violations.push(format!("{} is detached, although the backup has it", old.name));
            }
            return;
        }
        self.keep_old_disk(step, vm, old);
        let found = DiskCopy::of(&new).and_then(|copy| world.disks().read(copy));
        let is_right = match saved_write {
            Some(write) => found == Some(write),
            None => found.unwrap_or_default() == 0 && (unsaved == Some(Unsaved::Empty) || vm.operations.is_empty()),
        };
        if !is_right {
            self.violations.push(format!("{} has write {found:?}, but its backup has {saved_write:?}", old.name));
        }
        world.disks().forget(old);
        if let Some(write) = found {
            world.disks().expect(&new, write);
        }
        self.restored_disks.insert((new.key, new.id.since));
    }

    fn keep_old_disk(&mut self, step: Step<'_>, vm: &Vm, old: &Disk) {
        let Step { world, before, after } = step;
        let Some(copy) = DiskCopy::of(old) else { return };
        let found = world.disks().read(copy);
        let mut created = after.volumes.iter().filter(|volume| before.volumes.get(volume.id).is_none());
        let Some(kept) = created.find(|volume| volume.kept.as_ref().is_some_and(|kept| *kept.of == old.name)) else {
            if found.is_some() {
                self.violations.push(format!("no volume keeps the old data of {}", old.name));
            }
            return;
        };
        if (kept.is_protected, kept.vm, &kept.owner, kept.node) != (true, None, &vm.owner, old.node) {
            self.violations.push(format!("{} is not kept safely: {kept:?}", old.name));
        }
        let may_change = vm.operations.iter().any(|operation| operation.is_irreversible);
        if !may_change && !world.disks().is_current(old) {
            self.violations.push(format!("{} has lost its last write before the commit", old.name));
        }
        self.old_disks.insert(kept.id, OldDisk { copy, last_write: found.filter(|_| !may_change) });
    }

    /// The last write of each old guest is always in its old place or in the kept volume.
    fn follow_old_disks(&mut self, step: Step<'_>) {
        let Step { world, before, after } = step;
        for (id, old) in std::mem::take(&mut self.old_disks) {
            let Storage::Host(old_host) = old.copy.storage else { continue };
            if after.nodes.get(id_of(old_host)).is_none() {
                continue;
            }
            let volume = after.volumes.get(id);
            if volume.is_none() && before.volumes.get(id).is_some_and(|volume| !volume.is_protected) {
                self.abandoned.insert(old.copy);
                continue;
            }
            let in_volume = world.disks().read(DiskCopy { storage: old.copy.storage, disk: DiskKey::Named(id) });
            let is_pending = volume.is_some_and(|volume| volume.awaits_old_disk());
            let in_old_place = world.disks().read(old.copy).filter(|_| is_pending);
            if old.last_write.is_some() && (volume.is_none() || ![in_volume, in_old_place].contains(&old.last_write)) {
                self.violations.push(format!(
                    "write {:?} to {:?} is lost: its kept volume {id} has {in_volume:?}",
                    old.last_write, old.copy
                ));
            }
            if is_pending {
                self.old_disks.insert(id, old);
            } else if let Some((volume, write)) = volume.zip(in_volume) {
                if world.vms().is_open(old.copy) {
                    self.violations.push(format!("{:?} was taken over while a guest has it", old.copy));
                }
                world.disks().expect(&volume.disk(after), write);
                self.counts.kept_volumes += 1;
            }
        }
    }
}
