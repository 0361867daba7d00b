//! Runs openraft's storage conformance suite against our store.
//!
//! The tests in which the state machine builds a snapshot are omitted, because the engine does that here. So is one
//! that leaves a gap in the log, which our store rejects. The last test checks openraft itself.

use super::host_disk::host_path;
use super::network::{RaftClientFactory, RaftRpcHandler};
use super::state_machine::{RaftSequencer, SequencerShared};
use super::store::RaftStore;
use super::types::{RaftTypes, RecordBatch};
use super::{HEARTBEAT, config, segments, snapshots};
use crate::committed;
use openraft::testing::log::{StoreBuilder, Suite};
use openraft::{Config, Raft, StorageError};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tempfile::TempDir;

struct Builder;

type ConformanceSuite = Suite<RaftTypes, RaftStore, RaftSequencer, Builder, TempDir>;

impl StoreBuilder<RaftTypes, RaftStore, RaftSequencer, TempDir> for Builder {
    async fn build(&self) -> Result<(TempDir, RaftStore, RaftSequencer), StorageError<RaftTypes>> {
        let dir = tempfile::tempdir().unwrap();
        let create = |name| host_path(dir.path()).join(name).create_dir().unwrap();
        let (entries_dir, snapshots_dir) = (create(segments::DIR), create(snapshots::DIR));
        let store =
            RaftStore::open(&entries_dir, segments::read(&entries_dir, segments::ReadOptions::default()).unwrap())
                .unwrap();
        let (publisher, _committed) = committed::channel(1);
        Ok((
            dir,
            store,
            RaftSequencer { shared: SequencerShared::default(), snapshot_dir: Arc::new(snapshots_dir), publisher },
        ))
    }
}

macro_rules! pass {
    ($($test:ident)*) => {
        $(
            #[tokio::test]
            async fn $test() {
                let (_dir, store, machine) = Builder.build().await.unwrap();
                ConformanceSuite::$test(store, machine).await.unwrap();
            }
        )*
    };
}

pass! {
    last_membership_in_log_initial last_membership_in_log last_membership_in_log_multi_step get_membership_initial
    get_membership_from_log_and_empty_sm get_membership_from_empty_log_and_sm
    get_membership_from_log_le_sm_last_applied get_membership_from_log_gt_sm_last_applied_1
    get_membership_from_log_gt_sm_last_applied_2 get_initial_state_without_init get_initial_state_with_state
    get_initial_state_last_log_gt_sm get_initial_state_inverted_log_order get_initial_state_conflict_at_same_index
    get_initial_state_re_apply_committed save_vote get_log_entries limited_get_log_entries leader_bounded_stream
    entries_stream try_get_log_entry log_reader_reads_new_entries initial_logs get_log_state get_log_id last_id_in_log
    purge_logs_upto_0 purge_logs_upto_5 purge_logs_upto_20 delete_logs_after_11 delete_logs_after_5
    delete_logs_after_0 delete_logs_after_none append_to_log apply_single apply_multiple
}

/// openraft's core sends commands to the state machine's task, which sends notifications back. Its alphas of 0.10
/// deadlocked when both queues were full. Queues of one entry are full all the time.
#[tokio::test(flavor = "multi_thread")]
async fn full_queues_do_not_deadlock_the_core() {
    let (_dir, store, machine) = Builder.build().await.unwrap();
    let network = RaftClientFactory {
        secret: Default::default(),
        snapshot_dir: machine.snapshot_dir.clone(),
        rejoin_marker: machine.snapshot_dir.clone(),
        acknowledgements: Arc::default(),
        transport: None,
        rpc_handler: RaftRpcHandler::default(),
    };
    let small = Config { state_machine_channel_size: Some(1), notification_channel_size: Some(1), ..config(HEARTBEAT) };
    let raft = Raft::new(1, Arc::new(small), network, store.clone(), machine).await.unwrap();
    let writer = || async {
        for _ in 0..20 {
            raft.client_write(RecordBatch::join(&[vec![7].into()]).unwrap()).await.unwrap();
            // The other commands for the state machine share its queue.
            raft.get_snapshot().await.unwrap();
        }
    };
    let writing = async {
        raft.initialize(BTreeSet::from([1])).await.unwrap();
        raft.wait(None).current_leader(1, "the only member leads").await.unwrap();
        futures::future::join_all((0..32).map(|_| writer())).await;
    };
    tokio::time::timeout(Duration::from_secs(60), writing).await.expect("openraft has deadlocked");
    raft.shutdown().await.unwrap();
    store.close().await;
}
