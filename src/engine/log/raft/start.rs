//! Log startup: recovers the log on disk, or creates a new log from a snapshot.

use super::disk::{Disk, DiskPath};
use super::host_disk::{HostDisk, host_path};
use super::segments;
use super::segments::{ReadOptions, RecoveredSegments};
use super::snapshots::{self, PackedSnapshot, SnapshotMetadata};
use super::store::RaftStore;
use super::types::{LogId, RaftTypes, StoredMembership, Vote};
use super::watermark;
use super::watermark::WatermarkFile;
use super::{damaged, failed};
use crate::{ChainHash, FormatCheck, LogError, Record, Snapshot, Watermark};
use openraft::Membership;
use openraft::type_config::alias::LeaderIdOf;
use openraft::vote::RaftLeaderId;
use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

/// The remedy when the log cannot be recovered at all.
const UNRECOVERABLE_REMEDY: &str = "the log cannot be recovered: restore a backup of the data directory";

/// Opens the store in the log's directory, creating its subdirectories if necessary. Also returns the newest snapshot's
/// metadata.
pub(super) async fn open(
    dir: &DiskPath,
    watermark_file: &WatermarkFile,
    accept_loss: bool,
    standalone: bool,
    formats: Option<&dyn FormatCheck>,
) -> Result<(RaftStore, Option<SnapshotMetadata>), LogError> {
    let (segments_dir, snapshots_dir) =
        (create_private_dir(&dir.join(segments::DIR))?, create_private_dir(&dir.join(snapshots::DIR))?);
    let options = ReadOptions { covered: None, accept_loss, standalone };
    let reading = segments_dir.blocking(move |dir| read_from_disk(dir, &snapshots_dir, options));
    let (recovered, newest) = reading.await.map_err(|error| LogError::Failed(error.to_string()))??;
    if let (Some(formats), Some(newest)) = (formats, &newest) {
        let head = newest.unpack_head().map_err(|error| damaged(dir, error.to_string()))?;
        formats.check_snapshot(&head).map_err(|detail| unsupported(dir, detail))?;
    }
    let newest = newest.map(|packed| packed.metadata);
    if recovered.is_new && watermark_file.at_open().is_some_and(|watermark| watermark.seq > 0) {
        return Err(damaged(&segments_dir, "its files are missing"));
    }
    let store = RaftStore::open(&segments_dir, recovered).map_err(failed(&segments_dir))?;
    // Check before this node votes or reports its log to other members.
    if let Err(error) = check_end(&store, &segments_dir, newest.as_ref(), watermark_file, standalone, formats).await {
        store.close().await;
        return Err(error);
    }
    if accept_loss {
        let (last, before) = newest.as_ref().map_or((None, 0), |metadata| (metadata.last, metadata.records));
        // A read error resurfaces in the replay.
        if let Ok(kept) = store.scan_records(last, before, drop).await {
            blixard_util::warn!("{}", watermark_file.describe_loss(kept));
        }
    }
    Ok((store, newest))
}

fn unsupported(path: &DiskPath, detail: String) -> LogError {
    LogError::Version { path: path.display().to_string(), detail }
}

/// Checks that the log reaches the watermark. The same pass checks the format of each record.
async fn check_end(
    store: &RaftStore,
    segments_dir: &DiskPath,
    newest: Option<&SnapshotMetadata>,
    watermark_file: &WatermarkFile,
    standalone: bool,
    formats: Option<&dyn FormatCheck>,
) -> Result<(), LogError> {
    let Some(Watermark { seq: watermark_seq, .. }) = watermark_file.at_open() else { return Ok(()) };
    let (last, before) = newest.map_or((None, 0), |metadata| (metadata.last, metadata.records));
    let mut supported = Ok(());
    let check_formats = |records: Vec<Record>| {
        if let (Some(formats), Ok(())) = (formats, &supported) {
            supported = records.iter().try_for_each(|record| formats.check_record(record));
        }
    };
    let records = store.scan_records(last, before, check_formats).await;
    supported.map_err(|detail| unsupported(segments_dir, detail))?;
    let records = records.map_err(|error| damaged(segments_dir, error.to_string()))?;
    // A snapshot from another node may end in the middle of an entry that has yet to be replicated here.
    if records >= watermark_seq || (!standalone && newest.is_some_and(|metadata| metadata.seq >= watermark_seq)) {
        return Ok(());
    }
    Err(damaged(
        segments_dir,
        format!("it ends at record {records}, but records up to {watermark_seq} were on this disk"),
    ))
}

/// Reads the segments and the newest intact snapshot, and checks that there is no gap between them.
fn read_from_disk(
    segments_dir: &DiskPath,
    snapshots_dir: &DiskPath,
    options: ReadOptions,
) -> Result<(RecoveredSegments, Option<PackedSnapshot>), LogError> {
    snapshots::remove_partial_files(snapshots_dir).map_err(failed(snapshots_dir))?;
    // Make the directory entries durable before any file is deleted because of them.
    for dir in [snapshots_dir, segments_dir] {
        dir.sync_dir().map_err(failed(dir))?;
    }
    let newest = snapshots::newest(snapshots_dir).map_err(failed(snapshots_dir))?;
    let last = newest.as_ref().and_then(|packed| packed.metadata.last);
    let recovered = segments::read(segments_dir, ReadOptions { covered: last, ..options })?;
    if recovered.index.purged > last {
        let detail = "the snapshot that precedes the log is damaged".to_owned();
        return Err(LogError::Damaged {
            path: snapshots_dir.display().to_string(),
            detail,
            advice: UNRECOVERABLE_REMEDY.to_owned(),
        });
    }
    Ok((recovered, newest))
}

