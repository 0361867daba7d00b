//! Follows a VM's history through its restores, and marks the backups that it has abandoned.

use super::{Catalog, SavedDisk};
use crate::inventory::Identity;
use crate::manifest::volume_subject;
use blixard_text::backup_order::{self, AbandonedPeriod, Lineage, Predecessor};
use std::collections::BTreeMap;

/// Ends a loop in manifests that someone has edited.
const PREDECESSORS_MAX: usize = 256;

impl Catalog {
    /// `recorded` has each VM's lineage from its newest manifest. The cluster's own record replaces that.
    pub(super) fn trace(&mut self, mut recorded: BTreeMap<String, Lineage>) {
        for vm in self.cluster.vms.values() {
            recorded.extend(vm.identity.clone().map(|identity| (identity, vm.lineage.clone())));
        }
        let mut lineages = Vec::from_iter(recorded);
        // A VM comes after its predecessor, and so has the last word on that one's backups.
        lineages.sort_by_key(|(_, lineage)| lineage.predecessor.as_ref().map(|earlier| earlier.period.recovered_ms));
        let mut own_periods = BTreeMap::<String, Vec<AbandonedPeriod>>::new();
        let mut final_periods = BTreeMap::new();
        for (vm, Lineage { mut abandoned, predecessor }) in lineages {
            if let Some(earlier) = predecessor.filter(|earlier| self.may_continue(&vm, earlier)) {
                // What the predecessor had abandoned after the restored backup no longer counts.
                let inherited = own_periods.get(&earlier.identity).into_iter().flatten();
                abandoned.extend(inherited.filter(|period| period.recovered_ms <= earlier.period.restored));
                abandoned.push(earlier.period);
                self.predecessors.insert(vm.clone(), earlier.identity);
            }
            for earlier in self.predecessors_of(&vm).into_iter().chain([&vm]) {
                final_periods.insert(earlier.clone(), abandoned.clone());
            }
            own_periods.insert(vm, abandoned);
        }
        for saved in self.histories.values_mut().flatten() {
            let periods = saved.vm.as_ref().and_then(|vm| final_periods.get(vm));
            saved.is_abandoned = periods.is_some_and(|periods| backup_order::is_abandoned(periods, saved.rank));
        }
    }

    /// A user chooses what a restore continues, and the original may live on in another cluster.
    fn may_continue(&self, vm: &str, earlier: &Predecessor) -> bool {
        let (own, other) = (Identity::Vm(vm.to_owned()), Identity::Vm(earlier.identity.clone()));
        let was_saved_later = self.history(&other).iter().any(|saved| saved.rank > earlier.period.recovered_ms);
        !self.cluster.vms.contains_key(&other) && !was_saved_later && self.owner(&own) == self.owner(&other)
    }

    fn predecessors_of(&self, vm: &str) -> Vec<&String> {
        let earlier = std::iter::successors(self.predecessors.get(vm), |later| self.predecessors.get(*later));
        earlier.take(PREDECESSORS_MAX).collect()
    }

    /// The disk's backups, and those of the deleted disks that it continues. Oldest first.
    pub fn lineage(&self, disk: &Identity) -> Vec<&SavedDisk> {
        let own = self.history(disk);
        let volume = self.cluster.volumes.get(disk);
        let holder = volume.and_then(|volume| self.cluster.vms.values().find(|vm| Some(vm.id) == volume.vm));
        let mut vms = Vec::from_iter(own.iter().filter_map(|saved| saved.vm.as_ref()));
        vms.extend(holder.and_then(|vm| vm.identity.as_ref()));
        vms.dedup();
        let mut all = Vec::from_iter(own);
        if let Identity::Vm(vm) = disk {
            all.extend(self.predecessors_of(vm).into_iter().flat_map(|vm| self.history(&Identity::Vm(vm.clone()))));
        } else if let Some(subject) =
            own.last().map(|saved| saved.subject.clone()).or(volume.map(|volume| volume_subject(&volume.name)))
        {
            // A restore gives a volume its saved name if that is free.
            let earlier_vms = Vec::from_iter(vms.into_iter().flat_map(|vm| self.predecessors_of(vm)));
            let is_earlier = |saved: &&SavedDisk| saved.vm.as_ref().is_some_and(|vm| earlier_vms.contains(&vm));
            all.extend(
                self.disks().filter(|saved| saved.subject == subject && saved.identity != *disk).filter(is_earlier),
            );
        }
        all.sort_by_key(|saved| saved.rank);
        all
    }

    /// True if the disk is the saved one, or continues it.
    pub fn continues(&self, disk: &Identity, saved: &SavedDisk) -> bool {
        self.lineage(disk).contains(&saved)
    }
}
