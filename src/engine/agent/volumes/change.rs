//! Runs changes to a volume, for as long as this node may write it.

use super::Volumes;
use blixard_engine_volumes::{Change, LiveDisk, Progress, Result, VolumeError, VolumeRef};
use blixard_text::Refusal;
use tokio_util::sync::CancellationToken;

impl Volumes {
    /// Runs work that changes a volume. If another node may take over, the work ends before this node's lease does.
    pub(crate) async fn as_writer<T>(&self, volume: &VolumeRef, work: impl Future<Output = Result<T>>) -> Result<T> {
        let confirmed = async {
            self.confirm_assigned(volume).await.map_err(VolumeError::unfinished)?;
            work.await
        };
        if !volume.is_shared() || self.engine.state().nodes.iter().len() == 1 {
            return confirmed.await;
        }
        let lost = || VolumeError::unfinished(Refusal::again("interrupted: this node could not renew its lease"));
        self.lease.while_held(confirmed).await.ok_or_else(lost)?
    }

    /// Like [`Volumes::as_writer`], for work that a running guest may take part in. An error that is not unfinished is
    /// the work's own failure.
    pub(crate) async fn attempt<T>(
        &self,
        volume: &VolumeRef,
        is_live: bool,
        work: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        // No other node takes over a guest that runs without a fence, and its I/O must not wait for a lease.
        let stays = is_live && self.vm(volume.vm).is_ok_and(|vm| !vm.power.run().fenced);
        let result = if stays { work.await } else { self.as_writer(volume, work).await };
        if result.as_ref().is_err_and(|error| !error.is_unfinished()) {
            // Storage that was unmounted meanwhile looks like missing files.
            volume.reach().await.map_err(VolumeError::unfinished)?;
        }
        result
    }

    /// Takes a prepared change to its end, and returns the size of the layer that it leaves.
    pub(crate) async fn complete(
        &self,
        volume: &VolumeRef,
        change: Change,
        live: Option<LiveDisk<'_>>,
        interrupt: &CancellationToken,
    ) -> Result<u64> {
        let driver = self.driver(volume);
        loop {
            let step = if live.is_some() { Some(self.short_steps.read().await) } else { None };
            if let Progress::Done { stored_bytes, .. } = driver.apply(volume, change, live).await? {
                return Ok(stored_bytes);
            }
            drop(step);
            interruptible(interrupt, driver.copy(volume, change, live)).await?;
        }
    }
}

pub(crate) async fn interruptible<T>(
    interrupt: &CancellationToken,
    work: impl Future<Output = Result<T>>,
) -> Result<T> {
    match interrupt.run_until_cancelled(work).await {
        Some(result) => result,
        None => Err(VolumeError::unfinished(Refusal::again("interrupted by another step"))),
    }
}
