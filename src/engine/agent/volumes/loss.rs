//! Notices that the files of a disk are gone before a start needs them.

use super::Volumes;
use super::ownership::Holding;
use blixard_engine_state::{Contents, DiskKey, VmReport, VolumeReport};
use blixard_engine_volumes::Result;
use blixard_text::Refusal;

/// A check is repeated if the VM has changed meanwhile, as it does with the loss of each of its other disks.
const CHECKS_MAX: usize = 64;

impl Volumes {
    pub(crate) async fn find_loss(&self, key: DiskKey) -> Result<Option<String>> {
        self.engine.sync().await?;
        for _ in 0..CHECKS_MAX {
            let version = self.idle_version(key);
            let Some(disk) = self.engine.state().disk(key) else { return Ok(None) };
            if disk.contents.search().is_some() {
                return Ok(Some("it is missing".to_owned()));
            }
            // There is no version during work on the disk, which renames its files and finds a loss by itself.
            if version.is_none() || disk.contents != Contents::Present || disk.node != Some(self.node) {
                return Ok(None);
            }
            let volume = self.reach(&disk).await?;
            let Holding::Gone(reason) = self.inspect(&volume).await?.holding(&disk, &volume) else { return Ok(None) };
            // The storage may have been unmounted since it was checked.
            volume.reach().await?;
            self.engine.sync().await?;
            if self.idle_version(key) == version {
                self.report_loss(key, reason.clone()).await?;
                return Ok(Some(reason));
            }
        }
        Err(Refusal::busy("its files seem to be gone, but it keeps changing; try again").into())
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
            && !self.vm(id)?.is_disk_unused()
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
