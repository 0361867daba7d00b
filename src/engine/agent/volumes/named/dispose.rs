//! Every removal of a named volume's files. Data is deleted only if the log says that it was deleted or superseded.

use super::{confirm_label, shared_name};
use crate::volumes::Volumes;
use blixard_engine::local::vm_disks::DiskKey;
use blixard_engine_state::{NamedVolume, State, VolumeId};
use blixard_engine_volumes::{Label, Labelled, NAMED_DIR, Result, VolumeRef, names_in};
use blixard_text::Refusal;
use blixard_util::blocking;
use std::io;

impl Volumes {
    /// Removes the files of a volume that was deleted, or this node's copy of one that is elsewhere. Confirms a copy
    /// that has arrived.
    pub(crate) async fn dispose_named(&self, id: VolumeId, directory_name: &str) -> Result<()> {
        let _writer = self.lock_named(id).await;
        let mut place = self.local_named(id, directory_name, None);
        let (label, _) = place.marks().await?;
        let state = self.engine.state();
        match state.volumes.get(id).filter(|volume| volume.directory_name() == directory_name) {
            Some(volume) if self.is_superseded(&state, volume, label) => self.delete(&place).await,
            Some(volume) if matches!(label, Labelled::As(label) if label.disk == volume.copy) => {
                confirm_label(volume, &place, label).await?;
                self.record_layers(id, &place).await
            }
            None if state.volumes.was_deleted(directory_name) => {
                self.delete(&place).await?;
                let Some(storage) = self.shared_storage.clone() else { return Ok(()) };
                place.shared = Some((storage, shared_name(&state, directory_name)));
                place.reach().await?;
                self.delete(&place).await
            }
            Some(_) | None => Ok(()),
        }
    }

    fn is_superseded(&self, state: &State, volume: &NamedVolume, label: Labelled) -> bool {
        let Labelled::As(label) = label else { return false };
        let is_moving =
            volume.target().is_some() && volume.work.as_ref().is_some_and(|work| work.id == label.disk.copy);
        let is_migrating =
            volume.vm.and_then(|vm| state.vms.get(vm)).is_some_and(|vm| vm.is_in_migration(label.disk.copy));
        let is_elsewhere = volume.node.is_some_and(|holder| holder != self.node);
        is_elsewhere && !is_moving && !is_migrating && label.is_superseded(volume.copy, state.seq())
    }

    /// Makes room for the copy that the entry `copy` has requested, and labels it. The caller holds the volume's lock.
    pub(crate) async fn clear_named_for(&self, id: VolumeId, copy: u64) -> Result<VolumeRef> {
        let volume = self.named(id)?;
        if volume.node.is_none_or(|holder| holder == self.node) {
            return Err(Refusal::stale("the volume is not on another node any more").into());
        }
        let place = self.reach_named(&volume).await?;
        let incoming = Label::of_named(&volume).for_copy(copy);
        let (label, _) = place.marks().await?;
        if label != Labelled::As(incoming) && !self.is_superseded(&self.engine.state(), &volume, label) {
            self.driver(&place).set_aside(&place).await?;
        }
        self.delete(&place).await?;
        place.set_label(incoming).await.map(|()| place)
    }

    /// Frees what was prepared for work or a disk job that has ended. A task that holds the lock does that itself.
    pub(crate) async fn tidy_named(&self, id: VolumeId) {
        let Ok(_writer) = self.writer_locks.of(DiskKey::Named(id)).try_lock_owned() else { return };
        let is_idle = |volume: &NamedVolume| volume.work.is_none() && volume.node == Some(self.node);
        let Some(volume) = self.named(id).ok().filter(is_idle) else { return };
        let discarded = async {
            let place = self.reach_named(&volume).await?;
            self.confirm_assigned(&place).await?;
            self.discard(&place).await
        };
        if let Err(error) = discarded.await {
            blixard_util::info!(volume = %volume.name, %error, "its temporary files stay until its next use");
        }
    }

    /// At startup: the ids and the directory names of the volumes that have files here or on the shared storage.
    pub(super) async fn stored_named(&self) -> Result<Vec<(VolumeId, String)>> {
        self.local_named(VolumeId(0), "", None).remove_scratch_files().await?;
        let local = self.data_dir.join(NAMED_DIR);
        let mut names = blocking::run(move || names_in(&local)).await.map_err(io::Error::other)??;
        if let Some(storage) = &self.shared_storage {
            let suffix = shared_name(&self.engine.state(), "");
            // Another node or the next start removes what this misses.
            let shared = storage.access(|root| names_in(&root.join(NAMED_DIR))).await.unwrap_or_default();
            names.extend(shared.iter().filter_map(|name| name.strip_suffix(&suffix)).map(str::to_owned));
        }
        Ok(names.into_iter().filter_map(|name| Some((VolumeId(name.split_once('-')?.0.parse().ok()?), name))).collect())
    }
}
