//! The applier: takes committed records in order, applies them, and lets everybody know.
//!
//! Order of effects for each batch: the mark (so that a later loss would be noticed), then the view that readers see and the
//! wake-up of those who wait for news, then the answers to the submitters, then what nobody waits for.

use super::divergence::Comparison;
use super::pending::{Waiters, unknown};
use super::replay_check::ReplayCheck;
use super::snapshots::SnapshotKeeper;
use super::speculative_apply::{Ahead, Made, Maker, Place};
use super::view::View;
use crate::engine::failure::Failure;
use crate::engine::log::{Committed, Log, Record};
use crate::engine::state::{EntryId, rules};
use crate::engine::storage::format_stamp::Stamp;
use crate::engine::storage::replica::{Replica, Unreadable, claim};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// So many records are enough to be applied before the result is shown. Readers see each batch at once, whole.
pub(super) const APPLY_BATCH_MAX: usize = 256;
/// How long a record that was announced may take to become readable: a snapshot may end in the midst of an entry, which comes after it.
const READABLE_WITHIN: Duration = Duration::from_secs(10);
/// The pause between two looks for it.
const READABLE_PAUSE: Duration = Duration::from_millis(2);
/// The pause before a log that could not be read is read again.
const READ_AGAIN_AFTER: Duration = Duration::from_millis(100);

/// See the module.
pub(crate) struct Applier {
    pub(crate) replica: Replica,
    pub(crate) log: Arc<dyn Log>,
    pub(crate) view: Arc<View>,
    pub(crate) waiters: Arc<Waiters>,
    pub(crate) snapshots: SnapshotKeeper,
    pub(crate) maker: Maker,
    pub(crate) ahead: Ahead,
    /// What the last run had acknowledged, until this one has come so far: the records and decisions must be the same.
    pub(crate) replay_check: Option<ReplayCheck>,
    /// The stamp of the data directory, if there is a directory.
    pub(crate) stamp: Option<Stamp>,
    /// The highest `n` of this node and boot that has been applied.
    pub(crate) applied: watch::Sender<u64>,
    /// Whether the others have what this node has.
    pub(crate) comparison: Comparison,
}

impl Applier {
    /// Runs until the log ends, which is always a fault: the engine drops this task before it closes the log.
    pub(crate) async fn run(mut self, mut committed: Committed) -> Result<(), Failure> {
        let mut records = Vec::with_capacity(APPLY_BATCH_MAX);
        let mut written = committed.written();
        loop {
            let is_there = tokio::select! {
                biased;
                is_there = committed.receive(&mut records, APPLY_BATCH_MAX) => is_there,
                Some(written) = written.recv() => {
                    self.ahead.begin(&self.maker, &self.replica, written);
                    continue;
                }
            };
            if !is_there {
                return Err(Failure::LogEnded("it gives no more records".to_owned()));
            }
            self.take(&records).await?;
            records.clear();
            if let Some(newest) = committed.newest_when_empty()
                && newest > self.replica.seq
            {
                self.catch_up(newest).await?;
            }
        }
    }

    /// Applies records as they came: old ones are skipped, missing ones are read.
    async fn take(&mut self, records: &[Record]) -> Result<(), Failure> {
        let mut rest = records;
        loop {
            let old = rest.iter().take_while(|record| record.seq <= self.replica.seq).count();
            rest = rest.get(old..).unwrap_or_default();
            let Some(first) = rest.first() else { return Ok(()) };
            if first.seq > self.replica.seq + 1 {
                self.catch_up(first.seq - 1).await?;
                continue;
            }
            let run = rest.iter().zip(first.seq..).take_while(|(record, seq)| record.seq == *seq).count();
            let (now, later) = rest.split_at_checked(run).unwrap_or((rest, &[]));
            self.apply(now).await?;
            rest = later;
        }
    }

    /// Reads and applies what the channel had no room for, up to and including `upto`.
    async fn catch_up(&mut self, upto: u64) -> Result<(), Failure> {
        tracing::debug!(from = self.replica.seq, upto, "reading records that were not passed on");
        let mut deadline = tokio::time::Instant::now() + READABLE_WITHIN;
        while self.replica.seq < upto {
            let after = self.replica.seq;
            let (records, pause, missing) = match self.log.read(after, APPLY_BATCH_MAX).await {
                // It is in an entry that is yet to be applied here: there is no event to wait for.
                Ok(records) => (records, READABLE_PAUSE, "it was announced and is not in the log".to_owned()),
                // Perhaps this node was away for so long that they have been cut: then there is a snapshot. But a worker may have asked one
                // member for the records, and another one for the snapshot: that one has the records.
                Err(error) => {
                    if self.jump().await.map_err(|why| format!("{error} ({why})"))? {
                        deadline = tokio::time::Instant::now() + READABLE_WITHIN;
                        continue;
                    }
                    (Vec::new(), READ_AGAIN_AFTER, format!("{error} (there is no newer snapshot)"))
                }
            };
            if records.is_empty() {
                if tokio::time::Instant::now() > deadline {
                    return Err(Failure::Other(format!("record {}: {missing}", after + 1)));
                }
                tokio::time::sleep(pause).await;
                continue;
            }
            self.apply(&records).await?;
            deadline = tokio::time::Instant::now() + READABLE_WITHIN;
        }
        Ok(())
    }

