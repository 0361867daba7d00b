//! The bytes that each release stored: they decode, encode to the same bytes, and replay to the same decisions.

use crate::support::releases::{self, Release};
use blixard::engine::log::raft::read_offline;
use blixard::engine::log::{Log, MemoryLog, Record, STATE_BYTES_MAX, Snapshot};
use blixard::engine::state::{Command, Entry, EntryId, History, NodeId, State};
use blixard::engine::storage::backup;
use blixard::engine::{Engine, replay_offline_log};
use blixard::util::clock::HybridClock;
use bytes::Bytes;
use std::collections::BTreeSet;
use std::io::Read;
use std::mem::discriminant;
use std::sync::Arc;

/// The position of the decision digest in a snapshot. The state follows it.
const DIGEST: std::ops::Range<usize> = 24..40;

/// The snapshot of a fixture, and its whole log from the first entry on.
async fn load(release: Release) -> (Snapshot, Vec<Record>) {
    let data = tempfile::tempdir().unwrap();
    release.unpack("data", data.path());
    let log = data.path().join("log");
    let snapshot = read_offline(&log, false).await.unwrap().snapshot.unwrap();
    std::fs::remove_dir_all(log.join("snapshots")).unwrap();
    // This compares the replay with the watermark and the lease renewals.
    replay_offline_log(&log, false).await.unwrap();
    let records = read_offline(&log, false).await.unwrap().records;
    assert!(records[0].seq == 1 && records.len() as u64 > snapshot.seq);
    (snapshot, records)
}

/// The state and the decision digest that the records lead to.
async fn replay(records: &[Record]) -> (Arc<State>, String) {
    let (log, _committed) = MemoryLog::open();
    log.append(records.iter().map(|record| record.bytes.clone()).collect()).await.unwrap();
    let (log, committed) = log.reopen();
    let engine = Engine::open(Arc::new(log), committed, Arc::new(HybridClock::system()), NodeId(1), u64::MAX);
    let engine = engine.await.unwrap();
    let replayed = (engine.state(), engine.digest_of(records.len() as u64).unwrap());
    engine.close().await;
    replayed
}

fn state_of(snapshot: &Snapshot) -> State {
    State::decode(&snapshot.bytes[DIGEST.end..]).unwrap()
}

fn read_backup(release: Release) -> State {
    backup::read(std::fs::File::open(release.path("backup")).unwrap()).unwrap().1
}

/// The uncompressed state of a backup. The compressed bytes may differ between versions of zstd.
fn backup_body(backup: &[u8]) -> Vec<u8> {
    // Parts of job input may come first.
    let backup = &backup[backup.windows(8).position(|magic| magic == b"blxback1").unwrap()..];
    let head_end = 10 + usize::from(u16::from_be_bytes([backup[8], backup[9]]));
    let mut body = Vec::new();
    zstd::Decoder::new(&backup[head_end..backup.len() - 32]).unwrap().read_to_end(&mut body).unwrap();
    body
}

#[tokio::test]
async fn stored_values_encode_to_the_same_bytes() {
    let mut formats = BTreeSet::new();
    for release in Release::all() {
        let (snapshot, records) = load(release).await;
        for record in records {
            assert_eq!(Entry::decode(&record.bytes).unwrap().encode(), record.bytes, "{release:?} {}", record.seq);
            formats.insert(record.bytes[0]);
        }
        assert!(state_of(&snapshot).encode() == snapshot.bytes[DIGEST.end..], "{release:?}");
        let mut body = Vec::new();
        read_backup(release).write_body(&mut body).unwrap();
        assert!(body == backup_body(&std::fs::read(release.path("backup")).unwrap()), "{release:?}");
    }
    assert!(formats.into_iter().eq(blixard::engine::state::ENTRY_FORMAT_MIN..=Release::CURRENT.0));
}

#[tokio::test]
async fn logs_replay_to_the_same_decisions() {
    for release in Release::all() {
        let (snapshot, records) = load(release).await;
        let in_snapshot: String = snapshot.bytes[DIGEST].iter().map(|byte| format!("{byte:02x}")).collect();
        let recorded = release.lines("decisions.txt").pop_first().unwrap();
        let (seq, in_status) = recorded.split_once(' ').unwrap();
        for (seq, digest) in [(snapshot.seq, in_snapshot.as_str()), (seq.parse().unwrap(), in_status)] {
            assert_eq!(replay(&records[..seq as usize]).await.1, digest, "{release:?} up to entry {seq}");
        }
    }
}

