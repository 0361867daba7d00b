//! Speculative apply: records are applied to a copy of the state while they are being written to disk, and the result
//! is published when they commit.
//!
//! Apply is pure, so the same records on the same state always give the same result, and nothing needs rolling back. If
//! different records commit, as after a leader change, the speculative result is discarded.

use super::pending::Receipt;
use crate::storage::archive::Step;
use crate::storage::audit::{AuditBatch, AuditRecorder};
use crate::storage::replica::{AppliedRecord, ReplayError, Replica};
use blixard_engine_log::{ChainHash, Record};
use blixard_engine_state::{Command, ConsistencyChecksum, Event, NodeId};
use blixard_util::mutants::{Mutant, injected};
use std::collections::VecDeque;

/// The most appends applied speculatively. Each node has one append in flight, and more concurrent writing nodes than
/// this are rare.
const SPECULATIVE_BATCHES_MAX: usize = 8;

/// Applies batches of records, and collects the results of the entries that this node submitted in this run.
#[derive(Debug, Clone)]
pub(crate) struct BatchApplier {
    pub(crate) node: NodeId,
    pub(crate) boot: u64,
    /// The newest entry format that this node can read.
    pub(crate) entry_format: u8,
    pub(crate) audit: AuditRecorder,
}

/// The hashes of the log and the state after one record.
#[derive(Debug)]
pub(crate) struct RecordCheckpoint {
    pub(crate) seq: u64,
    pub(crate) chain: ChainHash,
    pub(crate) digest: ChainHash,
    /// The consistency checksums that the record's submitter reported for its own replica.
    pub(crate) claims: Vec<(NodeId, ConsistencyChecksum)>,
}

/// The result of applying consecutive records, ready to be published.
#[derive(Debug)]
pub(crate) struct AppliedBatch {
    /// The replica after the last record.
    pub(crate) replica: Replica,
    pub(crate) checkpoints: Vec<RecordCheckpoint>,
    pub(crate) events: Vec<Event>,
    /// Results for local submitters, by entry number.
    pub(crate) results: Vec<(u64, Receipt)>,
    pub(crate) audit_lines: Option<AuditBatch>,
    pub(crate) archive_steps: Vec<Step>,
}

impl BatchApplier {
    /// Applies records to a copy of the state.
    pub(crate) fn apply(&self, replica: &Replica, records: &[Record]) -> Result<AppliedBatch, ReplayError> {
        let mut replica = replica.clone();
        let steps = replica.apply_records(records, self.entry_format)?;
        let audit_lines = self.audit.format_steps(&steps);
        let mut batch = AppliedBatch {
            replica,
            checkpoints: Vec::with_capacity(steps.len()),
            events: Vec::new(),
            results: Vec::new(),
            audit_lines,
            archive_steps: Vec::with_capacity(steps.len()),
        };
        for mut step in steps {
            batch.events.append(&mut step.events);
            batch.checkpoints.push(RecordCheckpoint::of(&step));
            batch.archive_steps.push(Step::take(&mut step));
            let id = step.entry.id;
            if id.node == self.node && id.boot == self.boot && !step.is_duplicate {
                batch.results.push((id.n, Receipt::applied(step.outcome)));
            }
        }
        Ok(batch)
    }
}

impl RecordCheckpoint {
    pub(crate) fn of(step: &AppliedRecord) -> RecordCheckpoint {
        let node = step.entry.id.node;
        let of_renewal = |command: &Command| match command {
            Command::LeaseRenew { claim, .. } => Some((node, *claim)),
            _ => None,
        };
        let claims = step.entry.commands.iter().filter_map(of_renewal).collect();
        RecordCheckpoint { seq: step.seq, chain: step.chain, digest: step.digest, claims }
    }
}

/// The queue of speculative results.
#[derive(Debug, Default)]
pub(crate) struct SpeculativeApply {
    /// Oldest first. Each builds on the previous one.
    batches: VecDeque<(ReplicaVersion, Vec<Record>, AppliedBatch)>,
}

/// The sequence number and digest of the replica that a batch was applied to.
type ReplicaVersion = (u64, ChainHash);

fn version_of(replica: &Replica) -> ReplicaVersion {
    (replica.seq, replica.digest)
}

impl SpeculativeApply {
    /// Speculatively applies records that are being written. Records that leave a gap or cannot be decoded are left to
    /// the normal apply path.
    pub(crate) fn speculate(&mut self, applier: &BatchApplier, replica: &Replica, records: Vec<Record>) {
        let Some(first) = records.first().map(|record| record.seq) else { return };
        // These records replace uncommitted ones at the same positions.
        while self.batches.back().is_some_and(|(_, _, batch)| batch.replica.seq >= first) {
            self.batches.pop_back();
        }
        let tip = self.batches.back().map_or(replica, |(_, _, batch)| &batch.replica);
        if tip.seq + 1 != first || self.batches.len() >= SPECULATIVE_BATCHES_MAX {
            return;
        }
        if let Ok(batch) = applier.apply(tip, &records) {
            self.batches.push_back((version_of(tip), records, batch));
        }
    }

