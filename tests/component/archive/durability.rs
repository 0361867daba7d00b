//! The archive across restarts and snapshots, and its files.

use super::fixture::*;
use crate::support::wait::{wait_for_async, with_timeout};
use blixard::engine::log::{Log, LogError, Watermark};
use blixard::engine::state::rules::RULES_MONITORING;
use blixard::engine::state::tofu::TofuVerb;
use blixard::engine::state::{Command, Conditions, JobId, JobSpec, JobVerb, Principal, Role, SettingsChanges};
use blixard::engine::storage::archive::{Archive, ArchiveCondition, ArchiveOptions, ArchiveStore, MemoryStore, OnLoss};
use blixard::text::Code;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

fn new_user(number: u32) -> Command {
    Command::UserNew { name: format!("user{number}"), role: Role::Viewer, uid: None }
}

fn in_memory(store: &MemoryStore) -> Archive {
    Archive::start(ArchiveOptions { store: Arc::new(store.clone()), source: None, on_loss: OnLoss::Refuse })
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replay_neither_loses_nor_doubles_rows() {
    let node = Node::stopped().await;
    for round in 0..4 {
        let engine = node.start(OnLoss::Refuse).await.unwrap();
        submit(&engine, new_user(2 * round)).await.unwrap();
        // The read flushes the first entry, but not the second.
        assert_parts(&engine, 0..3, SMALL).await;
        submit(&engine, new_user(2 * round + 1)).await.unwrap();
        node.crash(engine).await;
        // A crash while hiqlite writes its marker leaves it empty.
        std::fs::write(node.history().join("current/external_state_machine/dirty"), "").unwrap();
    }
    node.start(OnLoss::Refuse).await.unwrap().close().await;
    assert_eq!(node.count("SELECT count(*) FROM events WHERE object LIKE 'users/user%'"), 8);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_evicted_job_is_read_back_unchanged_until_it_is_deleted() {
    let node = Node::stopped().await;
    let engine = node.start(OnLoss::Refuse).await.unwrap();
    let (id, spec) = (JobId(1), JobSpec { argv: JobSpec::shell("true"), memory_bytes: 64 << 20, ..JobSpec::default() });
    let verb = |verb| Command::Job { job: id, verb, conditions: Conditions::default() };
    let up = Command::NodeUp {
        host_boot: "boot".to_owned(),
        hypervisor: "simulated".to_owned(),
        memory_bytes: 1 << 30,
        cpus: 1,
        vcpus_max: None,
        arch: "x86_64".to_owned(),
        disk_bytes: 0,
    };
    let adapters = Command::NodeAdapters { adapters: vec!["process".to_owned()], broken: Vec::new() };
    // A node that is down gets no jobs, so this one ends as soon as it is cancelled.
    engine.submit(Principal::Agent, vec![up, adapters, Command::NodeDown]).await.unwrap();
    submit(&engine, Command::JobNew { request: Box::new(spec.into()), key: None }).await.unwrap();
    submit(&engine, verb(JobVerb::Cancel)).await.unwrap();
    let resident = engine.state();
    let changes = SettingsChanges { resident_jobs: Some(0), ..SettingsChanges::default() };
    submit(&engine, Command::SettingsSet { changes }).await.unwrap();
    assert!(engine.state().jobs.evicted(id).is_some());
    let stored = archive(&engine).jobs(vec![JobId(9), id]).await.unwrap();
    assert!(matches!(&stored[..], [job] if resident.jobs.get(id).is_some_and(|before| **before == *job)), "{stored:?}");
    submit(&engine, verb(JobVerb::Delete)).await.unwrap();
    assert_eq!(archive(&engine).job(id).await, Ok(None));
    engine.close().await;
}

#[tokio::test(start_paused = true)]
async fn writes_are_coalesced_and_a_snapshot_advances_the_position() {
    let (node, store) = (Node::new(), MemoryStore::default());
    let engine = node.start_with(in_memory(&store), true).await.unwrap();
    bootstrap(&engine).await;
    append(&engine, 0..3, SMALL).await;
    assert_eq!(store.position().seq, 0, "the records linger");
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(store.position().seq, 5);

    submit(&engine, tofu(TofuVerb::Abort { upload: 99 })).await.unwrap();
    assert_parts(&engine, 0..3, SMALL).await;
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert_eq!(store.position().seq, 5, "an entry without records causes no write");

    engine.snapshot();
    tokio::time::sleep(Duration::from_millis(1)).await;
    assert_eq!((node.snapshot_seq().await, store.position().seq), (Some(6), 6));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_store_that_cannot_be_written_holds_back_snapshots_and_loses_nothing() {
    let node = Node::new();
    std::fs::write(node.history(), "in the way").unwrap();
    let engine = node.start(OnLoss::Refuse).await.unwrap();
    bootstrap(&engine).await;
    append(&engine, 0..3, SMALL).await;
    assert!(matches!(archive(&engine).status().condition, ArchiveCondition::Stalled(_)));
    assert_eq!(archive(&engine).part(BLOB, 0).await.unwrap_err().code, Code::Again);
    engine.close().await;
    assert_eq!(node.snapshot_seq().await, None);

    let engine = node.start(OnLoss::Refuse).await.unwrap();
    append(&engine, 3..5, SMALL).await;
    std::fs::remove_file(node.history()).unwrap();
    wait_until_ok(&engine).await;
    assert_parts(&engine, 0..5, SMALL).await;
    engine.close().await;
    assert_eq!(node.snapshot_seq().await, Some(7));
}

#[tokio::test(start_paused = true)]
async fn a_replay_that_decides_differently_is_not_written() {
    let node = Node::new();
    let engine = node.start_with(in_memory(&MemoryStore::default()), true).await.unwrap();
    bootstrap(&engine).await;
    // More than one batch of the replay.
    append(&engine, 0..300, SMALL).await;
    drop(engine);
    let watermark = node.log.reopen().0.watermark_at_open().unwrap();
    node.log.store_watermark(Watermark { digest: Some([9; 16]), ..watermark }).unwrap();

    let store = MemoryStore::default();
    let archive = in_memory(&store);
    assert!(matches!(node.start_with(archive.clone(), true).await, Err(LogError::Version { .. })));
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert!(archive.status().pending_bytes > 0);
    assert_eq!(store.position().seq, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_snapshot_under_older_rules_needs_no_database() {
    let node = Node::new();
    let engine = node.start(OnLoss::Refuse).await.unwrap();
    engine.submit(Principal::Agent, vec![init(RULES_MONITORING)]).await.unwrap();
    engine.close().await;
    assert_eq!(node.snapshot_seq().await, Some(1));
    std::fs::remove_dir_all(node.history()).unwrap();
    let engine = node.start(OnLoss::Refuse).await.unwrap();
    assert_eq!(archive(&engine).status().condition, ArchiveCondition::Ok);
    engine.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_database_of_a_newer_release_is_left_alone() {
    let node = Node::stopped().await;
    rusqlite::Connection::open(node.store.database_path()).unwrap().pragma_update(None, "user_version", 2).unwrap();
    let before = std::fs::read(node.store.database_path()).unwrap();
    let error = node.start(OnLoss::AcceptAtStart).await.unwrap_err().to_string();
    assert!(error.contains("written by another version: its tables have version 2"), "{error}");
    assert!(std::fs::read(node.store.database_path()).unwrap() == before);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_export_matches_its_state_while_entries_arrive() {
    let node = Node::stopped().await;
    let engine = node.start(OnLoss::Refuse).await.unwrap();
    let exports = async {
        for _ in 0..3 {
            let (state, copy) = archive(&engine).export().await.unwrap();
            let database = rusqlite::Connection::open(copy.path().unwrap()).unwrap();
            let parts: u32 = database.query_row("SELECT count(*) FROM private_parts", [], |row| row.get(0)).unwrap();
            assert_eq!((copy.seq, u64::from(parts) + 2), (state.seq(), state.seq()));
        }
    };
    with_timeout("the exports", async { tokio::join!(append(&engine, 3..400, SMALL), exports) }).await;
    assert_eq!(std::fs::read_dir(node.history().join("staging")).unwrap().count(), 0);
    engine.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unfinished_copy_neither_blocks_writes_nor_sees_them() {
    let node = Node::stopped().await;
    let engine = node.start(OnLoss::Refuse).await.unwrap();
    let pending = node.store.start_export(engine.state().seq()).await.unwrap();
    append(&engine, 3..6, LARGE).await;
    assert_parts(&engine, 3..6, LARGE).await;
    let copy = pending.await.unwrap();
    engine.close().await;

    let (other, seq) = (Node::new(), copy.seq);
    assert_eq!(other.store.replace(Some(copy), false).await.unwrap().seq, seq);
    other.store.close().await;
    assert_eq!(other.count("SELECT count(*) FROM private_parts"), 3);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_files_are_private_and_shrink_and_the_writer_keeps_its_priority() {
    let node = Node::stopped().await;
    let engine = node.start(OnLoss::Refuse).await.unwrap();
    let nice = |thread| rustix::process::getpriority_process(rustix::process::Pid::from_raw(thread)).ok();
    let threads = std::fs::read_dir("/proc/self/task").unwrap();
    let priorities = threads.filter_map(|thread| nice(thread.unwrap().file_name().to_str()?.parse().ok()?));
    assert_eq!(priorities.min(), nice(0));

    let public_bytes = archive(&engine).public_bytes().await.unwrap();
    append(&engine, 3..110, LARGE).await;
    assert!(archive(&engine).public_bytes().await.unwrap() < public_bytes + (1 << 20));
    assert!(archive(&engine).status().bytes > 20 << 20);
    assert_private(&node.history());
    submit(&engine, tofu(TofuVerb::Abort { upload: 7 })).await.unwrap();
    wait_for_async("a smaller file", || node.store.database_path().metadata().unwrap().len() < 8 << 20).await;
    engine.close().await;
}

fn assert_private(path: &Path) {
    assert_eq!(path.metadata().unwrap().permissions().mode() & 0o077, 0, "{path:?}");
    std::fs::read_dir(path).into_iter().flatten().for_each(|entry| assert_private(&entry.unwrap().path()));
}
