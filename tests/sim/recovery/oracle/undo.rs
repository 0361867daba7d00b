//! Checks that `undo-recovery` gives a VM its kept disks, and keeps those that it had.

use super::{RecoveryOracle, Step};
use blixard::engine::state::{NamedVolume, State, Vm};

/// The VM's kept volumes that this entry gives back to it.
fn returning<'s>(before: &'s State, after: &State, vm: &'s Vm) -> Vec<&'s NamedVolume> {
    let returns = |old: &&NamedVolume| {
        let Some(new) = after.volumes.get(old.id) else { return false };
        new.kept.is_none() || old.heir().is_none() && new.heir().is_some()
    };
    before.kept_volumes(vm).filter(returns).collect()
}

impl RecoveryOracle {
    pub(super) fn follow_undo(&mut self, step: Step<'_>, old: &Vm, new: &Vm) {
        let Step { world, before, after } = step;
        let volumes = returning(before, after, old);
        let Some(kept_ms) = volumes.iter().find_map(|volume| Some(volume.kept.as_ref()?.at_ms)) else { return };
        if old.power.is_active() {
            self.violations.push(format!("vm {} gets its kept disks while it runs", old.id));
        }
        world.backups().record_keeping(old.id, after.now().millis());
        world.backups().record_return(old.id, kept_ms);
        self.counts.undone += 1;

        for volume in volumes {
            match after.volumes.get(volume.id) {
                Some(returned) if returned.heir().is_none() => self.check_returned_volume(step, old, returned),
                _ => self.expect_first_disk(step, old, new, volume),
            }
        }
    }

    /// The model of the disks follows both volumes by their ids, which stay.
    fn check_returned_volume(&mut self, step: Step<'_>, vm: &Vm, returned: &NamedVolume) {
        if returned.vm != Some(vm.id) {
            self.violations.push(format!("volume {} is no longer kept, and not attached either", returned.id));
        }
        let Some(replaced) = step.before.volumes.named(&returned.name).filter(|other| other.id != returned.id) else {
            return;
        };
        let is_kept = step.after.volumes.get(replaced.id).is_some_and(|kept| kept.is_protected && kept.vm.is_none());
        if !is_kept || returned.identity() != replaced.identity() {
            self.violations.push(format!("volume {} has not swapped places with {}", returned.id, replaced.id));
        }
    }

    fn expect_first_disk(&mut self, step: Step<'_>, old: &Vm, new: &Vm, kept: &NamedVolume) {
        let Step { world, before, .. } = step;
        if !old.volume.is_missing() {
            self.keep_old_disk(step, old, &old.disk());
        }
        let mut disks = world.disks();
        disks.forget(&old.disk());
        if let Some(write) = disks.newest(&kept.disk(before)) {
            disks.expect(&new.disk(), write);
        }
        self.restored_disks.insert((new.disk().key, new.volume.id().since));
    }
}
