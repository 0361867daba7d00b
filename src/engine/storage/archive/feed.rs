//! The feed: the records that the store does not have yet, and what is known about the store. No I/O.

use super::status::ArchiveCondition;
use super::store::{Position, Records};
use crate::failure::EngineFailure;
use crate::storage::replica::{AppliedRecord, Replica};
use blixard_engine_log::Log;
use blixard_engine_state::{ArchiveRecord, Job, State};
use std::collections::VecDeque;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::time::Instant;

/// How long a record waits for others to share its fsync, unless something waits for it.
const LINGER: Duration = Duration::from_millis(200);
/// This much is written without lingering.
const BATCH_BYTES: u64 = 4 << 20;
/// The applier waits while the feed holds more than this.
const PENDING_BYTES_MAX: u64 = 32 << 20;
/// The approximate memory that a record holds, apart from a job's spec and a part's bytes.
const RECORD_BYTES: u64 = 512;

/// One applied entry.
#[derive(Debug)]
pub(crate) struct Step {
    position: Position,
    /// None if the entry emitted none.
    records: Option<Records>,
    bytes: u64,
}

impl Step {
    /// Takes the records out of an applied entry.
    pub(crate) fn take(applied: &mut AppliedRecord) -> Step {
        let records = std::mem::take(&mut applied.archive);
        Step {
            position: Position { seq: applied.seq, digest: applied.digest },
            bytes: records.iter().map(size_of_record).sum(),
            records: (!records.is_empty()).then(|| records.into()),
        }
    }
}

fn size_of_record(record: &ArchiveRecord) -> u64 {
    let env_bytes = |job: &Job| job.spec.env.iter().map(|(name, value)| name.len() + value.len()).sum::<usize>();
    let spec_bytes = |job: &Job| job.spec.argv.iter().map(String::len).sum::<usize>() + env_bytes(job);
    let variable = match record {
        ArchiveRecord::PutPart { bytes, .. } => bytes.len(),
        ArchiveRecord::PutJob(job) => spec_bytes(job),
        ArchiveRecord::JobEnded(row) => spec_bytes(&row.job),
        _ => 0,
    };
    RECORD_BYTES + variable as u64
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) enum StoreState {
    #[default]
    Opening,
    Open,
    /// To be opened again after a delay.
    Stalled(String),
    /// Intact, but it has entries that the log has lost.
    Ahead,
    /// Unusable until it is replaced.
    Damaged(String),
}

/// The records to write, and the state that they lead to.
pub(super) struct Batch {
    pub(super) records: Vec<Records>,
    pub(super) position: Position,
    pub(super) state: Arc<State>,
}

#[derive(Default)]
pub(super) struct Feed {
    /// The engine's log, once recovery has begun.
    pub(super) log: Option<Weak<dyn Log>>,
    state: Option<Arc<State>>,
    pub(super) applied: Position,
    /// False during a replay that may yet turn out to differ from the original run.
    is_verified: bool,
    /// The steps after `floor` that have records.
    pending: VecDeque<Step>,
    pub(super) pending_bytes: u64,
    pending_since: Option<Instant>,
    /// The feed can continue a store that has at least this entry.
    floor: u64,

    /// The store is not opened before its first use, so that a start that the log refuses changes no file.
    pub(super) is_wanted: bool,
    pub(super) store: StoreState,
    pub(super) stored: Position,
    /// Damage that a reader found. The store stays in service until it is replaced, since every read is checked.
    pub(super) reported_damage: Option<String>,
    pub(super) is_fetching: bool,
    pub(super) copies_installed: u64,
    /// The number of failed repairs, and the last one's error.
    pub(super) failed_repairs: u64,
    pub(super) repair_error: Option<String>,

    /// Something waits for the store to have this applied entry.
    pub(super) flush_to: u64,
    /// Something waits for the store to have this entry, which may never be applied here.
    pub(super) copy_to: u64,
    pub(super) phase: Phase,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) enum Phase {
    #[default]
    Recovering,
    /// The node has applied the whole log, and its start waits for a verdict on the store.
    Settling,
    Running,
    Closing,
    Closed,
    Failed(EngineFailure),
}

impl Feed {
    /// Continues from a snapshot, whose records this node has not seen.
    pub(super) fn resume(&mut self, replica: &Replica) {
        self.state = Some(replica.state.clone());
        self.reach(Position { seq: replica.seq, digest: replica.digest });
        // Older rules emit no records, so an empty store lacks none.
        if self.has_records() {
            self.discard_up_to(replica.seq);
        }
    }

    /// Adds applied entries. Returns whether the writer or a waiter may have to act.
    pub(super) fn push(&mut self, steps: Vec<Step>, state: &Arc<State>, is_verified: bool) -> bool {
        let was_ahead = self.stored.seq > self.applied.seq;
        let due_before = self.write_due().is_some();
        (self.state, self.is_verified) = (Some(state.clone()), is_verified);
        for step in steps {
            self.reach(step.position);
            if step.position.seq <= self.stored.seq {
                self.floor = step.position.seq;
            } else if step.records.is_some() {
                self.pending_since.get_or_insert_with(Instant::now);
                self.pending_bytes += step.bytes;
                self.pending.push_back(step);
            }
        }
        was_ahead || due_before != self.write_due().is_some() || self.is_write_urgent()
    }

    fn reach(&mut self, position: Position) {
        self.applied = position;
        self.compare_digests();
    }

    fn compare_digests(&mut self) {
        if self.store == StoreState::Open && self.stored.seq == self.applied.seq && self.stored != self.applied {
            self.store = StoreState::Damaged("it was built from another log than this node's".to_owned());
        }
    }

