//! Recovery at startup: loads the newest snapshot, replays the log after it, and checks the result against the previous
//! run's watermark.

use super::applier::APPLY_BATCH_MAX;
use super::replay_check::{ReplayCheck, decided_differently};
use super::speculative_apply::RecordCheckpoint;
use super::view::View;
use crate::storage::archive::{Archive, Position, Records, Step};
use crate::storage::audit::{AuditReader, AuditRecorder};
use crate::storage::replica::{AppliedRecord, ReplayError, Replica};
use crate::storage::saved_events::SavedEvents;
use blixard_engine_log::raft;
use blixard_engine_log::raft::OfflineLog;
use blixard_engine_log::{Log, LogError, Record, Snapshot};
use blixard_engine_state::{ENTRY_FORMAT, NodeId, State, event};
use std::path::Path;
use std::sync::Arc;

/// The remedy for a log that has lost or altered acknowledged records.
const DAMAGE_REMEDY: &str =
    "restore a backup of the data directory, or start once with --accept-loss to continue with the remaining records";

fn unreadable(path: String, error: ReplayError) -> LogError {
    match error {
        ReplayError::Version(detail) => LogError::Version { path, detail },
        ReplayError::Damaged(detail) => LogError::Damaged { path, detail, advice: DAMAGE_REMEDY.to_owned() },
    }
}

/// The result of [`replay_offline_log`].
#[derive(Debug)]
pub struct OfflineState {
    pub state: Arc<State>,
    /// The last replayed entry.
    pub position: Position,
    /// The term and index of the last Raft entry.
    pub last: (u64, u64),
    /// What was kept and dropped, if loss was accepted.
    pub loss: Option<String>,
    /// The archive records of the replayed entries, by sequence number.
    pub archive_records: Vec<(u64, Records)>,
    /// They complete an archive that has at least this entry.
    pub archive_floor: u64,
}

/// Replays the log in `dir`, which no node may be using.
///
/// # Errors
/// The log is damaged and `accept_loss` is not set, or an incompatible version wrote it.
pub async fn replay_offline_log(dir: &Path, accept_loss: bool) -> Result<OfflineState, LogError> {
    let OfflineLog { snapshot, records, last, watermark, loss, .. } = raft::read_offline(dir, accept_loss).await?;
    let unreadable = |error| unreadable(dir.display().to_string(), error);
    let from_snapshot = |snapshot: Snapshot| Replica::from_snapshot(&snapshot).map_err(unreadable);
    let mut replica = snapshot.map_or_else(|| Ok(Replica::new()), from_snapshot)?;
    let new: Vec<Record> = records.into_iter().filter(|record| record.seq > replica.seq).collect();
    let mut check = ReplayCheck::new(watermark, replica.seq, None);
    let archive_floor = if !replica.state.rules().has_archive() { 0 } else { replica.seq };
    let mut archive_records = Vec::new();
    for batch in new.chunks(APPLY_BATCH_MAX) {
        let steps = replay(&mut replica, batch, ENTRY_FORMAT, &mut check).map_err(unreadable)?;
        let emitting = steps.into_iter().filter(|step| !step.archive.is_empty());
        archive_records.extend(emitting.map(|step| (step.seq, Records::from(step.archive))));
    }
    let position = Position { seq: replica.seq, digest: replica.digest };
    Ok(OfflineState { state: replica.state, position, last, loss, archive_records, archive_floor })
}

fn replay(
    replica: &mut Replica,
    records: &[Record],
    entry_format: u8,
    check: &mut Option<ReplayCheck>,
) -> Result<Vec<AppliedRecord>, ReplayError> {
    let steps = replica.apply_records(records, entry_format)?;
    steps.iter().try_for_each(|step| ReplayCheck::advance(check, &RecordCheckpoint::of(step)))?;
    Ok(steps)
}

/// The state that a node starts with.
pub(crate) struct Recovered {
    pub(crate) replica: Replica,
    pub(crate) view: Arc<View>,
    /// The last record of the newest snapshot, and the snapshot's size in bytes.
    pub(crate) snapshot: Option<(u64, u64)>,
    /// The number of records replayed after the snapshot, and their total size.
    pub(crate) replayed: (u64, u64),
    /// One of those records raised the rules, so the snapshot that belongs to the raise is missing.
    pub(crate) rules_raised: bool,
    /// The rest of the check, if the replay has not reached the watermark yet.
    pub(crate) check: Option<ReplayCheck>,
}