/// The name of each of the simulator's logs, and the state and the decision digest that it leads to.
pub async fn simulated_logs() -> Vec<(String, Arc<State>, String)> {
    let directory = releases::directory().join("logs");
    let mut replayed = Vec::new();
    for file in std::fs::read_dir(&directory).unwrap() {
        let name = file.unwrap().file_name().into_string().unwrap();
        if !name.ends_with(".zst") {
            continue;
        }
        let encoded = zstd::decode_all(std::fs::File::open(directory.join(&name)).unwrap()).unwrap();
        let log: Vec<Bytes> = postcard::from_bytes(&encoded).unwrap();
        let records = Vec::from_iter((1..).zip(log).map(|(seq, bytes)| Record { seq, bytes }));
        let (state, digest) = replay(&records).await;
        replayed.push((name, state, digest));
    }
    replayed
}

/// The fixtures have every kind of object, and the simulator's logs have the orders of events that faults cause.
#[tokio::test]
async fn simulated_logs_replay_to_the_same_decisions() {
    let directory = releases::directory().join("logs");
    let mut replayed = BTreeSet::new();
    let mut rules = BTreeSet::new();
    for (name, state, digest) in simulated_logs().await {
        rules.insert(state.rules().number());
        replayed.insert(format!("{name} {digest}"));
    }
    let recorded = std::fs::read_to_string(directory.join("digests.txt")).unwrap();
    let recorded = BTreeSet::from_iter(recorded.lines().map(str::to_owned));
    let differences = Vec::from_iter(replayed.symmetric_difference(&recorded).map(String::as_str));
    assert!(differences.is_empty(), "either replayed or recorded, but not both:\n{}", differences.join("\n"));
    for Release(released) in Release::all().filter(|release| *release != Release::CURRENT) {
        assert!(rules.contains(&released), "rules {released} have no log; see tests/releases/README.md");
    }
}

#[tokio::test]
async fn stored_histories_have_the_events_of_a_replay() {
    // Compare only the kinds of events: their messages may be reworded.
    let events = |history: &History| history.iter().map(|(seq, at, event)| (seq, at, discriminant(&event))).collect();
    let histories = |state: &State| -> Vec<Vec<_>> {
        let (vms, jobs) = (state.vms.iter().map(|vm| &vm.history), state.jobs.iter().map(|job| &job.history));
        vms.chain(jobs).chain(state.nodes.iter().map(|node| &node.history)).map(events).collect()
    };
    for release in Release::all() {
        let (backup, (_, records)) = (read_backup(release), load(release).await);
        let (replayed, _) = replay(&records[..backup.seq() as usize]).await;
        assert_eq!(histories(&backup), histories(&replayed), "{release:?}");
    }
}

#[tokio::test]
async fn stored_idempotency_keys_match_their_commands() {
    let has_key = |entry: &Entry| {
        matches!(entry.commands[..], [Command::VmNew { key: Some(_), .. } | Command::JobNew { key: Some(_), .. }])
    };
    for release in Release::all() {
        let (state, (_, records)) = (read_backup(release), load(release).await);
        let entries = records.iter().map(|record| Entry::decode(&record.bytes).unwrap());
        let keyed: Vec<Entry> = entries.filter(has_key).collect();
        assert!(keyed.len() >= 2, "{release:?}");
        for entry in keyed {
            let id = EntryId { boot: entry.id.boot + 100, ..entry.id };
            let again = Entry { id, at: state.nodes.newest_timestamp(id.node).unwrap(), ..entry };
            let (next, outcome, _) = state.apply(state.seq() + 1, &again);
            assert!(outcome.is_ok(), "{again:?}: {outcome:?}");
            assert_eq!(
                (next.vms.iter().len(), next.jobs.iter().len()),
                (state.vms.iter().len(), state.jobs.iter().len())
            );
        }
    }
}

/// Field names make a state larger, and a state over the limit gets no snapshot.
#[test]
fn maximum_job_count_fits_in_a_named_state() {
    const JOBS_MAX: u64 = 2_000_000;
    let state = read_backup(Release::FIRST);
    let named = state.jobs.iter().map(|job| rmp_serde::to_vec_named(job).unwrap().len()).max().unwrap();
    assert!(named as u64 * JOBS_MAX <= STATE_BYTES_MAX, "a job takes {named} bytes");
}