    /// Goes on from the newest snapshot in the log; false: there is none that is newer than what is here.
    async fn jump(&mut self) -> Result<bool, String> {
        let snapshot = self.log.snapshot().await.map_err(|error| error.to_string())?;
        let Some(snapshot) = snapshot.filter(|snapshot| snapshot.seq > self.replica.seq) else { return Ok(false) };
        let replica = Replica::from_snapshot(&snapshot).map_err(|error| error.to_string())?;
        tracing::info!(
            from = self.replica.seq,
            to = replica.seq,
            "going on from a snapshot: the records before it have been cut"
        );
        self.replica = replica;
        self.replay_check.take_if(|check| check.end() <= self.replica.seq);
        self.record_progress()?;
        let Replica { state, seq, digest, .. } = &self.replica;
        self.view.jump(state.clone(), *digest, *seq);
        self.view.announce(*seq);
        if let Some((boot, n)) = state.last_of(self.maker.node)
            && boot == self.maker.boot
        {
            self.lose(n);
        }
        Ok(true)
    }

    /// Own entries up to this one are in the state, and what came of each can't be seen any more.
    fn lose(&self, n: u64) {
        let answer = |n| {
            let id = EntryId { node: self.maker.node, boot: self.maker.boot, n };
            (n, (0, Err(unknown(id, "the node was behind, and got a snapshot with the command in it"))))
        };
        self.waiters.complete(self.waiters.upto(n).into_iter().map(answer));
        self.applied.send_replace(n);
    }

    /// The records that were acknowledged must be there; until they are, the mark stays where it is.
    fn check_mark(&mut self, place: &Place) -> Result<(), Failure> {
        ReplayCheck::advance(&mut self.replay_check, place).map_err(|mismatch| match mismatch {
            Unreadable::Damaged(what) => Failure::Diverged(what),
            Unreadable::Version(what) => Failure::Version(what),
        })
    }

    /// Writes the stamp and the watermark. Both must be written before the new state is visible.
    fn record_progress(&mut self) -> Result<(), String> {
        if let Some(stamp) = &mut self.stamp {
            stamp.raise(self.replica.state.rules()).map_err(|error| error.to_string())?;
        }
        if self.replay_check.is_none() {
            self.log.mark(self.replica.watermark()).map_err(|error| error.to_string())?;
        }
        Ok(())
    }

    /// What others have claimed to have, beside what this node has.
    fn compare(&mut self, place: &Place) -> Result<(), Failure> {
        self.comparison.note(claim(place.seq, &place.digest));
        for (node, claim) in place.claims.iter().filter(|(node, _)| *node != self.maker.node) {
            self.comparison.hear(*node, *claim);
            self.comparison.check(&self.replica.state, self.maker.node).map_err(Failure::Diverged)?;
        }
        Ok(())
    }

    /// Applies consecutive records, as far as that is not done, and shows the result.
    async fn apply(&mut self, records: &[Record]) -> Result<(), Failure> {
        let mut rest = records;
        while !rest.is_empty() {
            let (count, made) = match self.ahead.take(&self.replica, rest) {
                Some(done) => done,
                None => (rest.len(), self.maker.make(&self.replica, rest)?),
            };
            let (now, later) = rest.split_at_checked(count).unwrap_or((rest, &[]));
            self.show(now, made).await?;
            rest = later;
        }
        Ok(())
    }

    async fn show(&mut self, records: &[Record], made: Made) -> Result<(), Failure> {
        let Made { replica, places, events, answers, lines } = made;
        self.replica = replica;
        for place in &places {
            self.check_mark(place)?;
            self.compare(place)?;
        }
        self.record_progress()?;
        if rules::are_raised_in(&events) {
            self.snapshots.request();
        }
        let Replica { state, seq, digest, .. } = &self.replica;
        self.view.publish(state.clone(), *digest, events);
        self.view.announce(*seq);
        let newest_own = answers.last().map(|(n, _)| *n);
        self.waiters.complete(answers);
        if let Some(n) = newest_own {
            self.applied.send_replace(n);
        }
        self.maker.audit.record(lines).await?;
        self.snapshots.count(records);
        // A snapshot would make the decisions of an unverified replay permanent.
        if self.replay_check.is_none() {
            self.snapshots.consider(&self.replica);
        }
        Ok(())
    }
}
