//! The history of each disk in a backup directory. A volume's runs through its own backups and those of its VMs.

mod choice;
mod lineage;
mod older_backups;
#[cfg(test)]
mod tests;

pub use choice::{ChoiceError, names_a_time};

use super::inventory::{Identity, Inventory};
use super::manifest::{Manifest, now_ms, subject_of, time_of, volume_subject};
use super::store::Store;
use blixard_command::failure::Failure;
use blixard_text::backup_order;
use std::collections::{BTreeMap, BTreeSet};

/// Clocks that differ by less are taken to be right.
const CLOCK_TOLERANCE_MS: u64 = 60_000;

/// A VM with its first disk, or a volume, in one backup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SavedDisk {
    pub identity: Identity,
    /// Its name at the time: `web` or `volume_data`.
    pub subject: String,
    pub backup: String,
    /// Its place among the manifest's volumes.
    pub volume: Option<usize>,
    /// False for a VM without a first disk.
    pub has_data: bool,
    pub created_ms: u64,
    pub rank: u64,
    pub plan: Option<String>,
    pub is_extra: bool,
    /// It is of a history that a recovery or a restore has left.
    pub is_abandoned: bool,
    has_order: bool,
    /// The identity of the backup's VM.
    vm: Option<String>,
    owner: Option<String>,
}

impl SavedDisk {
    fn all_in(backup: &str, manifest: &Manifest) -> Vec<SavedDisk> {
        let subject = subject_of(backup).to_owned();
        let unknown = Identity::Unknown { subject: subject.clone(), holder: manifest.owner.clone() };
        let first = SavedDisk {
            identity: manifest.identity.clone().map_or(unknown.clone(), Identity::Vm),
            subject,
            backup: backup.to_owned(),
            volume: None,
            has_data: manifest.disk.is_some(),
            created_ms: manifest.created_ms(),
            rank: manifest.rank(),
            plan: manifest.plan.clone(),
            is_extra: manifest.is_extra,
            is_abandoned: false,
            has_order: manifest.order.is_some(),
            vm: manifest.identity.clone(),
            owner: manifest.owner.clone(),
        };
        if manifest.detached_volume().is_some() {
            let identity = manifest.identity.clone().map_or(unknown, Identity::Volume);
            return vec![SavedDisk { identity, volume: Some(0), has_data: true, vm: None, ..first }];
        }
        let mut all = vec![first.clone()];
        for (index, volume) in manifest.volumes.iter().enumerate() {
            let subject = volume_subject(&volume.settings.name);
            let identity = match &volume.identity {
                Some(identity) => Identity::Volume(identity.clone()),
                None => Identity::Unknown { subject: subject.clone(), holder: first.vm.clone() },
            };
            all.push(SavedDisk { identity, subject, volume: Some(index), has_data: true, ..first.clone() });
        }
        all
    }

    /// What `--backup` takes for it. For a volume in a VM's backup, no file has this name.
    pub fn name(&self) -> String {
        format!("{}@{}", self.subject, time_of(&self.backup))
    }

    fn preference(&self) -> (bool, u64) {
        backup_order::preference(self.is_abandoned, self.rank)
    }

    /// True if its rank comes from a clock that was ahead, or this host's is behind.
    pub(super) fn has_doubtful_rank(&self) -> bool {
        !self.has_order && self.created_ms > now_ms() + CLOCK_TOLERANCE_MS
    }
}

pub struct Catalog {
    /// Each is oldest first.
    pub(super) histories: BTreeMap<Identity, Vec<SavedDisk>>,
    /// What is wrong with each manifest that cannot be read.
    pub unreadable: BTreeMap<String, String>,
    pub cluster: Inventory,
    /// For the identity of each VM that continues a deleted one, that VM's.
    predecessors: BTreeMap<String, String>,
}

impl Catalog {
    pub fn read(store: &Store, cluster: Inventory) -> Result<Catalog, Failure> {
        let mut disks = Vec::new();
        let mut unreadable = BTreeMap::new();
        let mut lineages = Vec::new();
        for backup in store.backups()? {
            match store.manifest(&backup) {
                Ok(manifest) => {
                    disks.extend(SavedDisk::all_in(&backup, &manifest));
                    lineages.push((manifest.rank(), manifest.identity.map(|vm| (vm, manifest.lineage))));
                }
                // Pruning does not wait for a store without a lock.
                Err(_) if store.is_gone(&backup) => {}
                Err(failure) => drop(unreadable.insert(backup, failure.to_string())),
            }
        }
        disks.sort_by_key(|disk| disk.rank);
        older_backups::identify_volumes(&mut disks, &cluster);
        let mut histories = BTreeMap::<_, Vec<_>>::new();
        for disk in disks {
            histories.entry(disk.identity.clone()).or_default().push(disk);
        }
        let mut catalog = Catalog { histories, unreadable, cluster, predecessors: BTreeMap::new() };
        lineages.sort_by_key(|(rank, _)| *rank);
        catalog.trace(lineages.into_iter().filter_map(|(_, lineage)| lineage).collect());
        Ok(catalog)
    }

    /// Hides all but the plans' backups of one user's disks.
    pub fn restrict(&mut self, plan: &str, user: &str) {
        let foreign = Vec::from_iter(self.histories.keys().filter(|disk| self.owner(disk) != Some(user)).cloned());
        for disk in foreign {
            self.histories.remove(&disk);
        }
        for (identity, history) in &mut self.histories {
            // Another plan in this directory may belong to another cluster, with other users.
            let is_of_this_cluster =
                self.cluster.owner(identity).is_some() || history.iter().any(|disk| disk.plan.as_deref() == Some(plan));
            let is_identified = is_of_this_cluster && !matches!(identity, Identity::Unknown { .. });
            history.retain(|disk| disk.plan.as_deref().is_some_and(|other| other == plan || is_identified));
        }
        let subjects = BTreeSet::from_iter(self.histories.values().flatten().map(|disk| subject_of(&disk.backup)));
        self.unreadable.retain(|backup, _| subjects.contains(subject_of(backup)));
    }

    pub fn disks(&self) -> impl Iterator<Item = &SavedDisk> {
        self.histories.values().flatten()
    }

    pub fn history(&self, disk: &Identity) -> &[SavedDisk] {
        self.histories.get(disk).map_or(&[], Vec::as_slice)
    }

    pub(super) fn has_data_of(&self, disk: &Identity) -> bool {
        self.history(disk).iter().any(|saved| saved.has_data)
    }

    /// Its present owner, or its last one if it has been deleted.
    pub fn owner(&self, disk: &Identity) -> Option<&str> {
        if let Identity::Unknown { .. } = disk
            && let Some(vm) = &self.history(disk).last()?.vm
            && let Some(owner) = self.cluster.owner(&Identity::Vm(vm.clone()))
        {
            // All that is known of this volume is its VM.
            return Some(owner);
        }
        self.cluster.owner(disk).or_else(|| self.history(disk).last()?.owner.as_ref()).map(String::as_str)
    }
}
