//! Every removal of a disk's data or of its temporary files. [`fate`] decides, and [`Volumes::carry_out`] acts.

use super::Volumes;
use super::fate::{Fate, Found, Logged, Occasion, fate};
use blixard_engine_host::HostError;
use blixard_engine_state::{Disk, DiskKey, NodeId, State, VmId, VmIdentity};
use blixard_engine_volumes::{Data, Label, Labelled, Result, VolumeError, VolumeRef};
use blixard_text::Refusal;
use std::time::Duration;

/// A deletion that takes longer goes on, and is reported as failed until a later attempt finds it done.
const DELETE_TIMEOUT: Duration = Duration::from_secs(60);

impl Volumes {
    /// `as_of` is the disk as the caller's work knows it. With None, the current state counts.
    pub(crate) async fn fate_of(&self, volume: &VolumeRef, as_of: Option<&Disk>, occasion: Occasion) -> Result<Fate> {
        let (label, _) = volume.marks().await?;
        let is_shared = volume.is_shared();
        let has_data =
            is_shared || volume.has_files().await? || self.driver(volume).inspect(volume).await? != Data::Absent;
        // The state is read last, so that it is no older than the label.
        let mut log = logged(&self.engine.state(), self.node, volume, label);
        if log.is_awaited && !matches!(occasion, Occasion::Sweep | Occasion::HandOver) {
            let message = "interrupted: the disk's place on this node still has the data from before a recovery; try \
                           again when its kept volume is ready";
            return Err(VolumeError::unfinished(Refusal::again(message)));
        }
        if let Some(disk) = as_of {
            log.disk = Some(disk.clone());
        }
        Ok(fate(&log, self.node, Found { label, has_data, is_shared }, occasion))
    }

    /// Gives the data in a place its fate, and returns that.
    pub(crate) async fn carry_out(&self, volume: &VolumeRef, as_of: Option<&Disk>, occasion: Occasion) -> Result<Fate> {
        let fate = self.fate_of(volume, as_of, occasion).await?;
        if fate == Fate::SetAside {
            self.driver(volume).set_aside(volume).await?;
        }
        // After data has been set aside this removes the remains, unless the place stays in use.
        if fate != Fate::Keep && !matches!(occasion, Occasion::Start | Occasion::Create) {
            self.driver(volume).delete(volume).await?;
        }
        Ok(fate)
    }

    /// Follows the deletion of a disk, or its move to another node. Returns true if its directory is no longer needed.
    /// Only a named volume needs `created`.
    pub(crate) async fn dispose(&self, key: DiskKey, created: u64) -> Result<bool> {
        let _writer = self.lock(key).await;
        // The local space does not wait for a shared storage that is down.
        let fate = self.sweep(&self.local(key, created)).await?;
        if let Some(shared) = self.deleted_from_shared_storage(key, created)? {
            shared.reach().await?;
            self.sweep(&shared).await?;
        }
        Ok(fate != Fate::Keep)
    }

    fn deleted_from_shared_storage(&self, key: DiskKey, created: u64) -> Result<Option<VolumeRef>> {
        let state = self.engine.state();
        if let Some(disk) = state.disk(key).filter(|disk| disk.storage.is_some() && disk.deleter == Some(self.node)) {
            return self.locate(&disk).map(Some);
        }
        // A volume's record goes first, and so its storage is unknown. The monitor of a Ceph pool looks there.
        let Some(storage) = &self.shared_storage else { return Ok(None) };
        if key.is_root() || !state.volumes.was_deleted(&key.identity(created)) {
            return Ok(None);
        }
        Ok(Some(VolumeRef { place: self.place_on(Some(&storage.id()), key, created)?, ..self.local(key, created) }))
    }

    async fn sweep(&self, volume: &VolumeRef) -> Result<Fate> {
        let swept = tokio::time::timeout(DELETE_TIMEOUT, self.carry_out(volume, None, Occasion::Sweep)).await;
        swept.map_err(|_| HostError(format!("timed out after {}s", DELETE_TIMEOUT.as_secs())))?
    }

    /// Makes room for an incoming copy, and labels it. The caller holds the volume's lock.
    pub(crate) async fn clear_for(&self, volume: &VolumeRef, incoming: Label) -> Result<()> {
        if self.carry_out(volume, None, Occasion::Receive(incoming)).await? == Fate::Keep {
            return Err(Refusal::stale("the disk is not on another node any more").into());
        }
        volume.set_label(incoming).await
    }

    /// Frees what was prepared for operations that have ended or can start over. A task that holds the volume's lock
    /// does that itself.
    pub(crate) async fn tidy(&self, key: DiskKey) {
        let Ok(_writer) = self.writer_locks.of(key).try_lock_owned() else { return };
        let Some(disk) = self.disk(key).ok().filter(|disk| !disk.needs_prepared) else { return };
        let discarded = async {
            let volume = self.reach(&disk).await?;
            self.confirm_assigned(&volume).await?;
            self.discard(&volume).await
        };
        if let Err(error) = discarded.await {
            blixard_util::info!(disk = disk.name, %error, "its temporary files stay until its next use");
        }
    }

    /// The caller holds the volume's lock.
    pub(super) async fn discard(&self, volume: &VolumeRef) -> Result<()> {
        if self.disk(volume.key()).is_ok_and(|disk| disk.needs_prepared) {
            return Ok(());
        }
        self.driver(volume).discard(volume).await
    }

    pub(crate) fn has_local_marker(&self, id: VmId) -> bool {
        self.local(DiskKey::Root(id), 0).marker().exists()
    }

    /// At startup: removes the temporary files that the previous run left in a VM's directory.
    pub(crate) async fn recover(&self, id: VmId) {
        let volume = self.local(DiskKey::Root(id), 0);
        if let Err(error) = volume.remove_scratch_files().await.and(self.discard(&volume).await) {
            blixard_util::warn!(vm = %id, %error, "cannot remove the temporary files of its disk");
        }
    }
}

fn logged(state: &State, node: NodeId, volume: &VolumeRef, label: Labelled) -> Logged {
    let key = volume.key();
    let mut disk = state.disk(key);
    let was_deleted = match (&volume.named, label) {
        (None, Labelled::As(label)) => {
            state.deleted_volumes.contains(VmIdentity { id: volume.vm, created: label.vm_created }, label.disk)
        }
        (None, Labelled::No | Labelled::Malformed) => false,
        (Some((_, directory)), _) => {
            // A restored cluster may have given the number to another volume.
            disk.take_if(|disk| key.identity(disk.created) != *directory);
            let is_foreign = matches!(label, Labelled::As(label) if key.identity(label.vm_created) != *directory);
            disk.is_none() && !is_foreign && state.volumes.was_deleted(directory)
        }
    };
    Logged {
        disk,
        was_deleted,
        is_awaited: !volume.is_shared() && state.volume_awaiting(node, key).is_some(),
        is_reusable: key.is_root(),
        is_future: !state.vms.ever_existed(volume.vm),
        seq: state.seq(),
    }
}
