//! Takes, removes and reverts to snapshots.

use super::PREPARED;
use crate::ceph::{DISK, Namespace, UEFI_VARS};
use crate::live::{block_control, while_frozen};
use crate::{Data, DirDriver, Progress, Result, Taken, VolumeDriver, VolumeError, VolumeRef};
use blixard_engine_hypervisor::{Instance, VcpuState};
use blixard_engine_state::SnapshotId;
use futures::future::{join_all, try_join_all};

/// The record with a snapshot's UEFI variables.
pub(super) fn saved_vars(id: SnapshotId) -> String {
    format!("{UEFI_VARS}-{id}")
}

/// One snapshot of a VM that has disks in Ceph, and maybe others in files.
struct Group<'a> {
    id: SnapshotId,
    images: Vec<&'a Namespace>,
    files: Vec<(&'a VolumeRef, &'a str)>,
    live: Option<&'a dyn Instance>,
}

pub(super) async fn take(disks: &[(&VolumeRef, &str)], id: SnapshotId, live: Option<&dyn Instance>) -> Result<Taken> {
    let images = disks.iter().filter_map(|(volume, _)| volume.namespace()).collect();
    let files = disks.iter().copied().filter(|(volume, _)| volume.namespace().is_none()).collect();
    let group = Group { id, images, files, live };
    let mut taken = Taken::default();
    if !group.is_complete().await.map_err(VolumeError::unfinished)? {
        match group.attempt().await {
            Err(error) if !error.is_unfinished() => return group.undo().await.and(Err(error)),
            attempted => taken.was_frozen = attempted?,
        }
    }
    let mut file_sizes = group.take_files().await.map_err(VolumeError::unfinished)?.stored_bytes.into_iter();
    for (volume, _) in disks {
        taken.stored_bytes.push(match volume.namespace() {
            Some(namespace) => namespace.image(DISK).stored_bytes(id).await,
            None => file_sizes.next().unwrap_or_default(),
        });
    }
    Ok(taken)
}

impl Group<'_> {
    /// The files switch last, and all at once. The guest may have run since an attempt that did not get that far.
    async fn is_complete(&self) -> Result<bool> {
        match (self.files.first(), self.live) {
            (Some((_, device)), Some(instance)) => Ok(block_control(instance)?.has_layer(device, self.id.0).await?),
            (Some((volume, _)), None) => Ok(
                matches!(DirDriver.inspect(volume).await?, Data::Whole(layout) if layout.snapshots.iter().any(|one| one.id == self.id)),
            ),
            (None, _) => Ok(false),
        }
    }

    async fn undo(&self) -> Result<()> {
        try_join_all(self.images.iter().map(|namespace| erase(namespace, self.id)))
            .await
            .map(drop)
            .map_err(VolumeError::unfinished)
    }

    /// Returns whether the guest's file systems were frozen.
    async fn attempt(&self) -> Result<bool> {
        self.undo().await?;
        for namespace in &self.images {
            namespace.set_record(&saved_vars(self.id), &namespace.image(UEFI_VARS).read_small().await?).await?;
        }
        match self.live {
            Some(instance) => while_frozen(instance, self.take_paused(instance)).await,
            None => self.take_all().await.map(|()| false),
        }
    }

    /// Only a pause gives several disks the same instant.
    async fn take_paused(&self, instance: &dyn Instance) -> Result<()> {
        if self.images.len() + self.files.len() == 1 || instance.vcpu_state().await? != VcpuState::Running {
            return self.take_all().await;
        }
        let taken = async {
            instance.pause().await?;
            self.take_all().await
        }
        .await;
        instance.resume().await.map_err(VolumeError::unfinished).and(taken)
    }

    async fn take_all(&self) -> Result<()> {
        join_all(self.images.iter().map(|namespace| create(namespace, self.id)))
            .await
            .into_iter()
            .collect::<Result<()>>()?;
        self.take_files().await.map(drop)
    }

    async fn take_files(&self) -> Result<Taken> {
        if self.files.is_empty() {
            Ok(Taken::default())
        } else {
            DirDriver.take_snapshot(&self.files, self.id, self.live).await
        }
    }
}

async fn create(namespace: &Namespace, id: SnapshotId) -> Result<()> {
    namespace.pool.run(&["rbd", "snap", "create", "--no-progress", &namespace.image(DISK).at(id)]).await.map(drop)
}

async fn erase(namespace: &Namespace, id: SnapshotId) -> Result<()> {
    namespace.pool.try_run(&["rbd", "snap", "rm", "--no-progress", &namespace.image(DISK).at(id)]).await?;
    namespace.set_record(&saved_vars(id), &[]).await
}

pub(super) async fn remove(namespace: &Namespace, id: SnapshotId) -> Result<Progress> {
    erase(namespace, id).await?;
    namespace.image(&super::memory::image_name(id)).remove().await.map_err(VolumeError::unfinished)?;
    let disk = namespace.image(DISK);
    let above = disk.snapshots().await.map_err(VolumeError::unfinished)?.into_iter().find(|other| other.id > id);
    Ok(Progress::done(match above {
        Some(above) => disk.stored_bytes(above.id).await,
        None => 0,
    }))
}

/// A rollback restores the snapshot's size, so this records the present one.
pub(super) async fn prepare_revert(namespace: &Namespace, id: SnapshotId) -> Result<()> {
    let disk = namespace.image(DISK);
    if disk.snapshots().await?.iter().all(|found| found.id != id) {
        return Err(VolumeError::Missing(format!("the snapshot {} is missing", disk.at(id))));
    }
    namespace.set_record(&format!("{PREPARED}size"), &disk.size().await?.to_be_bytes()).await
}

pub(super) async fn revert_progress(namespace: &Namespace) -> Result<Progress> {
    Ok(if namespace.record(&format!("{PREPARED}reverted")).await?.is_empty() {
        Progress::Copying
    } else {
        Progress::done(0)
    })
}

pub(super) async fn revert(namespace: &Namespace, id: SnapshotId) -> Result<()> {
    let disk = namespace.image(DISK);
    let bytes = namespace.record(&format!("{PREPARED}size")).await?.try_into().map_or(0, u64::from_be_bytes);
    namespace.pool.run_long(bytes, &["rbd", "snap", "rollback", "--no-progress", &disk.at(id)]).await?;
    disk.grow(bytes).await?;
    namespace.image(UEFI_VARS).write_small(&namespace.record(&saved_vars(id)).await?).await?;
    namespace.mark(&format!("{PREPARED}reverted")).await
}
