//! The receiving end of a snapshot transfer: collects the chunks, verifies them, and passes the snapshot through the
//! [`SnapshotGate`].

use super::snapshots::PackedSnapshot;
use super::types::Vote;
use crate::SnapshotGate;
use blixard_util::blocking;
use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use parking_lot::{Mutex, MutexGuard};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, timeout};

/// The largest compressed snapshot accepted from another node.
const SNAPSHOT_BYTES_MAX: usize = 1 << 30;
/// How long the sender waits for the response to one request to install a snapshot.
pub(super) const INSTALL_TIMEOUT: Duration = Duration::from_secs(60);
/// How long one such request waits for the gate. The rest of [`INSTALL_TIMEOUT`] is for the install.
const GATE_WAIT: Duration = Duration::from_secs(30);

/// A complete snapshot on its way through the gate. It outlives the request that started it.
type Admission = Shared<BoxFuture<'static, Result<PackedSnapshot, String>>>;

pub(super) struct SnapshotReceiver {
    gate: Option<Arc<dyn SnapshotGate>>,
    transfer: Mutex<Transfer>,
}

#[derive(Default)]
struct Transfer {
    /// When the sender was last active. None if no transfer or install is in progress.
    active_at: Option<Instant>,
    chunks: Vec<u8>,
    /// With the sender's vote, so that another leader never takes this snapshot for its own.
    admission: Option<(Vote, Admission)>,
}

impl SnapshotReceiver {
    pub(super) fn new(gate: Option<Arc<dyn SnapshotGate>>) -> SnapshotReceiver {
        SnapshotReceiver { gate, transfer: Mutex::default() }
    }

    fn transfer(&self) -> MutexGuard<'_, Transfer> {
        self.transfer.lock()
    }

    pub(super) fn is_active(&self) -> bool {
        self.transfer().active_at.is_some_and(|at| at.elapsed() <= INSTALL_TIMEOUT)
    }

    /// Discards a snapshot whose sender has stopped.
    pub(super) fn discard_stale(&self) {
        let mut transfer = self.transfer();
        if transfer.active_at.is_some_and(|at| at.elapsed() > INSTALL_TIMEOUT) {
            *transfer = Transfer::default();
        }
    }

    pub(super) fn add_chunk(&self, offset: u64, bytes: Vec<u8>) -> Result<(), String> {
        let mut transfer = self.transfer();
        // An empty chunk is only a reachability probe.
        if !bytes.is_empty() {
            transfer.active_at = Some(Instant::now());
        }
        if offset == 0 {
            transfer.chunks.clear();
            transfer.admission = None;
        }
        if transfer.chunks.len() as u64 != offset || transfer.chunks.len() + bytes.len() > SNAPSHOT_BYTES_MAX {
            transfer.chunks = Vec::new();
            return Err("a snapshot chunk does not follow the previous one".to_owned());
        }
        transfer.chunks.extend(bytes);
        Ok(())
    }

    /// The received snapshot, once it may be installed. None if the gate needs more time: call again.
    pub(super) async fn admitted(&self, vote: Vote) -> Result<Option<PackedSnapshot>, String> {
        let Ok(admitted) = timeout(GATE_WAIT, self.admission(vote)).await else { return Ok(None) };
        self.transfer().admission = None;
        admitted.map(Some).inspect_err(|_| self.finish())
    }

    fn admission(&self, vote: Vote) -> Admission {
        let mut transfer = self.transfer();
        let admission = match transfer.admission.take() {
            Some((sender, admission)) if sender == vote => admission,
            _ => admit(std::mem::take(&mut transfer.chunks), self.gate.clone()).boxed().shared(),
        };
        transfer.active_at = Some(Instant::now());
        transfer.admission = Some((vote, admission.clone()));
        admission
    }

    /// Records that the snapshot has been installed or refused.
    pub(super) fn finish(&self) {
        self.transfer().active_at = None;
    }
}

async fn admit(chunks: Vec<u8>, gate: Option<Arc<dyn SnapshotGate>>) -> Result<PackedSnapshot, String> {
    let packed = blocking::run(move || PackedSnapshot::parse(chunks.into())).await?;
    let packed = packed.map_err(|error| error.to_string())?;
    if let Some(gate) = gate {
        let copy = packed.clone();
        let snapshot = blocking::run(move || copy.unpack()).await?.map_err(|error| error.to_string())?;
        gate.admit(snapshot).await?;
    }
    Ok(packed)
}

#[cfg(test)]
mod tests {
    use super::super::snapshots::SnapshotMetadata;
    use super::*;
    use crate::Snapshot;

    #[derive(Debug)]
    struct SlowGate;

    #[async_trait::async_trait]
    impl SnapshotGate for SlowGate {
        async fn admit(&self, _snapshot: Snapshot) -> Result<(), String> {
            tokio::time::sleep(GATE_WAIT * 21 / 2).await;
            Ok(())
        }
    }

    fn with_snapshot() -> SnapshotReceiver {
        let metadata = SnapshotMetadata { last: None, records: 7, members: Default::default(), seq: 7, size: 5 };
        let receiver = SnapshotReceiver::new(Some(Arc::new(SlowGate)));
        receiver.add_chunk(0, PackedSnapshot::new(metadata, b"state").unwrap().bytes.to_vec()).unwrap();
        receiver
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_gate_keeps_the_snapshot_across_requests() {
        let (receiver, vote) = (with_snapshot(), Vote::new_committed(1, 1));
        for _ in 0..10 {
            assert!(receiver.admitted(vote).await.unwrap().is_none());
            receiver.discard_stale();
            assert!(receiver.is_active());
        }
        assert_eq!(receiver.admitted(vote).await.unwrap().unwrap().metadata.seq, 7);
    }

    #[tokio::test(start_paused = true)]
    async fn another_leader_cannot_install_a_waiting_snapshot() {
        let receiver = with_snapshot();
        assert!(receiver.admitted(Vote::new_committed(1, 1)).await.unwrap().is_none());
        assert!(receiver.admitted(Vote::new_committed(2, 3)).await.is_err());
    }
}
