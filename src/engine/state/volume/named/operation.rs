//! Cancelling the move or the write of a detached volume.

use super::NamedVolume;
use super::settle::store_volume;
use crate::transaction::Transaction;
use crate::{OperationId, Reply};
use blixard_text::Refusal;

pub(crate) fn cancel(tx: &mut Transaction<'_>, mut volume: NamedVolume) -> Result<Reply, Refusal> {
    if volume.work.as_ref().is_some_and(|work| work.is_irreversible) {
        return Err(volume.busy("its write can no longer be undone; wait for that"));
    }
    let mut reason = "it was cancelled";
    if volume.target().is_some() {
        // If it has been attached meanwhile, it would follow its VM again at once.
        volume.check_detached()?;
        volume.stays_in_drain = true;
        reason = "it was cancelled; to move it, undrain its node and drain that again";
    }
    let event = volume.work_failed(reason);
    store_volume(tx, volume, Some(event));
    Ok(Reply::Done)
}

impl NamedVolume {
    pub fn operation(&self) -> Option<OperationId> {
        self.work.as_ref()?.operation
    }
}
