//! OpenTofu workspaces: their files, and the HTTP backend. tests/system has the tests with the real OpenTofu.

mod backend;
mod files;

use super::harness::Cluster;
use crate::quorum_loss::QuorumLog;
use blixard::engine::log::AppendError;
use blixard::engine::services::secrets::{FetchKeys, KeyStore};
use blixard::engine::state::{ArchiveRecord, ENTRY_FORMAT, NodeId};
use blixard::engine::storage::archive::{Archive, ArchiveOptions, ArchiveStore, MemoryStore};
use blixard::engine::{Engine, EngineArchive, EngineOptions};
use blixard::text::Refusal;
use blixard::util::clock::HybridClock;
use std::sync::Arc;
use tempfile::TempDir;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

/// A cluster with keys, the operator bob (uid 1003), and ann's workspace `prod`.
struct Fixture {
    cluster: Cluster,
    store: MemoryStore,
    quorum: watch::Sender<bool>,
    _tasks: AbortOnDropHandle<()>,
    _data_dir: TempDir,
}

impl Fixture {
    async fn new() -> Fixture {
        let (store, quorum) = (MemoryStore::default(), watch::Sender::new(true));
        let archive = Archive::start(ArchiveOptions { store: Arc::new(store.clone()), ..ArchiveOptions::default() });
        let options = EngineOptions { archive: EngineArchive::Given(archive), ..EngineOptions::default() };
        let (log, committed) = QuorumLog::open(quorum.clone(), AppendError::NotDone("no leader".into()));
        let clock = Arc::new(HybridClock::system());
        let engine = Engine::open_with(Arc::new(log), committed, clock, NodeId(1), 1, options).await.unwrap();
        let cluster = Cluster::on(engine.clone(), ENTRY_FORMAT).await;

        let data_dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(data_dir.path().join("ca")).unwrap();
        let fetch: FetchKeys = Arc::new(|_| Box::pin(async { Err(Refusal::again("there is no other node")) }));
        let (keys, tree) = (Arc::new(KeyStore::new(engine, NodeId(1), data_dir.path(), fetch)), cluster.server.clone());
        tree.set_key_store(keys.clone());
        let tasks = tokio::spawn(async move {
            let _ended = tokio::join!(keys.run(CancellationToken::new()), tree.run_on_close(CancellationToken::new()));
        });

        cluster.write("users/new", "name=bob role=operator uid=1003").await.unwrap();
        cluster.write_as(&cluster.caller(1001), "tofu/new", "name=prod").await.unwrap();
        Fixture { cluster, store, quorum, _tasks: AbortOnDropHandle::new(tasks), _data_dir: data_dir }
    }

    /// Flips a bit in the stored copy of the current state.
    async fn damage(&self) {
        let state = self.cluster.engine.state();
        let blob = state.workspaces.named("prod").unwrap().versions.current().unwrap().blob;
        let mut part = self.cluster.engine.archive().unwrap().part(blob, 0).await.unwrap().unwrap().to_vec();
        part[20] ^= 1;
        let record = ArchiveRecord::PutPart { blob, index: 0, bytes: part.into() };
        self.store.write(vec![Arc::from([record])], self.store.position()).await.unwrap();
    }
}

/// A state in a layout that no serializer would reproduce.
fn state(serial: u64, lineage: &str, value: &str) -> String {
    format!("{{ \"version\":4,\t\"lineage\": \"{lineage}\", \"serial\" : {serial}, \"x\": [1.50, \"{value}\"]}}\n\n")
}
