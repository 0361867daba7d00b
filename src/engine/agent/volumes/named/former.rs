//! A kept volume takes over the disk that a recovery has left on this node.

use crate::record::VmRecords;
use crate::volumes::{Holding, Occasion, Volumes};
use blixard_engine_state::recovery::FormerDisk;
use blixard_engine_state::{Disk, FoundSnapshot};
use blixard_engine_volumes::{Data, Origin, Result, VolumeError, VolumeRef};
use blixard_text::{Refusal, message};
use blixard_util::failpoint;

/// Returns the volume's layers. The caller holds its lock.
///
/// A failure is final only if the old files are gone or incomplete. They are never deleted then.
pub(super) async fn take_over(
    volumes: &Volumes,
    records: &VmRecords,
    disk: &Disk,
    place: &VolumeRef,
    former: &FormerDisk,
) -> Result<Vec<FoundSnapshot>> {
    match try_take_over(volumes, records, disk, place, former).await {
        Err(error) if !matches!(error, VolumeError::Missing(_)) => Err(VolumeError::unfinished(error)),
        outcome => outcome,
    }
}

async fn try_take_over(
    volumes: &Volumes,
    records: &VmRecords,
    disk: &Disk,
    place: &VolumeRef,
    former: &FormerDisk,
) -> Result<Vec<FoundSnapshot>> {
    let has_process = records.read(former.vm.0)?.is_some_and(|record| record.machine.generation <= former.generation);
    if has_process || !volumes.leftovers.processes_of(former.vm.0).is_empty() {
        return Err(Refusal::again(message!("the old process of vm ", former.vm, " has yet to end")).into());
    }
    let old_disk = former.disk(volumes.node);
    let _old_writer = volumes.lock(old_disk.key).await;
    let old_place = volumes.reach(&old_disk).await?;
    let driver = volumes.driver(place);
    volumes.claim(disk, place, Occasion::Create).await?;
    // An earlier attempt may have come as far as deleting the old files.
    if !matches!(driver.inspect(place).await?, Data::Whole(_)) {
        if let Holding::Gone(reason) = volumes.inspect(&old_place).await?.holding(&old_disk, &old_place) {
            return Err(VolumeError::Missing(reason));
        }
        driver.create(place, Origin::Former(&old_place)).await?;
    }
    let Data::Whole(layout) = driver.inspect(place).await? else {
        return Err(Refusal::again("its copy of the old disk is incomplete").into());
    };
    // The recovered VM has the same uid as the old one, and may come back to this node.
    driver.adopt(place, Vec::new()).await?;
    failpoint::reach(&place.data_dir, "old-disk-taken").await;
    volumes.carry_out(&old_place, Some(&old_disk), Occasion::HandOver).await?;
    Ok(layout.snapshots)
}
