//! One node's implementation of the engine's `Log` trait on the simulated Raft.

use crate::raft::{LeaderResponse, LogRequest};
use crate::world::World;
use async_trait::async_trait;
use blixard::engine::log::{AppendError, Health, Log, LogError, Record, Snapshot, Watermark};
use bytes::Bytes;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// How long an append waits for a leader before it is rejected, as in the real log.
const LEADER_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_DELAY: Duration = Duration::from_millis(20);

/// The log handle of one run of a daemon.
pub struct SimLog {
    pub world: Arc<World>,
    pub node: usize,
    pub run: u64,
    pub watermark_at_open: Option<Watermark>,
}

impl SimLog {
    /// Sends a request to the leader, retrying until one is found or the timeout passes.
    async fn request(&self, request: LogRequest) -> LeaderResponse {
        let deadline = Instant::now() + LEADER_TIMEOUT;
        let request = Arc::new(request);
        loop {
            self.world.yield_randomly().await;
            let sent = self.world.raft().send(&self.world, self.node, self.run, &request);
            let response = match sent {
                Ok((response, timeout_ms)) => {
                    match tokio::time::timeout(Duration::from_millis(timeout_ms), response).await {
                        Ok(Ok(response)) => response,
                        _ => Err(AppendError::Unknown("no answer".to_owned())),
                    }
                }
                Err(error) => Err(error),
            };
            match response {
                Err(AppendError::NotDone(_)) if Instant::now() < deadline => {
                    tokio::time::sleep(RETRY_DELAY).await;
                }
                done => {
                    self.world.yield_randomly().await;
                    return done;
                }
            }
        }
    }
}

#[async_trait]
impl Log for SimLog {
    fn path(&self) -> String {
        format!("simulated-{}", self.node)
    }

    async fn append(&self, records: Vec<Bytes>) -> Result<(), AppendError> {
        self.world.reference().on_submit(&self.world, self.node, &records);
        self.request(LogRequest::Append(records)).await.map(drop)
    }

    async fn read(&self, after: u64, max: usize) -> Result<Vec<Record>, LogError> {
        self.world.yield_randomly().await;
        self.world.raft().read(self.node, self.world.now(), after, max)
    }

    async fn snapshot(&self) -> Result<Option<Snapshot>, LogError> {
        self.world.yield_randomly().await;
        Ok(self.world.raft().snapshot(self.node))
    }

    async fn save_snapshot(&self, snapshot: Snapshot) -> Result<(), AppendError> {
        self.world.yield_randomly().await;
        self.world.raft().save(self.node, self.run, snapshot)
    }

    async fn compact(&self, upto: u64) -> Result<(), AppendError> {
        self.world.raft().cut(self.node, self.run, upto)
    }

    fn store_watermark(&self, watermark: Watermark) -> Result<(), LogError> {
        self.world.raft().set_watermark(self.node, self.run, watermark);
        Ok(())
    }

    fn watermark_at_open(&self) -> Option<Watermark> {
        self.watermark_at_open
    }

    async fn newest(&self) -> Result<u64, AppendError> {
        self.request(LogRequest::Newest).await
    }

    fn health(&self) -> Health {
        self.world.raft().health(self.node)
    }

    fn is_sole_replica(&self) -> bool {
        false
    }

    async fn close(&self) {}
}
