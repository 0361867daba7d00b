//! What a log begins with: what is on the disk, or a snapshot.

use super::files::{self, Found};
use super::snapshots::{self, About, Packed};
use super::store::Store;
use super::types::{LogId, StoredMembership, Types, Vote};
use super::watermark;
use super::watermark::MarkFile;
use super::{damaged, failed};
use crate::engine::log::{Chain, FormatCheck, LogError, Record, Snapshot, Watermark};
use openraft::Membership;
use openraft::type_config::alias::LeaderIdOf;
use openraft::vote::RaftLeaderId;
use std::collections::BTreeSet;
use std::fs::File;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

/// What to do when there is nothing to go on with.
const NOTHING_LEFT: &str = "nothing is left with which the log could go on: put back a backup of the data folder";

/// Opens what is in the folder of the log, which is made if need be; also gives what the newest snapshot is of.
pub(super) async fn open(
    folder: &Path,
    mark: &MarkFile,
    accept_loss: bool,
    alone: bool,
    formats: Option<&dyn FormatCheck>,
) -> Result<(Store, Option<About>), LogError> {
    let (entries, kept) = (make_folder(&folder.join(files::FOLDER))?, make_folder(&folder.join(snapshots::FOLDER))?);
    let of_entries = entries.clone();
    let reading = tokio::task::spawn_blocking(move || find(&of_entries, &kept, accept_loss));
    let (found, newest) = reading.await.map_err(|error| LogError::Failed(error.to_string()))??;
    if let (Some(formats), Some(newest)) = (formats, &newest) {
        let head = newest.unpack_head().map_err(|error| damaged(folder, error.to_string()))?;
        formats.check_snapshot(&head).map_err(|what| unsupported(folder, what))?;
    }
    let newest = newest.map(|packed| packed.about);
    if found.is_new && mark.at_open().is_some_and(|watermark| watermark.seq > 0) {
        return Err(damaged(&entries, "the log is gone"));
    }
    let store = Store::open(&entries, found).map_err(failed(&entries))?;
    // Before it votes, or tells anybody what it has.
    if let Err(error) = check_end(&store, &entries, newest.as_ref(), mark, alone, formats).await {
        store.close().await;
        return Err(error);
    }
    Ok((store, newest))
}

fn unsupported(path: &Path, what: String) -> LogError {
    LogError::Version { path: path.display().to_string(), what }
}

/// What the mark says was on the disk once. The same pass checks the format of each record.
async fn check_end(
    store: &Store,
    entries: &Path,
    newest: Option<&About>,
    mark: &MarkFile,
    alone: bool,
    formats: Option<&dyn FormatCheck>,
) -> Result<(), LogError> {
    let Some(Watermark { seq: marked, .. }) = mark.at_open() else { return Ok(()) };
    let (last, before) = newest.map_or((None, 0), |about| (about.last, about.records));
    let mut supported = Ok(());
    let check_formats = |records: Vec<Record>| {
        if let (Some(formats), Ok(())) = (formats, &supported) {
            supported = records.iter().try_for_each(|record| formats.check_record(record));
        }
    };
    let records = store.records(last, before, check_formats).await;
    supported.map_err(|what| unsupported(entries, what))?;
    let records = records.map_err(|error| damaged(entries, error.to_string()))?;
    // A snapshot of another node's may end in the midst of an entry that was yet to come, and will.
    if records >= marked || (!alone && newest.is_some_and(|about| about.seq >= marked)) {
        return Ok(());
    }
    Err(damaged(entries, format!("it ends at record {records}, but records up to {marked} were on this disk")))
}

/// What is on the disk: the log, and the newest whole snapshot. They must go on from one another.
fn find(entries: &Path, kept: &Path, accept_loss: bool) -> Result<(Found, Option<Packed>), LogError> {
    snapshots::tidy(kept).map_err(failed(kept))?;
    // That they have their names is on the disk, too, before anything is removed for it.
    for folder in [kept, entries] {
        File::open(folder).and_then(|folder| folder.sync_all()).map_err(failed(folder))?;
    }
    let newest = snapshots::newest(kept).map_err(failed(kept))?;
    let last = newest.as_ref().and_then(|packed| packed.about.last);
    let found = files::read(entries, last, accept_loss)?;
    if found.index.purged > last {
        let what = "the snapshot is damaged after which the log goes on".to_owned();
        return Err(LogError::Damaged { path: kept.display().to_string(), what, advice: NOTHING_LEFT.to_owned() });
    }
    Ok((found, newest))
}