    /// Records that the store is open, with new contents or after a write.
    pub(super) fn set_stored(&mut self, position: Position) {
        (self.store, self.stored) = (StoreState::Open, position);
        self.compare_digests();
        self.discard_up_to(position.seq.min(self.applied.seq));
    }

    /// Forgets the records up to an entry. From then on only a store that has that entry can be continued.
    pub(super) fn discard_up_to(&mut self, seq: u64) {
        self.floor = self.floor.max(seq);
        while let Some(step) = self.pending.pop_front_if(|step| step.position.seq <= seq) {
            self.pending_bytes -= step.bytes;
        }
        self.pending_since = (!self.pending.is_empty()).then(Instant::now);
    }

    /// Everything that is pending. None before recovery has begun.
    pub(super) fn batch(&self) -> Option<Batch> {
        let records = self.pending.iter().filter_map(|step| step.records.clone()).collect();
        Some(Batch { records, position: self.applied, state: self.state.clone()? })
    }

    /// Whether the rules in force emit records. Until they do, the store stays empty and at position 0.
    pub(super) fn has_records(&self) -> bool {
        self.state.as_ref().is_some_and(|state| state.rules().has_archive())
    }

    /// Whether the feed has every record of the log, so that it can fill an empty store.
    pub(super) fn is_complete(&self) -> bool {
        self.state.is_some() && self.floor == 0
    }

    pub(super) fn is_full(&self) -> bool {
        self.pending_bytes > PENDING_BYTES_MAX
    }

    /// Whether the feed can continue the store.
    pub(super) fn is_usable(&self) -> bool {
        self.store == StoreState::Open && self.stored.seq >= self.floor
    }

    /// Whether the store has the records up to this applied entry, and none of entries that are not applied yet.
    pub(super) fn is_readable(&self, seq: u64) -> bool {
        let is_written = self.pending.front().is_none_or(|step| step.position.seq > seq);
        self.is_usable() && is_written && self.stored.seq <= self.applied.seq
    }

    /// Whether a write would advance the store. An unverified replay is written only if it does not fit; should it be
    /// wrong, the position's digest exposes the store later.
    pub(super) fn is_writable(&self) -> bool {
        let is_new = self.has_records() && self.stored.seq < self.applied.seq;
        self.is_usable() && is_new && (self.is_verified || self.is_full())
    }

    fn is_write_urgent(&self) -> bool {
        let is_awaited = |seq: u64| self.stored.seq < seq && seq <= self.applied.seq;
        self.pending_bytes >= BATCH_BYTES || is_awaited(self.flush_to) || is_awaited(self.copy_to)
    }

    /// When the next batch is to be written. Entries without records, such as lease renewals, cause no write.
    pub(super) fn write_due(&self) -> Option<Instant> {
        match (self.is_writable(), self.is_write_urgent()) {
            (false, _) => None,
            (true, true) => Some(Instant::now()),
            (true, false) => self.pending_since.map(|since| since + LINGER),
        }
    }

    /// The entry that a copy must have, if the store needs to be replaced.
    pub(super) fn copy_needed(&self) -> Option<u64> {
        let is_needed = match self.store {
            StoreState::Opening | StoreState::Stalled(_) => false,
            StoreState::Ahead | StoreState::Damaged(_) => true,
            StoreState::Open => {
                let is_out_of_reach = self.copy_to > self.stored.seq.max(self.applied.seq);
                !self.is_usable() || is_out_of_reach || self.reported_damage.is_some()
            }
        };
        is_needed.then(|| self.floor.max(self.copy_to))
    }

    /// Why the store cannot be read or written.
    pub(super) fn outage(&self) -> Option<ArchiveCondition> {
        let (stored, floor, applied) = (self.stored.seq, self.floor, self.applied.seq);
        Some(match (&self.phase, &self.store) {
            (Phase::Closed, _) => ArchiveCondition::Stalled("the node is going down".to_owned()),
            (_, StoreState::Damaged(reason)) => ArchiveCondition::Damaged(reason.clone()),
            (_, StoreState::Ahead) => {
                ArchiveCondition::Damaged(format!("it has entries up to {stored}, but the log ends at {applied}"))
            }
            (_, StoreState::Open) if stored == 0 && floor > 0 => {
                ArchiveCondition::Behind(format!("it is missing or empty, and the log starts after entry {floor}"))
            }
            (_, StoreState::Open) if stored < floor => {
                ArchiveCondition::Behind(format!("it ends at entry {stored}, and the log starts after entry {floor}"))
            }
            (Phase::Failed(failure), _) => ArchiveCondition::Stalled(failure.to_string()),
            (_, StoreState::Stalled(reason)) => ArchiveCondition::Stalled(reason.clone()),
            (_, StoreState::Opening | StoreState::Open) => return None,
        })
    }

    pub(super) fn condition(&self) -> ArchiveCondition {
        let reported = || self.reported_damage.clone().map(ArchiveCondition::Damaged);
        self.outage().or_else(reported).unwrap_or(ArchiveCondition::Ok)
    }

    pub(super) fn is_damaged(&self) -> bool {
        matches!(self.condition(), ArchiveCondition::Damaged(_))
    }

    pub(super) fn enter(&mut self, phase: Phase) {
        if !self.has_ended() {
            self.phase = phase;
        }
    }

    /// Whether the writer has ended.
    pub(super) fn has_ended(&self) -> bool {
        matches!(self.phase, Phase::Closed | Phase::Failed(_))
    }

    /// Whether the log has no other copy. None before recovery has begun.
    pub(super) fn is_sole_replica(&self) -> Option<bool> {
        Some(self.log.as_ref()?.upgrade()?.is_sole_replica())
    }
}
