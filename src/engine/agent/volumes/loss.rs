//! Notices that the files of a disk are gone before a start needs them.

use super::Volumes;
use super::ownership::Holding;
use blixard_engine::until;
use blixard_engine_state::vm::is_disk_unused;
use blixard_engine_state::{Contents, Disk, DiskKey, VmReport, VolumeReport};
use blixard_engine_volumes::Result;
use blixard_text::Refusal;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// A check is repeated if the VM has changed meanwhile, as it does with the loss of each of its other disks.
const CHECKS_MAX: usize = 64;
/// How long a check waits for the end of work on a disk whose files seem to be gone.
const WORK_TIMEOUT: Duration = Duration::from_secs(10);

impl Volumes {
    pub(crate) async fn find_loss(&self, key: DiskKey) -> Result<Option<String>> {
        self.engine.sync().await?;
        let deadline = Instant::now() + WORK_TIMEOUT;
        for _ in 0..CHECKS_MAX {
            let version = self.idle_version(key);
            let Some(disk) = self.engine.state().disk(key) else { return Ok(None) };
            if disk.contents.search().is_some() {
                return Ok(Some("it is missing".to_owned()));
            }
            // Only a disk that was created somewhere can be lost.
            let has_no_place = disk.node.is_none() && disk.storage.is_none();
            if disk.contents != Contents::Present || has_no_place {
                return Ok(None);
            }
            if disk.node != Some(self.node) {
                return Err(Refusal::again("it is moving to another node, or waiting for one; try again").into());
            }
            // Either the reason why the files count as gone, or an error in reading them.
            let Some(failure) = self.look_for_files(&disk).await.transpose() else { return Ok(None) };
            self.engine.sync().await?;
            // Work on a disk renames its files, so a failure counts only if the disk was idle throughout.
            let stayed_idle = version.is_some() && self.idle_version(key) == version;
            if stayed_idle {
                let reason = failure?;
                self.report_loss(key, reason.clone()).await?;
                return Ok(Some(reason));
            }
            if timeout_at(deadline, until(&self.engine, || self.can_check_again(key))).await.is_err() {
                failure?;
                break;
            }
        }
        Err(Refusal::busy("its files seem to be gone, but it is busy; try again when its operation has ended").into())
    }

    /// Returns why the disk's files count as gone, or None if they are whole.
    async fn look_for_files(&self, disk: &Disk) -> Result<Option<String>> {
        let volume = self.reach(disk).await?;
        let Holding::Gone(reason) = self.inspect(&volume).await?.holding(disk, &volume) else { return Ok(None) };
        // The storage may have been unmounted since it was checked.
        volume.reach().await?;
        Ok(Some(reason))
    }

    fn can_check_again(&self, key: DiskKey) -> bool {
        // The work may have deleted the disk, or found the loss itself.
        let is_present = self.disk(key).is_ok_and(|disk| disk.contents == Contents::Present);
        !is_present || self.idle_version(key).is_some()
    }

    /// The sum of the versions of the disk's VM and volume. None while either has work.
    fn idle_version(&self, key: DiskKey) -> Option<u64> {
        let mut version = 0;
        if let DiskKey::Named(id) = key {
            version += self.named(id).ok().filter(|volume| volume.work.is_none())?.version;
        }
        if let Some(id) = self.disk(key).ok()?.vm {
            version += self.vm(id).ok().filter(|vm| !vm.operations.may_use_disks())?.version;
        }
        Some(version)
    }

    async fn report_loss(&self, key: DiskKey, reason: String) -> Result<()> {
        if let Some(id) = self.disk(key)?.vm
            && !is_disk_unused(self.vm(id)?.as_ref())
        {
            // Its guest still has the data, which is newer than any backup.
            return Ok(());
        }
        match key {
            DiskKey::Root(id) => self.report(&*self.vm(id)?, VmReport::VolumeMissing { reason }).await,
            DiskKey::Named(id) => self.report_volume(id, VolumeReport::Missing { reason }).await,
        }
    }
}