/// Makes a folder for its owner alone, and says where it really is.
pub(super) fn make_folder(folder: &Path) -> Result<PathBuf, LogError> {
    let made = std::fs::DirBuilder::new().recursive(true).mode(0o700).create(folder);
    made.and_then(|()| folder.canonicalize()).map_err(failed(folder))
}

/// Is there a log in this folder?
pub fn is_begun(folder: &Path) -> bool {
    folder.join(files::FOLDER).exists()
}

/// What a log has that no node uses any more.
#[derive(Debug)]
pub struct Stored {
    /// Its newest snapshot.
    pub snapshot: Option<Snapshot>,
    /// The records after it. Those that were never committed are among them: nobody is left who could tell.
    pub records: Vec<Record>,
    /// Term and index of Raft's last entry: of several nodes the one with the greatest has all that was acknowledged, if any has.
    pub last: (u64, u64),
    /// How far its node had acknowledged it. None if a loss was accepted.
    pub watermark: Option<Watermark>,
}

/// Reads a log that no node uses any more. `accept_loss`: what is left of a damaged one.
///
/// # Errors
/// There is no log, or it is damaged.
pub async fn stored(folder: &Path, accept_loss: bool) -> Result<Stored, LogError> {
    let mark = MarkFile::open(folder, false, accept_loss)?;
    let (store, newest) = open(folder, &mark, accept_loss, false, None).await?;
    let (covered, before) = newest.map_or((None, 0), |about| (about.last, about.records));
    let mut records = Vec::new();
    let read = store.records(covered, before, |some| records.extend(some)).await;
    let last = store.ends().0.max(covered);
    let last = last.map_or((0, 0), |last| (last.committed_leader_id().term, last.index()));
    store.close().await;
    read.map_err(|error| damaged(folder, error.to_string()))?;
    let kept = folder.join(snapshots::FOLDER);
    let snapshot = snapshots::newest(&kept).and_then(|newest| newest.map(|packed| packed.unpack()).transpose());
    Ok(Stored { snapshot: snapshot.map_err(failed(&kept))?, records, last, watermark: mark.at_open() })
}

/// What a log is made of, in its folder: what is set aside when a node begins with a fresh one.
pub const PARTS: [&str; 3] = [files::FOLDER, snapshots::FOLDER, watermark::FILE];

/// Begins a log in this folder whose first record is the one after a snapshot, and whose only member is this one. `chain` is that of the hashes up
/// to there.
///
/// # Errors
/// There is one already, or the disk refused.
pub fn begin_with(folder: &Path, raft: u64, snapshot: &Snapshot, chain: Chain) -> Result<(), LogError> {
    if is_begun(folder) {
        return Err(LogError::Failed(format!("{} has a log already", folder.display())));
    }
    let (entries, kept) = (make_folder(&folder.join(files::FOLDER))?, make_folder(&folder.join(snapshots::FOLDER))?);
    // As if this member had led once, and everything from then were in the snapshot.
    let leader = LeaderIdOf::<Types>::new(1, raft).to_committed();
    let last = Some(LogId::new(leader, 0));
    let voters = Membership::new_with_defaults(vec![BTreeSet::from([raft])], []);
    let members = StoredMembership::new(last, voters);
    let size = snapshot.bytes.len() as u64;
    let about = About { last, records: snapshot.seq, members, seq: snapshot.seq, size };
    let packed = Packed::new(about, &snapshot.bytes).map_err(failed(&kept))?;
    snapshots::save(&kept, &packed).map_err(failed(&kept))?;
    watermark::begin(folder, Watermark { seq: snapshot.seq, chain, digest: None })?;
    files::begin(&entries, 1, Some(Vote::new(1, raft)), last).map(drop)
}
