//! What a restore writes: a manifest that is put together from the backups that have the wanted data of each disk.

use super::catalog::{Catalog, SavedDisk, names_a_time};
use super::inventory::Identity;
use super::manifest::{Manifest, Volume, now_ms, parse_ms};
use super::store::Store;
use super::{note, vms, volumes};
use blixard_client::view;
use blixard_command::failure::Failure;
use blixard_text::duration;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Wanted {
    /// The user has named one backup.
    ThatBackup,
    /// Each disk's newest data, wherever that is.
    Newest,
}

pub(super) struct Source<'a> {
    store: &'a Store,
    pub(super) catalog: &'a Catalog,
    wanted: Wanted,
    /// The VM, or the volume that is restored alone.
    pub(super) chosen: &'a SavedDisk,
    /// Where the VM's volumes come from.
    pub volumes: Vec<&'a SavedDisk>,
    pub manifest: Manifest,
}

impl<'a> Source<'a> {
    /// `filled` is the saved VM, if it is to get back only what it lacks.
    pub fn new(
        store: &'a Store,
        catalog: &'a Catalog,
        chosen: &'a SavedDisk,
        wanted: Wanted,
        filled: Option<&view::Vm>,
    ) -> Result<Source<'a>, Failure> {
        let mut manifest = match &chosen.identity {
            _ if chosen.volume.is_none() => store.manifest(&chosen.backup)?,
            Identity::Volume(identity) => Manifest { identity: Some(identity.clone()), ..Manifest::default() },
            Identity::Vm(_) | Identity::Unknown { .. } => Manifest::default(),
        };
        manifest.owner = catalog.owner(&chosen.identity).map(str::to_owned);
        let saved = std::mem::take(&mut manifest.volumes);
        if chosen.volume.is_some() {
            manifest.volumes.push(read_volume(store, chosen)?);
        }
        let mut source = Source { store, catalog, wanted, chosen, volumes: Vec::new(), manifest };
        for (index, volume) in saved.iter().enumerate() {
            source.add_saved(index, volume, filled)?;
        }
        if let Some(vm) = filled {
            source.add_missing(vm);
        }
        Ok(source)
    }

    /// Adds a volume that the VM had at its backup, if it still belongs with it.
    fn add_saved(&mut self, index: usize, volume: &Volume, filled: Option<&view::Vm>) -> Result<(), Failure> {
        let catalog = self.catalog;
        let name = &volume.settings.name;
        let serial = &volume.settings.serial;
        let saved = catalog.disks().find(|disk| disk.backup == self.chosen.backup && disk.volume == Some(index));
        let Some(saved) = saved.filter(|saved| catalog.owner(&saved.identity) == self.manifest.owner.as_deref()) else {
            note(format!("volume '{name}' is left out: it and the VM no longer have the same owner"));
            return Ok(());
        };
        let Some(vm) = filled else { return self.add(&saved.identity, serial) };
        match catalog.cluster.volumes.get(&saved.identity) {
            Some(present) if volumes::is_missing(present) => {}
            Some(_) => note(format!("volume '{name}' is not missing, so it is restored only with --replace")),
            // The cluster knows of this backup, so it knew the volume, which has been deleted.
            None if vm.last_backup.as_deref().and_then(parse_ms) >= Some(saved.rank.min(saved.created_ms)) => {}
            // It may be newer than the cluster's backup.
            None if vms::lacks_disk(vm) && vm.volumes.iter().all(|other| other.serial != *serial) => {
                self.add(&saved.identity, serial)?
            }
            None => {}
        }
        Ok(())
    }

    /// One volume without a backup must not hold up the others. The restore fails at its end instead.
    fn add_missing(&mut self, vm: &view::Vm) {
        for (identity, volume) in self.catalog.cluster.missing_volumes_of(vm).filter(|(_, volume)| volume.backup) {
            if let Some(attachment) = vm.volumes.iter().find(|attachment| attachment.name == volume.name) {
                let _stays_missing = self.add(identity, &attachment.serial);
            }
        }
    }

    fn add(&mut self, identity: &Identity, serial: &str) -> Result<(), Failure> {
        let saved = match self.catalog.history(identity).iter().find(|saved| saved.backup == self.chosen.backup) {
            Some(beside) if self.wanted == Wanted::ThatBackup => beside,
            _ => self.catalog.newest(identity)?,
        };
        let mut volume = read_volume(self.store, saved)?;
        serial.clone_into(&mut volume.settings.serial);
        self.manifest.volumes.push(volume);
        self.volumes.push(saved);
        Ok(())
    }

    /// The deleted VM whose history a restore under its name continues. That may be a later one than the saved VM.
    pub(super) fn predecessor(&self) -> Option<&'a str> {
        let named = self.catalog.named(&self.chosen.subject);
        let last = named.last().filter(|_| named.contains(&self.chosen)).copied().unwrap_or(self.chosen);
        match &last.identity {
            Identity::Vm(identity) if !self.catalog.cluster.vms.contains_key(&last.identity) => Some(identity),
            _ => None,
        }
    }

    /// Names each backup that was used, and its age.
    pub fn report(&self, keeps_first_disk: bool) {
        if !keeps_first_disk {
            self.report_disk(self.chosen);
        }
        for saved in &self.volumes {
            if keeps_first_disk || saved.backup != self.chosen.backup {
                self.report_disk(saved);
            }
        }
    }

    fn report_disk(&self, saved: &SavedDisk) {
        let age = match now_ms().checked_sub(saved.created_ms) {
            Some(age_ms) => format!("{} old", duration::print_rounded(age_ms)),
            None => "dated in the future".to_owned(),
        };
        note(format!("restored {} from {}, which is {age}", saved.subject, saved.backup));
        for other in self.catalog.history(&saved.identity).iter().filter(|other| other.created_ms > saved.created_ms) {
            if other.rank < saved.rank {
                note(format!("warning: {} has a later date, but was made before it", other.backup));
            }
        }
    }
}

fn read_volume(store: &Store, saved: &SavedDisk) -> Result<Volume, Failure> {
    let volume = store.manifest(&saved.backup)?.volumes.into_iter().nth(saved.volume.unwrap_or_default());
    volume.ok_or_else(|| Failure::Vm(format!("{} has changed during the restore; try again", saved.backup)))
}

/// The backups that a restore of this backup, VM or volume reads.
pub fn backups_for(store: &Store, catalog: &Catalog, which: &str) -> Result<Vec<String>, Failure> {
    let chosen = catalog.select(Some(which))?;
    let mut backups = vec![chosen.backup.clone()];
    if !names_a_time(which) {
        for volume in Source::new(store, catalog, chosen, Wanted::Newest, None)?.volumes {
            if !backups.contains(&volume.backup) {
                backups.push(volume.backup.clone());
            }
        }
    }
    Ok(backups)
}
