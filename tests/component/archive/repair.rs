//! Damaged, missing and mismatched databases: a member fetches a copy, and a single node needs `--accept-loss`.

use super::fixture::*;
use crate::support::wait::{wait_for_async, with_timeout};
use blixard::engine::EngineFailure;
use blixard::engine::log::{Log, Watermark};
use blixard::engine::state::{Command, Role};
use blixard::engine::storage::archive::{Archive, ArchiveCondition, ArchiveOptions, OnLoss};
use blixard::text::Code;
use std::os::unix::fs::FileExt;
use std::sync::atomic::Ordering;

/// The parts that, when large, are more than the feed holds.
const OVERFLOWING: std::ops::Range<u32> = 3..183;
const FEED_BYTES_MAX: u64 = 32 << 20;

fn overwrite(node: &Node, offset: u64) {
    let file = std::fs::File::options().write(true).open(node.store.database_path()).unwrap();
    file.write_all_at(&[0xff; 100], offset).unwrap();
}

/// Asserts that the node does not start, then starts it with `--accept-loss`, and once more without.
async fn refuse_then_accept(node: &Node, expected: &str) -> blixard::engine::Engine {
    let error = node.start(OnLoss::Refuse).await.unwrap_err().to_string();
    assert!(error.contains(expected) && error.contains("--accept-loss"), "{error}");
    node.crash(node.start(OnLoss::AcceptAtStart).await.unwrap()).await;
    node.start(OnLoss::Refuse).await.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_single_node_starts_without_its_database_only_if_the_loss_is_accepted() {
    let node = Node::stopped().await;
    overwrite(&node, 0);
    let engine = refuse_then_accept(&node, "the history database is damaged: file is not a database").await;
    assert_eq!(archive(&engine).part(BLOB, 0).await, Ok(None));
    assert!(node.history().join("damaged").is_dir());
    engine.close().await;

    let page = node.count("SELECT rootpage FROM sqlite_schema WHERE name = 'events'");
    overwrite(&node, (page.cast_unsigned() - 1) * 4096);
    refuse_then_accept(&node, "the history database is damaged").await.close().await;

    std::fs::remove_dir_all(node.history()).unwrap();
    let engine = refuse_then_accept(&node, "it is missing or empty").await;
    append(&engine, 3..4, SMALL).await;
    assert_parts(&engine, 3..4, SMALL).await;
    engine.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_database_that_is_ahead_of_the_log_keeps_its_contents() {
    let node = Node::stopped().await;
    let engine = node.start(OnLoss::Refuse).await.unwrap();
    append(&engine, 3..6, SMALL).await;
    assert_parts(&engine, 0..6, SMALL).await;
    node.crash(engine).await;
    node.log.lose_tail(2);
    node.log.store_watermark(Watermark::default()).unwrap();

    let engine = refuse_then_accept(&node, "it has entries up to 8, but the log ends at 6").await;
    append(&engine, 4..6, 2 * SMALL).await;
    assert_parts(&engine, 0..4, SMALL).await;
    assert_parts(&engine, 4..6, 2 * SMALL).await;
    engine.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_database_is_rebuilt_from_a_log_without_a_snapshot() {
    let node = Node::new();
    let engine = node.start(OnLoss::Refuse).await.unwrap();
    bootstrap(&engine).await;
    append(&engine, 0..3, SMALL).await;
    node.crash(engine).await;
    overwrite(&node, 0);
    let engine = node.start(OnLoss::Refuse).await.unwrap();
    assert_parts(&engine, 0..3, SMALL).await;
    engine.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_flipped_bit_on_a_single_node_affects_only_its_own_data() {
    let node = Node::stopped().await;
    node.flip_bit_of_part(0);
    let engine = node.start(OnLoss::Refuse).await.unwrap();
    let refusal = archive(&engine).part(BLOB, 0).await.unwrap_err();
    assert!(refusal.code == Code::Fault && refusal.message.contains("checksum"), "{refusal}");
    assert!(matches!(archive(&engine).status().condition, ArchiveCondition::Damaged(_)));
    assert_eq!(archive(&engine).copy(0).await.unwrap_err().code, Code::Fault, "the damage must not spread");
    append(&engine, 3..4, SMALL).await;
    assert_parts(&engine, 1..4, SMALL).await;
    engine.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_write_that_meets_damage_stops_a_single_node_and_repairs_a_member() {
    let node = Node::stopped().await;
    let peer = Peer::of(&node, Answer::Prompt);
    rusqlite::Connection::open(node.store.database_path()).unwrap().execute_batch("DROP TABLE events").unwrap();

    let engine = node.start(OnLoss::Refuse).await.unwrap();
    submit(&engine, Command::UserNew { name: "ann".to_owned(), role: Role::Viewer, uid: None }).await.unwrap();
    let failure = with_timeout("the engine to fail", engine.failed()).await;
    assert!(matches!(&failure, EngineFailure::Archive(message) if message.contains("no such table")), "{failure}");
    node.crash(engine).await;

    let engine = node.start_as_member(&peer, OnLoss::Refuse).await;
    wait_for_async("a copy", || archive(&engine).status().copies_installed == 1).await;
    engine.close().await;
    assert_eq!(node.count("SELECT count(*) FROM events WHERE object = 'users/ann'"), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_replaces_a_flipped_bit_and_rejects_a_corrupt_copy() {
    let node = Node::stopped().await;
    let peer = Peer::of(&node, Answer::Corrupt);
    node.flip_bit_of_part(1);
    let engine = node.start_as_member(&peer, OnLoss::Refuse).await;
    assert_eq!(archive(&engine).part(BLOB, 1).await.unwrap_err().code, Code::Fault);
    peer.wait_for_requests(2).await;
    assert_eq!(archive(&engine).status().copies_installed, 0);
    peer.answer.send_replace(Answer::Prompt);
    wait_until_ok(&engine).await;
    assert_parts(&engine, 0..3, SMALL).await;
    assert!(node.history().join("damaged").is_dir());
    engine.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_replaces_the_database_of_another_cluster() {
    for other_parts in [3, 9] {
        let (node, other) = (Node::stopped().await, Node::stopped().await);
        let peer = Peer::of(&node, Answer::Unreachable);
        let engine = other.start(OnLoss::Refuse).await.unwrap();
        append(&engine, 3..other_parts, SMALL).await;
        engine.close().await;
        std::fs::remove_dir_all(node.history()).unwrap();
        copy_dir(&other.history(), node.dir.path());

        let engine = node.start_as_member(&peer, OnLoss::Refuse).await;
        assert!(archive(&engine).part(BLOB, 0).await.is_err());
        assert!(matches!(archive(&engine).status().condition, ArchiveCondition::Damaged(_)));
        peer.answer.send_replace(Answer::Prompt);
        wait_until_ok(&engine).await;
        assert_eq!(archive(&engine).part(BLOB, 3).await, Ok(None));
        engine.close().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_full_feed_holds_the_applier_back_during_a_transfer() {
    let node = Node::stopped().await;
    let peer = Peer::of(&node, Answer::Slow);
    std::fs::remove_dir_all(node.history()).unwrap();
    let engine = node.start_as_member(&peer, OnLoss::Refuse).await;
    wait_for_async("the peer's copy", || peer.requests.load(Ordering::Relaxed) == 1).await;
    let transfer = async {
        wait_for_async("a full feed", || archive(&engine).status().pending_bytes > FEED_BYTES_MAX).await;
        assert_eq!(archive(&engine).part(BLOB, 0).await.unwrap_err().code, Code::Again);
        assert!(archive(&engine).status().pending_bytes < FEED_BYTES_MAX + 2 * LARGE as u64);
        peer.answer.send_replace(Answer::Prompt);
    };
    tokio::join!(append(&engine, OVERFLOWING, LARGE), transfer);
    assert_parts(&engine, 0..3, SMALL).await;
    assert_parts(&engine, OVERFLOWING, LARGE).await;
    assert_eq!(peer.requests.load(Ordering::Relaxed), 1, "the old copy was still of use");
    engine.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_without_a_reachable_peer_keeps_applying() {
    let node = Node::stopped().await;
    let peer = Peer::of(&node, Answer::Unreachable);
    std::fs::remove_dir_all(node.history()).unwrap();
    let engine = node.start_as_member(&peer, OnLoss::Refuse).await;
    append(&engine, OVERFLOWING, LARGE).await;
    let status = archive(&engine).status();
    assert!(matches!(status.condition, ArchiveCondition::Behind(_)) && status.pending_bytes < FEED_BYTES_MAX);
    assert_eq!(node.snapshot_seq().await, Some(5), "the log keeps what the database lacks");
    peer.answer.send_replace(Answer::Prompt);
    wait_until_ok(&engine).await;
    assert_parts(&engine, OVERFLOWING, LARGE).await;
    engine.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_accepts_a_loss_only_if_no_peer_has_a_copy() {
    for (answer, expected) in [(Answer::Prompt, Some(part(0, SMALL))), (Answer::Unreachable, None)] {
        let node = Node::stopped().await;
        let peer = Peer::of(&node, answer);
        overwrite(&node, 0);
        let engine = node.start_as_member(&peer, OnLoss::AcceptAtStart).await;
        assert_eq!(archive(&engine).part(BLOB, 0).await, Ok(expected));
        engine.close().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_is_fetched_before_the_engine_opens() {
    let node = Node::stopped().await;
    let peer = Peer::of(&node, Answer::Unreachable);
    std::fs::remove_dir_all(node.history()).unwrap();
    let options = ArchiveOptions { store: node.store.clone(), source: Some(peer.clone()), on_loss: OnLoss::Refuse };
    let fetching = Archive::start(options);
    assert!(fetching.ensure(5).await.unwrap_err().message.contains("unreachable"));
    peer.answer.send_replace(Answer::Prompt);
    wait_for_async("a copy", || fetching.status().position == 5).await;
    fetching.ensure(5).await.unwrap();
    let engine = node.start_with(fetching, false).await.unwrap();
    assert_parts(&engine, 0..3, SMALL).await;
    engine.close().await;
}