/// Rebuilds the state and its view from the log, and adds what the audit trail and the archive lack.
pub(crate) async fn recover(
    log: &Arc<dyn Log>,
    (audit, trail): (&mut AuditRecorder, &AuditReader),
    archive: Option<&Archive>,
    node: NodeId,
    entry_format: u8,
    saved_events: Option<&Path>,
) -> Result<Recovered, LogError> {
    let damaged = |detail: String| LogError::Damaged { path: log.path(), detail, advice: DAMAGE_REMEDY.to_owned() };
    let unreadable = |error: ReplayError| unreadable(log.path(), error);
    let from_snapshot = |snapshot: &Snapshot| Replica::from_snapshot(snapshot).map_err(unreadable);
    let seq_and_size = |snapshot: &Snapshot| (snapshot.seq, snapshot.bytes.len() as u64);
    let newest = log.snapshot().await?;
    let mut snapshot = newest.as_ref().map(seq_and_size);
    let mut replica = newest.map_or_else(|| Ok(Replica::new()), |newest| from_snapshot(&newest))?;
    audit.rewrite_damage_after(replica.seq).await.map_err(LogError::Failed)?;
    if let Some(archive) = archive {
        archive.attach(log, &replica).await;
    }
    let view = Arc::new(View::new(replica.state.clone(), replica.digest, replica.seq));
    if let Some(saved) = saved_events.and_then(|path| SavedEvents::read(path, &replica.digest)) {
        view.restore_events(saved);
    }
    let (mut replayed, mut rules_raised) = ((0, 0), false);
    let mut check = ReplayCheck::new(log.watermark_at_open(), replica.seq, Some(node));
    loop {
        let records = match log.read(replica.seq, APPLY_BATCH_MAX).await {
            Ok(records) => records,
            // A newer snapshot has arrived from the leader meanwhile.
            Err(error) => match log.snapshot().await?.filter(|snapshot| snapshot.seq > replica.seq) {
                Some(newer) => {
                    replica = from_snapshot(&newer)?;
                    snapshot = Some(seq_and_size(&newer));
                    if let Some(archive) = archive {
                        archive.resume(&replica);
                    }
                    view.publish_snapshot(replica.state.clone(), replica.digest, replica.seq);
                    (replayed, rules_raised) = ((0, 0), false);
                    check = ReplayCheck::new(log.watermark_at_open(), replica.seq, Some(node));
                    continue;
                }
                None => return Err(error),
            },
        };
        if records.is_empty() {
            break;
        }
        replayed.0 += records.len() as u64;
        replayed.1 += records.iter().map(|record| record.bytes.len() as u64).sum::<u64>();
        let mut events = Vec::new();
        // A member's trail may be from a copy that diverged and was replaced.
        let needs_trail = log.is_sole_replica() && check.as_ref().is_some_and(|check| !check.has_digest());
        let mut steps = replay(&mut replica, &records, entry_format, &mut check).map_err(unreadable)?;
        if needs_trail && let Some(seq) = trail.first_contradiction(&steps).await {
            return Err(unreadable(decided_differently(seq)));
        }
        steps.iter_mut().for_each(|step| events.append(&mut step.events));
        rules_raised |= event::has_rules_raise(&events);
        audit.record(audit.format_steps(&steps)).await.map_err(LogError::Failed)?;
        if let Some(archive) = archive {
            archive.push(steps.iter_mut().map(Step::take).collect(), &replica.state, check.is_none());
            archive.wait_for_room().await;
        }
        view.publish(replica.state.clone(), replica.digest, events);
    }
    match check.as_ref().map(ReplayCheck::end) {
        // A cluster member receives the missing records from the others, so only a single node fails here.
        Some(seq) if log.is_sole_replica() => {
            Err(damaged(format!("it ends at record {}, but records up to {seq} were acknowledged", replica.seq)))
        }
        _ => {
            view.notify_watchers(replica.seq);
            Ok(Recovered { replica, view, snapshot, replayed, rules_raised, check })
        }
    }
}