    /// Returns the speculative result for a prefix of `records`, with the prefix's length, if it was computed from this
    /// replica.
    pub(crate) fn take(&mut self, replica: &Replica, records: &[Record]) -> Option<(usize, AppliedBatch)> {
        let (base, expected, batch) = self.batches.pop_front()?;
        let is_match = base == version_of(replica) && records.starts_with(&expected);
        if is_match || injected(Mutant::AheadUnchecked) && records.len() == expected.len() {
            return Some((expected.len(), batch));
        }
        self.batches.clear();
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::audit;
    use blixard_engine_state::{ENTRY_FORMAT, Entry, EntryId, Principal, Role};
    use blixard_util::clock::HybridTime;
    use proptest::prelude::*;

    fn record(seq: u64, commands: Vec<Command>) -> Record {
        let id = EntryId { node: NodeId(1), boot: 1, n: seq };
        let by = if seq == 1 { Principal::Agent } else { Principal::User("root".to_owned()) };
        Record { seq, bytes: Entry { id, at: HybridTime::from_millis(seq), by, commands }.encode().into() }
    }

    /// An append of `count` records. `letter` distinguishes it from a competing append at the same position.
    fn append(after: u64, count: u64, letter: char) -> Vec<Record> {
        let init = |name: &str| Command::Init {
            cluster: "c".to_owned(),
            node: name.to_owned(),
            admin: "root".to_owned(),
            admin_uid: 0,
            rules: Some(ENTRY_FORMAT),
        };
        let user = |name: String| Command::UserNew { name, role: Role::Viewer, uid: None };
        // Every fifth command is rejected, because its name is taken.
        let command = |seq: u64| match seq {
            1 => init("alpha"),
            seq => user(format!("{letter}{}", seq - u64::from(seq % 5 == 0))),
        };
        (after + 1..=after + count).map(|seq| record(seq, vec![command(seq)])).collect()
    }

    fn test_applier() -> BatchApplier {
        let (audit, ..) = audit::open(None).unwrap();
        BatchApplier { node: NodeId(1), boot: 1, entry_format: ENTRY_FORMAT, audit }
    }

    #[derive(Debug, Clone, Copy)]
    enum Speculation {
        Nothing,
        /// The records that later commit.
        Correct,
        /// Another leader's records, then the ones that commit.
        WrongThenCorrect,
        /// Only records that never commit.
        Wrong,
    }

    proptest! {
        /// The published state does not depend on which records were applied speculatively.
        #[test]
        fn speculative_apply_matches_normal_apply(
            appends in proptest::collection::vec((1_u64..6, 0_usize..4), 1..20),
            group_size in 1_usize..4,
        ) {
            let (applier, mut plain, mut published) = (test_applier(), Replica::new(), Replica::new());
            let (mut speculative, mut after) = (SpeculativeApply::default(), 0);
            for group in appends.chunks(group_size) {
                let mut committed = Vec::new();
                for (count, speculation) in group {
                    let (this, competing) = (append(after, *count, 'a'), append(after, *count, 'b'));
                    let speculation = [Speculation::Nothing, Speculation::Correct, Speculation::WrongThenCorrect, Speculation::Wrong][*speculation];
                    if matches!(speculation, Speculation::WrongThenCorrect | Speculation::Wrong) {
                        speculative.speculate(&applier, &published, competing);
                    }
                    if matches!(speculation, Speculation::WrongThenCorrect | Speculation::Correct) {
                        speculative.speculate(&applier, &published, this.clone());
                    }
                    committed.extend(this);
                    after += count;
                }
                let mut rest = committed.as_slice();
                while !rest.is_empty() {
                    let batch = speculative.take(&published, rest);
                    let (count, batch) = batch.unwrap_or_else(|| (rest.len(), applier.apply(&published, rest).unwrap()));
                    prop_assert_eq!(batch.checkpoints.len(), count);
                    prop_assert_eq!(batch.results.len(), count);
                    (published, rest) = (batch.replica, &rest[count..]);
                }
                plain.apply_records(&committed, ENTRY_FORMAT).unwrap();
                prop_assert_eq!(&published.state, &plain.state);
                prop_assert_eq!((published.seq, published.chain, published.digest), (plain.seq, plain.chain, plain.digest));
            }
        }
    }

    #[test]
    fn speculative_results_are_reused() {
        let (applier, mut replica, mut speculative) = (test_applier(), Replica::new(), SpeculativeApply::default());
        let appends = [append(0, 3, 'a'), append(3, 2, 'a'), append(5, 1, 'a')];
        appends.iter().for_each(|records| speculative.speculate(&applier, &replica, records.clone()));
        for records in &appends {
            let (count, batch) = speculative.take(&replica, records).unwrap();
            assert_eq!((count, batch.replica.seq), (records.len(), records.last().unwrap().seq));
            replica = batch.replica;
        }
        assert!(speculative.take(&replica, &append(6, 1, 'a')).is_none());
    }
}