/// Creates a directory with mode 0700 and returns its canonical path.
pub(super) fn create_private_dir(dir: &DiskPath) -> Result<DiskPath, LogError> {
    dir.create_dir().map_err(failed(dir))
}

/// Whether this directory holds a log.
pub fn log_exists(dir: &Path) -> bool {
    dir.join(segments::DIR).exists()
}

/// The contents of a log that no node is using.
#[derive(Debug)]
pub struct OfflineLog {
    /// The newest snapshot.
    pub snapshot: Option<Snapshot>,
    /// The records after the snapshot. They may include uncommitted ones, which cannot be identified without a running
    /// cluster.
    pub records: Vec<Record>,
    /// The term and index of the last Raft entry. Among several nodes, the one with the greatest value has all
    /// acknowledged records, if any of them does.
    pub last: (u64, u64),
    /// The term of the stored vote, and the Raft id that it is for.
    pub vote: (u64, u64),
    /// How far the node had acknowledged the log. None if loss was accepted.
    pub watermark: Option<Watermark>,
    /// What was kept and dropped, if loss was accepted.
    pub loss: Option<String>,
}

/// Reads a log that no node is using. Fails if it is missing or damaged; with `accept_loss`, returns the intact part of
/// a damaged one.
pub async fn read_offline(dir: &Path, accept_loss: bool) -> Result<OfflineLog, LogError> {
    read_offline_on(Arc::new(HostDisk), dir, accept_loss).await
}

/// Like [`read_offline`], on any disk.
pub async fn read_offline_on(disk: Arc<dyn Disk>, dir: &Path, accept_loss: bool) -> Result<OfflineLog, LogError> {
    let dir = &DiskPath { disk, path: dir.to_owned() };
    let watermark_file = WatermarkFile::open(dir, false, accept_loss)?;
    let (store, newest) = open(dir, &watermark_file, accept_loss, false, None).await?;
    let (covered, before) = newest.map_or((None, 0), |metadata| (metadata.last, metadata.records));
    let mut records = Vec::new();
    let read = store.scan_records(covered, before, |batch| records.extend(batch)).await;
    let last = store.last_and_purged().0.max(covered);
    let last = last.map_or((0, 0), |last| (last.committed_leader_id().term, last.index()));
    let vote = store.vote().map_or((0, 0), |vote| (vote.leader_id.term, vote.leader_id.node_id));
    store.close().await;
    let kept = read.map_err(|error| damaged(dir, error.to_string()))?;
    let snapshots_dir = dir.join(snapshots::DIR);
    let snapshot =
        snapshots::newest(&snapshots_dir).and_then(|newest| newest.map(|packed| packed.unpack()).transpose());
    Ok(OfflineLog {
        snapshot: snapshot.map_err(failed(&snapshots_dir))?,
        records,
        last,
        vote,
        watermark: watermark_file.at_open(),
        loss: accept_loss.then(|| watermark_file.describe_loss(kept)),
    })
}

/// The names in the log's directory that are set aside when a node rejoins with an empty store.
pub const LOG_FILE_NAMES: [&str; 3] = [segments::DIR, snapshots::DIR, watermark::FILE];

/// Creates a single-member log that continues after `snapshot`. `chain` is the hash of the records up to the snapshot.
/// Fails if the directory already holds a log.
pub fn create_from_snapshot(dir: &Path, raft_id: u64, snapshot: &Snapshot, chain: ChainHash) -> Result<(), LogError> {
    if log_exists(dir) {
        return Err(LogError::Failed(format!("{} already has a log", dir.display())));
    }
    let dir = &create_private_dir(&host_path(dir))?;
    let (segments_dir, snapshots_dir) =
        (create_private_dir(&dir.join(segments::DIR))?, create_private_dir(&dir.join(snapshots::DIR))?);
    // Make it look as if this member had been the leader for one term, all of which is in the snapshot.
    let leader = LeaderIdOf::<RaftTypes>::new(1, raft_id).to_committed();
    let last = Some(LogId::new(leader, 0));
    let voters = Membership::new_with_defaults(vec![BTreeSet::from([raft_id])], []);
    let members = StoredMembership::new(last, voters);
    let size = snapshot.bytes.len() as u64;
    let metadata = SnapshotMetadata { last, records: snapshot.seq, members, seq: snapshot.seq, size };
    let packed = PackedSnapshot::new(metadata, &snapshot.bytes).map_err(failed(&snapshots_dir))?;
    snapshots::save(&snapshots_dir, &packed).map_err(failed(&snapshots_dir))?;
    watermark::create(dir, Watermark { seq: snapshot.seq, chain, digest: None })?;
    segments::initialize(&segments_dir, 1, Some(Vote::new(1, raft_id)), last).map(drop)
}
