//! The engine without a quorum: writes wait out an election, and are refused at once after a long loss.

use async_trait::async_trait;
use blixard::engine::Engine;
use blixard::engine::log::{
    AppendError, CommitReceiver, Health, Log, LogError, MemoryLog, Record, Snapshot, Watermark,
};
use blixard::engine::state::{Command, ENTRY_FORMAT, NodeId, Principal, Role};
use blixard::text::{Code, Refusal};
use blixard::util::clock::HybridClock;
use bytes::Bytes;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

/// A log whose appends wait for a quorum, and fail with `error` if there is none in time.
pub struct QuorumLog {
    inner: MemoryLog,
    quorum: watch::Sender<bool>,
    error: AppendError,
}

impl QuorumLog {
    pub fn open(quorum: watch::Sender<bool>, error: AppendError) -> (QuorumLog, CommitReceiver) {
        let (inner, committed) = MemoryLog::open();
        (QuorumLog { inner, quorum, error }, committed)
    }
}

#[async_trait]
impl Log for QuorumLog {
    fn path(&self) -> String {
        self.inner.path()
    }
    async fn append(&self, records: Vec<Bytes>) -> Result<(), AppendError> {
        let mut quorum = self.quorum.subscribe();
        if timeout(Duration::from_secs(5), quorum.wait_for(|quorum| *quorum)).await.is_err() {
            return Err(self.error.clone());
        }
        self.inner.append(records).await
    }
    async fn read(&self, after: u64, max: usize) -> Result<Vec<Record>, LogError> {
        self.inner.read(after, max).await
    }
    async fn snapshot(&self) -> Result<Option<Snapshot>, LogError> {
        self.inner.snapshot().await
    }
    async fn save_snapshot(&self, snapshot: Snapshot) -> Result<(), AppendError> {
        self.inner.save_snapshot(snapshot).await
    }
    async fn compact(&self, up_to: u64) -> Result<(), AppendError> {
        self.inner.compact(up_to).await
    }
    fn store_watermark(&self, watermark: Watermark) -> Result<(), LogError> {
        self.inner.store_watermark(watermark)
    }
    fn watermark_at_open(&self) -> Option<Watermark> {
        None
    }
    async fn newest(&self) -> Result<u64, AppendError> {
        if !*self.quorum.borrow() {
            return Err(self.error.clone());
        }
        self.inner.newest().await
    }
    fn health(&self) -> Health {
        Health { quorum: *self.quorum.borrow(), ..self.inner.health() }
    }
    fn is_sole_replica(&self) -> bool {
        true
    }
    async fn close(&self) {}
}

async fn cluster(error: AppendError) -> (Engine, watch::Sender<bool>) {
    let quorum = watch::Sender::new(true);
    let (log, committed) = QuorumLog::open(quorum.clone(), error);
    let engine = Engine::open(Arc::new(log), committed, Arc::new(HybridClock::system()), NodeId(1), 1).await.unwrap();
    let (cluster, node, admin) = ("test".into(), "alpha".into(), "root".into());
    let init = Command::Init { cluster, node, admin, admin_uid: 0, rules: Some(ENTRY_FORMAT) };
    engine.submit(Principal::Agent, vec![init]).await.unwrap();
    (engine, quorum)
}

async fn add_user(engine: &Engine, name: &str) -> Result<(), Refusal> {
    let command = Command::UserSet { name: name.to_owned(), role: Role::Operator, uid: None };
    engine.submit(Principal::User("root".to_owned()), vec![command]).await.map(drop)
}

#[tokio::test(start_paused = true)]
async fn only_the_first_of_thirty_writers_waits_for_a_lost_quorum() {
    for error in [AppendError::NotDone("no leader".into()), AppendError::Unknown("no response".into())] {
        let (engine, quorum) = cluster(error).await;
        quorum.send_replace(false);
        add_user(&engine, "first").await.unwrap_err();
        let started = Instant::now();
        for _ in 1..30 {
            let refusal = add_user(&engine, "refused").await.unwrap_err();
            assert_eq!(refusal.code, Code::Again);
            assert!(refusal.message.contains("no quorum") && refusal.message.ends_with("nothing was written"));
        }
        assert_eq!(engine.sync().await.unwrap_err().code, Code::Again);
        assert_eq!(started.elapsed(), Duration::ZERO);
        // The first write's last resend would still be waiting for the quorum.
        sleep(Duration::from_millis(10)).await;
        quorum.send_replace(true);
        add_user(&engine, "back").await.unwrap();
        assert!(["first", "refused"].iter().all(|name| engine.state().users.named(name).is_none()));
    }
}

#[tokio::test(start_paused = true)]
async fn an_election_refuses_nothing_after_idle_time_or_an_earlier_loss() {
    let (engine, quorum) = cluster(AppendError::NotDone("no leader".into())).await;
    quorum.send_replace(false);
    add_user(&engine, "lost").await.unwrap_err();
    quorum.send_replace(true);
    add_user(&engine, "back").await.unwrap();
    sleep(Duration::from_secs(3_600)).await;
    quorum.send_replace(false);
    let second = async {
        sleep(Duration::from_secs(2)).await;
        add_user(&engine, "bob").await
    };
    let election = async {
        sleep(Duration::from_secs(3)).await;
        quorum.send_replace(true);
    };
    let (first, second, ()) = tokio::join!(add_user(&engine, "ann"), second, election);
    assert_eq!((first, second), (Ok(()), Ok(())));
}
